"""The cluster's part of the loop: duties carried out on a supervisor and an endpoint that only write down what is said."""

import asyncio
import dataclasses
from pathlib import Path
from typing import Any

import pytest

from kvtierd.base.clock import boottime_seconds
from kvtierd.cluster.coordination import LEASE_EPOCH_FILE, make_node_facts, read_held_lease
from kvtierd.cluster.leadership import ClusterView, LeadershipState, PoolRank
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire, view_from_wire, view_to_wire
from kvtierd.errors import ClusterError
from kvtierd.plan.units import LEASE_FILE, META_ID
from kvtierd.pool.client_recovery import MetaServiceState
from kvtierd.pool.controller import PoolController
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.failover.reconcile import ClientsTarget, Publish
from kvtierd.pool.failover.remote_clients import RemoteClients
from kvtierd.pool.monitor import PoolMonitor
from kvtierd.pool.state_machine import PoolView
from kvtierd.settings import Settings
from kvtierd.units.guard_file import read_deadline, write_deadline
from tests.support.mentions import InOrder, raises_code
from tests.support.mocks import mock_of
from tests.support.node_lab import (
    event_kinds,
    make_node,
    make_pool,
    set_settings,
)
from tests.support.waiting import PATIENCE_SECONDS
from tests.unit.pool.mastership_lab import MASTER, PEERS, FakeCluster, endpoint_status


async def test_a_master_arms_the_guard_before_anything_else(tmp_path: Path) -> None:
    until = boottime_seconds() + 6
    cluster = FakeCluster(tmp_path, dataclasses.replace(MASTER, until_seconds=until))
    await cluster.mastership.run_round()
    assert read_deadline(str(tmp_path / LEASE_FILE)) == pytest.approx(until)
    assert (tmp_path / LEASE_EPOCH_FILE).read_text() == "4"
    assert cluster.told.calls[0] == ("suspend", META_ID, "")
    assert ("point", {"meta": "127.0.0.1:5001", "config_store": "127.0.0.1:6001"}, 4) in cluster.told.calls
    (_, view) = next(call for call in cluster.told.calls if call[0] == "publish")
    assert (view.epoch, view.master, view.address, view.served_life) == (4, "a", "10.0.0.1", "")
    assert cluster.fit[-1] == (True, "")


async def test_the_next_daemon_goes_on_with_the_lease_that_the_guard_enforces(tmp_path: Path) -> None:
    assert read_held_lease(tmp_path) is None
    until = boottime_seconds() + 6
    await FakeCluster(tmp_path, dataclasses.replace(MASTER, until_seconds=until)).mastership.run_round()
    held = read_held_lease(tmp_path)
    assert held is not None
    assert (held.epoch, held.until_seconds) == (4, pytest.approx(until))
    write_deadline(str(tmp_path / LEASE_FILE), boottime_seconds() - 1)
    assert read_held_lease(tmp_path) is None


async def test_in_static_mode_there_is_no_guard_to_arm(tmp_path: Path) -> None:
    await FakeCluster(tmp_path, guarded=False).mastership.run_round()
    assert not (tmp_path / LEASE_FILE).exists()


async def test_a_deposed_master_takes_the_lease_back_and_kills(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path, dataclasses.replace(MASTER, until_seconds=boottime_seconds() + 60))
    await cluster.mastership.run_round()
    cluster.node.supervisor.show(META_ID, pid=7, state="ready", reason="", run="i")
    cluster.stand(LeadershipState("follower", 5, "b", "b has it"))
    cluster.told.calls.clear()
    await cluster.mastership.run_round()
    assert cluster.told.kinds()[:3] == ["withdraw", "suspend", "kill"]
    assert read_deadline(str(tmp_path / LEASE_FILE)) == 0.0
    assert event_kinds(cluster.node)[-2:] == ["cluster.not-master", "cluster.meta-killed"]


