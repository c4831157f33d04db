"""The order of engines that move onto each other's ports and devices."""

import random

import pytest

from kvtierd.node.restart_queue import Restart, RestartTarget
from kvtierd.rollout import moves
from kvtierd.rollout.decision import OtherParts, RolloutInputs, why_start_keeps_revision
from kvtierd.rollout.engine_moves import EngineMoves
from kvtierd.rollout.moves import Placement
from kvtierd.rollout.records import UnitRolloutRecord
from kvtierd.rollout.revision import Revision
from kvtierd.rollout.turn import Stage
from tests.support.node_lab import change_plan, make_node, unit_spec
from tests.support.scheduler_lab import SchedulerLab

A, B, C = (f"kvtier-engine-{name}" for name in "abc")


def devices(*numbers):
    return frozenset(("device", number) for number in numbers)


def running(held, planned, **fields):
    return Placement(devices(*held), devices(*planned), devices(*held), **fields)


def move_all(placements):
    """Moves each engine as soon as it may, and returns those that never may."""
    placements = dict(placements)
    waiting = set(placements)
    while free := [unit for unit in waiting if not moves.find_restart_blockers(unit, placements)]:
        planned = placements[free[0]].planned
        assert all(planned.isdisjoint(other.held) for name, other in placements.items() if name != free[0])
        placements[free[0]] = Placement(planned, planned)
        waiting.remove(free[0])
    return waiting


def draw_layout(rng):
    owners = [rng.choice("abcde-") for _ in range(8)]
    return {unit: [device for device, owner in enumerate(owners) if owner == unit] for unit in "abcde"}


def test_any_change_of_devices_goes_through_once_the_named_engines_are_stopped():
    rng = random.Random(1)
    stop_counts = set()
    for _ in range(300):
        before, after = draw_layout(rng), draw_layout(rng)
        placements = {unit: running(before[unit], after[unit]) for unit in before}
        stopped = moves.choose_engines_to_stop(placements)
        assert bool(stopped) == bool(move_all(placements)) == bool(moves.find_deadlocked(placements))
        assert not move_all(placements | {unit: running((), after[unit]) for unit in stopped})
        stop_counts.add(len(stopped))
    assert stop_counts >= {0, 1, 2}


def test_an_engine_that_only_waits_for_a_deadlock_is_not_part_of_it():
    placements = {"a": running([0, 4], [1]), "b": running([1], [0]), "c": running([2], [4])}
    assert moves.find_deadlocked(placements) == ["a", "b"]
    assert moves.find_all_awaited("c", placements) == {"a", "b"}


@pytest.mark.parametrize(
    ("first", "second", "stopped"),
    [
        (running([0], [1]), running([1], [0]), "b"),
        (running([0], [1]), running([1], [0], is_renamed=True), "a"),
        (Placement(devices(0), devices(1)), running([1], [0]), "a"),
    ],
    ids=["alike", "renamed", "down"],
)
def test_the_engine_to_stop(first, second, stopped):
    for unit in "ab":
        assert f"kvtierctl stop {stopped}, then" in moves.describe_deadlock(unit, {"a": first, "b": second})


class Host:
    """Engines of one group that have served on the devices ``before``, under a plan with the devices ``after``."""

    def __init__(self, directory, before, after):
        self.old, self.new = (
            {unit: unit_spec(unit, devices=numbers, group="g") for unit, numbers in layout.items()}
            for layout in (before, after)
        )
        self.node = make_node(directory, *self.old.values(), group="g")
        self.node.supervisor.running_spec = lambda spec: self.old.get(spec.id, spec)
        change_plan(self.node, units=tuple(self.new.values()))
        self.lab = SchedulerLab(self.node, waiters=lambda unit: self.moves.find_waiters(unit))
        self.moves = EngineMoves(self.node, self.lab.attempts)
        for unit, spec in self.old.items():
            self.lab.attempts.record.get_or_add(unit).good = Revision(spec=spec, model="m", role="both")

    def why_not_restart(self, unit, requester="settings", **fields):
        return self.moves.why_not_restart(Restart(unit, requester, "", **fields))


CHAIN = {A: (0, 1), B: (2, 3)}, {A: (0, 1, 2, 3), B: (4, 5, 6, 7)}
SWAP = {A: (0,), B: (1,)}, {A: (1,), B: (0,)}


