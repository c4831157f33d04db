"""A step of the round that raises fails alone and by name, and the table orders the status and the shutdown."""

import dataclasses
from types import SimpleNamespace as Part
from unittest import mock

import pytest

from kvtierd.base import tasks
from kvtierd.base.problems import Problem
from kvtierd.daemon.component_table import CloseStage, Component, ComponentTable, Topic
from kvtierd.daemon.components import list_components
from kvtierd.daemon.wiring import Wiring
from kvtierd.node.restart_queue import Restart
from kvtierd.plan.model import NodePlan
from tests.support.mentions import InOrder
from tests.support.mocks import mock_of
from tests.support.node_lab import unit_spec
from tests.unit.daemon.round_lab import open_labs

ENGINE = unit_spec("kvtier-engine-one")
COMPONENTS = list_components(mock_of(Wiring))
SAFEGUARDS = {
    "mastership", "renames", "wanted-units", "attempts", "load-check", "multi-host", "gateway", "tier",
    "pending-changes",
}  # fmt: skip
# These two steps are what starts and restarts a unit, so each has a test of its own.
OTHER_STEPS = [each.name for each in COMPONENTS if each.step and each.name not in {"supervisor", "restarter"}]


@pytest.fixture
async def lab(tmp_path, monkeypatch):
    """A daemon whose engine is ready."""
    async with open_labs(tmp_path, monkeypatch) as make_lab:
        lab = make_lab()
        lab.plan(ENGINE)
        await lab.run_until_ready()
        yield lab


async def break_step(lab, name):
    """Makes the step raise until the status names it. Returns a function that ends the fault."""
    table = lab.daemon.parts.table
    working = table.components
    fail = mock.Mock(side_effect=ValueError("injected"))
    table.fill([dataclasses.replace(each, step=fail) if each.name == name else each for each in working])
    lab.broken_steps.add(f"{name} step")
    for _ in range(tasks.REPEATED_FAILURES):
        assert await lab.daemon.run_round() == (name != "supervisor"), "whether the watchdog gets its ping"
    assert await failing_tasks(lab) == [InOrder(f'"{name} step"', "ValueError: injected")]
    return lambda: table.fill(working)


async def failing_tasks(lab):
    return [each.text for each in (await lab.status()).problem_records if each.code == "task.failing"]


async def run_until_replaced(lab, old_pid):
    await lab.run_until(
        lambda: lab.backend.pid(ENGINE.id) not in {None, old_pid} and lab.state(ENGINE.id) == "ready"
    )


async def crash_and_recover(lab):
    await run_until_replaced(lab, lab.backend.end(ENGINE.id).pid)


def ask_for_restart(lab, requester="operator", **options):
    return lab.node.queue_restart(Restart(ENGINE.id, requester, "asked", drain=False, **options))


@pytest.mark.slow
@pytest.mark.parametrize("name", OTHER_STEPS)
async def test_a_failing_step_holds_back_at_most_the_planned_stops(lab, name):
    end_fault = await break_step(lab, name)
    await crash_and_recover(lab)

    old_pid = lab.backend.pid(ENGINE.id)
    forced = ask_for_restart(lab, urgent=True, ignores_halt=True)
    await run_until_replaced(lab, old_pid)
    assert forced.state == "done"

    old_pid = lab.backend.pid(ENGINE.id)
    plain = ask_for_restart(lab)
    if name in SAFEGUARDS:
        await lab.run_until(lambda: plain.detail)
        assert (plain.state, lab.backend.pid(ENGINE.id)) == ("waiting", old_pid)
        assert InOrder(ENGINE.id, "waits", f"{name} step has failed") in (await lab.status()).problems
        end_fault()
    await run_until_replaced(lab, old_pid)
    assert plain.state == "done"
    end_fault()
    await lab.round()
    assert await failing_tasks(lab) == []


@pytest.mark.slow
async def test_a_pause_is_a_note_and_a_fault_during_it_is_a_problem(lab):
    before = list((await lab.status()).problems)
    lab.node.paused = "firmware"
    status = await lab.status()
    assert list(status.problems) == before
    assert InOrder("paused", "firmware", "kvtierctl resume") in status.notes
    assert InOrder("paused", "firmware") in lab.daemon.parts.table.change_notes()
    lab.backend.end(ENGINE.id)
    await lab.run_until(lambda: lab.state(ENGINE.id) == "backoff")
    assert ("unit.backoff", ENGINE.id) in [
        (each.code, each.unit) for each in (await lab.status()).problem_records
    ]


@pytest.mark.slow
async def test_no_engine_leaves_service_while_supervision_fails(lab):
    end_fault = await break_step(lab, "supervisor")
    restart = ask_for_restart(lab)
    await lab.round()
    assert (restart.state, restart.detail) == ("waiting", InOrder("supervisor step has failed"))
    end_fault()
    await lab.run_until(lambda: restart.state == "done")


