"""From settings to a coordinator, and what a member makes of changed settings and an expiring certificate."""

import datetime
from pathlib import Path

import pytest
import trustme

from kvtierd.cluster.coordination import make_coordination, make_node_facts
from kvtierd.cluster.coordinators.master_store import MasterRecord, MasterStore
from kvtierd.cluster.election.epoch_store import SeenEpochStore
from kvtierd.cluster.etcd.coordinator import EtcdCoordinator
from kvtierd.cluster.leadership import ClusterView, LeadershipState
from kvtierd.cluster.membership import Membership
from kvtierd.cluster.peers.facts import NodeFacts, describe_mismatches
from kvtierd.cluster.peers.server import RpcHandlers
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire
from kvtierd.errors import ClusterError
from kvtierd.settings import Settings
from tests.unit.cluster.certificates_lab import cluster_settings, put

PEERS = [{"name": n, "address": f"127.0.0.{i}"} for i, n in enumerate(("a", "b", "c"), start=2)]


def settings(tmp_path: Path) -> Settings:
    return Settings(
        pool={"dram": 1 << 30},  # type: ignore[arg-type]
        paths={"state": str(tmp_path / "state"), "runtime": str(tmp_path / "run")},  # type: ignore[arg-type]
        cluster={  # type: ignore[arg-type]
            "mode": "etcd", "name": "prod", "peers": PEERS, "insecure": True, "etcd": {"endpoints": ["127.0.0.1:1"]},
        },
    )  # fmt: skip


def seen(tmp_path: Path) -> SeenEpochStore:
    return SeenEpochStore(tmp_path / "state/cluster/seen-epoch.json", "prod")


async def test_a_node_begins_with_the_highest_epoch_that_it_followed_in_any_mode(tmp_path: Path) -> None:
    chosen = settings(tmp_path)
    assert (
        make_coordination(chosen, "a", lambda: NodeFacts("a"), RpcHandlers()).coordinator.leadership.epoch
        == 0
    )
    MasterStore(tmp_path / "state/cluster/master.json", "prod").save(MasterRecord(40, "b", "a"))
    assert (
        make_coordination(chosen, "a", lambda: NodeFacts("a"), RpcHandlers()).coordinator.leadership.epoch
        == 40
    )
    assert seen(tmp_path).try_follow(50, "c")
    made = make_coordination(chosen, "a", lambda: NodeFacts("a"), RpcHandlers())
    assert isinstance(made.coordinator, EtcdCoordinator)
    assert made.coordinator.leadership.epoch == 50
    assert made.fence is not None


async def test_what_the_others_say_later_is_minded_too_and_its_own_word_reaches_them(tmp_path: Path) -> None:
    made = make_coordination(settings(tmp_path), "a", lambda: NodeFacts("a"), RpcHandlers())
    coordinator, leader_cache = made.coordinator, made.network.leader_cache
    assert isinstance(coordinator, EtcdCoordinator)
    assert made.fence is not None
    leader_cache.offer(ClusterView(70, "b"), 1, 0.0, "b")
    await made.fence._accept_newest_view()
    assert coordinator._fence() == (70, "b")
    coordinator._on_leadership(LeadershipState("follower", 71, "c"))
    assert made.network.hint == "c"
    assert made.network.leadership.epoch == 71


async def test_a_memory_that_is_damaged_is_refused_and_not_read_as_none(tmp_path: Path) -> None:
    store = seen(tmp_path)
    store.try_follow(5, "b")
    store.path.write_bytes(store.path.read_bytes().replace(b"5", b"4", 1))
    with pytest.raises(ClusterError) as refused:
        make_coordination(settings(tmp_path), "a", lambda: NodeFacts("a"), RpcHandlers())
    assert refused.value.stable_code == "cluster.epoch-damaged"


