"""The .rpm and what its scripts do, with dnf under a real systemd: installed, upgraded, downgraded, removed.

The guest is a Debian, whose packages rpm knows nothing of: an empty package stands for what kvtierd's ask of a distribution.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtierd import __version__
from kvtierd.base.releases import PREVIOUS_RELEASE, TOO_OLD
from tests.support.debian import commands
from tests.support.guest import INSTALLING, CannotBootError, Guest, booted
from tests.support.installed import ENGINE_PORT, PAGES, debs
from tests.support.installed_rpm import RpmHost, rpms
from tests.support.packages import NEXT_VERSION, OTHER_SETTINGS, OTHER_VERSION, released, with_other_settings
from tests.support.releases import TOO_OLD_RELEASE

pytestmark = [pytest.mark.release, pytest.mark.root, pytest.mark.timeout(900)]
SETTINGS_FILE = "/etc/kvtierd/kvtierd.toml"


@pytest.fixture(scope="module")
def guest() -> Iterator[Guest]:
    try:
        with booted("rpm", extra=INSTALLING) as running:
            yield running
    except CannotBootError as error:
        pytest.skip(f"no systemd can be booted here: {error}")


@pytest.fixture(scope="module")
def host(guest: Guest, dists: tuple[Path, Path]) -> RpmHost:
    made = RpmHost(guest, dists, find=rpms)
    made.prepare()
    (command,) = commands("rpm")
    said = made.type([command.replace("x86_64", os.uname().machine)], directory="/mnt/this/dist")
    assert "scriptlet failed" not in said, said
    made.allow_emulation()
    made.stand_in_for_hugepages()
    return made


@pytest.fixture(scope="module")
def started(host: RpmHost) -> dict[str, int]:
    """Enabled and started; the processes of the units."""
    host.type(["${EDITOR:-vi} /etc/kvtierd/kvtierd.toml", "systemctl enable --now kvtierd"])
    return host.pids()


def test_the_installation_makes_user_and_directories_and_starts_nothing(host: RpmHost) -> None:
    assert host.enabled() == "disabled"
    assert host.run("systemctl", "is-active", "kvtierd", check=False).strip() == "inactive"
    assert "kvtierd" in host.run("getent", "passwd", "kvtierd")
    assert host.run("stat", "-c", "%a %U", "/var/lib/kvtierd", "/var/log/kvtierd").split() == [
        "755", "root", "755", "root",
    ]  # fmt: skip
    assert host.run("stat", "-c", "%a %U %G", SETTINGS_FILE).strip() == "640 root kvtierd"
    verified = host.run("rpm", "--verify", "--nodeps", "kvtierd", "kvtierd-plugin-vllm", check=False)
    assert verified == "", "every file is as the package has it"


def test_it_runs_and_reserves_hugepages(host: RpmHost, started: dict[str, int]) -> None:
    assert {name.split("-")[1] for name in started} == {"endpoint", "meta", "pool", "engine"}
    assert host.hugepages() == PAGES


def test_an_upgrade_and_a_downgrade_restart_the_daemon_and_nothing_else(
    host: RpmHost, started: dict[str, int]
) -> None:
    this = host.version()
    for version, shown in (("next", NEXT_VERSION), ("this", this)):
        old = host.daemon_pid()
        host.install(version)
        host.until_another_daemon(old, 60)
        assert host.pids() == started
        assert host.version() == shown
        assert 'preset = "tiny"' in host.run("cat", SETTINGS_FILE)
        assert host.enabled() == "enabled"


def test_an_edited_settings_file_is_kept_and_the_new_one_is_put_beside_it(
    host: RpmHost, dists: tuple[Path, Path], started: dict[str, int]
) -> None:
    other = with_other_settings(debs(dists[0])[0], host.guest.shared / "other", "rpm")
    old = host.daemon_pid()
    host.run("dnf", "upgrade", f"/mnt/other/{other.name}")
    assert host.version() == OTHER_VERSION
    host.until_another_daemon(old, 60)
    assert host.pids() == started
    assert 'preset = "tiny"' in host.run("cat", SETTINGS_FILE)
    assert OTHER_SETTINGS in host.run("cat", f"{SETTINGS_FILE}.rpmnew")
    old = host.daemon_pid()
    host.install("this")
    host.until_another_daemon(old, 60)
    assert host.pids() == started


def test_a_disabled_and_a_masked_service_stay_so(host: RpmHost, started: dict[str, int]) -> None:
    host.run("systemctl", "disable", "kvtierd")
    old = host.daemon_pid()
    host.install("next")
    host.until_another_daemon(old, 60)
    assert host.enabled() == "disabled"
    host.run("systemctl", "mask", "kvtierd")
    host.install("this")  # it cannot be restarted now, and that is no reason to fail
    assert host.enabled() == "masked"
    host.run("systemctl", "unmask", "kvtierd")
    host.run("systemctl", "restart", "kvtierd")
    assert host.pids() == started


def test_a_service_that_does_not_run_is_not_started_by_an_upgrade(
    host: RpmHost, started: dict[str, int]
) -> None:
    host.run("systemctl", "stop", "kvtierd")
    host.run("systemctl", "enable", "kvtierd")
    host.install("next")
    assert host.run("systemctl", "is-active", "kvtierd", check=False).strip() == "inactive"
    assert host.enabled() == "enabled"
    host.run("systemctl", "start", "kvtierd")
    assert host.pids() == started


def test_removal_stops_everything_and_gives_the_hugepages_back(
    host: RpmHost, started: dict[str, int]
) -> None:
    said = host.run("dnf", "remove", "kvtierd", "kvtierd-memcache")
    assert "scriptlet failed" not in said, said
    for pid in started.values():
        assert host.guest.run("test", "-d", f"/proc/{pid}", check=False).returncode != 0
    assert host.run("systemctl", "is-active", "kvtierd.slice", check=False).strip() == "inactive"
    assert host.hugepages() == 0
    assert 'preset = "tiny"' in host.run("cat", f"{SETTINGS_FILE}.rpmsave")
    assert host.guest.run("test", "-e", "/usr/lib/kvtierd", check=False).returncode != 0
    links = "/etc/systemd/system/multi-user.target.wants/kvtierd.service"
    assert host.guest.run("test", "-L", links, check=False).returncode != 0


def test_a_preset_of_the_administrator_enables_it_with_the_installation(host: RpmHost) -> None:
    host.run("mkdir", "-p", "/etc/systemd/system-preset")
    host.run("sh", "-c", "echo 'enable kvtierd.service' >/etc/systemd/system-preset/10-kvtierd.preset")
    host.type(commands("rpm"), directory="/mnt/this/dist")
    assert host.enabled() == "enabled"
    assert host.run("systemctl", "is-active", "kvtierd", check=False).strip() == "inactive"


def test_too_old_a_release_is_refused_until_its_units_are_stopped(dist: Path) -> None:
    with booted("rpm-floor", extra=INSTALLING) as guest:
        host = RpmHost(guest, (released(TOO_OLD_RELEASE, "rpm"), dist), find=rpms)
        host.prepare()
        host.type(["dnf install dist/*.rpm"])
        host.allow_emulation(TOO_OLD_RELEASE)
        host.stand_in_for_hugepages()
        host.type(["$EDITOR /etc/kvtierd/kvtierd.toml", "systemctl enable --now kvtierd"])
        units = host.pids()

        assert TOO_OLD.code in host.type(["dnf install dist/*.rpm"], directory="/mnt/next", check=False)
        versions = host.run("rpm", "--query", "--all", "--queryformat", "%{VERSION} ", "kvtierd*")
        assert versions.split() == [TOO_OLD_RELEASE] * len(rpms(released(TOO_OLD_RELEASE, "rpm")))
        assert host.pids() == units

        host.run("kvtierctl", "stop", "--all")
        host.install("next")
        host.run("kvtierctl", "start", "--all")
        assert host.pids().keys() == units.keys()
        assert host.status()["version"] == __version__


def test_the_previous_release_is_upgraded_under_a_running_engine(dist: Path) -> None:
    with booted("rpm-release", extra=INSTALLING) as guest:
        host = RpmHost(guest, (released(PREVIOUS_RELEASE, "rpm"), dist), find=rpms)
        host.prepare()
        host.type(["dnf install dist/*.rpm"])
        host.allow_emulation(PREVIOUS_RELEASE)
        host.stand_in_for_hugepages()
        host.type(["$EDITOR /etc/kvtierd/kvtierd.toml", "systemctl enable --now kvtierd"])
        units = host.pids()
        old = host.daemon_pid()
        (command,) = commands("rpm")

        with host.load(ENGINE_PORT) as results:
            host.type([command.replace("x86_64", os.uname().machine)], directory="/mnt/next/dist")
            host.until_another_daemon(old, 60)
            assert host.pids() == units

        assert set(results) == {"ok"}
        assert host.status()["version"] == __version__
