"""A node's summary, and how the summaries of all nodes are collected from real peers."""

import asyncio
from unittest import mock

import pytest

from kvtierd.base.problems import Problem
from kvtierd.cluster.peers import heartbeat
from kvtierd.cluster.peers.leader_cache import LeaderCache
from kvtierd.cluster.peers.limits import MAX_PROBLEMS
from kvtierd.cluster.peers.link import HeartbeatReply, PeerLink
from kvtierd.cluster.peers.wire import accept_summary
from kvtierd.cluster.v1.peers_pb2 import NodeSummary
from kvtierd.daemon.verbs import cluster_status
from kvtierd.observe.snapshot import EngineSnapshot
from kvtierd.plan.model import PoolPlan
from kvtierd.plan.shares import EngineShare
from tests.support.mocks import mock_of
from tests.support.node_lab import change_plan, make_node
from tests.unit.cluster.peer_lab import Lab, running
from tests.unit.daemon.summary_lab import verbs_of

A, B = "kvtier-engine-a", "kvtier-engine-b"


async def test_a_single_node_shows_itself_with_what_runs_of_its_plan(tmp_path):
    node = make_node(tmp_path, A, B, "kvtier-pool-0", "kvtier-pool-1")
    change_plan(node, pool=PoolPlan(placement="standalone", providers=2, dram_bytes_per_provider=64))
    for unit in (B, "kvtier-pool-1"):
        node.supervisor.show(unit, "stopped", pid=None)
    reply = await verbs_of(node).cluster_status()
    (shown,) = reply.nodes
    assert (shown.name, shown.this_node, shown.state) == ("a", True, "ok")
    assert (shown.engines_ready, shown.engines_planned) == (1, 2)
    assert (shown.pool_bytes, shown.planned_pool_bytes) == (64, 128)
    assert (reply.tiers[0].hit_rate, reply.pool_used_bytes) == (0.25, 16)


def test_an_engine_that_has_left_the_pool_brings_no_memory(tmp_path):
    node = make_node(tmp_path, A, B)
    shares = tuple(EngineShare(unit, 1, size, size, size, size, 1) for unit, size in ((A, 10), (B, 20)))
    change_plan(node, pool=PoolPlan(shares=shares))
    summary = verbs_of(node, engines=(EngineSnapshot(A, l3_detached=True),)).summary()
    assert (summary.pool_bytes, summary.planned_pool_bytes) == (20, 30)


@pytest.mark.parametrize(("count", "last"), [(MAX_PROBLEMS, "two"), (100, "93 more problems")])
def test_any_problems_make_a_summary_that_peers_accept(tmp_path, count, last):
    text = "two\nlines \x1b[31m\ud800" + "x" * 5000
    problems = [Problem("a.b", f"{text}{n}", text, text, text, text) for n in range(count)]
    summary = verbs_of(make_node(tmp_path), problems).summary()
    assert summary.ByteSize() <= cluster_status.MAX_SUMMARY_BYTES
    assert len(accept_summary(summary).problems) == MAX_PROBLEMS
    assert summary.problems[-1].message.startswith(last)


async def test_the_page_asks_only_when_it_is_due_and_gets_nothing_outdated(tmp_path, monkeypatch):
    clock = mock.Mock(return_value=100.0)
    monkeypatch.setattr(cluster_status, "monotonic_seconds", clock)
    monkeypatch.setattr(cluster_status, "unix_seconds", lambda: 0.0)
    verbs = verbs_of(make_node(tmp_path))
    assert verbs.poll_status() is None
    await verbs.job.wait()
    assert (verbs.poll_status().nodes[0].name, verbs.job.busy) == ("a", False)
    clock.return_value = 160.0
    assert (verbs.poll_status(), verbs.job.busy) == (None, True)
    await verbs.job.wait()


async def test_only_sound_summaries_count(tmp_path):
    lab = Lab(tmp_path, "abcde", mode="static")
    async with running(lab, *"abcd"):
        summary = lab["b"].network.handlers.summary = mock.Mock(return_value=NodeSummary(engines_ready=2))
        lab["d"].network.handlers.summary = lambda: NodeSummary(evictions={"age_seconds": -1})
        network = lab["a"].network
        assert all([await network.reach(name, 10) for name in "bcd"])
        summary.assert_not_called()
        assert await network.heartbeat.ask_summaries(10) == {"b": NodeSummary(engines_ready=2)}


@pytest.mark.slow
async def test_hundreds_of_silent_peers_neither_delay_the_answer_nor_hide_the_one_that_lives():
    async def never(*_):
        await asyncio.Event().wait()

    links = {
        f"n{n}": mock_of(PeerLink, problem="no answer", hello=mock.AsyncMock(side_effect=never))
        for n in range(500)
    }
    links["alive"] = mock_of(
        PeerLink,
        problem="",
        hello=mock.AsyncMock(
            return_value=mock_of(HeartbeatReply, facts=heartbeat.NodeFacts("alive"), summary="its summary")
        ),
    )
    sender = heartbeat.HeartbeatSender(
        "lab", links, mock_of(LeaderCache, newest=None), lambda: heartbeat.NodeFacts("a")
    )
    assert await sender.ask_summaries(0.2) == {"alive": "its summary"}
    assert sum(link.hello.call_count for link in links.values()) == heartbeat.MAX_CONCURRENT + 1


def test_a_node_is_stopped_only_if_all_its_units_are(tmp_path):
    assert not verbs_of(make_node(tmp_path)).summary().stopped
    node = make_node(tmp_path, A, B)
    node.supervisor.show(A, "stopped", pid=None)
    node.supervisor.show(B, "failed", pid=None)
    assert not verbs_of(node).summary().stopped
    node.supervisor.show(B, "stopped", pid=None)
    assert verbs_of(node).summary().stopped
