"""The demo's waits, on a simulated clock and with a scripted status."""

import functools
import tempfile
from types import SimpleNamespace

import pytest

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import KvtierError
from kvtierd.units import procfs
from kvtierd.workload import demo
from kvtierd.workload.demo import ProgressDeadline
from tests.support import waiting

DAEMON_PID = 1
ENGINE_PID = 2


class Clock:
    now = 0

    def monotonic(self):
        return self.now

    def sleep(self, _seconds):
        self.now += 1


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    for module in (demo, waiting):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(demo, "ProgressDeadline", functools.partial(ProgressDeadline, clock=clock.monotonic))
    monkeypatch.setattr(procfs, "read_tree_usage", lambda pid: (0.0, 0))
    return clock


@pytest.fixture
def busy(clock, monkeypatch):
    """Every process but the daemon works all the time."""
    monkeypatch.setattr(procfs, "read_tree_usage", lambda pid: (0.0 if pid == DAEMON_PID else clock.now, 0))


@pytest.fixture
def node(monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    node = demo.DemoNode(lambda _: None)
    node._daemon = SimpleNamespace(pid=DAEMON_PID, poll=lambda: None)
    with node.client:
        yield node


def engine(state, pid=ENGINE_PID):
    return pb.StatusReply(units=[pb.Unit(id="ref", kind="engine", state=state, pid=pid, reason="loading")])


@pytest.mark.parametrize("wait", [demo.DemoNode.wait_ready, demo.DemoNode.restart_engine])
def test_an_engine_that_works_may_take_minutes(node, clock, busy, wait):
    node.status = lambda: engine("starting" if clock.now < 400 else "ready")
    node.client.control_unit = lambda *_: pb.ControlUnitReply(unit=node.status().units[0])
    wait(node)
    assert clock.now == 400


def test_each_new_state_is_progress(node, clock):
    node.status = lambda: engine(("stopped", "waiting", "starting", "ready")[clock.now // 50])
    node.wait_ready()
    assert clock.now == 150


def test_a_node_that_does_nothing_is_given_up_with_what_it_lacks(node, clock):
    node.status = lambda: engine("starting")
    with pytest.raises(KvtierError, match="no progress for 60 s") as raised:
        node.wait_ready()
    assert clock.now == 60
    assert raised.value.stable_code == "demo.timeout"
    assert "loading" in raised.value.why


def test_endless_work_is_given_up(node, clock, busy):
    node.status = lambda: engine("starting")
    with pytest.raises(KvtierError, match="not within 600 s"):
        node.wait_ready()


def test_crashing_again_and_again_is_no_progress(node, clock, monkeypatch):
    def running_pid():
        return ENGINE_PID + clock.now // 20

    monkeypatch.setattr(
        procfs, "read_tree_usage", lambda pid: (clock.now if pid == running_pid() else 0.0, 0)
    )
    node.status = lambda: engine("starting" if clock.now % 20 else "backoff", running_pid())
    with pytest.raises(KvtierError, match="no progress"):
        node.wait_ready()
    assert clock.now <= 120


def test_blocks_that_are_stored_late_and_counted_seldom_are_awaited(node, clock):
    def status():
        reading, age_seconds = divmod(clock.now, 10)
        used_bytes = (0, 0, 1, 2, 3, 3)[reading]
        return pb.StatusReply(tiers=[pb.Tier(name="L3", used_bytes=used_bytes, age_seconds=age_seconds)])

    node.status = status
    demo.wait_persisted(node)
    assert clock.now == 50


def test_a_test_waits_longer_while_it_works_unless_it_sets_a_limit(clock, monkeypatch):
    with pytest.raises(AssertionError, match="no progress for 30 s"):
        waiting.wait_until(lambda: clock.now > 120)
    monkeypatch.setattr(procfs, "read_tree_usage", lambda pid: (clock.now, 0))
    with pytest.raises(AssertionError, match="not within 30 s"):
        waiting.wait_until(lambda: clock.now > 120, limit_seconds=30)
    waiting.wait_until(lambda: clock.now > 120)
