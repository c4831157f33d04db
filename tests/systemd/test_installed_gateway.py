"""The package kvtierd-gateway under a real systemd: upgraded under load, then removed."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.guest import INSTALLING, CannotBootError, booted
from tests.support.installed import APT_GET, PACKAGES, SETTINGS, Host, debs
from tests.support.packages import NEXT_VERSION

pytestmark = [pytest.mark.release, pytest.mark.root, pytest.mark.timeout(900)]
UNIT, PORT = "kvtier-gateway-main", 8100


@pytest.fixture(scope="module")
def host(dists: tuple[Path, Path]) -> Iterator[Host]:
    try:
        with booted("gateway", extra=INSTALLING) as guest:
            made = Host(guest, dists, find=lambda directory: debs(directory, (*PACKAGES, "kvtierd-gateway_")))
            made.install("this")
            made.allow_emulation()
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


def test_no_request_through_the_gateway_fails_during_an_upgrade(host: Host) -> None:
    started = host.pids()
    assert host.run("cat", f"/proc/{started[UNIT]}/cmdline").startswith("/usr/lib/kvtierd/bin/python")
    assert host.run("stat", "--format=%U", f"/proc/{started[UNIT]}").strip() == "kvtier-gateway"
    with host.load(PORT) as results:
        old = host.daemon_pid()
        host.install("next")
        host.until_another_daemon(old, 60)
        assert host.pids() == started
        host.run("kvtierctl", "restart", "gateway-main")  # runs the new package's SMG
        time.sleep(5)  # requests for the new SMG
    print(f"{len(results)} requests")
    assert set(results) == {"ok"}
    assert host.run("dpkg-query", "-W", "-f", "${Version}", "kvtierd-gateway").startswith(NEXT_VERSION)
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


def test_removing_its_package_stops_only_the_gateway(host: Host) -> None:
    started = host.pids()
    host.run(*APT_GET, "remove", "kvtierd-gateway")
    assert running(host, started) == started.keys() - {UNIT}
    doctor = host.guest.run("kvtierctl", "doctor", "--only", "gateway.installed", "--json", check=False)
    assert doctor.returncode == 1
    assert "apt install ./kvtierd-gateway_" in doctor.stdout
    host.install("next")
    host.run("kvtierctl", "start", "gateway-main")
    assert {unit for unit, pid in host.pids().items() if pid != started[unit]} == {UNIT}


def test_removing_kvtierd_stops_the_gateway_before_the_engine(host: Host) -> None:
    started = host.pids()
    cursor = json.loads(host.run("journalctl", "--output=json", "--lines=1", "_PID=1"))["__CURSOR"]
    host.run(*APT_GET, "remove", "kvtierd")
    assert running(host, started) == set()
    lines = host.run("journalctl", "--output=json", f"--after-cursor={cursor}", "_PID=1").splitlines()
    entries = [e for e in map(json.loads, lines) if e.get("UNIT", "").startswith("kvtier-")]
    assert [e["MESSAGE"] for e in entries if "SIGKILL" in e["MESSAGE"] or "timed out" in e["MESSAGE"]] == []
    stops = [e["UNIT"].split("-")[1] for e in entries if e.get("JOB_TYPE") == "stop"]
    assert list(dict.fromkeys(stops)) == ["gateway", "engine", "pool", "meta", "endpoint"]
    assert host.guest.run("test", "-e", "/usr/lib/kvtierd", check=False).returncode != 0
