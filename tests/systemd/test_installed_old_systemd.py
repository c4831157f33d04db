"""The .deb with its own Python under Debian 11's systemd 247, which lacks properties that newer ones have."""

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.guest import CannotBootError, booted
from tests.support.hostile_text import ODD_VARIABLES
from tests.support.installed import APT_GET, Host

pytestmark = [
    pytest.mark.release,
    pytest.mark.root,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not shutil.which("micromamba"), reason="no micromamba: the packages have no Python"),
]


@pytest.fixture
def host(dist: Path) -> Iterator[Host]:
    try:
        with booted("old", extra=("compiler", "gcc,libc6-dev"), release="bullseye") as guest:
            made = Host(guest, (dist, dist))
            made.install("this")
            made.allow_emulation()
            made.run("rm", "-r", "/var/cache/kvtierd/emulator")  # compiled for a newer C library
            made.stand_in_for_hugepages()
            lines = (f"{name} = {json.dumps(value)}\n" for name, value in ODD_VARIABLES.items())
            (guest.shared / "odd.toml").write_text(
                f'[[engine]]\nname = "ref"\n[engine.env]\n{"".join(lines)}'
            )
            made.run("cp", "/mnt/odd.toml", "/etc/kvtierd/conf.d/")
            made.type(["$EDITOR /etc/kvtierd/kvtierd.toml", "systemctl enable --now kvtierd"])
            yield made
    except CannotBootError as error:
        pytest.skip(f"no systemd can be booted here: {error}")


def test_it_serves_a_hit_adopts_its_units_and_is_removed(host: Host) -> None:
    assert host.run("systemctl", "--version").startswith("systemd 247 ")
    host.pids()
    assert "from L3" in host.run("kvtierctl", "verify", "ref", "--yes")
    checked = host.run("kvtierctl", "doctor", "--only", "systemd.commands", "--json")
    assert "gets their output" in checked
    units = host.pids()
    environ = (host.guest.root / f"proc/{units['kvtier-engine-ref']}/environ").read_bytes().decode()
    assert {f"{name}={value}" for name, value in ODD_VARIABLES.items()} <= set(environ.split("\0"))
    assert host.run("systemctl", "is-active", *units).split() == ["active"] * len(units)
    host.run("systemctl", "restart", "kvtierd")
    assert host.pids() == units
    host.run(*APT_GET, "purge", "kvtierd")
    assert host.run("systemctl", "list-units", "--all", "--no-legend", "kvtier*") == ""
