"""Stalls and planned actions between a lookup and its loads, with real daemons, MemCache and raw clients."""

import collections
import concurrent.futures
import os
import secrets
import signal
import threading
import time

import pytest

from tests.support.cluster_lab import STATIC, Cluster
from tests.support.demo_node import endpoint_status, kvtierctl
from tests.support.switching import raw_clients
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(400)]
SIZE = 4096
GAP_SECONDS = 0.5  # between a lookup and the first load, and between the loads of two ranks


@pytest.fixture(scope="module")
def lab():
    with Cluster(2, STATIC) as cluster:
        cluster.wait_well()
        yield cluster


@pytest.fixture(scope="module")
def ranks(lab):
    """One client on each node. No daemon knows them."""
    with raw_clients(lab) as clients:
        yield clients


def loads_during(lab, ranks, action):
    """The outcomes of loads: one rank looks keys up, and later each rank loads those that were found."""
    master = lab[lab.wait_well()]
    (follower,) = lab.others(master.name)
    keys = [secrets.token_hex(8) for _ in range(32)]  # enough to lie on both nodes
    wait_until(lambda: set(ranks[0].put_many(keys, size=SIZE)) == {0}, 30, "the keys are stored")
    found_some = threading.Event()
    done = threading.Event()

    def serve(looking):
        outcomes = []
        while not done.wait(0.02):
            found = [key for key, hit in zip(keys, looking.exist_many(keys), strict=True) if hit == 1]
            if found:
                found_some.set()
                for rank in ranks:
                    time.sleep(GAP_SECONDS)
                    outcomes += rank.get_many(found, size=SIZE)
        return outcomes

    with concurrent.futures.ThreadPoolExecutor() as threads:
        serving = [threads.submit(serve, rank) for rank in ranks]
        try:
            assert found_some.wait(30)
            action(master, follower)
            wait_until(
                lambda: not any(endpoint_status(n)["drains"] for n in (master, follower)),
                what=lab.told,
                limit_seconds=15,  # the action ends its drain; a drain's own expiry takes longer
            )
            time.sleep(GAP_SECONDS)  # for a lookup just after the drain
        finally:
            done.set()
        return collections.Counter(outcome for thread in serving for outcome in thread.result(70))


def stall(master, _follower):
    pid = master.pid("meta-main")
    os.kill(pid, signal.SIGSTOP)
    time.sleep(3.0)
    os.kill(pid, signal.SIGCONT)


def restart_both_holders(master, follower):
    with concurrent.futures.ThreadPoolExecutor() as threads:
        list(threads.map(lambda node: kvtierctl(node, "restart", "pool-0"), (master, follower)))


ACTIONS = {
    "stall": stall,
    "holder-of-the-follower": lambda _master, follower: kvtierctl(follower, "restart", "pool-0"),
    "switchover": lambda master, follower: kvtierctl(master, "switchover", follower.name),
    "purge": lambda master, _follower: kvtierctl(master, "purge", "--yes"),
    "both-holders": restart_both_holders,
    "metaservice": lambda master, _follower: kvtierctl(master, "restart", "meta-main"),
    "endpoint-of-the-master": lambda master, _follower: kvtierctl(master, "restart", "endpoint-main"),
    "endpoint-of-the-follower": lambda _master, follower: kvtierctl(follower, "restart", "endpoint-main"),
}
# One unplanned action, and the planned one that the control is for.
CHECKED_ACTIONS = {"stall", "holder-of-the-follower"}
ACTION_CASES = [
    pytest.param(name, marks=() if name in CHECKED_ACTIONS else pytest.mark.release) for name in ACTIONS
]


def test_only_the_engines_of_the_daemon_are_known_to_recompute(lab, ranks):
    def recomputing():
        return {row["pid"] for row in endpoint_status(lab["a"])["clients"] if row["recomputes"]}

    assert wait_until(recomputing, what=lab.told) == {lab["a"].pid("engine-ref")}


@pytest.mark.parametrize("action", ACTION_CASES)
def test_no_load_fails(lab, ranks, action):
    assert loads_during(lab, ranks, ACTIONS[action]).keys() == {"ok"}, lab.told()
    kinds = {event.kind for node in lab.living() for event in node.client.events()}
    assert not kinds & {"tier.drain-overdue", "tier.drain-failed", "tier.load-overdue"}, lab.told()


def test_control_loads_fail_when_a_holder_stops_without_a_drain(lab, ranks):
    def stop_by_signal(_master, follower):
        pid = follower.pid("pool-0")
        os.kill(pid, signal.SIGTERM)
        wait_until(lambda: follower.pid("pool-0") != pid, 30, lab.told)

    assert loads_during(lab, ranks, stop_by_signal)["miss"]
