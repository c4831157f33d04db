"""A full pool under writes and evictions keeps its blocks through faults, and none is wrong.

CI runs the first test. tests/cluster/test_warm_cluster_real.py has more rounds and faults, and the controls.
"""

import os
import signal
import socket
import statistics

import pytest

from kvtierd.errors import KvtierError
from kvtierd.memcache.framing import ANONYMOUS_HANDSHAKE
from tests.support import full_pool
from tests.support.demo_node import endpoint_status, units
from tests.support.full_pool import client_of, event_kinds, pool_node
from tests.support.waiting import wait_until

pytestmark = pytest.mark.real

POOL_BYTES = 64 << 20
LOW_MARK_PERCENT = 80
FIXED_MARKS = {"pool": {"evict_high": 90, "evict_low": LOW_MARK_PERCENT}, "policy": {"off": ["thresholds"]}}
KEYS_AT_LOW_MARK = POOL_BYTES * LOW_MARK_PERCENT / 100 / statistics.mean(full_pool.SIZES)
MIN_KEPT_SHARE = 0.95


def kept_share(after):
    """Returns the readable keys as a share of those that the eviction would have left without the fault.

    The keys may be counted while an eviction still runs. It then removes up to a ninth of them before the fault
    strikes, so only those up to the low mark count. The bound thus holds in every round, also on a busy machine.
    """
    return after.readable / min(after.listed, KEYS_AT_LOW_MARK)


def test_blocks_outlive_crashes_and_a_cut_but_not_a_purge():
    with pool_node(FIXED_MARKS) as node, client_of(node) as client:
        for fault in (full_pool.kill_metaservice, full_pool.cut, full_pool.kill_metaservice):
            after = full_pool.suffer(node, client, fault)
            assert after.wrong == 0
            assert kept_share(after) >= MIN_KEPT_SHARE, after
        assert "tier.kept" in event_kinds(node)
        assert "tier.purged" not in event_kinds(node)

        purged = set(full_pool.listed_keys(node))
        node.client.purge()
        full_pool.kill_metaservice(node)
        full_pool.wait_until_usable(client)
        assert purged.isdisjoint(full_pool.listed_keys(node))


@pytest.mark.cluster
@pytest.mark.parametrize(
    "reuse_gate", [pytest.param(False, marks=pytest.mark.release), None], ids=["without-the-gate", "default"]
)
def test_a_purge_without_the_endpoint_lasts_or_is_refused(reuse_gate):
    has_gate = reuse_gate is None
    with pool_node({"pool": {"dram": "256MiB", "reuse_gate": reuse_gate}}) as node, client_of(node) as client:
        client.fill(prefix="old", count=2000, size=4096)
        old_keys = set(full_pool.listed_keys(node))
        node.client.control_unit("endpoint", "ACTION_STOP", 60)
        if not has_gate:
            node.client.purge()
        else:
            with pytest.raises(KvtierError, match="restart endpoint"):
                node.client.purge()
        node.client.control_unit("endpoint", "ACTION_RESTART", 60)
        full_pool.wait_until_usable(client)
        if has_gate:
            assert old_keys & set(full_pool.listed_keys(node)), "the providers have brought them back"
            node.client.purge()
        assert old_keys.isdisjoint(full_pool.listed_keys(node))


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"reuse_gate": False, "purge_on_unclean": False}, "reuse_gate is false"),
        ({"purge_on_unclean": True}, "purge_on_unclean is true"),
    ],
    ids=["without-gate", "on-request"],
)
def test_where_a_crash_purges_no_key_outlives_it_and_the_event_says_why(settings, why):
    with pool_node({"pool": {"dram": "256MiB", **settings}}) as node, client_of(node) as client:
        client.fill(prefix="many", count=55_000, size=4096)  # a replay of several requests
        after = full_pool.suffer(node, client, full_pool.kill_metaservice)
        assert (after.readable, after.wrong) == (1, 0)  # that of ``wait_until_usable``
        (purge,) = [event for event in node.client.events() if event.kind == "tier.purged"]
        assert why in purge.message


@pytest.mark.cluster
@pytest.mark.release
def test_without_the_gate_blocks_outlive_a_planned_restart_but_not_a_cut():
    def restart(node, wait):
        wait()
        node.client.control_unit("meta-main", "ACTION_RESTART", 60)

    with pool_node(FIXED_MARKS, {"pool": {"reuse_gate": False}}) as node, client_of(node) as client:
        after = full_pool.suffer(node, client, restart)
        assert after.wrong == 0
        assert "tier.purged" not in event_kinds(node)
        assert endpoint_status(node)["gate"]["discarded_keys"] == 0

        for fault in (
            full_pool.cut,
            restart,
        ):  # the outdated list must not return with a later restart either
            assert full_pool.suffer(node, client, fault).wrong == 0
        wait_until(lambda: "tier.blocks-dropped" in event_kinds(node))

        # The gate erases that list, and from then on keeps the blocks.
        node.configure({"pool": {"reuse_gate": None}})
        node.client.reload(restart_changed=True)
        wait_until(lambda: endpoint_status(node)["gate"]["on"])
        full_pool.wait_until_usable(client)
        after = full_pool.suffer(node, client, full_pool.kill_metaservice)
        assert after.wrong == 0
        assert kept_share(after) >= MIN_KEPT_SHARE, after


