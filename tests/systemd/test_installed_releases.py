"""From the previous release's .deb to this one and back, under load."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtierd.base.releases import PREVIOUS_RELEASE
from tests.support.guest import INSTALLING, CannotBootError, booted
from tests.support.installed import ENGINE_PORT, Host
from tests.support.packages import released

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]


@pytest.fixture
def host(dist: Path) -> Iterator[Host]:
    """Runs the released version, which is ``this`` here; ``next`` is the checkout's."""
    try:
        with booted("releases", extra=INSTALLING) as guest:
            made = Host(guest, (released(), dist))
            made.install("this")
            made.allow_emulation(PREVIOUS_RELEASE)
            made.stand_in_for_hugepages()
            made.type(["$EDITOR /etc/kvtierd/kvtierd.toml", "systemctl enable --now kvtierd"])
            yield made
    except CannotBootError as error:
        pytest.skip(f"no systemd can be booted here: {error}")


def test_an_upgrade_and_the_way_back_fail_no_request_and_restart_no_unit(host: Host) -> None:
    units = host.pids()
    versions = [json.loads(host.run("kvtierctl", "version", "--json"))]
    show_rights = ("stat", "--format", "%a %U %G", "/etc/kvtierd/kvtierd.toml")
    rights = host.run(*show_rights)
    with host.load(ENGINE_PORT) as results:
        for version in ("next", "this"):
            old = host.daemon_pid()
            host.install(version, "--option=Dpkg::Options::=--force-confold")
            host.until_another_daemon(old, 60)
            assert host.pids() == units
            assert host.run(*show_rights) == rights
            versions.append(json.loads(host.run("kvtierctl", "version", "--json")))
    assert set(results) == {"ok"}
    assert versions[0] == versions[2] != versions[1]