@pytest.mark.slow
async def test_a_crashed_engine_starts_while_the_restarter_fails(lab):
    end_fault = await break_step(lab, "restarter")
    await crash_and_recover(lab)
    restart = ask_for_restart(lab)
    end_fault()
    await lab.run_until(lambda: restart.state == "done")


@pytest.mark.slow
async def test_a_failed_safeguard_keeps_no_frozen_or_crashed_unit_waiting(lab):
    await break_step(lab, "gateway")
    why_wait = lab.daemon.parts.scheduler.why_wait
    assert why_wait(Restart(ENGINE.id, "operator", "asked"))
    assert why_wait(Restart(ENGINE.id, "watchdog", "it is frozen")) is None
    lab.backend.may_start.clear()
    lab.backend.end(ENGINE.id)
    await lab.run_until(lambda: lab.node.view(ENGINE.id).pid is None)
    assert why_wait(Restart(ENGINE.id, "operator", "asked")) is None
    lab.backend.may_start.set()


# -- the table by itself


@pytest.fixture
def table(monkeypatch):
    monkeypatch.setattr(tasks, "_failures", {})
    return ComponentTable()


async def test_a_safeguard_that_is_left_out_names_the_step_that_it_needs(table):
    first = mock.Mock(side_effect=[ValueError(), None])
    dependent = mock.Mock(return_value=None)
    independent = mock.Mock(return_value=None)
    table.fill(
        [
            Component(name="first", step=first),
            Component(name="dependent", step=dependent, needs=("first",), is_safeguard=True),
            Component(name="independent", step=independent),
        ]
    )
    await table.run_round(mock_of(NodePlan))
    assert (dependent.call_count, independent.call_count) == (0, 1)
    assert table.why_planned_stops_wait() == InOrder("first step")
    await table.run_round(mock_of(NodePlan))
    assert (dependent.call_count, table.why_planned_stops_wait()) == (1, None)


@pytest.mark.parametrize("first", [Component(name="b"), Component(name="a", needs=("b",))])
def test_a_repeated_name_or_a_later_need_is_refused(table, first):
    with pytest.raises(ValueError, match="component"):
        table.fill([first, Component(name="b")])


@pytest.mark.parametrize(
    "component",
    [
        Component(name="misspelt", part=Part(problem=list), topic=Topic.POOL),
        Component(name="without-topic", part=Part(notes=list)),
        Component(name="without-part", close_stage=CloseStage.POOL),
        Component(name="without-stage", part=Part(close=mock.AsyncMock())),
    ],
    ids=lambda component: component.name,
)
def test_an_entry_that_does_not_fit_its_part_is_refused(table, component):
    with pytest.raises(ValueError, match=component.name):
        table.fill([component])


def test_problems_are_listed_worst_first_although_one_component_raises(table):
    table.fill(
        [
            Component(name="a", topic=Topic.POOL, part=Part(problems=lambda: [Problem("a.mild", "")])),
            Component(name="b", topic=Topic.UNITS, part=Part(problems=mock.Mock(side_effect=ValueError()))),
            Component(
                name="c", topic=Topic.WRONG_BLOCKS, part=Part(problems=lambda: [Problem("c.worst", "")])
            ),
        ]
    )
    for _ in range(tasks.REPEATED_FAILURES):
        assert [problem.code for problem in table.problems()] == ["c.worst", "a.mild"]
    assert [failure.name for failure in tasks.repeated_failures()] == ["list the problems of b"]


async def test_all_work_is_cancelled_first_and_a_failed_close_keeps_nothing_open(table):
    calls = mock.Mock(close_late=mock.AsyncMock(), close_early=mock.AsyncMock(side_effect=OSError()))
    table.fill(
        [
            Component(name="late", part=Part(close=calls.close_late), close_stage=CloseStage.BACKEND),
            Component(name="early", part=Part(close=calls.close_early), close_stage=CloseStage.CALLERS),
            Component(name="work", part=Part(cancel=calls.cancel)),
        ]
    )
    await table.close()
    assert calls.mock_calls == [mock.call.cancel(), mock.call.close_early(), mock.call.close_late()]


async def test_a_job_is_cancelled_unless_its_part_ends_it(table):
    """A second cancellation would end the job's wait for a thread that still writes."""
    calls = mock.Mock(close=mock.AsyncMock())
    closing = Part(job=calls.closed_job, close=calls.close)
    table.fill(
        [
            Component(name="plain", part=Part(job=calls.job)),
            Component(name="cancelling", part=Part(job=calls.cancelled_job, cancel=calls.cancel)),
            Component(name="closing", part=closing, close_stage=CloseStage.CALLERS),
        ]
    )
    await table.close()
    assert calls.mock_calls == [mock.call.job.cancel(), mock.call.cancel(), mock.call.close()]


def test_a_component_is_closed_before_those_that_it_calls():
    stages = {each.name: each.close_stage for each in COMPONENTS if each.close_stage}
    chain = ["policy", "observer", "gateway", "membership", "engines", "tier", "supervisor", "backend"]
    in_chain = [stages[name] for name in chain]
    assert in_chain == sorted(set(in_chain))
