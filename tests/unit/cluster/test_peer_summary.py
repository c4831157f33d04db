"""The problems and evictions in a node's summary."""

import pytest

from kvtierd.base.messages import from_message
from kvtierd.base.problems import Problem
from kvtierd.cluster.peers.wire import accept_summary, encode
from kvtierd.cluster.v1.peers_pb2 import NodeSummary
from kvtierd.control.v1.control_pb2 import PeersReply
from kvtierd.daemon.verbs.cluster_status import cluster_message
from kvtierd.errors import ClusterError


def send(problem):
    sent = encode(NodeSummary, problems=[problem]).SerializeToString()
    (received,) = accept_summary(NodeSummary.FromString(sent)).problems
    return from_message(Problem, received)


def test_a_problem_goes_as_a_record():
    problem = Problem("pool.down", "it is down", "a crash", "start it", "kvtier-meta", "n1", True)
    assert send(problem) == problem


def test_each_text_of_a_problem_becomes_a_short_line():
    text = "two\nlines \x1b[31m\ud800" + "x" * 5000
    assert send(Problem(*[text] * 6)) == Problem(*[("two\\nlines \\ud800".ljust(499, "x") + "…")] * 6)


@pytest.mark.parametrize("field", ["age_seconds", "last_seconds_ago"])
def test_an_impossible_time_of_evictions_is_refused(field):
    with pytest.raises(ClusterError):
        accept_summary(NodeSummary(evictions={field: float("nan")}))


def test_a_follower_tells_the_evictions_of_the_master():
    peers = PeersReply(master="a", peers=[{"name": "a", "role": "master"}, {"name": "b", "role": "follower"}])
    master = NodeSummary(evictions={"keys": 100, "last_seconds_ago": 12, "has_ssd": True})
    former_master = NodeSummary(evictions={"keys": 7, "last_seconds_ago": 900})
    reply = cluster_message(peers, {"a": master, "b": former_master})
    assert reply.pool_evicted_keys == 100
    assert reply.notes == [
        "the pool has evicted 100 keys from DRAM, the last 12s ago; its SSD may still have them"
    ]
    assert [node.state for node in reply.nodes] == ["ok", "ok"]
    assert not cluster_message(peers, {"a": NodeSummary(), "b": former_master}).HasField("pool_evicted_keys")
