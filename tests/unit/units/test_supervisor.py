"""The shell around the state machine, with a backend and a clock that tests move by hand."""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import json
import random
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from unittest import mock

import pytest

from kvtierd import __version__
from kvtierd.cli.units import unit_reason
from kvtierd.daemon.report import unit_message
from kvtierd.daemon.unit_problems import unit_problems
from kvtierd.errors import UnitError
from kvtierd.plan.model import EnginePatch, KeyPlan, LogProbe, Readiness, RestartPolicy, StopPolicy, UnitSpec
from kvtierd.plan.units import resolve_unit
from kvtierd.units import procfs
from kvtierd.units.backend import ProcessExit, UnitProcess
from kvtierd.units.probes import ProbeResult
from kvtierd.units.reconcile.managed_unit import ManagedUnit
from kvtierd.units.supervisor import Supervisor
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitEvent, UnitView
from tests.support.mentions import InOrder, Mentions

IDS = itertools.count(1)


@pytest.fixture(autouse=True)
def idle(monkeypatch: pytest.MonkeyPatch) -> None:
    """The processes here have made-up ids: what really runs under them is nobody's progress."""
    monkeypatch.setattr(procfs, "process_table", dict)


class FakeBackend:
    """Processes are entries in a dictionary. ``hold`` keeps calls of a kind from returning until they are let go."""

    name = "fake"

    def __init__(self) -> None:
        self.units: dict[str, UnitProcess] = {}
        self.lines: dict[str, list[str]] = {}
        self.calls: list[tuple[str, str]] = []
        self.hold: dict[tuple[str, str], asyncio.Event] = {}
        self.refuse: dict[tuple[str, str], UnitError] = {}
        self.stop_signals: list[str] = []
        self.changed = asyncio.Event()

    async def _called(self, what: str, unit_id: str) -> None:
        if what not in {"find", "tail"}:
            self.calls.append((what, unit_id))
        if (what, unit_id) in self.hold:
            await self.hold[what, unit_id].wait()
        if (what, unit_id) in self.refuse:
            raise self.refuse[what, unit_id]

    def run(self, unit_id: str, digest: str = "", started: float = 0.0) -> UnitProcess:
        number = next(IDS)
        self.units[unit_id] = UnitProcess(unit_id, f"run-{number}", number, started, digest)
        return self.units[unit_id]

    def end(self, unit_id: str, code: int = 1, *, requested: bool = False) -> UnitProcess:
        end = ProcessExit(code, None, 0.0, requested)
        self.units[unit_id] = dataclasses.replace(self.units[unit_id], exit=end)
        self.changed.set()
        return self.units[unit_id]

    async def start(self, spec: UnitSpec) -> UnitProcess:
        await self._called("start", spec.id)
        if spec.id in self.units and self.units[spec.id].running:
            raise UnitError("it runs", code="unit.exists")
        return self.run(spec.id, spec.digest)

    async def stop(
        self, unit_id: str, *, signal: str = "SIGTERM", timeout_seconds: float = 20.0
    ) -> UnitProcess:
        self.stop_signals.append(signal)
        await self._called("stop", unit_id)
        return self.end(unit_id, 0, requested=True)

    async def kill(self, unit_id: str, signal: str = "SIGKILL") -> None:
        await self._called("kill", unit_id)
        self.end(unit_id, 0, requested=True)

    async def find(self, unit_id: str) -> UnitProcess | None:
        await self._called("find", unit_id)
        return self.units.get(unit_id)

    async def list(self) -> list[UnitProcess]:
        return [*self.units.values()]

    async def forget(self, unit_id: str) -> None:
        await self._called("forget", unit_id)
        del self.units[unit_id]

    async def tail(self, unit_id: str, lines: int = 20):
        await self._called("tail", unit_id)
        return self.lines.get(unit_id, [])[-lines:]

    async def has_logged(self, unit_id: str, text: str) -> bool:
        return any(text in line for line in self.lines.get(unit_id, []))

    async def follow(self, unit_id: str, lines: int = 20) -> AsyncIterator[str]:
        yield ""

    async def wait_change(self, timeout_seconds: float) -> bool:
        await self.changed.wait()
        self.changed.clear()
        return True

    async def close(self) -> None:
        pass


def spec(name: str = "a", **changes: object) -> UnitSpec:
    fields: dict[str, object] = {
        "id": f"kvtier-engine-{name}",
        "kind": "engine",
        "name": name,
        "argv": (name,),
        "restart": RestartPolicy(first_seconds=1, jitter=0),
        "readiness": Readiness(deadline_seconds=30),
    }
    return UnitSpec.model_validate(fields | changes)


class World:
    def __init__(self, **arguments: object) -> None:
        self.backend = FakeBackend()
        self.now = 100.0
        self.events: list[UnitEvent] = []
        self.arguments = {
            "clock": lambda: self.now,
            "wall_clock": lambda: 1_000_000.0 + self.now,
            "rng": random.Random(1),
            "on_event": self.events.append,
        } | arguments
        self.plan: list[UnitSpec] = []
        self.supervisor = self.new_supervisor()

    def new_supervisor(self) -> Supervisor:
        return Supervisor(self.backend, **self.arguments)  # type: ignore[arg-type]

    async def steps(self, count: int = 4, after: float = 0.0) -> None:
        """Passes with all that is ready to run in between."""
        self.now += after
        for _ in range(count):
            await self.supervisor.step(self.plan)
            for _ in range(10):
                await asyncio.sleep(0)

    def view(self, name: str = "a") -> UnitView:
        return next(view for view in self.supervisor.views() if view.name == name)

    def kinds(self, name: str = "a") -> list[str]:
        return [event.kind for event in self.events if event.unit_id == f"kvtier-engine-{name}"]


@pytest.fixture
async def make_world() -> AsyncIterator[Callable[..., World]]:
    worlds: list[World] = []

    def make(**arguments: object) -> World:
        worlds.append(World(**arguments))
        return worlds[-1]

    yield make
    for world in worlds:
        for event in world.backend.hold.values():
            event.set()
        await world.supervisor.close()


