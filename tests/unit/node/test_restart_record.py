"""What a daemon takes over from the one before it."""

import pytest

from kvtierd.node.restart_queue import Restart
from kvtierd.node.restart_record import RestartRecord
from tests.support.mentions import Mentions
from tests.support.node_lab import make_node, unit_spec

A, B = "kvtier-engine-a", "kvtier-engine-b"


def daemon(directory, *units):
    node, resumed = make_node(directory, *units or (A, B)), []
    return node, RestartRecord(node, resumed.append), resumed


@pytest.fixture
def interrupted(tmp_path):
    """The directory of a daemon that ended in an apply."""
    node, record, _ = daemon(tmp_path)
    first = node.queue_restart(Restart(A, "settings", "changed"))
    node.queue_restart(Restart(B, "settings", "changed"))
    record.round(node.plan)
    first.end("failed", "")
    node.supervisor.change(A, automatic_restarts=2)
    record.round(node.plan)
    assert record.notes() == [Mentions("under way", B)]
    return tmp_path


def test_an_apply_goes_on_when_the_units_with_the_new_settings_are_up(interrupted):
    node, record, resumed = daemon(interrupted)
    node.supervisor.change(B, stale=True)
    for state in ("starting", "backoff", "failed"):
        node.supervisor.change(A, state=state)
        record.round(node.plan)
        assert resumed == []
        note = Mentions("under way", B) if state == "starting" else Mentions("goes on when", A)
        assert record.notes()[0] == note
    node.supervisor.change(A, state="ready")
    record.round(node.plan)
    record.round(node.plan)
    assert resumed == [node.plan]


def test_an_apply_does_not_wait_for_a_unit_that_it_has_not_restarted(interrupted):
    node, record, resumed = daemon(interrupted)
    node.supervisor.change(B, stale=True)
    node.supervisor.show("kvtier-engine-unrelated", "failed", pid=None)
    record.round(node.plan)
    assert resumed == [node.plan]


def test_another_plan_restarts_nothing_by_itself(interrupted):
    node, record, resumed = daemon(interrupted, A, unit_spec(B, argv=("edited meanwhile",)))
    node.supervisor.change(B, stale=True)
    record.round(node.plan)
    assert (resumed, record.notes()) == ([], [Mentions("not in force", B, "kvtierctl apply")])


def test_a_finished_apply_is_forgotten(interrupted):
    node, record, _ = daemon(interrupted)
    record.round(node.plan)
    assert record.notes() == []
    node, record, resumed = daemon(interrupted)
    node.supervisor.change(B, stale=True)
    record.round(node.plan)
    assert resumed == []


def test_automatic_restarts_add_up_over_daemons(interrupted):
    node, record, _ = daemon(interrupted)
    node.supervisor.change(A, automatic_restarts=1)
    node.supervisor.change(B, restarts=5)
    assert record.automatic_restarts() == {A: 3}


def test_a_restart_is_held_up_only_if_its_turn_does_not_come_by_itself(tmp_path):
    node = make_node(tmp_path, A, B, group="g")
    first, second = (node.queue_restart(Restart(unit, "settings", "changed", "cause")) for unit in (A, B))
    assert list(node.restarts.step(0.0)) == [first]
    assert (bool(second.detail), node.restarts.held_up()) == (True, [])
    node.supervisor.show(A, "failed", run="2", pid=None)
    assert list(node.restarts.step(1.0)) == []
    assert node.restarts.held_up() == [second]