async def test_a_follower_s_endpoint_goes_to_the_master_and_is_opened_by_its_word(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path, LeadershipState("follower", 6, "b"))
    cluster.told.newest = ClusterView(6, "b", tier_state="meta_up")
    await cluster.mastership.run_round()
    assert ("point", {"peer": "b"}, 6) in cluster.told.calls
    held = endpoint_status(
        epoch=6,
        target={"peer": "b"},
        mode="recover",
        admission="survivors",
        backend={"life": "2f", "reachable": True},
    )
    cluster.pool.status = held
    cluster.told.newest = ClusterView(6, "b", tier_state="joinable", served_life="2f")
    await cluster.mastership.run_round()
    assert cluster.told.kinds()[-2:] == ["serve", "admit"]
    assert cluster.node.membership.state().master == "b"
    assert cluster.pool.pool_view.state == "joinable"


def test_the_master_learns_that_a_followers_client_has_joined_although_it_is_no_unit(tmp_path: Path) -> None:
    follower = FakeCluster(tmp_path / "b", LeadershipState("follower", 4, "a"))
    clients = [{"rank": 5, "joined": True, "back": True}, {"rank": 6, "connected": True}]
    follower.pool.status = endpoint_status(clients=clients)
    facts = facts_from_wire(facts_to_wire(follower.mastership.add_facts(NodeFacts("b"))))

    master = FakeCluster(tmp_path / "a")
    master.peer("b", linked_ranks=facts.linked_ranks)
    assert PoolMonitor(master.node, master.pool, master.mastership)._joined_ranks() == {5}


async def test_what_goes_wrong_is_said_once_and_tried_again(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path)
    cluster.told.refuse = True
    for _ in range(3):
        await cluster.mastership.run_round()
    assert event_kinds(cluster.node).count("cluster.trouble") == 1
    cluster.told.refuse = False
    await cluster.mastership.run_round()
    assert "point" in cluster.told.kinds()


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (lambda node: setattr(node, "paused", "maintenance"), "paused"),
        (lambda node: setattr(node, "plan", None), "no plan"),
        (
            lambda node: node.supervisor.show(META_ID, state="failed", reason="no wheel", pid=None),
            "has failed: no wheel",
        ),
        (
            lambda node: node.supervisor.show(
                META_ID, state="planned", port_held=True, reason="held", pid=None
            ),
            "cannot start: held",
        ),
    ],
)
def test_who_cannot_be_the_master_says_so(tmp_path: Path, change: Any, why: str) -> None:
    cluster = FakeCluster(tmp_path)
    change(cluster.node)
    cluster.mastership.update_eligibility()
    assert cluster.fit[-1][0] is False
    assert why in cluster.fit[-1][1]


def test_survivors_of_other_nodes_count_as_long_as_those_nodes_are_there(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path)
    cluster.pool.status = endpoint_status(backend={"life": "2f", "reachable": True})
    cluster.peer("b", endpoint_life="2f", survivors_missing=2)
    cluster.peer("c", endpoint_life="", survivors_missing=0)  # has not found the new MetaService yet
    assert cluster.mastership.remote_clients.count_missing_survivors() == 3
    cluster.peer("c", endpoint_life="", ago=10.0)
    assert cluster.mastership.remote_clients.count_missing_survivors() == 2
    cluster.peer("b", endpoint_life="2f")
    assert cluster.mastership.remote_clients.count_missing_survivors() == 0


async def test_an_epoch_that_its_master_ended_in_order_needs_no_purge(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path, LeadershipState("follower", 3, "b"))
    cluster.told.newest = ClusterView(3, "b")
    await cluster.mastership.run_round()
    assert not cluster.mastership.remote_clients.was_clean_switchover
    cluster.peer("b", clean_epoch=3)
    cluster.node.supervisor.show(META_ID, run="1")
    await cluster.mastership.prepare_takeover("b", 3, 40.0)
    assert cluster.mastership.remote_clients.was_clean_switchover
    cluster.node.supervisor.show(META_ID, run="2")
    assert not cluster.mastership.remote_clients.was_clean_switchover, (
        "a crash after the switchover needs its purge"
    )
    cluster.node.supervisor.show(META_ID, run="1")
    cluster.peer("b", clean_epoch=2)
    assert not cluster.mastership.remote_clients.was_clean_switchover


