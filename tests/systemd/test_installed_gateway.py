"""A gateway under a real systemd: upgraded from 0.7.0's packages under load, by apt and by dnf, then removed."""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvtierd import __version__
from tests.support.guest import INSTALLING, CannotBootError, Guest, booted
from tests.support.installed import PACKAGES, SETTINGS, Host, debs
from tests.support.installed_rpm import NAMES, RpmHost, rpms
from tests.support.packages import released
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.root, pytest.mark.timeout(1800)]
UNIT, PORT = "kvtier-gateway-main", 8100
USER = "kvtier-gateway"
WITH_SMG = "0.7.0"
SMG_FILES = r".*/(smg|smg-[^/]*|smg_main[^/]*|setproctitle[^/]*|licenses-of-smg|components\.txt)"
DRAIN_SECONDS = 150
DOOR = "kvtier-door-main"
# Both addresses are on the guest's own loopback. Nothing runs at the second.
CLUSTER = """
[cluster]
mode = "static"
master = "a"
insecure = true
peers = [{ name = "a", address = "198.51.100.1" }, { name = "b", address = "198.51.100.2" }]
"""


def install_released(guest: Guest, form: str, dists: tuple[Path, Path]) -> Host:
    if form == "deb":
        host = Host(guest, dists, find=lambda directory: debs(directory, (*PACKAGES, "kvtierd-gateway_")))
        host.install("this")
        return host
    host = RpmHost(guest, dists, find=lambda directory: rpms(directory, (*NAMES, "kvtierd-gateway-")))
    host.prepare()
    host.type(["dnf install dist/*.rpm"])
    return host


@pytest.fixture(scope="module", params=["deb", pytest.param("rpm", marks=pytest.mark.release)])
def host(request: pytest.FixtureRequest, dist: Path) -> Iterator[Host]:
    """Runs the released version, which is ``this`` here; ``next`` is the checkout's. The tests build on each other."""
    form = request.param
    dists = (released(WITH_SMG, form), dist)
    try:
        with booted(f"gateway-{form}", extra=INSTALLING) as guest:
            made = install_released(guest, form, dists)
            made.allow_emulation(WITH_SMG)
            made.stand_in_for_hugepages()
            (guest.shared / "kvtierd.toml").write_text(f"{SETTINGS}[gateway]\nport = {PORT}\n")
            made.run("cp", "/mnt/kvtierd.toml", "/etc/kvtierd/kvtierd.toml")
            made.run("systemctl", "enable", "--now", "kvtierd")
            yield made
    except CannotBootError as error:
        pytest.skip(f"no systemd can be booted here: {error}")


def running(host: Host, pids: dict[str, int]) -> set[str]:
    processes = host.run("ls", "/proc").split()
    return {unit for unit, pid in pids.items() if str(pid) in processes}


def relay_processes(host: Host) -> list[str]:
    # The brackets keep the search from finding itself.
    return host.run("sh", "-c", "grep -las 'smg_main[.]py' /proc/[0-9]*/cmdline", check=False).split()


def smg_files(host: Host) -> list[str]:
    directories = ("/usr/lib/kvtierd", "/usr/share/doc/kvtierd-gateway")
    return host.run("find", *directories, "-regextype", "posix-extended", "-regex", SMG_FILES).split()


def gateway_user(host: Host) -> str:
    return host.run("stat", "--format=%U", f"/proc/{host.pids()[UNIT]}").strip()


def test_no_request_fails_during_the_upgrade_and_the_restart_and_smg_is_gone(host: Host) -> None:
    started = host.pids()
    assert host.run("cat", f"/proc/{started[UNIT]}/cmdline").startswith("/usr/lib/kvtierd/bin/python")
    assert gateway_user(host) == USER
    assert smg_files(host)
    with host.load(PORT) as results:
        smg = relay_processes(host)
        assert smg
        old = host.daemon_pid()
        host.install("next")
        host.until_another_daemon(old, 60)
        assert host.pids() == started
        assert host.status()["version"] == __version__
        assert smg_files(host) == []
        time.sleep(5)  # requests for the old relay under the new daemon
        assert relay_processes(host) == smg

        host.run("kvtierctl", "restart", "gateway-main")
        deadline = time.monotonic() + DRAIN_SECONDS
        while left := relay_processes(host):
            assert time.monotonic() < deadline, left
            time.sleep(0.5)
        time.sleep(5)  # requests for the new relay
        assert host.pids() == started
    print(f"{len(results)} requests")
    assert set(results) == {"ok"}
    journal = host.run("journalctl", "-q", "-u", "kvtierd", "-u", UNIT)
    assert not [word for word in ("EPERM", "Permission denied", "Traceback") if word in journal], journal


