"""What operators ask of a cluster's node: who is refused and why, and in which order a switchover goes."""

import contextlib
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from kvtierd.base.events import Event
from kvtierd.cluster.coordinators.lease import LeaseCoordinator
from kvtierd.cluster.leadership import ClusterView
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.errors import ClusterError, MemcacheError
from kvtierd.plan.units import META_ID
from tests.support.mentions import raises_code
from tests.support.mocks import mock_of
from tests.support.node_lab import (
    event_kinds,
)
from tests.unit.daemon.verbs_lab import PEERS, FakeCluster

PEERS.append({"name": "d", "address": "10.0.0.4", "voter": False})
ALONE: dict[str, Any] = {"mode": "standalone"}


async def test_a_switchover_goes_in_order(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path)
    reply = await cluster.verbs.switchover("b", 5.0)
    assert cluster.calls == [
        ("greet", "b"), ("prepare", "b", 4), "quiesce", "end-meta", ("greet", "b"), ("hand-over", "b", 4),
    ]  # fmt: skip
    assert event_kinds(cluster.node) == ["cluster.switchover"]
    assert (reply.epoch, reply.note) == (5, "")
    assert not cluster.handover.is_handing_over


@pytest.mark.parametrize(
    ("keys_a_poll", "max_wait_seconds", "serves"), [(1, 600, True), (0, 600, False), (1, 100, False)]
)
async def test_a_switchover_waits_for_as_long_as_the_replay_advances(
    tmp_path, monkeypatch, keys_a_poll, max_wait_seconds, serves
):
    cluster = FakeCluster(tmp_path)
    clock = mock.Mock(return_value=0)

    async def replay_for_a_second(_):
        clock.return_value += 1
        life = "2f" if clock() > 200 else ""
        cluster.newest = ClusterView(5, "b", served_life=life, tier_progress=f"{keys_a_poll * clock()} keys")

    cluster.node.membership.coordinator.hand_over = replay_for_a_second
    monkeypatch.setattr("kvtierd.daemon.verbs.cluster.monotonic_seconds", clock)
    monkeypatch.setattr("kvtierd.daemon.verbs.cluster.asyncio", mock.Mock(sleep=replay_for_a_second))
    with contextlib.nullcontext() if serves else raises_code(ClusterError, "cluster.not-serving"):
        await cluster.verbs.switchover("b", 60, max_wait_seconds)


def events_of(*kinds):
    return [Event(number, 0.0, "info", kind, "", "as it says") for number, kind in enumerate(kinds)]


@pytest.mark.parametrize(
    ("view", "code", "words"),
    [
        (
            ClusterView(5, "c", served_life="2f"),
            "other-master",
            "c is the master, epoch 5; the cached blocks are lost",
        ),
        (ClusterView(5, "c"), "other-master", "c is the master"),
        (ClusterView(5, "a", served_life="2f"), "other-master", "a is the master"),
        (ClusterView(5, "b"), "not-serving", "does not serve yet"),
        (ClusterView(4, "a", served_life="1e"), "no-successor", "no new master"),
    ],
)
async def test_a_switchover_fails_unless_its_target_serves(tmp_path, monkeypatch, view, code, words):
    monkeypatch.setattr("kvtierd.daemon.verbs.cluster.MIN_WAIT_SECONDS", 0)
    cluster = FakeCluster(tmp_path)
    cluster.peer_events.return_value = events_of("cluster.master", "tier.purged")

    async def hand_over(_):
        cluster.newest = view

    cluster.node.membership.coordinator.hand_over = hand_over
    with raises_code(ClusterError, f"cluster.{code}", words):
        await cluster.verbs.switchover("b", 0)
    (event,) = cluster.node.events.last()
    assert event.severity == "warning"
    assert words in event.message


@pytest.mark.parametrize(
    ("answer", "note"),
    [
        (
            events_of("cluster.master", "tier.purged", "tier.joinable"),
            "the cached blocks are lost: as it says",
        ),
        (events_of("tier.purged", "cluster.master", "tier.joinable"), ""),
        (ClusterError("no answer"), "whether the cached blocks were kept is not known: no answer"),
    ],
)
async def test_a_switchover_tells_of_a_purge_by_the_new_master(tmp_path, answer, note):
    cluster = FakeCluster(tmp_path)
    cluster.peer_events.side_effect = [answer]
    assert (await cluster.verbs.switchover("b", 5.0)).note == note


async def test_a_follower_does_not_purge_its_own_meta_service(tmp_path):
    with pytest.raises(MemcacheError, match="purge --yes on b"):
        await FakeCluster(tmp_path, master=False).link.purge("an operator")


async def test_a_target_whose_meta_service_does_not_come_up_costs_nothing(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path)
    cluster.unprepared = True
    with pytest.raises(ClusterError, match="does not come up"):
        await cluster.verbs.switchover("b", 5.0)
    assert cluster.calls == [("greet", "b"), ("prepare", "b", 4)]
    assert event_kinds(cluster.node) == []
    assert cluster.node.view(META_ID) is not None


async def test_without_a_quiet_moment_the_next_master_is_not_told_that_all_is_in_order(
    tmp_path: Path,
) -> None:
    cluster = FakeCluster(tmp_path)
    cluster.quiet = False
    await cluster.verbs.switchover("b", 5.0)
    assert ("hand-over", "b", 0) in cluster.calls