@pytest.fixture
def world(make_world: Callable[..., World]) -> World:
    return make_world()


@pytest.mark.parametrize("how", ["stop", "restart", "removal"])
async def test_every_stop_waits_for_its_drain_but_a_kill_does_not(make_world, how):
    drained = asyncio.Event()

    @contextlib.asynccontextmanager
    async def drain(unit):
        await drained.wait()
        yield
        world.backend.calls.append(("end drain", unit.id))

    world = make_world(around_stop=drain)
    world.plan = [spec()]
    await world.steps()
    if how == "stop":
        world.supervisor.request_stop(spec().id)
    elif how == "restart":
        world.supervisor.request_restart(spec().id, "asked")
    else:
        world.plan = []
    await world.steps()
    await world.supervisor.kill_now(spec().id)
    drained.set()
    await world.steps()
    assert [call for call, _ in world.backend.calls[:4]] == ["start", "kill", "stop", "end drain"]


async def test_a_failed_start_is_shown_during_the_next_one_and_only_for_the_planned_settings(world):
    unready = Readiness(probes=(LogProbe(contains="up"),), deadline_seconds=30)
    world.plan = [spec(readiness=unready)]
    await world.steps()
    world.backend.end(spec().id, 7)
    await world.steps()
    await world.steps(after=2)
    assert (world.view().state, world.view().failed_starts) == (UnitState.STARTING, 1)
    assert "7" in world.view().start_error
    world.plan = [spec(readiness=unready, argv=("corrected",))]
    await world.steps()
    assert (world.view().failed_starts, world.view().start_error) == (1, "")


async def test_a_crash_of_a_ready_unit_is_no_failed_start(world):
    world.plan = [spec()]
    await world.steps()
    assert world.view().ready
    world.backend.end(spec().id)
    await world.steps()
    assert (world.view().state, world.view().failed_starts) == (UnitState.BACKOFF, 0)


@pytest.mark.parametrize("why_occupied", [None, "it needs a port of b"])
async def test_a_port_that_another_unit_is_known_to_occupy_needs_no_operator(
    make_world, monkeypatch, why_occupied
):
    monkeypatch.setattr(
        "kvtierd.units.ownership.ports.PortOwnerCheck.find_conflict", lambda *_, **__: "taken"
    )
    world = make_world(why_occupied=lambda _: why_occupied)
    world.plan = [spec(ports=(1,))]
    await world.steps()
    assert (world.view().state, world.view().port_held) == (UnitState.PLANNED, not why_occupied)


async def test_a_running_engine_does_not_learn_to_recompute_from_a_later_plan(world):
    for on_failed_load in ("ignores", "recomputes"):
        world.plan = [spec(on_failed_load=on_failed_load)]
        await world.steps()
    assert world.supervisor.running_spec(world.plan[0]).on_failed_load == "ignores"


@pytest.mark.parametrize(("planned", "assumed"), [("ignores", "ignores"), ("recomputes", "unknown")])
async def test_without_a_record_of_its_start_only_the_plans_bad_news_counts(
    make_world, tmp_path, planned, assumed
):
    world = make_world(state_dir=tmp_path)
    world.plan = [spec(on_failed_load=planned)]
    await world.steps()
    (record,) = tmp_path.rglob("started-*.json")
    record.unlink()
    world.supervisor = world.new_supervisor()
    await world.supervisor.adopt()
    await world.steps()
    assert world.supervisor.running_spec(world.plan[0]).on_failed_load == assumed


async def test_a_running_engine_gets_no_guard_from_a_later_plan(world):
    guard = EnginePatch(name="guard", marker_name="report.json", harm="harm", guards_pool=True)
    for patches in ((), (guard,)):
        world.plan = [spec(patches=patches)]
        await world.steps()
    assert world.supervisor.running_spec(world.plan[0]).pool_guard is None


async def test_secrets_that_a_unit_prints_are_not_shown(world: World) -> None:
    world.plan = [spec("a", argv=("a", "--api-key", "hush-hush"), env={"VAULT_PASS": "hush-too"})]
    world.backend.lines["kvtier-engine-a"] = [
        "args: {'api_key': ['x', 'y'], 'port': 1}", "hush-hush is the key, hush-too the password, 277,760 tokens",
    ]  # fmt: skip
    await world.steps()
    assert world.view().last_lines == (
        "args: {'api_key': [\"***\"], 'port': 1}", "*** is the key, *** the password, 277,760 tokens",
    )  # fmt: skip


async def test_units_of_the_plan_become_ready(world: World) -> None:
    world.plan = [spec("a"), spec("b")]
    await world.steps()
    assert [view.state for view in world.supervisor.views()] == [UnitState.READY] * 2
    view = world.view()
    assert view.pid == world.backend.units["kvtier-engine-a"].pid
    assert view.instance == world.backend.units["kvtier-engine-a"].instance
    assert view.since_unix_seconds == 1_000_100.0
    assert (view.restarts, view.stale, view.next_try_in_seconds) == (0, False, None)
    assert world.kinds() == ["started", "ready"]


async def test_a_crash_shows_its_last_lines_and_the_next_try(world: World) -> None:
    world.plan = [spec()]
    await world.steps()
    world.backend.lines["kvtier-engine-a"] = ["out of memory"]
    world.backend.end("kvtier-engine-a", 3)
    await world.steps(1, after=0.5)
    view = world.view()
    assert (view.state, view.reason, view.pid) == (
        UnitState.BACKOFF,
        Mentions("exit 3", "out of memory"),
        None,
    )
    assert view.last_lines == ("out of memory",)
    assert view.next_try_in_seconds == 1.0
    assert view.last_exit is not None
    assert view.last_exit.code == 3
    await world.steps(after=1.1)
    assert (world.view().state, world.view().restarts) == (UnitState.READY, 1)