def test_doctor_and_the_exporter_see_it(host: Host) -> None:
    assert "routes to 1 of 1" in host.run("kvtierctl", "doctor", "--only", "gateway", "--all")
    scrape = (
        "from urllib.request import urlopen; print(urlopen('http://127.0.0.1:9476/metrics').read().decode())"
    )
    deadline = time.monotonic() + 30
    while f'gateway_healthy_workers{{unit="{UNIT}"}} 1' not in (
        text := host.run(sys.executable, "-c", scrape)
    ):
        assert time.monotonic() < deadline, text
        time.sleep(1)


def test_removing_the_transitional_package_fails_no_request(host: Host) -> None:
    started = host.pids()
    with host.load(PORT) as results:
        host.remove("kvtierd-gateway")
        time.sleep(2)  # requests without the package
        assert host.pids() == started
    assert set(results) == {"ok"}
    assert host.guest.run("test", "-e", "/usr/share/doc/kvtierd-gateway", check=False).returncode != 0


def test_it_starts_anew_from_the_main_package_as_the_same_user(host: Host) -> None:
    started = host.pids()
    host.run("kvtierctl", "stop", "gateway-main")
    host.run("kvtierctl", "start", "gateway-main")
    assert {unit for unit, pid in host.pids().items() if pid != started[unit]} == {UNIT}
    assert gateway_user(host) == USER
    with host.load(PORT) as results:
        time.sleep(2)
    assert set(results) == {"ok"}


def list_ready_pids(host: Host) -> dict[str, int]:
    """Unlike ``host.pids``, it allows for a peer that is away."""
    return {unit["id"]: unit["pid"] for unit in host.status()["units"] if unit["state"] == "ready"}


def test_in_a_cluster_the_door_runs_as_the_gateways_user_and_chooses(host: Host) -> None:
    enter_network = ["nsenter", f"--net={host.guest.root.parent}/ns/net"]
    subprocess.run([*enter_network, "ip", "address", "add", "198.51.100.1/24", "dev", "lo"], check=True)
    settings = SETTINGS.replace("[node]", '[node]\nname = "a"')
    (host.guest.shared / "kvtierd.toml").write_text(f"{settings}[gateway]\nport = {PORT}\n{CLUSTER}")
    host.run("kvtierctl", "stop", "--all")
    host.run("cp", "/mnt/kvtierd.toml", "/etc/kvtierd/kvtierd.toml")
    host.run("systemctl", "restart", "kvtierd")
    host.run("kvtierctl", "start", "--all", check=False)
    wait_until(lambda: len(list_ready_pids(host)) == 6, 90, lambda: str(host.status()))
    door = list_ready_pids(host)[DOOR]
    identity = "/var/lib/kvtierd/gateway/identity.pem"
    assert host.run("stat", "--format=%U %a", f"/proc/{door}", identity).split() == [USER, "555", USER, "600"]
    made = host.run("sha256sum", identity)
    scrape = "from urllib.request import urlopen; print(urlopen('http://127.0.0.1:29000').read().decode())"
    with host.load(PORT) as results:
        host.run("systemctl", "restart", "kvtierd")
        host.run("kvtierctl", "restart", "door")
        wait_until(lambda: 'chooser{host="198.51.100.1"}' in host.run(sys.executable, "-c", scrape), 30)
    assert set(results) == {"ok"}
    assert (list_ready_pids(host)[DOOR], host.run("sha256sum", identity)) == (door, made)


def test_removing_kvtierd_stops_the_gateway_before_the_engine(host: Host) -> None:
    started = list_ready_pids(host)
    cursor = json.loads(host.run("journalctl", "--output=json", "--lines=1", "_PID=1"))["__CURSOR"]
    host.remove("kvtierd-memcache")  # and so kvtierd, which depends on it
    assert running(host, started) == set()
    lines = host.run("journalctl", "--output=json", f"--after-cursor={cursor}", "_PID=1").splitlines()
    entries = [e for e in map(json.loads, lines) if e.get("UNIT", "").startswith("kvtier-")]
    assert [e["MESSAGE"] for e in entries if "SIGKILL" in e["MESSAGE"] or "timed out" in e["MESSAGE"]] == []
    stops = [e["UNIT"].split("-")[1] for e in entries if e.get("JOB_TYPE") == "stop"]
    assert list(dict.fromkeys(stops)) == ["gateway", "engine", "door", "pool", "meta", "endpoint"]
    assert host.guest.run("test", "-e", "/usr/lib/kvtierd", check=False).returncode != 0