def test_what_must_agree_is_in_the_digest_and_what_is_a_node_s_own_is_not() -> None:
    def digest(**sections: Any) -> str:
        return settings_digest(
            Settings(**{"pool": {"dram": 1 << 30}, "cluster": {"mode": "lease", "peers": PEERS}, **sections})
        )

    assert digest(pool={"dram": 1 << 31}) == digest()
    assert digest(node={"name": "a"}, meta={"port": 5005}) == digest()
    assert digest(pool={"dram": 1 << 30, "evict_high": 80, "evict_low": 70}) != digest()
    assert digest(cluster={"mode": "lease", "lease": "9s", "peers": PEERS}) != digest()


def test_nodes_that_ask_another_etcd_or_look_at_other_keys_differ() -> None:
    def digest(**etcd: Any) -> str:
        cluster = {"mode": "etcd", "peers": PEERS, "etcd": etcd}
        return settings_digest(Settings(pool={"dram": 1 << 30}, cluster=cluster))  # type: ignore[arg-type]

    one = digest(endpoints=["10.0.0.8:1", "10.0.0.9:1"])
    assert digest(endpoints=["10.0.0.9:1", "10.0.0.8:1"], tls={"ca": "/else/where.pem"}) == one
    assert digest(endpoints=["10.0.0.8:1"]) != one
    assert digest(endpoints=["10.0.0.8:1", "10.0.0.9:1"], prefix="/other") != one


def test_only_the_first_epoch_with_nobody_to_come_back_is_a_founding(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path, dataclasses.replace(MASTER, epoch=1))
    assert cluster.mastership.remote_clients.is_first_start
    cluster.peer("b", survivors_missing=1)
    assert not cluster.mastership.remote_clients.is_first_start
    cluster.peer("b")
    cluster.pool.status = endpoint_status(survivors={"expected": 1, "back": 0})
    assert not cluster.mastership.remote_clients.is_first_start
    cluster.pool.status = endpoint_status()
    cluster.stand(dataclasses.replace(MASTER, epoch=2))
    assert not cluster.mastership.remote_clients.is_first_start


def test_the_end_of_the_wait_for_the_master_before_begins_a_round(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path, dataclasses.replace(MASTER, serve_after_seconds=boottime_seconds() + 1.0))
    assert 0.5 < cluster.mastership.seconds_until_meta_start() <= 1.0
    cluster.stand(dataclasses.replace(MASTER, serve_after_seconds=boottime_seconds() - 1.0))
    assert cluster.mastership.seconds_until_meta_start() == float("inf")


@pytest.mark.usefixtures("virtual_time")
async def test_the_target_of_a_switchover_has_its_meta_service_up_first(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path, LeadershipState("follower", 3, "b"))
    cluster.told.newest = ClusterView(3, "b")
    cluster.node.supervisor.show(META_ID, pid=None, run="", state="stopped", reason="")

    async def preparing() -> None:
        await cluster.mastership.prepare_takeover("b", 3, 30.0)

    task = asyncio.create_task(preparing())
    await asyncio.sleep(0.02)
    await cluster.mastership.run_round()
    assert ("suspend", META_ID, "") in cluster.told.calls
    until = read_deadline(str(tmp_path / LEASE_FILE))
    assert until is not None, "the guard knows before it starts"
    assert 20.0 < until - boottime_seconds() <= 30.0
    assert not (tmp_path / LEASE_EPOCH_FILE).exists(), "it is no lease"
    assert not task.done()
    cluster.node.supervisor.show(META_ID, pid=9, run="i", state="ready", reason="")
    await asyncio.wait_for(task, PATIENCE_SECONDS)
    cluster.told.calls.clear()
    await cluster.mastership.run_round()
    assert "kill" not in cluster.told.kinds()


@pytest.mark.usefixtures("virtual_time")
async def test_a_permit_ends_when_the_meta_service_does_not_come_up(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path, LeadershipState("follower", 3, "b"))
    cluster.told.newest = ClusterView(3, "b")
    cluster.node.supervisor.show(META_ID, pid=9, run="i", state="starting", reason="port 5001 is taken")
    with raises_code(ClusterError, "cluster.not-fit", "MetaService") as told:
        await cluster.mastership.prepare_takeover("b", 3, 30.0)
    assert "port 5001 is taken" in told.value.why
    await cluster.mastership.run_round()
    assert "kill" in cluster.told.kinds()


