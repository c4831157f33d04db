"""The steps of the daemon's round that need a real pool. The nodes have no engine, so that they start quickly."""

import os
import signal

import pytest

from kvtierd.pool.freeze_watch import FROZEN_SECONDS
from tests.support.nodes import RealNode
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

NO_ENGINE = {"engine": {"ref": None}}
IDLE_SECONDS = 10
POLL_SECONDS = 0.3


def wait_for_pool(node, capacity_bytes=64 << 20):
    def is_joinable():
        status = node.status()
        capacities = [tier.capacity_bytes for tier in status.tiers if tier.name == "L3"]
        return status.tier_state == "joinable" and capacities == [capacity_bytes]

    wait_until(is_joinable, IDLE_SECONDS, node.describe, POLL_SECONDS)


def test_a_frozen_holder_is_replaced_and_the_pool_is_whole_again():
    with RealNode(NO_ENGINE, wait=False) as node:
        wait_for_pool(node)
        frozen = wait_until(lambda: node.pid("pool-0"))
        os.kill(frozen, signal.SIGSTOP)
        wait_until(
            lambda: "unit.frozen" in {event.kind for event in node.client.events()},
            FROZEN_SECONDS + IDLE_SECONDS,
            node.describe,
            POLL_SECONDS,
        )
        wait_until(lambda: node.pid("pool-0") not in {0, frozen}, 60, node.describe, POLL_SECONDS)
        wait_for_pool(node)


def test_a_pool_outgrows_its_old_ceilings_when_all_its_units_have_stopped():
    with RealNode(NO_ENGINE, {"pool": {"world_size": 16, "max_rank_dram": "64MiB"}}) as node:
        node.configure({"pool": {"dram": "160MiB", "world_size": None, "max_rank_dram": None}})
        assert node.client.reload(restart_changed=True).pool_pending
        node.client.stop_all(60)
        node.kvtierctl("start", "--all", "--wait", "0")
        wait_for_pool(node, 160 << 20)
