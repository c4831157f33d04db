"""What a daemon takes over from the one before it."""

import pytest

from kvtierd.node.restart_queue import Restart
from kvtierd.rollout.restart_record import RestartRecord
from tests.support.mentions import Mentions
from tests.support.node_lab import make_node, unit_spec
from tests.support.scheduler_lab import SchedulerLab

A = "kvtier-engine-a"
B = "kvtier-engine-b"


def daemon(directory, *units):
    node = make_node(directory, *units or (A, B))
    return node, RestartRecord(node)


def pending(node):
    return [(restart.unit, restart.requester) for restart in node.restarts.pending()]


@pytest.fixture
def interrupted(tmp_path):
    """The directory of a daemon that ended right after an apply and an operator's restart."""
    node, record = daemon(tmp_path)
    node.supervisor.change(A, automatic_restarts=2)
    record.run_round(node.plan)
    node.queue_restart(Restart(A, "operator", "asked", ignores_halt=True))
    node.queue_restart(Restart(A, "policy", "a rule has asked"))
    node.queue_restart(Restart(B, "settings", "changed"))
    assert record.notes() == [Mentions("under way", A, B)]
    return tmp_path


def test_the_requests_of_operators_outlive_their_daemon(interrupted):
    daemon(interrupted)  # this one ends before it has a plan
    node, record = daemon(interrupted)
    record.run_round(node.plan)
    record.run_round(node.plan)
    assert pending(node) == [(A, "operator"), (B, "settings")]
    assert node.restarts.requests[0].ignores_halt


@pytest.mark.parametrize(("state", "run"), [("ready", "2"), ("stopped", "1")])
def test_a_unit_that_was_restarted_or_stopped_meanwhile_is_left_alone(interrupted, state, run):
    node, record = daemon(interrupted)
    node.supervisor.show(A, state, run=run, pid=1 if state == "ready" else None)
    record.run_round(node.plan)
    assert [restart.unit for restart in SchedulerLab(node).step()] == [B]


def test_another_plan_restarts_nothing_by_itself(interrupted):
    node, record = daemon(interrupted, A, unit_spec(B, argv=("edited meanwhile",)))
    node.supervisor.change(B, stale=True)
    record.run_round(node.plan)
    assert pending(node) == [(A, "operator")]
    assert record.notes()[-1] == Mentions("not in force", B, "kvtierctl apply")


def test_finished_requests_are_forgotten(interrupted):
    node, record = daemon(interrupted)
    record.run_round(node.plan)
    for restart in node.restarts.requests:
        restart.mark_ended("done", "")
    record.run_round(node.plan)
    assert record.notes() == []
    node, record = daemon(interrupted)
    record.run_round(node.plan)
    assert pending(node) == []


def test_automatic_restarts_add_up_over_daemons(interrupted):
    node, record = daemon(interrupted)
    node.supervisor.change(A, automatic_restarts=1)
    node.supervisor.change(B, restarts=5)
    assert record.automatic_restarts() == {A: 3}