@pytest.mark.parametrize(("master", "epoch"), [("c", 3), ("b", 2), ("b", 4)])
async def test_only_the_master_may_ask_for_a_meta_service(tmp_path: Path, master: str, epoch: int) -> None:
    cluster = FakeCluster(tmp_path, LeadershipState("follower", 3, "b"))
    cluster.told.newest = ClusterView(3, "b")
    with raises_code(ClusterError, "cluster.not-master"):
        await cluster.mastership.prepare_takeover(master, epoch, 30.0)
    cluster.node.paused = "new firmware"
    with pytest.raises(ClusterError, match="paused"):
        await cluster.mastership.prepare_takeover("b", 3, 30.0)


def test_other_cluster_settings_wait_for_a_restart_and_say_so(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path)
    assert cluster.node.membership.problems() == []
    peers = (*PEERS[:2], {"name": "d", "address": "10.0.0.9"})
    set_settings(cluster.node, cluster={"mode": "lease", "peers": peers})
    assert "kvtierctl voters accept" in cluster.node.membership.problems()[0].hint


class LedClients:
    """Clients without an endpoint, as mastership sees them."""

    def __init__(self) -> None:
        self.plan: Any = object()
        self.target: Any = ClientsTarget(3, "c")
        self.instance_id, self.awaited_count = "epoch 3", 2
        self.led: list[tuple[int, str]] = []

    async def point_at_master(self, epoch: int, master: str) -> None:
        self.led.append((epoch, master))
        self.target, self.instance_id = ClientsTarget(epoch, master), f"epoch {epoch}"


def without_endpoint(tmp_path: Path, leadership: LeadershipState = MASTER) -> tuple[FakeCluster, LedClients]:
    cluster, clients = FakeCluster(tmp_path, leadership), LedClients()
    cluster.pool.endpoint = cluster.pool.status = None
    cluster.mastership.clients = clients  # type: ignore[assignment]
    cluster.mastership.remote_clients = RemoteClients(
        cluster.node, cluster.pool, clients, cluster.mastership.switchover_state
    )
    return cluster, clients


async def test_clients_without_endpoints_are_led_to_this_node_when_it_is_the_master(tmp_path: Path) -> None:
    cluster, clients = without_endpoint(tmp_path)
    await cluster.mastership.run_round()
    assert clients.led == [(4, "a")]
    (_, view) = next(call for call in cluster.told.calls if call[0] == "publish")
    assert view.meta_service_url == "tcp://127.0.0.1:5001", "what it listens at, not what clients are told"
    assert cluster.mastership.add_facts(NodeFacts("a")).endpoint_life == "epoch 4"
    assert cluster.mastership.add_facts(NodeFacts("a")).survivors_missing == 2
    assert cluster.mastership.remote_clients.may_have_earlier_master, "epoch 4: others were there before"
    cluster.stand(dataclasses.replace(MASTER, epoch=1))
    assert not cluster.mastership.remote_clients.may_have_earlier_master


async def test_they_are_led_to_another_and_looked_at_with_what_it_says_of_the_pool(tmp_path: Path) -> None:
    cluster, clients = without_endpoint(tmp_path, LeadershipState("follower", 6, "b"))
    rank = PoolRank(3, "provider", True, 64)
    cluster.told.newest = ClusterView(6, "b", tier_state="pool_ready", pool_ranks=(rank,))
    await cluster.mastership.run_round()
    assert clients.led == [(6, "b")]
    assert cluster.mastership.meta_service_state() == MetaServiceState(6, True, False, {3: rank})
    cluster.told.age_seconds = lambda: 60.0
    assert cluster.mastership.meta_service_state().ranks is None, (
        "an old view does not know who has joined since"
    )
    cluster.told.newest = ClusterView(6, "b", tier_state="down", served_life="epoch 6")
    assert cluster.mastership.meta_service_state() == MetaServiceState(6)


async def test_a_master_counts_the_survivors_of_nodes_without_endpoints(tmp_path: Path) -> None:
    cluster, _ = without_endpoint(tmp_path)
    cluster.peer("b", endpoint_life="epoch 4", survivors_missing=2)
    cluster.peer("c", endpoint_life="epoch 3")
    assert cluster.mastership.remote_clients.count_missing_survivors() == 3, "node c has not been led yet"