@pytest.mark.cluster
@pytest.mark.parametrize("unit", ["endpoint-main", pytest.param("pool-0", marks=pytest.mark.release)])
def test_a_frozen_unit_is_replaced(unit):
    with pool_node() as node, client_of(node) as client:
        full_pool.start_churn(client, POOL_BYTES, pause_seconds=0.01)
        full_pool.wait_for_eviction(node)
        before = units(node)
        os.kill(before[unit].pid, signal.SIGSTOP)

        wait_until(lambda: units(node)[unit].pid not in (0, before[unit].pid), 60)

        assert "unit.frozen" in event_kinds(node)
        assert client.stop_churn()["wrong"] == 0
        full_pool.wait_until_usable(client)
        assert client.read_blocks(keys=full_pool.listed_keys(node))["wrong"] == 0
        if unit == "pool-0":
            assert units(node)["meta-main"].pid == before["meta-main"].pid


@pytest.mark.cluster
@pytest.mark.timeout(300)
@pytest.mark.release
def test_a_meta_service_that_accepts_nobody_is_named_and_replaced():
    with pool_node() as node:
        node.admit_own_programs()
        blocked = units(node)["meta-main"].pid
        meta = node.read_settings()["meta"]
        # Its only accepting thread waits for this connection's handshake. An engine that starts now cannot join.
        with (
            socket.create_connection(("127.0.0.1", meta["backend_port"])),
            socket.create_connection(("127.0.0.1", meta["port"])) as newcomer,
        ):
            newcomer.sendall(ANONYMOUS_HANDSHAKE)

            wait_until(lambda: any("does not reach" in problem for problem in node.status().problems), 60)
            assert (units(node)["meta-main"].state, node.status().tier_state) == ("ready", "joinable")
            wait_until(lambda: units(node)["meta-main"].pid not in (0, blocked), 150)

        wait_until(lambda: not node.status().problems, 60)
        with client_of(node) as client:
            full_pool.wait_until_usable(client)


@pytest.mark.cluster
def test_a_refused_save_can_be_made_again():
    with pool_node() as node, client_of(node) as client, full_pool.unconfirmed_notices(node):
        assert client.put("old", size=4096) == 0
        node.client.control_unit(
            "meta-main", "ACTION_RESTART", 60
        )  # its quiesce waits until the key is listed
        wait_until(lambda: client.exist("old") == 1)
        holder = units(node)["pool-0"].pid
        os.kill(holder, signal.SIGSTOP)
        try:
            assert client.remove("old") == 0
            keys = (f"new{number}" for number in range(100))
            refused = next(key for key in keys if client.put_many([key], size=4096) != [0])
            assert client.exist(refused) == 0
        finally:
            os.kill(holder, signal.SIGCONT)

        assert endpoint_status(node)["gate"]["refused_saves"] == 1
        wait_until(lambda: client.put(refused, size=4096) == 0)
        assert client.get_into(refused, size=4096) == "ok"


@pytest.mark.cluster
@pytest.mark.release
def test_the_pool_evicts_again_after_it_has_lost_an_owner_whose_saves_were_refused():
    with pool_node({"pool": {"dram": "128MiB", "holders": 2}}) as node, client_of(node) as client:
        full_pool.start_churn(client, 128 << 20)
        holder = units(node)["pool-1"].pid
        full_pool.wait_for_eviction(node)
        with full_pool.unconfirmed_notices(node):
            os.kill(holder, signal.SIGSTOP)
            wait_until(lambda: endpoint_status(node)["gate"]["refused_saves"])
        node.client.control_unit("pool-1", "ACTION_STOP", 0)
        os.kill(holder, signal.SIGKILL)

        # The harm: with its empty half, the pool stays below the mark at which it would evict.
        wait_until(lambda: not units(node)["pool-1"].pid)
        assert full_pool.ask_metaservice(node, "/api/v1/capacity/segment_remaining").count("-dram") == 2

        wait_until(lambda: "tier.segment-dropped" in event_kinds(node), 60)
        full_pool.wait_for_eviction(node)
        assert client.stop_churn()["wrong"] == 0
