"""A booted guest that installs kvtierd's packages with dnf."""

import json
import os
import subprocess
from pathlib import Path

from kvpack.nfpm import LIBRARIES, find_nfpm

from tests.support.installed import Host

NAMES = ("kvtierd-[0-9]", "kvtierd-memcache-", "kvtierd-plugin-vllm-", "kvtierd-plugin-refengine-")


def rpms(directory: Path, names: tuple[str, ...] = NAMES) -> list[Path]:
    """This machine's .rpm files of one version."""
    suffixes = (".noarch.rpm", f".{os.uname().machine}.rpm")
    return [p for n in names for p in directory.glob(f"{n}*.rpm") if p.name.endswith(suffixes)]


class RpmHost(Host):
    """The guest with dnf."""

    def prepare(self) -> None:
        """What a distribution with rpm has by itself."""
        stand_in = {
            "name": "stand-in", "arch": "all", "version": "1", "license": "MIT", "maintainer": "Test <test@example.org>",
            "description": "What this Debian has without rpm's knowledge.",
            "provides": [*LIBRARIES["rpm"], "/bin/sh"],
        }  # fmt: skip
        config, package = self.guest.shared / "stand-in.json", self.guest.shared / "stand-in.rpm"
        config.write_text(json.dumps(stand_in))
        subprocess.run(
            [find_nfpm(), "package", "--config", str(config), "--packager", "rpm", "--target", str(package)],
            check=True, capture_output=True,
        )  # fmt: skip
        self.run("sh", "-c", "echo assumeyes=True >>/etc/dnf/dnf.conf")
        self.run("dnf", "install", "/mnt/stand-in.rpm")

    def install(self, version: str) -> None:
        """Another version than the one that is there."""
        verb = "downgrade" if version == "this" else "install"
        said = self.run("dnf", verb, *self._versions[version])
        assert "scriptlet failed" not in said, said

    def version(self) -> str:
        """Of the package that is installed."""
        return self.run("rpm", "--query", "--queryformat", "%{VERSION}", "kvtierd")

    def remove(self, package: str) -> None:
        said = self.run("dnf", "remove", package)
        assert "scriptlet failed" not in said, said