def test_a_restart_waits_for_the_engine_that_leaves_and_names_apply_if_nobody_restarts_that(tmp_path):
    host = Host(tmp_path, *CHAIN)
    needs = f"it needs devices 2 and 3 of {B}"
    assert host.why_not_restart(B) is None
    assert host.why_not_restart(A, "operator") == f"{needs}; kvtierctl apply restarts {B} first"
    host.node.queue_restart(Restart(B, "settings", ""))
    assert host.why_not_restart(A) == needs


def test_a_restart_that_keeps_the_place_does_not_wait(tmp_path):
    host = Host(tmp_path, *CHAIN)
    assert host.why_not_restart(A, "watchdog") is None
    assert host.why_not_restart(A, "operator", target=RestartTarget.RUNNING) is None


@pytest.mark.parametrize(("state", "holds"), [("backoff", True), ("failed", False), ("stopped", False)])
def test_only_an_engine_that_will_come_back_keeps_its_devices_while_down(tmp_path, state, holds):
    host = Host(tmp_path, *SWAP)
    host.node.supervisor.show(B, state, pid=None)
    assert bool(host.why_not_restart(A)) == holds


def test_an_engine_that_is_started_after_the_advised_stop_waits_and_holds_nobody_up(tmp_path):
    host = Host(tmp_path, *SWAP)
    host.lab.attempts.stopped_units.add(B)
    host.node.supervisor.show(B, "planned", pid=None)
    assert f"device 0 of {A}" in host.moves.why_not_start(host.new[B])
    assert host.why_not_restart(A) is None
    # A is the last ready engine of its group, and must not wait for B.
    assert host.lab.scheduler.why_wait(Restart(A, "settings", "")) is None
    assert "last ready engine" in host.lab.scheduler.why_wait(Restart(A, "policy", ""))


def test_no_engine_goes_back_onto_the_devices_that_another_is_moving_to(tmp_path):
    host = Host(tmp_path, *SWAP)
    for unit in (A, B):
        host.node.supervisor.show(unit, "planned", pid=None)
    assert host.moves.why_not_start(host.old[B]) is None
    attempts = host.lab.attempts
    attempts.record.get_or_add(A).record_attempt(attempts.make_attempt(A, Stage.TRYING, None))
    assert host.moves.why_not_start(host.old[B]) == f"it needs device 1 of {A}"


def test_a_new_engine_waits_for_a_removed_one_to_end(tmp_path):
    host = Host(tmp_path, {A: (0,)}, {B: (0,)})
    host.node.supervisor.show(A, "stopping")
    assert host.moves.why_not_start(host.new[B]) == f"it needs device 0 of {A}"
    host.node.supervisor.show(A, "stopped", pid=None)
    assert host.moves.why_not_start(host.new[B]) is None


def test_a_renamed_engine_moves_with_its_rename_and_is_not_the_one_to_stop(tmp_path):
    host = Host(tmp_path, {A: (0,), B: (1,)}, {A: (1,), C: (0,)})
    deadlocks, notes = host.moves.preview(host.node.plan, {B: C})
    assert (list(deadlocks), notes) == ([A, B], [])
    change_plan(host.node, units=(*host.new.values(), host.old[B]))
    host.node.successors = {B: C}
    assert host.why_not_restart(B, "operator") is None
    for unit, successor in ((A, ""), (B, C)):
        assert host.why_not_restart(unit, successor=successor) == deadlocks[unit]
        assert f"kvtierctl stop {A}," in deadlocks[unit]


@pytest.mark.parametrize(
    ("has_crashed", "other_parts", "keeps_revision"),
    [
        (True, OtherParts.FOLLOW, True),
        (False, OtherParts.FOLLOW, False),
        (True, OtherParts.HEAD_RUNS_PLANNED, False),
    ],
)
def test_a_crashed_engine_returns_to_its_old_place_unless_its_head_has_moved(
    has_crashed, other_parts, keeps_revision
):
    record = UnitRolloutRecord(good=Revision(spec=unit_spec(A), model="m", role="both"))
    change = record.change_to(Revision(spec=unit_spec(A, devices=(1,)), model="m", role="both"))
    rollout = RolloutInputs("a", A, record, change, other_parts=other_parts)
    why = why_start_keeps_revision(
        rollout, is_forced=False, is_asked_for=False, has_crashed=has_crashed, why_no_place="taken"
    )
    assert why == ("taken" if keeps_revision else "")
