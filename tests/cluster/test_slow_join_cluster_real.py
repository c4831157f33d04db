"""A follower's pool holder takes its time to allocate, as on hardware, while the master changes."""

import concurrent.futures
import os
import signal

import pytest

from kvtierd.node.planning.inputs import emulation_root
from kvtierd.settings import load_settings
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.delays import is_waiting, set_delays
from tests.support.demo_node import kvtierctl
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]


def event_kinds(node) -> list[str]:
    return [event.kind for event in node.client.events()]


def test_a_switchover_waits_for_a_join_and_one_that_cannot_costs_no_cut():
    with Cluster(2, STATIC) as lab, concurrent.futures.ThreadPoolExecutor() as threads:
        first = lab[lab.wait_well()]
        (second,) = lab.others(first.name)
        root = emulation_root(load_settings(second.settings))

        def wait_for_allocation(after_pid: int) -> int:
            def allocating_pid() -> int:
                pid = second.pid("pool-0")
                return pid if pid not in {0, after_pid} and is_waiting(root, "allocate", pid) else 0

            return wait_until(allocating_pid, 40, lab.told)

        def begin_slow_join() -> int:
            set_delays(root, allocate_seconds=600)
            holder_pid = wait_until(lambda: second.pid("pool-0"), 30, lab.told)
            os.kill(holder_pid, signal.SIGKILL)
            return wait_for_allocation(holder_pid)

        holder_pid = begin_slow_join()
        switchover = threads.submit(kvtierctl, first, "switchover", second.name)
        wait_until(lambda: "tier.waits-for-join" in event_kinds(first), 30, lab.told)
        set_delays(root, allocate_seconds=0)
        switchover.result()
        assert lab.wait_well() == second.name
        assert second.pid("pool-0") == holder_pid
        assert "tier.role-lost" not in event_kinds(second)

        holder_pid = begin_slow_join()
        kvtierctl(second, "switchover", first.name, "--wait", "30")
        holder_pid = wait_for_allocation(holder_pid)
        set_delays(root, allocate_seconds=0)
        assert lab.wait_well() == first.name
        assert second.pid("pool-0") == holder_pid
        assert event_kinds(second).count("cluster.client-rolled") == 1
        assert "tier.role-lost" not in event_kinds(first)
