"""From the previous release's .deb to this one and back, under load; and the refusal of the release before."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtierd import __version__
from kvtierd.base.releases import PREVIOUS_RELEASE, TOO_OLD
from tests.support.guest import INSTALLING, CannotBootError, booted
from tests.support.installed import ENGINE_PORT, Host
from tests.support.packages import released
from tests.support.releases import TOO_OLD_RELEASE

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]


@pytest.fixture
def host(release: str, dist: Path) -> Iterator[Host]:
    """Runs the released version, which is ``this`` here; ``next`` is the checkout's."""
    try:
        with booted("releases", extra=INSTALLING) as guest:
            made = Host(guest, (released(release), dist))
            made.install("this")
            made.allow_emulation(release)
            made.stand_in_for_hugepages()
            made.type(["$EDITOR /etc/kvtierd/kvtierd.toml", "systemctl enable --now kvtierd"])
            yield made
    except CannotBootError as error:
        pytest.skip(f"no systemd can be booted here: {error}")


@pytest.mark.parametrize("release", [PREVIOUS_RELEASE])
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


def installed_packages(host: Host) -> set[str]:
    """The states and versions of kvtierd's packages."""
    shown = "--showformat=${db:Status-Status} ${source:Upstream-Version}\n"
    lines = host.run("dpkg-query", "--show", shown, "kvtierd*").splitlines()
    return {line for line in lines if not line.startswith("not-installed")}


def assert_is_refused(host: Host, cause: str) -> None:
    packages, daemon = installed_packages(host), host.daemon_pid()
    said = host.install("next", check=False)
    assert TOO_OLD.code in said
    assert cause in said
    assert (installed_packages(host), host.daemon_pid()) == (packages, daemon)


@pytest.mark.parametrize("release", [TOO_OLD_RELEASE])
def test_the_release_before_is_refused_until_its_units_are_stopped(host: Host) -> None:
    units = host.pids()
    assert_is_refused(host, f"this host runs {TOO_OLD_RELEASE}")
    host.run("systemctl", "stop", "kvtierd")
    assert_is_refused(host, f"this host runs {TOO_OLD_RELEASE}")
    host.run("systemctl", "start", "kvtierd")
    assert host.pids() == units
    assert installed_packages(host) == {f"installed {TOO_OLD_RELEASE}"}

    host.run("kvtierctl", "stop", "--all")
    host.install("next")
    host.run("kvtierctl", "start", "--all")
    assert host.pids().keys() == units.keys()
    assert host.status()["version"] == __version__


@pytest.mark.parametrize("release", [TOO_OLD_RELEASE])
def test_its_endpoint_is_refused_under_the_previous_release_until_it_restarts(host: Host) -> None:
    units = host.pids()
    host.add_version("previous", released())
    host.allow_emulation(PREVIOUS_RELEASE)
    host.install("previous")
    assert host.pids() == units
    assert_is_refused(host, f"kvtier-endpoint-main runs {TOO_OLD_RELEASE}")

    host.run("kvtierctl", "restart", "endpoint")
    host.install("next")
    assert host.pids()["kvtier-engine-ref"] == units["kvtier-engine-ref"], host.run("kvtierctl", "events")
    assert host.status()["version"] == __version__


@pytest.mark.parametrize("release", [PREVIOUS_RELEASE])
def test_units_that_outlived_their_python_are_purged_and_start_anew_in_memcaches(host: Host) -> None:
    disk_access = "/usr/lib/kvtierd/lib/python3.11/site-packages/kvtierd/units/systemd/disk_access.py"
    stop_command = ("/usr/lib/kvtierd/bin/python3.11", "-I", disk_access, "revoke", "kvtier-engine")
    host.run(*stop_command)
    old = host.daemon_pid()
    host.install("next")
    host.until_another_daemon(old, 60)
    host.pids()

    host.run(*stop_command)  # systemd still has it for a holder with disks
    host.run("kvtierctl", "purge", "--yes")
    host.run("kvtierctl", "restart", "ref")
    engine = host.pids()["kvtier-engine-ref"]
    assert host.run("readlink", f"/proc/{engine}/exe").startswith("/usr/lib/kvtierd/memcache/bin/python")
    assert "emptied: from L3" in host.run("kvtierctl", "verify", "ref", "--yes")
