"""A boot whose cards appear after 90 s, under the shipped units: four guests side by side.

npu-smi is a stand-in. MetaService and pool holder are real, on the emulated driver, which kvtierd does not know.
"""

import json
import platform
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from kvtierd.emulator.build import ensure_driver
from kvtierd.node.planning.inputs import emulator_cache_directory
from tests.support.guest import ROOT, CannotBootError, Guest, booted, image, runs_the_checkout
from tests.support.interpreters import MEMCACHE_PYTHON

pytestmark = [pytest.mark.release, pytest.mark.root, pytest.mark.real, pytest.mark.timeout(600)]
LATE_SECONDS = 90
ANSWERS = ROOT / "tests/fixtures/host/npu-smi"
SETTINGS = """
[pool]
dram = "64MiB"
protocol = "host_shm"
placement = "standalone"
host_reserve = "256MiB"
host_free = "256MiB"
[meta]
python = "/usr/local/bin/python-with-driver"
"""


def install(guest: Guest, series: str) -> None:
    driver = ensure_driver(emulator_cache_directory())
    variables = " ".join(f"{name}={value}" for name, value in driver.env().items())
    scripts = {
        "/usr/sbin/kvtierd": f'exec {sys.executable} -m kvtierd.daemon "$@"',
        "/usr/bin/kvtierctl": f'exec {sys.executable} -m kvtierd.cli "$@"',
        "/usr/local/bin/python-with-driver": f'{variables} exec {MEMCACHE_PYTHON} "$@"',
        "/usr/local/bin/npu-smi": f'[ -e /dev/davinci0 ] && [ "$*" = info ] && exec cat {ANSWERS}/a2-910b3.txt\n'
        f"cat {ANSWERS}/driver-fault.txt; exit 1",
    }
    files = {path: f"#!/bin/sh\n{text}\n" for path, text in scripts.items()}
    files["/etc/kvtierd/kvtierd.toml"] = f'[node]\nseries = "{series}"{SETTINGS}'
    for name in ("kvtierd.service", "kvtierd-hugepages.service", "kvtierd.slice"):
        files[f"/etc/systemd/system/{name}"] = (ROOT / "systemd" / name).read_text()
    for kind in ("tmpfiles", "sysusers"):
        files[f"/etc/{kind}.d/kvtierd.conf"] = (ROOT / f"systemd/kvtierd.{kind}").read_text()
    files["/etc/ascend_install.info"] = f"Driver_Install_Path_Param={driver.home}\n"
    files[f"/usr/local/Ascend/cann/{platform.machine()}-linux/ascend_toolkit_install.info"] = (
        "version=8.5.0\n"
    )
    for path, text in files.items():
        (guest.shared / "file").write_text(text)
        guest.run("install", "-D", "-m", "755" if path in scripts else "644", "/mnt/file", path)

    guest.run("systemd-sysusers")
    guest.run("systemctl", "enable", "kvtierd")


def wait_for(guest: Guest, condition: Callable[[Any], object]) -> Any:
    deadline = time.monotonic() + 90
    while True:
        done = guest.run("kvtierctl", "status", "--json", check=False)
        status = json.loads(done.stdout or "{}")
        if condition(status):
            return status
        assert time.monotonic() < deadline, done.stdout + done.stderr
        time.sleep(3)


def is_ready(status: Any) -> bool:
    return [unit["state"] for unit in status.get("units", ())] == ["ready"] * 3 and not status["problems"]


def boot(series: str, earlier_plan: bool) -> None:
    with booted(f"late-{series}-{earlier_plan}".lower()) as guest:
        install(guest, series)
        if earlier_plan:
            guest.run("touch", "/dev/davinci0")
            guest.run("systemctl", "start", "kvtierd")
            wait_for(guest, lambda status: status.get("units"))
        guest.reboot()
        time.sleep(LATE_SECONDS)
        before = wait_for(guest, lambda status: status.get("problems"))
        assert all(unit["state"] == "planned" for unit in before["units"] if unit["kind"] == "pool")
        guest.run("touch", "/dev/davinci0")
        after = wait_for(guest, is_ready)
        assert [unit["restarts"] for unit in after["units"] if unit["kind"] == "pool"] == [0]
        events = guest.run("kvtierctl", "events", "--json").stdout
        assert events.count("daemon.no-plan") == (1 if series == "auto" else 0)
        assert events.count("daemon.replanned") == 1
        # From inside its sandbox the daemon can also free the name of a unit that another service pins.
        guest.run("systemd-run", "--property=After=kvtier-pool-0.service", "sleep", "300")
        guest.run("kvtierctl", "restart", "kvtier-pool-0")
        wait_for(guest, is_ready)


@runs_the_checkout
def test_ready_without_an_operator_when_the_cards_come_late() -> None:
    try:
        image()
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(boot, ["auto", "auto", "800I-A2", "800I-A2"], [False, True] * 2))
    except CannotBootError as error:
        pytest.skip(f"no systemd can be booted here: {error}")
