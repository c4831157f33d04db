"""This checkout's .deb files in seconds: those of the last release, with today's code and service files put in.

Libraries, entry points and maintainer scripts stay the release's, so ``make test-host`` builds real ones.
"""

from __future__ import annotations

import compileall
import shutil
import subprocess
import tempfile
from pathlib import Path

from kvpack.contents import SYSTEMD_FILES, project_version
from kvpack.stage import SITE

from tests.host.engine_image import write
from tests.support.guest import ROOT, cached
from tests.support.installed import debs
from tests.support.packages import released

SOURCES = {
    "kvtierd": ROOT / "kvtierd",
    "kvtierd-plugin-vllm": ROOT / "plugins/kvtierd-vllm/src/kvtierd_vllm",
    "kvtierd-plugin-refengine": ROOT / "plugins/kvtierd-refengine/src/kvtierd_refengine",
}


def repack(out: Path) -> Path:
    version = f"{project_version(ROOT)}-2"
    for deb in debs(released()):
        name, old_version, architecture = deb.stem.split("_")
        unpacked, source = _unpacked(deb), SOURCES[name]
        with tempfile.TemporaryDirectory(dir=unpacked.parent, prefix="unfinished-") as work:
            root = Path(work, name)
            subprocess.run(["cp", "-al", unpacked, root], check=True)  # links: nothing is written in place
            compileall.compile_dir(source, quiet=1)
            shutil.rmtree(root / SITE / source.name)
            shutil.copytree(source, root / SITE / source.name)
            texts = {"DEBIAN/control": (root / "DEBIAN/control").read_text().replace(old_version, version)}
            if name == "kvtierd":
                texts |= {
                    target: (ROOT / "systemd" / file).read_text() for file, target in SYSTEMD_FILES.items()
                }
            for target in (*texts, "DEBIAN/md5sums"):
                (root / target).unlink(missing_ok=True)
            for target, text in texts.items():
                write(root, target, text)
            package = out / f"{name}_{version}_{architecture}.deb"
            subprocess.run(["dpkg-deb", "-Znone", "--build", root, package], check=True, capture_output=True)
    return out


def _unpacked(deb: Path) -> Path:
    def unpack(root: Path) -> None:
        subprocess.run(["dpkg-deb", "--raw-extract", deb, root], check=True)

    return cached(f"host/{deb.parent.name}-{deb.stem}", unpack)