async def test_the_last_lines_decide_about_retrying(world: World) -> None:
    world.plan = [spec(restart=RestartPolicy(fatal_patterns=("bad conf",)))]
    await world.steps()
    world.backend.lines["kvtier-engine-a"] = ["bad conf: x"]
    world.backend.end("kvtier-engine-a")
    await world.steps(1)
    assert world.view().state is UnitState.FAILED


async def test_units_start_after_those_they_need(world: World) -> None:
    world.plan = [spec("a", after=("kvtier-engine-b",)), spec("b")]
    world.backend.hold["start", "kvtier-engine-b"] = asyncio.Event()
    await world.steps()
    assert (world.view().state, world.view().reason) == (
        UnitState.PLANNED,
        Mentions("kvtier-engine-b", "ready"),
    )
    world.backend.hold["start", "kvtier-engine-b"].set()
    await world.steps(6)
    assert world.view().state is UnitState.READY


async def test_a_need_that_is_not_in_the_plan_is_said(world: World) -> None:
    world.plan = [spec("a", after=("kvtier-meta-main",))]
    await world.steps()
    assert world.view().reason == Mentions("kvtier-meta-main", "not in the plan")


async def test_another_gate_can_be_given(make_world: Callable[..., World]) -> None:
    reasons = {"kvtier-engine-a": "not joinable yet"}
    world = make_world(start_precondition=lambda unit, views: reasons.get(unit.id))
    world.plan = [spec("a"), spec("b")]
    await world.steps()
    assert (world.view("a").state, world.view("a").reason) == (UnitState.PLANNED, "not joinable yet")
    assert world.view("b").state is UnitState.READY
    reasons.clear()
    await world.steps()
    assert world.view("a").state is UnitState.READY


async def test_a_slow_stop_holds_up_nobody(world: World) -> None:
    world.plan = [spec("a"), spec("b")]
    await world.steps()
    world.backend.hold["stop", "kvtier-engine-a"] = asyncio.Event()
    world.supervisor.request_stop("kvtier-engine-a")
    world.supervisor.request_restart("kvtier-engine-b", "test")
    await world.steps(6)
    assert world.view("a").state is UnitState.STOPPING
    assert (world.view("b").state, world.view("b").restarts) == (UnitState.READY, 1)
    world.backend.hold["stop", "kvtier-engine-a"].set()
    await world.steps()
    assert world.view("a").state is UnitState.STOPPED
    assert world.backend.calls.count(("stop", "kvtier-engine-a")) == 1