@pytest.mark.parametrize(
    ("to", "code", "text"),
    [
        ("x", "cluster.no-such-node", "choose one of: b, c, d"),
        ("a", "cluster.no-such-node", "choose one of: b, c, d"),
        ("d", "cluster.not-fit", "no voter"),
        ("c", "cluster.unreachable", "no route"),
    ],
)
async def test_a_target_that_cannot_be_the_master_changes_nothing(
    tmp_path: Path, to: str, code: str, text: str
) -> None:
    cluster = FakeCluster(tmp_path)
    cluster.answers = {"b", "d"}
    with pytest.raises(ClusterError) as told:
        await cluster.verbs.switchover(to, 5.0)
    assert told.value.stable_code == code
    assert text in f"{told.value.message} {told.value.hint}"
    assert "quiesce" not in cluster.calls


async def test_a_target_that_does_not_fit_is_refused_with_what_differs(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path)
    cluster.node.membership.network.links["b"].facts = NodeFacts("b", memcache_version="1.2.0")  # type: ignore[union-attr]
    with raises_code(ClusterError, "cluster.not-fit", "memcache_version", "1.2.0", "1.3.0"):
        await cluster.verbs.switchover("b", 5.0)


async def test_the_metaservice_is_not_ended_for_a_target_that_the_election_would_refuse(tmp_path):
    cluster = FakeCluster(tmp_path)
    membership = cluster.node.membership
    coordinator = mock_of(LeaseCoordinator, mode="lease", leadership=membership.leadership)
    coordinator.wait_for_successor.side_effect = ClusterError("b is too young", code="cluster.unreachable")
    with (
        mock.patch.object(type(membership), "coordinator", coordinator),
        raises_code(ClusterError, "cluster.unreachable", "too young"),
    ):
        await cluster.verbs.switchover("b", 5.0)
    assert "end-meta" not in cluster.calls


async def test_only_the_master_can_hand_over(tmp_path: Path) -> None:
    with raises_code(ClusterError, "cluster.not-master", "b"):
        await FakeCluster(tmp_path, master=False).verbs.switchover("c", 5.0)


async def test_promote_needs_to_be_meant(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path)
    with pytest.raises(ClusterError):
        await cluster.verbs.promote(force=False)
    await cluster.verbs.promote(force=True)
    assert "promote" in cluster.calls


async def test_without_a_cluster_there_is_nothing_to_switch(tmp_path: Path) -> None:
    verbs = FakeCluster(tmp_path, ALONE).verbs
    with raises_code(ClusterError, "cluster.none"):
        await verbs.switchover("b", 5.0)
    assert verbs.peers().mode == "standalone"
    assert list(verbs.peers().problems) == []


def test_peers_tell_who_is_who_and_what_is_wrong(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path)
    cluster.answers.discard("c")
    cluster.node.membership.network.links["b"].facts = NodeFacts("b", memcache_version="1.2.0")  # type: ignore[union-attr]
    reply = cluster.verbs.peers()
    assert (reply.role, reply.master, reply.epoch, reply.since) == ("master", "a", 4, 1000.0)
    assert [(p.name, p.this_node, p.voter) for p in reply.peers] == [
        ("a", True, True), ("b", False, True), ("c", False, True), ("d", False, False),
    ]  # fmt: skip
    assert reply.peers[1].clock_offset_seconds == 0.25
    assert not reply.peers[0].HasField("last_contact_seconds")
    assert [p.split(":")[0] for p in reply.problems] == ["b", "c"]
    assert list(reply.peers[1].differing_facts) == ["memcache_version"]
    assert "no route" in reply.problems[1]


def test_a_pause_outlives_the_daemon(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path)
    assert cluster.verbs.pause(on=True, reason="new cards").paused
    assert cluster.node.paused == "new cards"
    assert "judged" in cluster.calls, "at once"
    again = FakeCluster(tmp_path)
    assert again.node.paused == "new cards"
    assert not again.verbs.pause(on=False, reason="").paused
    assert FakeCluster(tmp_path).node.paused is None
    assert not again.verbs.pause(on=False, reason="").paused, "twice is no fault"


@pytest.mark.parametrize("successor_said", ["master", "follower"])
def test_peers_show_one_master_whatever_the_nodes_last_said(tmp_path: Path, successor_said: str) -> None:
    cluster = FakeCluster(tmp_path, master=False)
    links: Any = cluster.node.membership.network.links
    links["b"].facts = NodeFacts("b", role=successor_said, epoch=3)
    links["c"].facts = NodeFacts("c", role="master", epoch=3)
    cluster.answers.discard("c")
    shown = [(p.role, p.epoch) for p in cluster.verbs.peers().peers]
    assert shown[:3] == [("follower", 4), ("master", 4), ("unknown", 3)]


def test_peers_name_a_master_that_is_not_heard_of(tmp_path: Path) -> None:
    cluster = FakeCluster(tmp_path, master=False)
    assert not cluster.verbs.peers().problems
    with mock.patch.object(cluster, "age_seconds", return_value=126.0):
        assert "b has not been heard of for 2m06s" in cluster.verbs.peers().problems[0]
