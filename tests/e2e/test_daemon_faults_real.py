"""One host's rarer faults, end to end: hung parts, bad settings, a lost plan and a second daemon."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from kvtierd.base.liveness import is_running
from kvtierd.control.client import ControlClient
from kvtierd.errors import KvtierError
from tests.support.demo_node import TEXT, ask, kvtierctl, told, units
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(180)]


@pytest.fixture
def node():
    with RealNode() as running:
        yield running


def test_sigterm_leaves_the_units_running(node):
    before = {name: u.pid for name, u in units(node).items()}
    assert node.stop_daemon() == 0
    assert all(is_running(pid) for pid in before.values())


def test_a_pool_holder_that_dies_owing_an_answer_does_not_hang_the_meta_service(node):
    """It copies what it knows to each pool holder and waits for the answer, under the lock that it needs for all else."""
    pool, meta = units(node)["pool-0"].pid, units(node)["meta-main"].pid
    node.client.pause(on=True)  # or the daemon may replace the frozen holder before this test kills it
    os.kill(pool, signal.SIGSTOP)
    for number in range(4):
        ask(node, f"{number} " + TEXT, 1)  # written: the MetaService tells the frozen holder
    time.sleep(1)
    os.kill(pool, signal.SIGKILL)
    node.client.pause(on=False)
    wait_until(lambda: (u := units(node)["pool-0"]).state == "ready" and u.pid not in {0, pool})
    wait_until(lambda: not node.status().problems)
    assert units(node)["meta-main"].pid == meta
    assert not [e for e in node.client.events() if e.unit == "kvtier-meta-main" and e.kind == "degraded"]


def test_a_hung_meta_service_is_seen_and_replaced(node):
    pid = units(node)["meta-main"].pid
    os.kill(pid, signal.SIGSTOP)
    ask(node)  # the engine goes on
    wait_until(lambda: node.status().problems, limit_seconds=15)
    wait_until(
        lambda: units(node)["meta-main"].pid not in {0, pid} and node.status().tier_state == "joinable", 60
    )
    assert not is_running(pid)
    ask(node)


def test_broken_settings_leave_everything_running(node):
    before = {n: u.pid for n, u in units(node).items()}
    good = node.settings.read_text()
    node.configure({"pool": {"dram": "64 apples"}})
    with pytest.raises(KvtierError, match="apples"):
        node.client.reload(restart_changed=True)
    assert any("apples" in p for p in node.status().problems)
    node.stop_daemon()
    # A new daemon cannot start on broken settings; it says so and touches nothing.
    node.start_daemon()
    wait_until(lambda: not node.alive)
    assert node.stop_daemon() == 1
    assert "apples" in node.log()
    assert all(is_running(pid) for pid in before.values())
    node.settings.write_text(good)
    node.start_daemon()
    node.wait_ready()
    assert {n: u.pid for n, u in units(node).items()} == before


def test_a_refused_plan_leaves_everything_running(node):
    before = {n: u.pid for n, u in units(node).items()}
    node.configure({"pool": {"host_reserve": "100TiB"}})
    with pytest.raises(KvtierError, match="leave the host"):
        node.client.reload(restart_changed=True)
    node.stop_daemon()
    node.start_daemon()
    wait_until(lambda: any("refused" in p for p in node.status().problems))
    time.sleep(1)
    assert {n: u.pid for n, u in units(node).items()} == before


def test_without_any_plan_the_running_units_are_known_and_can_be_stopped(node):
    before = {name: u.pid for name, u in units(node).items()}
    node.stop_daemon()
    (node.directory / "state" / "plan.json").write_bytes(b"")
    node.configure({"node": {"series": "300I-A2"}})  # which this host is not
    node.start_daemon()
    wait_until(lambda: all(u.state == "ready" for u in units(node).values()) and told(node))
    assert {name: u.pid for name, u in units(node).items()} == before
    assert any("plan.json cannot be used (it is empty)" in e.message for e in node.client.events())
    stopped = kvtierctl(node, "stop", "--all")
    assert all(name in stopped for name in before)
    assert not any(is_running(pid) for pid in before.values())


def test_two_daemons_on_one_state_directory(node):
    second = subprocess.run(
        [sys.executable, "-m", "kvtierd.daemon", "--settings", str(node.settings)],
        capture_output=True, text=True, timeout=30,
    )  # fmt: skip
    assert second.returncode == 1
    assert f"(pid {node.daemon_pid})" in second.stderr
    assert "Traceback" not in second.stderr


def test_the_control_socket_answers_while_the_meta_service_hangs(node):
    pid = units(node)["meta-main"].pid
    os.kill(pid, signal.SIGSTOP)
    try:
        slowest = 0.0
        for _ in range(30):
            started = time.monotonic()
            with ControlClient(Path(node.directory) / "run" / "kvtierd.sock") as client:
                client.status()
            slowest = max(slowest, time.monotonic() - started)
            time.sleep(0.1)
        assert slowest < 1.5
    finally:
        os.kill(pid, signal.SIGCONT)