def test_settings_that_differ_are_named_by_key():
    ours = cluster_settings()
    theirs = cluster_settings(names=("host-a", "host-b", "host-d"), lease="9s")
    mine, told = make_node_facts(None, ours), facts_from_wire(facts_to_wire(make_node_facts(None, theirs)))
    assert sorted(describe_mismatches(mine, told)) == [
        "[cluster] lease is 9.0 there and 6.0 here: all nodes need the same",
        "[cluster] peers differs: all nodes need the same",
    ]
    (of_an_older_node,) = describe_mismatches(mine, NodeFacts("b", settings_digest=told.settings_digest))
    assert of_an_older_node.startswith("settings_digest is")


@pytest.mark.parametrize(
    ("value", "released_digest"), [(True, "061c87080752f339"), (False, "07fb0c3d93c800d2")]
)
def test_purge_on_unclean_keeps_its_digest_for_older_peers_and_may_differ(value, released_digest):
    mine = make_node_facts(None, Settings(pool={"dram": 1 << 30, "purge_on_unclean": value}))
    assert mine.settings_digest == released_digest
    assert describe_mismatches(mine, make_node_facts(None, Settings(pool={"dram": 1 << 30}))) == {}
    other = make_node_facts(None, Settings(pool={"dram": 1 << 30, "evict_high": 95}))
    assert [line.split(" is ")[0] for line in describe_mismatches(mine, other)] == ["[pool] evict_high"]


def member(chosen):
    """A member that follows the last settings of the list."""
    membership = Membership(lambda: chosen[-1], lambda: "host-a")
    membership.join(make_coordination(chosen[0], "host-a", lambda: NodeFacts("host-a"), RpcHandlers()))
    return membership


async def test_other_peers_are_followed_and_links_to_the_rest_are_kept():
    chosen = [cluster_settings(mode="static", master="host-a", insecure=True)]
    membership = member(chosen)
    kept = membership.network.links["host-b"]
    chosen.append(
        cluster_settings(mode="static", master="host-a", insecure=True, names=("host-a", "host-b", "d"))
    )
    membership.send_heartbeats = lambda: None
    assert await membership.apply_peer_changes() == "the peers are now host-a, host-b, d"
    assert (list(membership.network.links), membership.pending_change) == (["host-b", "d"], None)
    assert membership.network.links["host-b"] is kept
    with pytest.raises(ClusterError, match="host-c is not among the peers"):
        membership.network.link("host-c")


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"names": ("host-a", "host-b", "d")}, "kvtierctl voters accept"),
        ({"port": 5600}, "a node that restarts alone is cut off"),
        ({"lease": "9s"}, "has changed (lease); the old values apply until kvtierd is restarted"),
        ({"mode": "static", "master": "host-a"}, "do not just restart kvtierd"),
    ],
)
async def test_what_needs_a_restart_is_named_and_not_followed(change, said):
    chosen = [cluster_settings(insecure=True)]
    membership = member(chosen)
    membership.network.links["host-b"].facts = NodeFacts("host-b")
    chosen.append(cluster_settings(insecure=True, **change))
    assert await membership.apply_peer_changes() == ""
    assert list(membership.network.links) == ["host-b", "host-c"]
    assert said in membership.pending_change.text


async def test_a_node_that_is_cut_off_is_not_told_to_stop_the_others():
    chosen = [cluster_settings(insecure=True, port=5600)]
    membership = member(chosen)
    chosen.append(cluster_settings(insecure=True))
    assert "until kvtierd is restarted" in membership.pending_change.text


@pytest.mark.parametrize(("days", "notes", "problems"), [(31, 0, 0), (29, 1, 0), (-1, 0, 1)])
async def test_a_certificate_near_its_end_is_a_note_and_past_it_a_problem(tmp_path, days, notes, problems):
    ends = datetime.datetime.now(datetime.UTC).replace(microsecond=0) + datetime.timedelta(days=days)
    membership = member([cluster_settings(put(tmp_path, trustme.CA(), "host-a", expires_at=ends))])
    assert len(membership.notes()) == notes
    assert sum(each.code == "certs.dates" for each in membership.problems()) == problems
    assert membership.state().certificate_ends_unix_seconds == ends.timestamp()
