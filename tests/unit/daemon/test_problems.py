"""Problems that show while they last, and go when they are over."""

import os
from types import SimpleNamespace

import pytest

from kvtierd.base.events import EventLog
from kvtierd.base.problems import distinct_lines
from kvtierd.daemon.restarts import blocked_restart_problems
from kvtierd.daemon.storage import StorageWatch
from kvtierd.daemon.unit_problems import partial_stop_problems, unit_problems
from kvtierd.node.restart_queue import Restart, WaitReason
from tests.support.mentions import InOrder, Mentions
from tests.support.node_lab import make_node

POOL, A, B = "kvtier-pool-0", "kvtier-engine-a", "kvtier-engine-b"


@pytest.mark.parametrize(
    ("stopped", "problems"),
    [
        ((), []),
        ((A,), []),
        ((A, B), [("engine.all-stopped", "")]),
        ((POOL,), [("pool.unit-stopped", POOL)]),
        ((POOL, A, B), []),
    ],
)
def test_a_node_that_is_half_stopped(tmp_path, stopped, problems):
    supervisor = make_node(tmp_path, POOL, A, B).supervisor
    for unit in stopped:
        supervisor.show(unit, "stopped", pid=None)
    assert [(each.code, each.unit) for each in partial_stop_problems(supervisor.views())] == problems


async def test_events_are_written_late_and_the_problem_goes(tmp_path):
    (blocked := tmp_path / "state").write_text("not a directory")
    node = make_node(tmp_path, events=EventLog(blocked))
    watch = StorageWatch(node)
    for text in ("one", "two"):
        node.events.add("info", "kind", text)
    await watch.check()
    assert distinct_lines(watch.problems()) == [Mentions("2 events")]
    blocked.unlink()
    await watch.check()
    assert watch.problems() == []
    assert [event.message for event in EventLog(blocked).last()] == ["one", "two"]


@pytest.mark.parametrize(
    ("usage", "full"),
    [({"f_bavail": 0}, True), ({"f_favail": 0}, True), ({"f_files": 0, "f_favail": 0}, False), ({}, False)],
)
async def test_a_directory_without_blocks_or_inodes_is_full(tmp_path, monkeypatch, usage, full):
    roomy = {"f_blocks": 9999, "f_bavail": 9999, "f_frsize": 4096, "f_files": 99, "f_favail": 99}
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(**roomy | usage))
    watch = StorageWatch(make_node(tmp_path))
    await watch.check()
    assert any("the logs directory" in problem.text for problem in watch.problems()) == full


@pytest.mark.parametrize(
    ("changed", "command"), [({A, B}, "kvtierctl rollback"), (set(), f"kvtierctl logs {A}")]
)
def test_units_with_one_error_share_a_problem_with_one_command(tmp_path, changed, command):
    supervisor = make_node(tmp_path, POOL, A, B).supervisor
    for unit in (A, B):
        supervisor.show(unit, "backoff", pid=None, reason="out of memory")
    supervisor.show(POOL, "failed", pid=None, reason="no such file")
    problems = unit_problems(supervisor.views(), changed)
    assert [(each.code, each.unit, each.cause) for each in problems] == [
        ("unit.failed", POOL, "no such file"),
        ("unit.backoff", A, "out of memory"),
        ("unit.backoff", B, "out of memory"),
    ]
    of_holder, of_engines = distinct_lines(problems)
    assert of_engines == InOrder(A, B, "have ended", "out of memory", command)
    assert (of_holder.count("kvtierctl"), of_engines.count("kvtierctl")) == (1, 1)


@pytest.mark.parametrize(
    ("state", "fields", "expected"),
    [
        ("starting", {}, None),
        ("ready", {"failed_starts": 3}, None),
        ("starting", {"start_error": "no memory"}, InOrder("not served", "no memory", "kvtierctl rollback")),
        ("planned", {"start_error": "no memory"}, InOrder("not served", "no memory")),
        ("backoff", {"start_error": "no memory", "reason": "no memory"}, InOrder("tried again", "no memory")),
        ("failed", {"start_error": "no memory", "reason": "no memory"}, InOrder("for good", "no memory")),
    ],
)
def test_a_failed_start_is_one_problem_until_the_unit_serves(tmp_path, state, fields, expected):
    supervisor = make_node(tmp_path, A).supervisor
    supervisor.show(A, state, **fields)
    assert distinct_lines(unit_problems(supervisor.views(), {A})) == ([expected] if expected else [])


def test_a_correction_that_loads_is_not_to_be_rolled_back(tmp_path):
    supervisor = make_node(tmp_path, A).supervisor
    supervisor.show(A, "starting", earlier_start_error="no memory")
    (problem,) = distinct_lines(unit_problems(supervisor.views(), {A}))
    assert problem == InOrder("other settings", "no memory")
    assert "rollback" not in problem


@pytest.mark.parametrize(
    ("state", "problems"),
    [
        ("planned", [InOrder(A, "its part on n2 has failed", "status there")]),
        ("failed", [InOrder(A, "for good", "exit 1")]),
        ("stopped", []),
    ],
)
def test_an_engine_with_a_failed_part(tmp_path, state, problems):
    supervisor = make_node(tmp_path, A).supervisor
    supervisor.show(A, state, pid=None)
    assert distinct_lines(unit_problems(supervisor.views(), failed_parts={A: ["n2"]})) == problems


def test_a_halt_is_one_short_problem_that_begins_with_its_cause(tmp_path):
    node = make_node(tmp_path, A, B)
    cause = "engine-a on n2 did not come back from a change (out of memory)"
    for unit in (A, B):
        node.restarts.enqueue(Restart(unit, "settings", "changed")).mark_waiting(WaitReason.HALT, cause)
    problems = blocked_restart_problems(node)
    assert [(each.code, each.unit) for each in problems] == [("change.halted", A), ("change.halted", B)]
    (problem,) = distinct_lines(problems)
    assert problem.startswith(cause)
    assert problem == InOrder(A, B, "kvtierctl rollback", "kvtierctl why")
    assert "--ignore-halt" not in problem
