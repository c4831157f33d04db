"""The problems in a node's summary."""

import pytest

from kvtierd.base.problems import Problem
from kvtierd.cluster.peers.summary import add_problems, problems_of
from kvtierd.cluster.peers.wire import MAX_PROBLEMS, PROBLEM_TEXTS, validate_summary
from kvtierd.cluster.v1.peers_pb2 import NodeSummary
from kvtierd.control.v1.control_pb2 import PeersReply
from kvtierd.daemon.verbs.cluster_status import cluster_message
from kvtierd.errors import ClusterError


def sent(*problems):
    summary = NodeSummary()
    add_problems(summary, problems)
    return validate_summary(NodeSummary.FromString(summary.SerializeToString()))


def test_a_problem_goes_as_a_record_and_as_a_line():
    problem = Problem("pool.down", "it is down", "a crash", "start it", "kvtier-meta", "n1", True)
    summary = sent(problem)
    assert problems_of(summary) == [problem]
    assert summary.problem_lines == ["it is down: a crash; start it"]


def test_a_line_of_the_previous_release_becomes_a_record():
    received = NodeSummary.FromString(b"\x32\x0ait is down")  # field 6
    assert problems_of(validate_summary(received)) == [Problem("cluster.peer-problem", "it is down")]


def test_any_text_is_made_acceptable():
    text = "two\nlines \x1b[31m\ud800" + "x" * 5000
    (problem,) = problems_of(sent(Problem(*[text] * 6)))
    assert {len(getattr(problem, name)) for name in PROBLEM_TEXTS} == {500}


@pytest.mark.parametrize(
    "problems", [*([{name: "\x1b[2J"}] for name in PROBLEM_TEXTS), [{"code": "a"}] * (MAX_PROBLEMS + 1)]
)
def test_unprintable_or_too_many_records_are_refused(problems):
    with pytest.raises(ClusterError) as raised:
        validate_summary(NodeSummary(problems=problems))
    assert raised.value.stable_code == "cluster.malformed"


@pytest.mark.parametrize("field", ["age_seconds", "last_seconds_ago"])
def test_an_impossible_time_of_evictions_is_refused(field):
    with pytest.raises(ClusterError):
        validate_summary(NodeSummary(evictions={field: float("nan")}))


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