@pytest.mark.parametrize(
    ("leadership", "target"),
    [(MASTER, {"meta": "127.0.0.1:5001"}), (LeadershipState("follower", 4, "b"), {"peer": "b"})],
)
async def test_an_endpoint_that_heard_the_new_epoch_from_a_peer_first_gets_its_old_target_again(
    tmp_path: Path, leadership: LeadershipState, target: dict[str, str]
) -> None:
    cluster = FakeCluster(tmp_path, leadership)
    cluster.told.newest = ClusterView(4, leadership.master, tier_state="meta_up")
    cluster.pool.status = endpoint_status(epoch=2, epoch_seen=4, target=target)
    await cluster.mastership.run_round()
    assert [call[2] for call in cluster.told.calls if call[0] == "point"] == [4]


@pytest.mark.parametrize("reachable", [None, False, True])
def test_clients_wait_until_their_endpoint_reaches_the_master(tmp_path, reachable):
    cluster = FakeCluster(tmp_path, LeadershipState("follower", 4, "b"))
    cluster.pool.status = None if reachable is None else EndpointStatus(reachable=reachable)
    assert cluster.mastership.why_not_start_client() == (None if reachable else InOrder("MetaService", "b"))


async def test_a_standalone_node_is_its_own_master_and_shows_no_cluster(tmp_path):
    node = make_node(tmp_path)
    mastership = Mastership(node, make_pool(node, endpoint=object()))
    await mastership.run_round()
    await mastership.extend_lease()
    assert (node.membership.master, mastership.may_run_meta, mastership.why_not_start_client()) == (
        "a",
        True,
        None,
    )
    assert (event_kinds(node), node.membership.state().role, node.membership.state().master) == ([], "", "")
    await node.membership.close()


def settings_digest(settings):
    return make_node_facts(None, settings).settings_digest


async def test_a_follower_learns_why_the_masters_pool_is_not_ready(tmp_path: Path) -> None:
    master = FakeCluster(tmp_path)
    master.pool.controller = mock_of(
        PoolController, view=PoolView("meta_up", ("the pool has\nno DRAM",)), pool=None
    )
    master.mastership._publish_view(Publish(4, "meta_up", ""))
    _, view = master.told.calls[-1]
    follower = FakeCluster(tmp_path, LeadershipState("follower", 4, "a"))
    follower.told.newest = view_from_wire(view_to_wire("lab", view, 1, 0.0))
    assert follower.pool.pool_view.reasons == ("on the master a, the pool has\\nno DRAM",)
    follower.told.newest = dataclasses.replace(view, tier_reason="")  # as 0.3 sends it
    assert "kvtierctl status there" in follower.pool.pool_view.describe()


async def test_a_follower_learns_why_the_masters_meta_service_keeps_crashing(tmp_path: Path) -> None:
    master = FakeCluster(tmp_path)
    master.pool.controller = mock_of(
        PoolController, view=PoolView("down", ("it does not answer",)), pool=None
    )
    follower = FakeCluster(tmp_path, LeadershipState("follower", 4, "a"))

    async def tier_at_follower(state, *, reachable=False, **unit):
        # The endpoint still has the id of the last MetaService that it reached.
        backend = {"life": "2f", "reachable": reachable}
        master.pool.status = endpoint_status(epoch=4, target={"meta": "127.0.0.1:5001"}, backend=backend)
        master.node.supervisor.show(META_ID, state=state, **unit)
        await master.mastership.run_round()
        _, follower.told.newest = master.told.calls[-1]
        return follower.pool.pool_view.state, *follower.pool.pool_view.reasons

    # Without a crash, followers turn to a new master while its MetaService starts.
    assert await tier_at_follower("starting", reason="") == ("meta_up", InOrder("only just started"))
    assert await tier_at_follower("stopped", pid=None) == ("meta_up", InOrder("it does not answer"))
    crashing = ("down", InOrder("on the master a", "has crashed", "no module memcache"))
    assert await tier_at_follower("backoff", pid=None, reason="no module memcache") == crashing
    assert await tier_at_follower("starting", reason="") == crashing
    assert await tier_at_follower("starting", reason="", reachable=True) == (
        "meta_up",
        InOrder("after a crash"),
    )
    state, reason = await tier_at_follower("ready", reason="", reachable=True)
    assert (state, "crash" in reason) == ("meta_up", False)
