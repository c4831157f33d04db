"""A pool holder takes its time to allocate, as on hardware, while the MetaService or the endpoint restarts."""

import os
import signal

import pytest

from kvtierd.node.planning.inputs import emulation_root
from kvtierd.pool.client_recovery import HOLDER_DEADLINE_SECONDS
from kvtierd.settings import load_settings
from tests.support.delays import is_waiting, set_delays
from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.real, pytest.mark.timeout(300)]
UNTIL_RELEASED_SECONDS = 600


@pytest.fixture(scope="module")
def node():
    with RealNode({"pool": {"holders": 2}}) as made:
        yield made


@pytest.fixture(scope="module")
def holder(node):
    """The pool holder that does not have rank 0, whose role a joining rank erases when it reconnects."""

    def other_holders() -> list[str]:
        return [client.unit for client in node.status().clients if "pool" in client.unit and client.rank]

    return wait_until(other_holders, 30, node.describe)[0]


def delay_allocations(node: RealNode, seconds: float) -> None:
    set_delays(emulation_root(load_settings(node.settings)), allocate_seconds=seconds)


def wait_for_allocation(node: RealNode, holder: str, *, after_pid: int) -> int:
    """Waits until a later run of the holder allocates its memory, and returns its process id."""
    root = emulation_root(load_settings(node.settings))

    def allocating_pid() -> int:
        pid = node.pid(holder)
        return pid if pid not in {0, after_pid} and is_waiting(root, "allocate", pid) else 0

    return wait_until(allocating_pid, 30, node.describe)


def begin_slow_join(node: RealNode, holder: str) -> int:
    delay_allocations(node, UNTIL_RELEASED_SECONDS)
    holder_pid = wait_until(lambda: node.pid(holder), 30, node.describe)
    os.kill(holder_pid, signal.SIGKILL)
    return wait_for_allocation(node, holder, after_pid=holder_pid)


def count_cuts(node: RealNode) -> int:
    return sum(event.kind == "tier.role-lost" for event in node.client.events())


def other_clients(node: RealNode, holder: str) -> set[int]:
    return {unit.pid for unit in node.status().units if unit.kind in {"pool", "engine"} and unit.id != holder}


@pytest.mark.parametrize("unit", ["meta-main", "endpoint-main"])
def test_no_client_is_cut_while_a_holder_allocates_in_vain(node, holder, unit):
    healthy_pids = other_clients(node, holder)
    earlier_cuts = count_cuts(node)
    holder_pid = begin_slow_join(node, holder)
    kvtierctl(node, "pause")  # the rank then goes on allocating, as an engine's does
    kvtierctl(node, "restart", "--force", unit)
    wait_until(
        lambda: node.status().pending_restarts == [holder] or count_cuts(node) > earlier_cuts,
        30,
        node.describe,
    )
    watched_until = node.status().at + HOLDER_DEADLINE_SECONDS + 2
    wait_until(lambda: node.status().at > watched_until, 30, node.describe)
    assert count_cuts(node) == earlier_cuts
    assert node.status().pending_restarts == [holder]

    kvtierctl(node, "resume")
    holder_pid = wait_for_allocation(node, holder, after_pid=holder_pid)
    delay_allocations(node, 0)
    node.wait_ready()
    assert count_cuts(node) == earlier_cuts
    assert (node.pid(holder), other_clients(node, holder)) == (holder_pid, healthy_pids)


@pytest.mark.parametrize("unit", ["meta-main", "endpoint-main"])
def test_a_planned_restart_waits_for_the_join_and_says_so(node, holder, unit):
    unit_pid = node.pid(unit)
    earlier_cuts = count_cuts(node)
    holder_pid = begin_slow_join(node, holder)
    kvtierctl(node, "restart", "--wait", "0", unit)
    wait_until(lambda: "break off the join of rank" in str(node.status().notes), 30, node.describe)
    assert node.pid(unit) == unit_pid
    delay_allocations(node, 0)
    wait_until(lambda: node.pid(unit) not in {0, unit_pid}, 30, node.describe)
    node.wait_ready()
    assert (node.pid(holder), count_cuts(node)) == (holder_pid, earlier_cuts)