async def test_a_unit_that_cannot_be_looked_at_holds_up_nobody(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvtierd.units.supervisor.SAMPLE_LIMIT_SECONDS", 0.01)
    world.plan = [spec("a"), spec("b")]
    world.backend.hold["find", "kvtier-engine-a"] = asyncio.Event()
    await world.steps()
    assert world.view("b").state is UnitState.READY
    assert ("start", "kvtier-engine-a") not in world.backend.calls
    world.backend.hold["find", "kvtier-engine-a"].set()
    await world.steps()
    assert world.view("a").state is UnitState.READY


async def test_a_backend_that_cannot_look_is_shown_and_nothing_is_started(world: World) -> None:
    world.plan = [spec()]
    world.backend.refuse["find", "kvtier-engine-a"] = UnitError("the shim does not answer")
    await world.steps()
    assert world.view().reason == "the shim does not answer"
    assert world.backend.calls == []
    world.backend.refuse.clear()
    await world.steps()
    assert (world.view().state, world.view().reason) == (UnitState.READY, "")


async def test_a_start_that_can_never_work_is_failed_until_start_is_asked_for(world: World) -> None:
    world.plan = [spec()]
    world.backend.refuse["start", "kvtier-engine-a"] = UnitError("no such program", code="unit.exec")
    await world.steps()
    assert (world.view().state, world.view().reason.split(";")[0]) == (UnitState.FAILED, "no such program")
    world.backend.refuse.clear()
    await world.steps(after=1000)
    assert world.view().state is UnitState.FAILED
    world.supervisor.request_start("kvtier-engine-a")
    await world.steps()
    assert world.view().state is UnitState.READY


@pytest.mark.parametrize("source", ["backend", "container"])
async def test_a_failed_unit_says_once_how_to_start_it_also_with_a_problem(world: World, source: str) -> None:
    world.plan = [spec()]
    world.backend.refuse["start", "kvtier-engine-a"] = UnitError("no such program", code="unit.exec")
    await world.steps()
    unit = unit_message(world.view())
    assert unit.advised
    assert unit.reason == InOrder(unit.cause, unit.remedy, "kvtierctl start")
    assert resolve_unit(unit.reason.split()[-1], [unit.id]) == unit.id
    (problem,) = unit_problems([world.view()])
    assert f"{problem.cause}; {problem.hint}" == unit.reason
    assert problem.hint.endswith("kvtierctl start engine-a")
    assert world.view().cause == "no such program"
    assert unit_reason(unit_message(world.view())).count("kvtierctl start") == 1
    world.supervisor.set_problem("kvtier-engine-a", source, "no answer")
    shown = unit_reason(unit_message(world.view()))
    assert shown == "no answer (no further try until kvtierctl start kvtier-engine-a)"
    assert world.view().cause == "no answer"


async def test_only_a_failed_restart_in_place_says_that_the_old_process_serves(world: World) -> None:
    world.plan = [spec()]
    await world.steps()
    world.supervisor.set_problem("kvtier-engine-a", "frozen", "no answer")
    assert not unit_message(world.view()).old_process_serves
    world.supervisor.set_problem("kvtier-engine-a", "restart", "no such cipher")
    assert unit_message(world.view()).old_process_serves


async def test_other_start_errors_are_retried(world: World) -> None:
    world.plan = [spec()]
    world.backend.refuse["start", "kvtier-engine-a"] = UnitError(
        "no room", code="unit.runtime-dir", why="disk full"
    )
    await world.steps()
    assert (world.view().state, world.view().reason) == (UnitState.BACKOFF, "no room (disk full)")


async def test_a_bug_in_the_backend_does_not_end_the_loop(world: World) -> None:
    world.plan = [spec("a"), spec("b")]
    world.backend.refuse["start", "kvtier-engine-a"] = RuntimeError("oops")  # type: ignore[assignment]
    world.backend.refuse["find", "kvtier-engine-b"] = RuntimeError("oops")  # type: ignore[assignment]
    await world.steps()
    assert (world.view("a").state, world.view("a").reason) == (UnitState.BACKOFF, "RuntimeError: oops")
    assert world.view("b").reason == "RuntimeError: oops"


async def test_a_listener_that_fails_does_not_end_the_loop(make_world: Callable[..., World]) -> None:
    def broken(_: UnitEvent) -> None:
        raise RuntimeError("listener")

    world = make_world(on_event=broken)
    world.plan = [spec()]
    await world.steps()
    assert world.view().state is UnitState.READY


async def test_an_earlier_daemons_units_are_adopted_and_not_started_again(world: World) -> None:
    process = world.backend.run("kvtier-engine-a", spec().digest)
    assert await world.supervisor.adopt() == (process,)
    world.plan = [spec()]
    await world.steps()
    assert (world.view().state, world.view().instance) == (UnitState.READY, process.instance)
    assert world.backend.calls == []
    assert world.kinds() == ["adopted", "ready"]


async def test_units_that_vanish_from_the_plan_are_stopped_and_forgotten(world: World) -> None:
    world.plan = [spec("a"), spec("b")]
    await world.steps()
    world.plan = [spec("b")]
    await world.steps(6)
    assert [view.name for view in world.supervisor.views()] == ["b"]
    assert "kvtier-engine-a" not in world.backend.units


async def test_adopted_units_that_are_in_no_plan_are_stopped(world: World) -> None:
    world.backend.run("kvtier-pool-old", "x")
    await world.supervisor.adopt()
    await world.steps(1)
    assert (world.view("old").kind, world.view("old").state) == ("pool", UnitState.STOPPING)
    await world.steps(6)
    assert world.backend.units == {}
    assert world.supervisor.views() == ()


async def test_without_a_plan_running_units_go_on_and_can_be_stopped(world: World) -> None:
    for name in ("a", "b"):
        world.backend.run(f"kvtier-engine-{name}", "x")
    await world.supervisor.adopt()
    world.plan = None
    await world.steps()
    assert [(v.name, v.state, v.stale) for v in world.supervisor.views()] == [
        ("a", UnitState.READY, False), ("b", UnitState.READY, False),
    ]  # fmt: skip
    world.supervisor.request_stop("kvtier-engine-a")
    world.backend.end("kvtier-engine-b")
    await world.steps()
    await world.steps(after=1000)
    assert [call for call, _ in world.backend.calls] == ["stop"]
    assert "waiting for a plan" in world.view("b").reason


async def test_a_unit_that_comes_back_while_it_is_being_removed_is_started(world: World) -> None:
    world.plan = [spec()]
    await world.steps()
    world.backend.hold["forget", "kvtier-engine-a"] = asyncio.Event()
    world.plan = []
    await world.steps(6)
    world.plan = [spec()]
    await world.steps(2)
    world.backend.hold["forget", "kvtier-engine-a"].set()
    await world.steps(6)
    assert world.view().state is UnitState.READY


async def test_when_all_stop_those_who_need_others_go_first(world: World) -> None:
    """A MetaService that goes first makes its clients hang."""
    world.plan = [
        spec("meta"),
        spec("pool", after=("kvtier-engine-meta",)),
        spec("e", after=("kvtier-engine-pool",)),
    ]
    await world.steps(8)
    world.plan = []
    await world.steps(12)
    stops = [unit_id for call, unit_id in world.backend.calls if call == "stop"]
    assert stops == ["kvtier-engine-e", "kvtier-engine-pool", "kvtier-engine-meta"]


async def test_an_operators_stop_outlives_the_daemon(
    make_world: Callable[..., World], tmp_path: Path
) -> None:
    world = make_world(state_dir=tmp_path)
    world.plan = [spec("a"), spec("b")]
    await world.steps()
    world.supervisor.request_stop("kvtier-engine-a")
    await world.steps()
    world.supervisor = world.new_supervisor()
    await world.supervisor.adopt()
    await world.steps()
    assert (world.view("a").state, world.view("b").state) == (UnitState.STOPPED, UnitState.READY)
    world.supervisor.request_start("kvtier-engine-a")
    await world.steps()
    assert world.view("a").state is UnitState.READY


async def test_a_stop_for_now_is_forgotten_by_the_next_daemon(
    make_world: Callable[..., World], tmp_path: Path
) -> None:
    world = make_world(state_dir=tmp_path)
    world.plan = [spec("a")]
    await world.steps()
    world.supervisor.request_stop("kvtier-engine-a", persist=False)
    await world.steps()
    assert world.view("a").state is UnitState.STOPPED
    world.supervisor = world.new_supervisor()
    await world.supervisor.adopt()
    await world.steps()
    assert world.view("a").state is UnitState.READY


async def test_a_resting_unit_is_kept_stopped_says_why_and_comes_back(
    make_world: Callable[..., World], tmp_path: Path
) -> None:
    world = make_world(state_dir=tmp_path)
    world.plan = [spec("a")]
    world.supervisor.set_suspended("kvtier-engine-a", "too early: no unit of this name yet")
    await world.steps()
    assert world.view("a").state is UnitState.READY
    world.supervisor.set_suspended("kvtier-engine-a", "standby: b is the master")
    await world.steps()
    view = world.view("a")
    assert (view.state, view.reason, view.restarts) == (UnitState.STOPPED, "standby: b is the master", 0)
    world.supervisor.set_suspended("kvtier-engine-a", "standby: c is the master")
    await world.steps()
    assert world.view("a").reason == "standby: c is the master"
    world.supervisor.request_stop("kvtier-engine-a")  # the operator's stop outlasts it
    world.supervisor.set_suspended("kvtier-engine-a", "")
    await world.steps()
    assert world.view("a").state is UnitState.STOPPED
    world.supervisor.request_start("kvtier-engine-a")
    await world.steps()
    assert world.view("a").state is UnitState.READY


def test_a_living_process_is_probed_as_it_was_started() -> None:
    old, new = spec("a"), spec("a", argv=("another",))
    managed = ManagedUnit(old, planned=True, started_spec=old)
    managed.process = UnitProcess("kvtier-engine-a", "one", 5, 1.0, old.digest)
    assert managed.spec_to_probe() is old
    managed.spec = new
    assert managed.spec_to_probe() is old, "the changed settings are not what it listens to"
    managed.process = UnitProcess("kvtier-engine-a", "two", 6, 2.0, new.digest)
    assert managed.spec_to_probe() is new


async def test_a_busy_unit_is_not_restarted_for_its_probes_until_the_excuse_ends(make_world):
    check = mock.AsyncMock(return_value=None)
    world = make_world(extra_checks={"engine": check})
    world.plan = [spec(readiness=Readiness(liveness_seconds=5))]
    await world.steps(12)
    first = world.view().instance
    check.return_value = "no answer"
    world.supervisor.excuse_probes("kvtier-engine-a", 100)
    for _ in range(12):
        await world.steps(1, after=5)
    assert (world.view().state, world.view().instance) == (UnitState.READY, first)
    for _ in range(24):
        await world.steps(1, after=5)
    assert world.view().instance != first


async def test_a_damaged_list_of_stops_is_told(make_world: Callable[..., World], tmp_path: Path) -> None:
    (tmp_path / "stopped-by-operator.json").write_text("{")
    world = make_world(state_dir=tmp_path)
    await world.steps(3)
    assert [(event.kind, event.severity) for event in world.events] == [("intents", "warning")]


async def test_a_restart_of_a_stopped_unit_starts_it(world: World) -> None:
    world.plan = [spec()]
    await world.steps()
    world.supervisor.request_stop("kvtier-engine-a")
    await world.steps()
    assert world.view().state is UnitState.STOPPED
    world.supervisor.request_restart("kvtier-engine-a", "operator")
    await world.steps()
    assert world.view().state is UnitState.READY


@pytest.mark.parametrize(
    ("planned_meanwhile", "calls"),
    [(spec(), ["start"]), (spec(argv=("changed",)), ["start", "stop", "start"])],
    ids=["same plan", "changed plan"],
)
async def test_a_start_in_progress_serves_a_restart_unless_it_is_outdated(world, planned_meanwhile, calls):
    start_returns = world.backend.hold["start", spec().id] = asyncio.Event()
    world.plan = [spec()]
    await world.steps()
    world.plan = [planned_meanwhile]
    await world.steps()

    world.supervisor.request_restart(spec().id, "its settings changed")
    start_returns.set()
    await world.steps(8)

    assert [call for call, _unit in world.backend.calls] == calls
    assert (world.view().state, world.view().stale) == (UnitState.READY, False)


async def test_requests_for_unknown_units_name_the_known_ones(world: World) -> None:
    world.plan = [spec()]
    await world.steps(1)
    for request in (world.supervisor.request_start, world.supervisor.request_stop):
        with pytest.raises(UnitError) as caught:
            request("kvtier-engine-z")
        assert caught.value.stable_code == "unit.unknown"
        assert "kvtier-engine-a" in caught.value.hint


async def test_a_changed_specification_waits_for_the_word(world: World) -> None:
    world.plan = [spec("a"), spec("b")]
    await world.steps()
    world.plan = [spec("a", argv=("changed",)), spec("b")]
    await world.steps()
    assert (world.view("a").stale, world.view("b").stale) == (True, False)
    world.supervisor.request_restart("kvtier-engine-a", "its specification changed")
    await world.steps(6)
    assert (world.view("a").stale, world.view("a").restarts, world.view("b").restarts) == (False, 1, 0)


async def test_problems_degrade_until_they_are_taken_back(world: World) -> None:
    world.plan = [spec()]
    await world.steps()
    world.supervisor.set_problem("kvtier-engine-a", "pool", "no capacity")
    world.supervisor.set_problem("kvtier-engine-a", "hit rate", "too low")
    await world.steps(1)
    assert (world.view().state, world.view().reason) == (UnitState.DEGRADED, "no capacity; too low")
    world.supervisor.set_problem("kvtier-engine-a", "pool", None)
    world.supervisor.set_problem("kvtier-engine-a", "hit rate", None)
    world.supervisor.set_problem("kvtier-engine-a", "never set", None)
    await world.steps(1)
    assert world.view().state is UnitState.READY


async def test_a_fatal_sign_counts_for_the_run_that_said_it(world: World) -> None:
    world.plan = [spec()]
    await world.steps()
    first = world.view()
    world.supervisor.set_fatal_sign("kvtier-engine-a", first.instance, "the worker died")
    world.supervisor.set_fatal_sign("kvtier-engine-gone", "x", "no such unit")
    await world.steps(1)
    assert (world.view().state, world.view().reason) == (UnitState.DEGRADED, "the worker died")
    world.supervisor.request_restart("kvtier-engine-a", "by hand")
    await world.steps(6)
    assert world.view().instance != first.instance
    assert world.view().state is UnitState.READY, "the new run has said nothing"
    world.supervisor.set_fatal_sign("kvtier-engine-a", world.view().instance, None)
    await world.steps(1)
    assert world.view().state is UnitState.READY


@pytest.mark.parametrize("logs_client_text", [True, False], ids=["clients", "control"])
async def test_a_clients_line_neither_degrades_an_engine_nor_prevents_its_restart(logs_client_text) -> None:
    world = World(logs_client_text=lambda _spec: logs_client_text)
    world.plan = [spec(restart=RestartPolicy(fatal_patterns=("No module named",)))]
    await world.steps()
    world.supervisor.set_fatal_sign("kvtier-engine-a", world.view().instance, "the worker died")
    await world.steps(1)
    assert world.view().state is (UnitState.READY if logs_client_text else UnitState.DEGRADED)
    world.backend.lines["kvtier-engine-a"] = [
        "No module named x",
        "Received request r: prompt: 'my diagnosis'",
    ]
    world.backend.end("kvtier-engine-a")
    await world.steps()
    assert world.view().state is (UnitState.BACKOFF if logs_client_text else UnitState.FAILED)
    assert "diagnosis" not in f"{world.view()} {world.events}"
    await world.supervisor.close()


@pytest.mark.parametrize("answers", [True, False], ids=["clients", "control"])
async def test_a_fatal_sign_ends_a_start_only_if_a_later_probe_gets_no_answer(monkeypatch, answers) -> None:
    probe = mock.AsyncMock(return_value=ProbeResult(ok=False, reason="refused"))
    monkeypatch.setattr("kvtierd.units.reconcile.prober.run_probes", probe)
    world = World(logs_client_text=lambda _spec: True)
    world.plan = [spec(readiness=Readiness(probes=(LogProbe(contains="ready"),), deadline_seconds=30))]
    await world.steps()
    # The port opens, and a client is quicker than the next probe.
    probe.return_value = ProbeResult(ok=False, reason="warming up", answered=answers)
    world.supervisor.set_fatal_sign("kvtier-engine-a", world.view().instance, "the worker died")
    await world.steps()
    await world.steps(6, after=5)
    assert world.view().state is (UnitState.STARTING if answers else UnitState.BACKOFF)
    await world.supervisor.close()


async def test_extra_checks_decide_about_readiness_and_are_tried_again(
    make_world: Callable[..., World],
) -> None:
    answers: list[str | Exception | None] = ["no capacity", RuntimeError("bug"), None]

    async def check(unit: UnitSpec, process: UnitProcess) -> str | None:
        answer = answers.pop(0) if len(answers) > 1 else answers[0]
        if isinstance(answer, Exception):
            raise answer
        return answer

    world = make_world(extra_checks={"engine": check})
    world.plan = [spec()]
    await world.steps(4)
    assert (world.view().state, world.view().reason) == (UnitState.STARTING, "no capacity")
    await world.steps(2, after=0.3)
    assert world.view().reason == Mentions("check", "RuntimeError: bug")
    await world.steps(2, after=0.3)
    assert world.view().state is UnitState.READY


async def test_loading_units_share_one_pass_for_each_interval_and_a_first_answer_counts_at_once(
    make_world: Callable[..., World], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def skip_to_timeout(wake: asyncio.Event, seconds: float) -> None:
        for _ in range(10):
            await asyncio.sleep(0)
        if not wake.is_set():
            world.now += seconds

    monkeypatch.setattr("kvtierd.units.supervisor.wait_for_event", skip_to_timeout)
    check = mock.AsyncMock(return_value="loading")
    world = make_world(extra_checks={"engine": check})
    for name in "abcd":
        world.plan = [*world.plan, spec(name, readiness=Readiness(deadline_seconds=600, interval_seconds=1))]
        await world.steps(after=0.3)
    await world.supervisor.wait(60)

    async def run_passes(count: int) -> float:
        began = world.now
        for _ in range(count):
            await world.supervisor.step(world.plan)
            await world.supervisor.wait(60)
        return world.now - began

    await run_passes(3)
    check.reset_mock()
    assert await run_passes(10) == 10
    assert check.call_count == 40
    check.return_value = None
    assert await run_passes(1) == 0
    await world.supervisor.step(world.plan)
    assert set(world.supervisor.states()) == {UnitState.READY}


async def test_a_starting_unit_keeps_its_view_until_it_changes(make_world: Callable[..., World]) -> None:
    check = mock.AsyncMock(return_value="loading")
    world = make_world(extra_checks={"engine": check})
    world.plan = [spec()]
    await world.steps()
    assert world.view() is world.view()
    check.return_value = "warming up"
    await world.steps(after=1)
    assert (world.view().state, world.view().reason) == (UnitState.STARTING, "warming up")


async def test_a_ready_unit_is_probed_less_often(make_world: Callable[..., World]) -> None:
    probes = []

    async def check(unit: UnitSpec, process: UnitProcess) -> str | None:
        probes.append(unit.id)
        return None

    world = make_world(extra_checks={"engine": check})
    world.plan = [spec()]
    await world.steps()
    before = len(probes)
    for _ in range(20):
        await world.steps(1, after=0.25)
    assert 2 <= len(probes) - before <= 3


@pytest.mark.parametrize(("engines", "probes_each"), [(24, 6), (25, 3), (64, 2)])
async def test_many_engines_share_a_bounded_number_of_probes(make_world, engines, probes_each):
    probes = []

    async def check(unit, process):
        probes.append(unit.id)

    world = make_world(extra_checks={"engine": check})
    world.plan = [spec(f"e{number}") for number in range(engines)]
    await world.steps()
    await world.steps(after=2)
    probes.clear()
    for _ in range(12):
        await world.steps(2, after=1)
    assert collections.Counter(probes) == {unit.id: probes_each for unit in world.plan}


async def test_a_result_of_an_earlier_run_is_not_taken_for_this_one(make_world: Callable[..., World]) -> None:
    gate = asyncio.Event()
    calls = []

    async def check(unit: UnitSpec, process: UnitProcess) -> str | None:
        calls.append(process.instance)
        if len(calls) == 1:
            await gate.wait()
            return None
        return "not yet"

    world = make_world(extra_checks={"engine": check})
    world.plan = [spec(readiness=Readiness(timeout_seconds=30))]
    await world.steps()
    assert len(calls) == 1
    world.backend.end("kvtier-engine-a")
    await world.steps(after=0.1)
    await world.steps(after=1.1)
    assert world.backend.units["kvtier-engine-a"].running
    gate.set()
    await world.steps(after=0.3)
    assert world.view().state is UnitState.STARTING
    assert len(set(calls)) == 2


@pytest.mark.usefixtures("virtual_time")
async def test_wait_ends_at_a_request_at_a_change_and_at_what_is_due(world: World) -> None:
    world.plan = [spec()]
    await world.steps()
    await world.supervisor.wait(30)  # the start that is over
    waiting = asyncio.create_task(world.supervisor.wait(30))
    await asyncio.sleep(0.05)
    assert not waiting.done()
    world.supervisor.request_stop("kvtier-engine-a")
    await asyncio.wait_for(waiting, 1)
    world.supervisor.request_start("kvtier-engine-a")
    await world.steps()
    await world.supervisor.wait(0.02)
    waiting = asyncio.create_task(world.supervisor.wait(30))
    await asyncio.sleep(0.01)
    assert not waiting.done()
    world.backend.end("kvtier-engine-a")
    await asyncio.wait_for(waiting, 1)
    await world.steps(1)
    assert world.view().next_try_in_seconds == 1.0
    world.now += 0.97
    await asyncio.wait_for(world.supervisor.wait(30), 1)


async def test_close_leaves_units_running(world: World) -> None:
    world.plan = [spec()]
    await world.steps()
    await world.supervisor.close()
    assert world.backend.units["kvtier-engine-a"].running
    assert [call for call, _ in world.backend.calls] == ["start"]


@pytest.mark.parametrize(
    ("kind", "shown"), [("engine", "Loading weights: 40 %"), ("meta", "it has not logged 'serving' yet")]
)
async def test_an_engine_that_starts_is_shown_by_its_own_words(kind: str, shown: str) -> None:
    world = World()
    one = spec(kind=kind, readiness=Readiness(probes=(LogProbe(contains="serving"),), deadline_seconds=30))
    world.plan = [one]
    world.backend.lines[one.id] = ["Loading weights: 40 %", "====", '"GET /health HTTP/1.1" 503']
    await world.steps()
    assert world.view().state is UnitState.STARTING
    assert world.view().reason == shown


async def test_an_engine_that_goes_on_writing_may_take_longer() -> None:
    world = World()
    one = spec(readiness=Readiness(probes=(LogProbe(contains="serving"),), deadline_seconds=30))
    world.plan = [one]
    for second in range(3):
        world.backend.lines[one.id] = [f"graph {second} captured"]
        await world.steps(after=25)
        assert world.view().state is UnitState.STARTING
    await world.steps(after=31)
    assert "no progress for 30s" in next(e.message for e in world.events if e.kind == "stopping")


async def test_a_fatal_line_is_seen_behind_long_tracebacks(world: World) -> None:
    never = Readiness(probes=(LogProbe(contains="ready"),))
    world.plan = [spec(readiness=never, restart=RestartPolicy(fatal_patterns=("bad conf",)))]
    await world.steps()
    world.backend.lines["kvtier-engine-a"] = ["bad conf: x", *["  a frame"] * 500]
    world.backend.end("kvtier-engine-a")
    await world.steps()
    assert world.view().state is UnitState.FAILED
    assert "bad conf: x" in world.view().reason


async def test_a_retry_that_is_still_silent_shows_the_last_output(world: World) -> None:
    world.plan = [spec(readiness=Readiness(probes=(LogProbe(contains="ready"),)))]
    await world.steps()
    world.backend.lines["kvtier-engine-a"] = ["no memory"]
    world.backend.end("kvtier-engine-a")
    await world.steps()
    world.backend.lines.clear()
    await world.steps(after=2)
    assert (world.view().state, world.view().last_lines) == (UnitState.STARTING, ("no memory",))


async def test_the_next_daemon_probes_and_stops_a_unit_as_it_was_started(
    make_world: Callable[..., World], tmp_path: Path
) -> None:
    world = make_world(state_dir=tmp_path)
    old = spec(stop=StopPolicy(signal="SIGINT"))
    new = spec(argv=("new",), readiness=Readiness(probes=(LogProbe(contains="never"),)))
    world.plan = [old]
    await world.steps()
    await world.supervisor.close()
    world.plan, world.supervisor = [new], world.new_supervisor()
    await world.supervisor.adopt()
    await world.steps()
    assert (world.view().state, world.supervisor.running_spec(new)) == (UnitState.READY, old)
    world.supervisor.request_restart(new.id, "apply")
    await world.steps()
    assert (world.backend.stop_signals, world.supervisor.running_spec(new)) == (["SIGINT"], new)


async def test_the_record_of_a_start_names_its_release_until_the_next_start(make_world, tmp_path):
    world = make_world(state_dir=tmp_path)
    world.plan = [spec()]
    await world.steps()
    (file,) = tmp_path.rglob("started-*.json")
    file.write_text(json.dumps(json.loads(file.read_text()) | {"release": "0.7.9"}))
    await world.supervisor.close()

    changed = spec(stop=StopPolicy(signal="SIGINT"))
    world.plan, world.supervisor = [changed], world.new_supervisor()
    await world.supervisor.adopt()
    await world.steps()
    record = json.loads(file.read_text())
    assert (record["stop"]["signal"], record["release"]) == ("SIGINT", "0.7.9")

    world.supervisor.request_restart(changed.id, "an operator")
    await world.steps()
    assert json.loads(file.read_text())["release"] == __version__


async def test_what_is_found_dates_from_the_process(world: World) -> None:
    world.plan = [spec("a"), spec("b", restart=RestartPolicy(fatal_exit_codes=(78,)))]
    world.backend.run("kvtier-engine-a", world.plan[0].digest, started=500.0)
    ended = dataclasses.replace(
        world.backend.run("kvtier-engine-b"), exit=ProcessExit(78, None, 600.0, False)
    )
    world.backend.units[ended.unit_id] = ended
    await world.supervisor.adopt()
    await world.steps()
    assert [view.since_unix_seconds for view in world.supervisor.views()] == [500.0, 600.0]
    world.supervisor.set_problem("kvtier-engine-a", "test", "slow")
    await world.steps(after=5)
    assert world.view().since_unix_seconds == 1_000_105.0


@pytest.mark.parametrize("automatic", [False, True])
async def test_an_operators_restart_is_not_counted_as_automatic(world: World, automatic: bool) -> None:
    world.plan = [spec()]
    await world.steps()
    world.supervisor.request_restart("kvtier-engine-a", "test", automatic=automatic)
    await world.steps()
    assert (world.view().restarts, world.view().automatic_restarts) == (1, int(automatic))


async def test_a_ready_units_output_is_read_only_on_request(world: World) -> None:
    world.plan = [spec(env={"API_KEY": "hunter2hunter2"})]
    await world.steps()
    world.backend.lines["kvtier-engine-a"] = ["got hunter2hunter2"]
    await world.steps(after=60)
    assert world.view().last_lines == ()
    await world.supervisor.refresh_lines()
    assert world.view().last_lines == ("got ***",)


@pytest.mark.usefixtures("virtual_time")
async def test_quiet_units_are_probed_on_time_and_a_failure_counts_at_once(
    make_world: Callable[..., World],
) -> None:
    check = mock.AsyncMock(return_value=None)
    world = make_world(extra_checks={"engine": check})
    world.plan = [spec()]
    await world.steps()
    await idle_rounds(world, 11)
    check.reset_mock()
    await idle_rounds(world, 10)
    assert check.call_count == 5
    assert world.view() is world.view()
    check.return_value = "broken"
    await idle_rounds(world, 2)
    assert not world.view().serving


async def idle_rounds(world: World, count: int) -> None:
    for _ in range(count):
        await world.supervisor.wait(1)
        world.now += 1
        await world.supervisor.step_if_needed(world.plan)


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("rounds", "passes"), [(4, 3), (5, 3), (35, 8)])
async def test_idle_passes_become_rare_but_none_is_skipped_after_an_exit(
    world: World, rounds: int, passes: int
) -> None:
    world.plan = [spec()]
    await world.steps()
    with mock.patch.object(world.backend, "find", wraps=world.backend.find) as find:
        await idle_rounds(world, rounds)
    assert find.call_count == passes
    world.backend.end("kvtier-engine-a")
    await world.supervisor.wait(1)
    await world.supervisor.step_if_needed(world.plan)
    assert world.view().state is UnitState.BACKOFF


async def test_the_debug_log_explains_a_restart_by_changes_only(make_world, monkeypatch):
    gates = {}
    world = make_world(
        start_precondition=lambda *_: gates.get("start"), stop_precondition=lambda _: gates.get("stop")
    )
    world.plan = [spec(readiness=Readiness(probes=(LogProbe(contains="up"),), deadline_seconds=300))]
    unit_id = world.plan[0].id
    world.backend.lines[unit_id] = ["up"]
    await world.steps(6)
    log = mock.Mock()
    monkeypatch.setattr("kvtierd.units.reconcile.managed_unit._log", log)

    gates.update(stop="draining", start="no pool")
    world.supervisor.request_stop(unit_id, persist=False)
    await world.steps()
    gates["stop"] = None
    await world.steps()
    world.supervisor.request_start(unit_id)
    await world.steps()
    gates["start"] = "no memory"
    await world.steps()
    gates["start"] = None
    for lines in ([], [], ["up"], ["up"]):
        world.backend.lines[unit_id] = lines
        await world.steps(after=5)

    events = [call.kwargs for call in log.debug.call_args_list]
    assert {event["unit"] for event in events} == {unit_id}
    assert [event["state"] for event in events if "state" in event] == [
        "stopping",
        "stopped",
        "planned",
        "starting",
        "ready",
    ]
    assert [event["reason"] for event in events if "gate" in event] == [
        "draining",
        "",
        "no pool",
        "no memory",
        "",
    ]
    assert [event["ok"] for event in events if "ok" in event] == [False, True]


@pytest.mark.parametrize("then", ["stop", "other weights"])
async def test_a_start_that_waits_for_its_weights_is_cancelled_without_a_failure(then: str) -> None:
    async def prepare(unit: UnitSpec) -> UnitSpec:
        if unit.kv_keys is not None:
            supervisor.set_problem(unit.id, "prepare", "reads /hung")
            try:
                await asyncio.Event().wait()
            finally:
                supervisor.set_problem(unit.id, "prepare", None)
        return unit

    async def view_after_steps(unit: UnitSpec) -> UnitView:
        for _ in range(10):
            await supervisor.step([unit])
            await asyncio.sleep(0)
        return supervisor.views()[0]

    events: list[UnitEvent] = []
    supervisor = Supervisor(FakeBackend(), prepare=prepare, on_event=events.append)
    hung = UnitSpec(id="kvtier-engine-e", kind="engine", name="e", argv=("e",), kv_keys=KeyPlan())
    assert (await view_after_steps(hung)).reason == "reads /hung"
    if then == "stop":
        supervisor.request_stop(hung.id)
        assert (await view_after_steps(hung)).state is UnitState.STOPPED
    else:
        assert (await view_after_steps(hung.model_copy(update={"kv_keys": None}))).pid
    assert {event.severity for event in events} <= {"info"}
    await supervisor.close()


async def test_a_hold_waits_for_the_probe_in_flight_and_lets_no_other_start(make_world):
    probes = []
    may_answer = asyncio.Event()

    async def check(unit, _process):
        probes.append(unit.id)
        await may_answer.wait()

    world = make_world(extra_checks={"engine": check})
    world.plan = [spec()]
    await world.steps()
    assert len(probes) == 1

    async with contextlib.AsyncExitStack() as stack:
        hold = asyncio.create_task(stack.enter_async_context(world.supervisor.hold_probes("kvtier-engine-a")))
        await world.steps()
        assert not hold.done()
        may_answer.set()
        await hold
        await world.steps(10, after=1)
        assert len(probes) == 1
        assert world.view().state is UnitState.READY

    await world.steps()
    assert len(probes) == 2
