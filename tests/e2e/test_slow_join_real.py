"""A pool holder takes its time to allocate, as on hardware, while the MetaService or the endpoint restarts."""

import os
import signal

import pytest

from kvtierd.emulator.delays import is_waiting, set_delays
from kvtierd.node.assembly import emulation_root
from kvtierd.pool.machine import CUT_PAUSE_SECONDS
from kvtierd.settings import load_settings
from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]
UNTIL_RELEASED_SECONDS = 600


@pytest.fixture(scope="module")
def node():
    with RealNode() as made:
        yield made


def delay_allocations(node: RealNode, seconds: float) -> None:
    set_delays(emulation_root(load_settings(node.settings)), allocate_seconds=seconds)


def wait_for_allocation(node: RealNode, *, after_pid: int) -> int:
    """Waits until a later run of the holder allocates its memory, and returns its process id."""
    root = emulation_root(load_settings(node.settings))

    def allocating_pid() -> int:
        pid = node.pid("pool-0")
        return pid if pid not in {0, after_pid} and is_waiting(root, "allocate", pid) else 0

    return wait_until(allocating_pid, 90, node.describe)


def begin_slow_join(node: RealNode) -> int:
    delay_allocations(node, UNTIL_RELEASED_SECONDS)
    holder_pid = wait_until(lambda: node.pid("pool-0"), 30, node.describe)
    os.kill(holder_pid, signal.SIGKILL)
    return wait_for_allocation(node, after_pid=holder_pid)


def count_events(node: RealNode, kind: str) -> int:
    return sum(event.kind == kind for event in node.client.events())


@pytest.mark.parametrize("unit", ["meta-main", "endpoint-main"])
def test_a_holder_that_is_cut_off_begins_again_and_no_other_client_is_cut(node, unit):
    engine_pid = node.pid("engine-ref")
    restarts = count_events(node, "cluster.client-rolled")
    holder_pid = begin_slow_join(node)
    kvtierctl(node, "pause")  # the rank then goes on allocating, as an engine's does
    kvtierctl(node, "restart", "--force", unit)
    watched_until = node.status().at + 2 * CUT_PAUSE_SECONDS
    wait_until(lambda: node.status().at > watched_until, 60, node.describe)
    assert count_events(node, "tier.role-lost") == 0
    assert node.status().pending_restarts == ["kvtier-pool-0"]

    kvtierctl(node, "resume")
    wait_for_allocation(node, after_pid=holder_pid)
    delay_allocations(node, 0)
    node.wait_ready()
    assert count_events(node, "tier.role-lost") == 0
    assert count_events(node, "cluster.client-rolled") == restarts + 1
    assert node.pid("engine-ref") == engine_pid


@pytest.mark.parametrize("unit", ["meta-main", "endpoint-main"])
def test_a_planned_restart_waits_for_the_join_and_says_so(node, unit):
    unit_pid = node.pid(unit)
    holder_pid = begin_slow_join(node)
    kvtierctl(node, "restart", "--wait", "0", unit)
    wait_until(lambda: "break off the join of rank" in str(node.status().notes), 30, node.describe)
    assert node.pid(unit) == unit_pid
    delay_allocations(node, 0)
    wait_until(lambda: node.pid(unit) not in {0, unit_pid}, 60, node.describe)
    node.wait_ready()
    assert node.pid("pool-0") == holder_pid
