"""Reconciles units: samples each one, lets ``lifecycle`` decide, and executes the resulting action.

Slow things (stops, starts, probes, sampling a unit whose shim hangs) run as tasks of their own and are collected in a
later pass, so that no unit ever waits for another one.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import random
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path

import structlog

from kvtierd.base.secrets.redact import Redactor, secrets_in
from kvtierd.base.tasks import Job, next_tick
from kvtierd.errors import KvtierError, UnitError
from kvtierd.plan.docker import container_of
from kvtierd.plan.model import UnitKind, UnitSpec
from kvtierd.units.backend import UnitBackend, UnitProcess
from kvtierd.units.container_watch import ContainerWatch
from kvtierd.units.diagnosis import START_LINES
from kvtierd.units.in_place import can_restart_in_place, restart_in_place
from kvtierd.units.intents import StopIntents
from kvtierd.units.lifecycle import advance, start_ends_at
from kvtierd.units.managed import Managed
from kvtierd.units.prober import Prober
from kvtierd.units.started_specs import StartedSpecs
from kvtierd.units.unit_state import (
    Action,
    ActionFailure,
    Cause,
    KillTree,
    LifecycleEvent,
    StartProcess,
    StopProcess,
    UnitSample,
    UnitState,
    UnitStatus,
)
from kvtierd.units.views import (
    ExplainCrash,
    ExtraCheck,
    Gate,
    UnitEvent,
    UnitView,
    after_units_ready,
    placeholder_spec,
)

SAMPLE_LIMIT_SECONDS = 1.0  # the longest that a pass waits for the backend to sample units
LINES_SHOWN = 20
LINES_AGE_SECONDS = 5.0  # of a ready unit, whose lines are read only on request
LINES_AGE_UNREADY_SECONDS = 1.0
MAX_CONCURRENT_STARTS = 4
WAIT_FLOOR_SECONDS = 0.02
# While all units are ready. An exit, a failed probe or a request causes a pass at once.
IDLE_PASS_SECONDS = 2.0
QUIET_PASS_SECONDS = 10.0  # once nothing has happened for this long
WATCH_SECONDS = 3600.0

_log = structlog.get_logger(__name__)


class Supervisor:
    """Keeps the units of the plan running.

    Args:
        backend: What runs the processes.
        clock: Monotonic seconds.
        rng: Spreads restart delays.
        gate: The reason why a unit may not start yet, or ``None``.
        extra_checks: Further readiness and liveness checks by kind of unit: ``None`` if healthy, else the reason.
        on_event: Called with each event; must not block.
        state_dir: Where the operator's stops and the specifications of started units are kept; ``None``: nowhere.
        wall_clock: Unix seconds.
        stop_gate: Why a unit that is no longer wanted should not get its stop signal yet, or ``None``.
        prepare: Called before each start of a unit, and returns what to start; ``None``: there is nothing to prepare.
        explain_crash: Called with an ended run and its last lines; returns the first error of its crash, or "".
    """

    def __init__(
        self,
        backend: UnitBackend,
        *,
        clock: Callable[[], float] = time.monotonic,
        rng: random.Random | None = None,
        gate: Gate = after_units_ready,
        extra_checks: Mapping[UnitKind, ExtraCheck] | None = None,
        stop_gate: Callable[[str], str | None] = lambda _unit_id: None,
        prepare: Callable[[UnitSpec], Awaitable[UnitSpec]] | None = None,
        explain_crash: ExplainCrash | None = None,
        on_event: Callable[[UnitEvent], None] | None = None,
        state_dir: Path | None = None,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._backend = backend
        self._clock = clock
        self._wall_clock = wall_clock
        self._rng = rng or random.Random()
        self._gate = gate
        self._stop_gate = stop_gate
        self._prepare = prepare
        self._explain_crash = explain_crash
        self._on_event = on_event
        self._intents = StopIntents(state_dir)
        self._reported_intent_problem = ""
        self._started = StartedSpecs(
            state_dir, lambda text: self._emit("", LifecycleEvent("note", text, "warning"))
        )
        self._units: dict[str, Managed] = {}
        self._problems: dict[str, dict[str, str]] = {}
        self._outage_sources: set[str] = set()
        self._sources_with_event: set[str] = set()
        self._wake = asyncio.Event()
        self._pass_at = self._event_at = clock()
        self._watching = Job("units change")
        self._unchanged: Sequence[UnitSpec] | None = None  # the last pass's plan, until something happens
        self._prober = Prober(backend, extra_checks or {}, clock, self._wake.set, self._running_units)
        self._start_slots = asyncio.Semaphore(MAX_CONCURRENT_STARTS)

    # --- public interface ---

    async def adopt(self) -> tuple[UnitProcess, ...]:
        """Adopts the running and ended units of an earlier daemon. Call it once, before the first ``step``.

        Units that the first plan does not name are stopped then. Until there is one they go on, and can be stopped.
        """
        found = tuple(await self._backend.list())
        for process in found:
            managed = self._units.setdefault(
                process.unit_id, Managed(placeholder_spec(process.unit_id), planned=True)
            )
            managed.started_spec = self._started.load(process.unit_id)
            managed.set_process(process)
        return tuple(process for process in found if process.running)

    async def step(self, desired: Sequence[UnitSpec] | None) -> None:
        """One pass. Returns within about a second, whatever the units do. ``None``: there is no plan yet."""
        self._unchanged, self._pass_at = desired, self._clock()
        if desired is not None:
            self._set_plan(desired)
        await self._sample_all()
        for managed in list(self._units.values()):
            self._follow_plan(managed)
            self._prober.start_if_due(managed)
            self._begin_restart_in_place(managed)
            self._decide(managed)
        for managed in [unit for unit in self._units.values() if not unit.planned]:
            self._drop_if_gone(managed)
        self._report_intent_problem()

    async def step_if_needed(self, desired: Sequence[UnitSpec]) -> None:
        """Like ``step``, but mostly just starts the due probes while all units are healthy and nothing has happened."""
        for managed in self._units.values():
            managed.collect()
        units = self._units.values()
        now = self._clock()
        idle = all(m.status.state is UnitState.READY and not m.busy for m in units)
        quiet = now - self._event_at >= QUIET_PASS_SECONDS and all(m.settled for m in units)
        due = now >= next_tick(self._pass_at, QUIET_PASS_SECONDS if quiet else IDLE_PASS_SECONDS)
        if idle and not due and desired is self._unchanged and not self._wake.is_set():
            for managed in units:
                if now >= managed.next_probe_at:
                    self._prober.start_if_due(managed)
        else:
            await self.step(desired)

    async def wait(self, timeout_seconds: float) -> None:
        """Waits until a unit changes, a timer is due, or the timeout expires."""
        limit = max(WAIT_FLOOR_SECONDS, min(timeout_seconds, self._seconds_until_due()))
        self._watching.start(self._wake_on_change)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit):
                await self._wake.wait()
        if self._wake.is_set():
            await asyncio.sleep(0)  # waiting for an event that is set does not let other tasks run
            self._unchanged, self._event_at = None, self._clock()
        self._wake.clear()

    async def _wake_on_change(self) -> None:
        """Outlasts a ``wait`` that times out, so that an idle round starts and cancels no task."""
        try:
            await self._backend.wait_change(WATCH_SECONDS)
        finally:
            self._wake.set()

    def views(self) -> tuple[UnitView, ...]:
        """All units, in the plan's order; units that are being removed come last."""
        return tuple(self._view(managed) for managed in self._units.values())

    async def refresh_lines(self) -> None:
        """Updates the ``last_lines`` of ready units, which no decision needs. Returns within about a second."""
        oldest = self._clock() - LINES_AGE_SECONDS
        outdated = [
            m for m in self._units.values() if m.status.state is UnitState.READY and m.lines_at <= oldest
        ]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SAMPLE_LIMIT_SECONDS):
                # A failure leaves the older lines; sampling reports what is wrong with a backend.
                await asyncio.gather(*map(self._refresh_lines_of, outdated), return_exceptions=True)

    async def _refresh_lines_of(self, managed: Managed) -> None:
        managed.lines_at = asked_at = self._clock()
        lines = await _redacted(managed, await self._backend.tail(managed.spec.id, LINES_SHOWN))
        if managed.lines_at == asked_at:  # else a sample has read newer ones
            managed.last_lines = lines

    def states(self) -> list[UnitState]:
        """The state of each unit; cheaper than ``views``."""
        return [managed.status.state for managed in self._units.values()]

    def running_digests(self) -> dict[str, str]:
        """Unit id -> the digest of the specification that its process was started with, for units that run."""
        return {u: m.process.spec_digest for u, m in self._units.items() if m.process and m.process.running}

    def view(self, unit_id: str) -> UnitView | None:
        """One unit; ``None`` when there is none of this id."""
        managed = self._units.get(unit_id)
        return None if managed is None else self._view(managed)

    def instance(self, unit_id: str) -> str | None:
        """The id of the unit's current or last run."""
        managed = self._units.get(unit_id)
        return None if managed is None else managed.instance

    def running_spec(self, planned: UnitSpec) -> UnitSpec:
        """The specification that the unit is running with. Use it, not the plan's, to talk to its process."""
        managed = self._units.get(planned.id)
        if managed is None or not managed.running:
            return planned
        spec = managed.run_spec
        return spec if spec.argv else planned

    def request_restart(self, unit_id: str, reason: str, *, automatic: bool = False) -> None:
        """Stops and starts the unit in the next pass; a stopped or failed one is just started.

        A working unit that can restart in place does that instead. ``automatic``: no operator asked for it.
        """
        managed = self._get(unit_id)
        self._intents.discard(unit_id)
        managed.restart_requested = reason
        managed.stopped_for_now = False
        managed.automatic_requests += automatic
        managed.reset_port_conflict()
        self._wake.set()

    def request_stop(self, unit_id: str, *, persist: bool = True) -> None:
        """Keeps the unit stopped until ``request_start``; with ``persist`` also across restarts of the daemon."""
        managed = self._get(unit_id)
        managed.start_requested = False
        managed.restart_requested = None
        if persist:
            self._intents.add(unit_id)
        else:
            managed.stopped_for_now = True
        self._wake.set()

    def request_start(self, unit_id: str) -> None:
        """Cancels a stop, ends a backoff, or retries a failed unit."""
        managed = self._get(unit_id)
        self._intents.discard(unit_id)
        managed.start_requested = True
        managed.stopped_for_now = False
        managed.reset_port_conflict()
        self._wake.set()

    def wake(self) -> None:
        """Triggers the next pass of the reconcile loop."""
        self._wake.set()

    def set_suspended(self, unit_id: str, why: str) -> None:
        """Keeps a unit stopped while this node does not need it; an empty reason resumes it."""
        managed = self._units.get(unit_id)
        if managed is not None and managed.suspended != why:
            managed.suspended = why
            self._wake.set()

    def is_suspended(self, unit_id: str) -> bool:
        """Whether ``set_suspended`` keeps the unit stopped."""
        return unit_id in self._units and bool(self._units[unit_id].suspended)

    async def kill_now(self, unit_id: str) -> None:
        """Sends SIGKILL to all processes of the unit, regardless of actions in progress. Raises ``UnitError``."""
        await self._backend.kill(unit_id)
        self._wake.set()

    def report_output(self, unit_id: str, instance: str, fatal: str | None) -> None:
        """Sets or clears (``None``) the fatal error found in the output of this run. Other runs are not affected."""
        managed = self._units.get(unit_id)
        if managed is None:
            return
        sign = (instance, _redactor(managed)(fatal)) if fatal is not None else None
        if sign != managed.fatal_sign:
            managed.fatal_sign = sign
            self._wake.set()

    def has_problem(self, unit_id: str, source: str) -> bool:
        """Whether ``set_problem`` has degraded the unit for this source."""
        return source in self._problems.get(unit_id, ())

    def set_problem(
        self, unit_id: str, source: str, text: str | None, *, outage: bool = False, has_event: bool = False
    ) -> None:
        """Degrades the unit for an external problem until ``None`` clears it.

        ``outage``: it cannot serve requests. ``has_event``: the source reports the problem by an event of its own.
        """
        if has_event:
            self._sources_with_event.add(source)
        if outage:
            self._outage_sources.add(source)
        problems = self._problems.setdefault(unit_id, {})
        if problems.get(source) == text:
            return
        if text is None:
            del problems[source]
        else:
            problems[source] = text
        if not problems:
            del self._problems[unit_id]
        self._wake.set()

    async def close(self) -> None:
        """Cancels the supervisor's tasks. Units keep running; the backend completes stops in progress."""
        tasks = [
            task
            for unit in self._units.values()
            for task in (
                unit.sampling,
                unit.action,
                unit.probing,
                unit.container.task if unit.container else None,
            )
            if task is not None
        ]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, self._watching.close(), return_exceptions=True)

    # --- one pass ---

    def _set_plan(self, desired: Sequence[UnitSpec]) -> None:
        old, self._units = self._units, {}
        for spec in desired:
            managed = old.pop(spec.id, None) or Managed(spec, planned=True)
            managed.spec = spec
            managed.planned = True
            self._units[spec.id] = managed
        for unit_id, managed in old.items():
            managed.planned = False
            self._units[unit_id] = managed

    def _follow_plan(self, managed: Managed) -> None:
        """Applies changes that need no restart, such as timeouts, to a running unit."""
        spec = managed.spec
        process = managed.process
        changed = spec is not managed.started_spec and managed.action is None
        if changed and process is not None and process.spec_digest == spec.digest:
            self._set_started_spec(managed, spec)

    def _begin_restart_in_place(self, managed: Managed) -> None:
        spec = managed.spec
        process = managed.process
        reason = managed.restart_requested
        if managed.failed_restart_digest and (
            not managed.running or managed.failed_restart_digest != spec.digest
        ):
            self._set_restart_error(managed, spec, None)
        if reason is None or process is None or managed.busy or managed.in_place_declined:
            return
        status = managed.status
        working = process.running and status.state is not UnitState.STOPPING and status.failing_since is None
        if (
            working
            and not status.in_start
            and self._wanted(managed)
            and can_restart_in_place(managed.run_spec, spec)
        ):
            managed.sampled = False
            managed.restart_requested = None
            managed.action = asyncio.create_task(
                self._restart_in_place(managed, spec, process, reason), name=f"restart {spec.id}"
            )

    async def _restart_in_place(
        self, managed: Managed, spec: UnitSpec, process: UnitProcess, reason: str
    ) -> None:
        """Updates the status together with the instance, since callers take a new instance for the outcome."""
        try:
            replaced = await restart_in_place(spec, process.pid)
        except UnitError as error:
            self._set_restart_error(managed, spec, error.message)
            self._emit(spec.id, LifecycleEvent("degraded", error.message, "error"))
            managed.status = dataclasses.replace(
                managed.status, state=UnitState.DEGRADED, reason=error.message
            )
        else:
            if not replaced:
                managed.restart_requested = reason
                managed.in_place_declined = True
                return
            self._set_started_spec(managed, spec)
            managed.set_process(process)
            self._set_restart_error(managed, spec, None)
            self._emit(spec.id, LifecycleEvent("ready", f"restarted in place: {reason}", "info"))
            status = dataclasses.replace(
                managed.status,
                state=UnitState.READY,
                reason="",
                stale=False,
                since=self._clock(),
                restarts=managed.status.restarts + 1,
            )
            managed.set_status(status, self._wall_clock())
        finally:
            self._wake.set()
        managed.in_place_restarts += 1

    def _set_restart_error(self, managed: Managed, spec: UnitSpec, error: str | None) -> None:
        managed.failed_restart_digest = spec.digest if error else ""
        self.set_problem(spec.id, "restart", error)

    def _set_started_spec(self, managed: Managed, spec: UnitSpec) -> None:
        if spec != managed.started_spec:
            self._started.save(spec)
        managed.started_spec = spec

    async def _sample_all(self) -> None:
        for managed in self._units.values():
            managed.collect()
            if managed.action is None and managed.sampling is None:
                managed.sampling = asyncio.create_task(
                    self._sample(managed), name=f"sampling {managed.spec.id}"
                )
        samplings = {managed.sampling for managed in self._units.values() if managed.sampling is not None}
        if samplings:
            await asyncio.wait(samplings, timeout=SAMPLE_LIMIT_SECONDS)
        for managed in self._units.values():
            managed.collect()

    async def _sample(self, managed: Managed) -> None:
        unit_id = managed.spec.id
        try:
            process = await self._with_container(managed, await self._backend.find(unit_id))
            await self._read_lines(managed, process)
            if process is None or not process.running:
                managed.port_conflict = await self._held_port(managed)
        except KvtierError as error:
            self.set_problem(unit_id, "backend", error.message)
            return
        except Exception as error:  # noqa: BLE001 - shown as the unit's problem; the loop goes on
            _log.exception("sampling a unit failed", unit=unit_id)
            self.set_problem(unit_id, "backend", f"{type(error).__name__}: {error}")
            return
        managed.set_process(process)
        managed.sampled = True
        self.set_problem(unit_id, "backend", None)

    async def _with_container(self, managed: Managed, process: UnitProcess | None) -> UnitProcess | None:
        """A unit runs for as long as its container does."""
        spec = managed.started_spec or managed.spec
        if process is None or container_of(spec.argv) is None:
            return process
        if managed.container is None or managed.container.instance != process.instance:
            managed.container = ContainerWatch(spec, process.instance, self._wake.set)
        process = await managed.container.corrected(process)
        self.set_problem(spec.id, "container", managed.container.problem, outage=True)
        return process

    async def _held_port(self, managed: Managed) -> str | None:
        """The port conflict that blocks the unit's start, if any."""
        asked = managed.start_requested or managed.restart_requested is not None
        given_up = managed.status.state is UnitState.FAILED and not asked
        if not managed.spec.ports or given_up or not self._wanted(managed):
            return None
        # It may bind more addresses than the one that it is probed at.
        refused = any("address already in use" in line.lower() for line in managed.output)
        return await asyncio.to_thread(
            managed.port_check.conflict,
            managed.spec,
            None,
            any_address=refused,
            running=self._running_units(),
        )

    async def _read_lines(self, managed: Managed, process: UnitProcess | None) -> None:
        if process is None:
            return
        run = (process.instance, not process.running)
        unready = managed.status.state is not UnitState.READY
        due = unready and self._clock() >= next_tick(managed.lines_at, LINES_AGE_UNREADY_SECONDS)
        if run != managed.lines_of or (process.running and due):
            lines = await self._backend.tail(managed.spec.id, LINES_SHOWN if process.running else START_LINES)
            managed.output = await _redacted(managed, lines)
            managed.crash = ""
            if (
                self._explain_crash
                and process.exit
                and (managed.status.saw_fatal_sign or not process.exit.requested)
            ):
                crash = await self._explain_crash(managed.run_spec, process, lines)
                (managed.crash,) = await _redacted(managed, [crash])
            # A retry that has written nothing yet does not hide what the failed run wrote.
            if lines or not (process.running and unready and managed.status.failures):
                managed.last_lines = managed.output[-LINES_SHOWN:]
            managed.lines_of, managed.lines_at = run, self._clock()
            managed.progress.read(process.instance, managed.output, managed.lines_at)
        if process.running and managed.status.state is UnitState.STARTING:
            await managed.progress.sample(process, self._clock())

    def _decide(self, managed: Managed) -> None:
        spec = managed.spec
        process = managed.process
        now = self._clock()
        busy = managed.busy
        desired_run = self._wanted(managed)
        sample = UnitSample(
            now=now,
            desired="run" if desired_run else "stop",
            process=process,
            process_age_seconds=self._wall_clock() - process.started_unix_seconds
            if process is not None
            else 0.0,
            probe=managed.probe
            if process is not None and managed.probed_instance == process.instance
            else None,
            busy=busy,
            gate=self._why_not_start(spec) if desired_run and not managed.running else None,
            port_conflict=managed.port_conflict,
            spec_digest=managed.spec_digest,
            run_spec=managed.spec_to_probe(),
            stop_gate=None
            if desired_run and managed.status.cause is not Cause.WANTED
            else self._stop_gate(spec.id) or self._still_used_by(spec.id),
            problems=tuple(self._problems.get(spec.id, {}).values()),
            fatal_sign=managed.fatal_sign[1]
            if managed.fatal_sign is not None
            and process is not None
            and managed.fatal_sign[0] == process.instance
            else None,
            last_lines=managed.output,
            crash=managed.crash,
            # For kvtierd's and MemCache's own processes, probe results are more informative than logs.
            informative_line=managed.progress.line if spec.kind == "engine" else "",
            progress_at=managed.progress.at,
            restart_requested=managed.restart_requested,
            start_requested=managed.start_requested,
            failure=managed.failure,
            random=self._rng.random(),
        )
        step = advance(spec, managed.status, sample)
        managed.set_status(step.status, self._wall_clock())
        if not busy:
            managed.failure = None
            managed.restart_requested = None
            managed.start_requested = False
        for event in step.events:
            told = [self._problems.get(spec.id, {}).get(source) for source in self._sources_with_event]
            if event.message not in told:
                self._emit(spec.id, event)
        if step.action is not None:
            name = f"{type(step.action).__name__} {spec.id}"
            managed.sampled = False
            managed.action = asyncio.create_task(self._execute(managed, step.action), name=name)

    async def _execute(self, managed: Managed, action: Action) -> None:
        spec = managed.spec
        try:
            match action:
                case StartProcess():
                    self._set_started_spec(managed, spec)
                    if self._prepare is not None:
                        spec = await self._prepare(spec)
                    async with self._start_slots:
                        managed.process = await self._backend.start(spec)
                    managed.in_place_restarts = 0
                    managed.in_place_declined = False
                case StopProcess():
                    stop = managed.run_spec.stop
                    ended = await self._backend.stop(
                        spec.id, signal=stop.signal, timeout_seconds=stop.timeout_seconds
                    )
                    managed.process = await self._with_container(managed, ended)
                case KillTree():
                    await self._backend.kill(spec.id)
        except UnitError as error:
            message = error.message_with_reason()
            managed.failure = ActionFailure(
                message, fatal=error.stable_code == "unit.exec", hint=error.hint or ""
            )
        except Exception as error:  # noqa: BLE001 - shown as the unit's problem; the loop goes on
            _log.exception("an action on a unit failed", unit=spec.id, action=type(action).__name__)
            managed.failure = ActionFailure(f"{type(error).__name__}: {error}")
        finally:
            managed.next_probe_at = self._clock()
            self._wake.set()

    # --- helpers ---

    def _running_units(self) -> list[tuple[UnitSpec, int]]:
        return [(m.run_spec, m.process.pid) for m in self._units.values() if m.process and m.running]

    def _wanted(self, managed: Managed) -> bool:
        stopped = managed.stopped_for_now or bool(managed.suspended) or managed.spec.id in self._intents
        return managed.planned and not stopped

    def _why_not_start(self, spec: UnitSpec) -> str | None:
        views = {view.id: view for view in self.views()}
        return self._gate(spec, views) if spec.argv else "waiting for a plan, which says how it is started"

    def _still_used_by(self, unit_id: str) -> str | None:
        """Why a stop must wait: dependent units stop first, since they would hang without their MetaService."""
        users = [
            other.spec.id
            for other in self._units.values()
            if unit_id in other.spec.after and other.running and not self._wanted(other)
        ]
        return f"waiting for {', '.join(users)} to stop first" if users else None

    def _drop_if_gone(self, managed: Managed) -> None:
        """Removes a stopped unit that is no longer in the plan."""
        if managed.action is not None or managed.running or managed.status.state is not UnitState.STOPPED:
            return

        async def forget() -> None:
            with contextlib.suppress(UnitError):
                await self._backend.forget(managed.spec.id)
            managed.process, managed.status, managed.since_unix_seconds = None, UnitStatus(), 0.0
            self._wake.set()

        if managed.process is None:
            del self._units[managed.spec.id]
            self._started.remove(managed.spec.id)
            self._problems.pop(managed.spec.id, None)
        else:
            managed.sampled = False
            managed.action = asyncio.create_task(forget(), name=f"forget {managed.spec.id}")

    def _seconds_until_due(self) -> float:
        now = self._clock()
        due: list[float] = [float("inf")]
        for managed in self._units.values():
            status = managed.status
            if managed.busy:
                continue
            if status.state is UnitState.BACKOFF and status.next_try_at is not None:
                due.append(status.next_try_at)
            next_probe_at = self._prober.next_due(managed)
            if next_probe_at is not None:
                due.append(next_probe_at)
            if status.state is UnitState.STARTING and managed.running:
                readiness = managed.spec_to_probe().readiness
                due.append(start_ends_at(readiness, status.run_since, managed.progress.at))
                if status.holdoff_since is not None:
                    due.append(status.holdoff_since + readiness.holdoff_seconds)
            if status.state is UnitState.STOPPING and status.retry_stop_at is not None:
                due.append(status.retry_stop_at)
        return max(0.0, min(due) - now)

    def _view(self, managed: Managed) -> UnitView:
        """Reuses the view of a ready unit without problems while all that it is built from stays the same."""
        if managed.status.state is not UnitState.READY or self._problems.get(managed.spec.id):
            return self._build_view(managed)
        inputs = (
            managed.spec,
            managed.status,
            managed.process,
            managed.since_unix_seconds,
            managed.last_lines,
            managed.automatic_requests,
            managed.in_place_restarts,
            managed.restart_requested,
        )
        cached = managed.cached_view
        view = cached[1] if cached is not None and cached[0] == inputs else self._build_view(managed)
        managed.cached_view = inputs, view
        return view

    def _build_view(self, managed: Managed) -> UnitView:
        status = managed.status
        process = managed.process
        next_try = status.next_try_at if status.state is UnitState.BACKOFF else None
        return UnitView(
            id=managed.spec.id,
            kind=managed.spec.kind,
            name=managed.spec.name,
            group=managed.spec.group,
            state=status.state,
            reason=self._reason(managed),
            pid=process.pid if process is not None and process.running else None,
            since_unix_seconds=managed.since_unix_seconds,
            restarts=status.restarts,
            automatic_restarts=status.failure_restarts + managed.automatic_requests,
            next_try_in_seconds=None if next_try is None else max(0.0, next_try - self._clock()),
            last_lines=managed.last_lines,
            stale=status.stale,
            instance=managed.instance,
            last_exit=status.last_exit,
            serving=status.state in {UnitState.READY, UnitState.DEGRADED}
            and status.failing_since is None
            and managed.restart_requested is None
            and self._outage_sources.isdisjoint(self._problems.get(managed.spec.id, ())),
            port_held=status.state is UnitState.PLANNED
            and managed.port_conflict is not None
            and managed.port_conflict in status.reason,
        )

    def _reason(self, managed: Managed) -> str:
        problems = self._problems.get(managed.spec.id, {})
        problem = problems.get("backend") or problems.get("container")
        if problem is not None:
            return problem
        if managed.status.state is not UnitState.STOPPED:
            return managed.status.reason
        requested = "stop requested" if managed.spec.id in self._intents else ""  # also of an earlier daemon
        return managed.suspended or managed.status.reason or requested

    def _get(self, unit_id: str) -> Managed:
        managed = self._units.get(unit_id)
        if managed is None or not managed.planned:
            known = ", ".join(unit.spec.id for unit in self._units.values() if unit.planned) or "none"
            raise UnitError(f"there is no unit {unit_id}", hint=f"Units are: {known}.", code="unit.unknown")
        return managed

    def _emit(self, unit_id: str, event: LifecycleEvent) -> None:
        if self._on_event is None:
            return
        try:
            self._on_event(UnitEvent(self._wall_clock(), unit_id, event.kind, event.message, event.severity))
        except Exception:  # noqa: BLE001 - a listener may not stop the loop
            _log.exception("the event listener failed", unit=unit_id, kind=event.kind)

    def _report_intent_problem(self) -> None:
        problem = self._intents.problem
        if problem != self._reported_intent_problem:
            self._reported_intent_problem = problem
            if problem:
                self._emit("", LifecycleEvent("intents", problem, "warning"))


def _redactor(managed: Managed) -> Redactor:
    specs = (managed.spec, managed.run_spec)
    return Redactor(secret for spec in specs for secret in secrets_in((spec.argv, spec.env)))


async def _redacted(managed: Managed, lines: Sequence[str]) -> tuple[str, ...]:
    """The lines without the unit's secrets: engines print their options."""
    redact = _redactor(managed)
    if len(lines) > LINES_SHOWN:
        return await asyncio.to_thread(lambda: tuple(map(redact, lines)))
    return tuple(map(redact, lines))
