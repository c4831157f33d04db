"""The MetaService restarts after a provider has joined, but before an older client has mapped its memory.

A race in the config store opens that gap for 2 s after some joins. Here a stopped client holds it open.
"""

import itertools
import signal

import pytest

from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode
from tests.support.real_tier import RealTier
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.real, pytest.mark.timeout(180)]

COPY_FAILED = -2
BATCH_KEYS = 32  # each goes to a provider at random, so some go to the newcomer
BLOCK_BYTES = 4096
PROVIDER_BYTES = 64 << 20  # of the node's pool holder, and of the newcomer
BATCH_NUMBERS = itertools.count()


@pytest.fixture(params=["relay", "direct"])
def unfinished_join(request, driver):
    """A node, a stopped client of its pool, and a provider that has joined since."""
    with RealNode({"meta": {"endpoint": request.param}, "engine": {"ref": None}}) as node:
        tier = RealTier(node.directory / "run" / "emulation", driver)
        tier.join(node)
        try:
            older = tier.client()
            newcomer = tier.client(dram="64MB", init=False)
            older.unit.signal(signal.SIGSTOP)
            assert newcomer.init() == 0
            wait_until(lambda: pool_capacity_bytes(node) == 2 * PROVIDER_BYTES, what=node.describe)
            yield node, older, newcomer
        finally:
            for unit in reversed(tier.units):
                unit.kill()


def pool_capacity_bytes(node):
    (pool,) = (tier for tier in node.status().tiers if tier.name == "L3")
    return pool.capacity_bytes


def save_batch(client):
    """Saves new keys, and returns MemCache's distinct results."""
    number = next(BATCH_NUMBERS)
    return set(client.put_many([f"{number}-{key}" for key in range(BATCH_KEYS)], size=BLOCK_BYTES))


def first_copy_results(node, older, newcomer):
    """Waits until the newcomer is back in the pool, and returns the results of the older client's first copy."""

    def results_of_a_copy():
        results = save_batch(older)
        return results if results in ({0}, {COPY_FAILED}) else None

    wait_until(lambda: save_batch(newcomer) == {0}, what=node.describe, max_poll_seconds=0.5)
    return wait_until(results_of_a_copy, what=node.describe, max_poll_seconds=0.5)


def test_a_planned_restart_waits_until_the_new_memory_is_mapped(unfinished_join):
    node, older, newcomer = unfinished_join
    meta_pid = node.pid("meta-main")
    kvtierctl(node, "restart", "--wait", "0", "meta-main")
    wait_until(lambda: "break off the join of rank" in str(node.status().problems), what=node.describe)
    assert node.pid("meta-main") == meta_pid
    older.unit.signal(signal.SIGCONT)
    wait_until(lambda: node.pid("meta-main") not in {0, meta_pid}, what=node.describe)
    assert first_copy_results(node, older, newcomer) == {0}


def test_control_after_a_restart_that_does_not_wait_the_older_client_cannot_save(unfinished_join):
    node, older, newcomer = unfinished_join
    meta_pid = node.pid("meta-main")
    kvtierctl(node, "restart", "--now", "--wait", "0", "meta-main")
    wait_until(lambda: node.pid("meta-main") not in {0, meta_pid}, what=node.describe)
    older.unit.signal(signal.SIGCONT)
    assert first_copy_results(node, older, newcomer) == {COPY_FAILED}
