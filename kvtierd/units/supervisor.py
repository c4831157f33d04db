"""Reconciles units: ``lifecycle`` decides, and the modules of ``reconcile`` observe each unit and act.

Slow things (stops, starts, probes, sampling a unit whose shim hangs) run as tasks of their own and are collected in a
later pass, so that no unit ever waits for another one.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.tasks import Job, next_tick, spawn, suppress_and_log, survive_errors, wait_for_event
from kvtierd.errors import UnitError
from kvtierd.plan.model import UnitKind, UnitSpec
from kvtierd.units.backend import UnitBackend, UnitProcess
from kvtierd.units.lifecycle import advance, start_deadline
from kvtierd.units.reconcile.executor import AroundStop, PrepareInPlace, UnitExecutor
from kvtierd.units.reconcile.managed_unit import ManagedUnit
from kvtierd.units.reconcile.prober import Prober
from kvtierd.units.reconcile.problems import UnitProblems
from kvtierd.units.reconcile.sampler import UnitSampler, redactor_for
from kvtierd.units.reconcile.started_specs import StartedSpecs
from kvtierd.units.reconcile.stop_intents import StopIntents
from kvtierd.units.reconcile.view_builder import ViewBuilder
from kvtierd.units.unit_state import LifecycleEvent, StopCause, UnitSample, UnitState, UnitStatus
from kvtierd.units.views import (
    ExplainCrash,
    ExtraCheck,
    StartPrecondition,
    UnitEvent,
    UnitView,
    placeholder_spec,
    why_not_dependencies_ready,
)

SAMPLE_LIMIT_SECONDS = 1.0  # the longest that a pass waits for the backend to sample units
LINES_AGE_SECONDS = 5.0  # of a ready unit, whose lines are read only on request
WAIT_FLOOR_SECONDS = 0.02
# While all units are ready. An exit, a failed probe or a request causes a pass at once.
IDLE_PASS_SECONDS = 2.0
QUIET_PASS_SECONDS = 10.0  # once nothing has happened for this long
WATCH_SECONDS = 3600.0


class Supervisor:
    """Keeps the units of the plan running.

    Args:
        backend: What runs the processes.
        clock: Monotonic seconds.
        rng: Spreads restart delays.
        start_precondition: Returns why a unit may not start yet, or ``None``.
        why_occupied: Returns which other units have the ports or devices of a start, or ``None``. It is asked first.
        extra_checks: Further readiness and liveness checks by kind of unit: ``None`` if healthy, else the reason.
        on_event: Called with each event; must not block.
        state_dir: Where the operator's stops and the specifications of started units are kept; ``None``: nowhere.
        wall_clock: Unix seconds.
        stop_precondition: Returns why an unwanted unit should not get its stop signal yet, or ``None``.
        choose: Called first at each start, and returns the planned specification or an older one to start instead.
        expected: Returns what ``choose`` is likely to return, for the start precondition and the check of ports.
        prepare: Called before each start of a unit, and returns what to start; ``None``: there is nothing to prepare.
        prepare_in_place: Called before each restart in place, and returns what to call if the new server takes over.
        around_stop: Entered before each stop signal, and left when the unit has ended. A kill does not pass it.
        explain_crash: Called with an ended run and its last lines; returns the first error of its crash, or "".
        logs_client_text: Whether clients can write into a unit's output once the unit answers.
    """

    def __init__(
        self,
        backend: UnitBackend,
        *,
        clock: Callable[[], float] = monotonic_seconds,
        rng: random.Random | None = None,
        start_precondition: StartPrecondition = why_not_dependencies_ready,
        why_occupied: Callable[[UnitSpec], str | None] = lambda _spec: None,
        extra_checks: Mapping[UnitKind, ExtraCheck] | None = None,
        stop_precondition: Callable[[str], str | None] = lambda _unit_id: None,
        choose: Callable[[UnitSpec], Awaitable[UnitSpec]] | None = None,
        expected: Callable[[UnitSpec], UnitSpec] = lambda spec: spec,
        prepare: Callable[[UnitSpec], Awaitable[UnitSpec]] | None = None,
        prepare_in_place: PrepareInPlace | None = None,
        around_stop: AroundStop = lambda _spec: contextlib.nullcontext(),
        explain_crash: ExplainCrash | None = None,
        logs_client_text: Callable[[UnitSpec], bool] = lambda _spec: False,
        on_event: Callable[[UnitEvent], None] | None = None,
        state_dir: Path | None = None,
        wall_clock: Callable[[], float] = unix_seconds,
    ) -> None:
        self._backend = backend
        self._clock = clock
        self._wall_clock = wall_clock
        self._rng = rng or random.Random()
        self._start_precondition = start_precondition
        self._why_occupied = why_occupied
        self._expected_spec = expected
        self._stop_precondition = stop_precondition
        self._logs_client_text = logs_client_text
        self._on_event = on_event
        self._intents = StopIntents(state_dir)
        self._reported_intent_problem = ""
        self._started_specs = StartedSpecs(
            state_dir, lambda text: self._emit_event("", LifecycleEvent("note", text, "warning"))
        )
        self._units: dict[str, ManagedUnit] = {}
        self._wake = asyncio.Event()
        self._pass_at = self._event_at = clock()
        self._watching = Job("units change")
        self._unchanged_plan: Sequence[UnitSpec] | None = (
            None  # the last pass's plan, until something happens
        )
        self._prober = Prober(
            backend, extra_checks or {}, clock, self._wake.set, self._running_units, lambda: len(self._units)
        )
        self._problems = UnitProblems(wake=self._wake)
        self._sampler = UnitSampler(
            backend=self._backend,
            problems=self._problems,
            clock=self._clock,
            wake=self._wake,
            should_run=self._should_run,
            running_units=self._running_units,
            explain_crash=explain_crash,
            expected=expected,
        )
        self._executor = UnitExecutor(
            backend=self._backend,
            problems=self._problems,
            sampler=self._sampler,
            started_specs=self._started_specs,
            clock=self._clock,
            wall_clock=self._wall_clock,
            wake=self._wake,
            should_run=self._should_run,
            emit=self._emit_event,
            choose=choose,
            prepare=prepare,
            prepare_in_place=prepare_in_place,
            around_stop=around_stop,
        )
        self._views = ViewBuilder(problems=self._problems, intents=self._intents, clock=self._clock)

    # --- public interface ---

    async def adopt(self) -> tuple[UnitProcess, ...]:
        """Adopts the running and ended units of an earlier daemon, and returns the runs that are alive.

        Call it once, before the first ``step``. Units that the first plan does not name are stopped then. Until there
        is a plan they go on, and can be stopped.
        """
        processes = tuple(await self._backend.list())
        for process in processes:
            managed = self._units.setdefault(
                process.unit_id, ManagedUnit(placeholder_spec(process.unit_id), planned=True)
            )
            managed.started_spec = self._started_specs.load(process.unit_id)
            managed.set_process(process)
        return tuple(process for process in processes if process.running)

    async def step(self, desired: Sequence[UnitSpec] | None) -> None:
        """Samples all units, begins due probes, starts, stops and restarts, and drops stopped units outside the plan.

        Returns within about a second, whatever the units do. ``desired`` is ``None`` while there is no plan.
        """
        self._unchanged_plan = desired
        self._pass_at = self._clock()
        if desired is not None:
            self._set_plan(desired)
        await self._sample_all()
        for managed in list(self._units.values()):
            self._executor.cancel_needless_start(managed)
            self._executor.apply_live_changes(managed)
            self._prober.start_if_due(managed)
            # Before ``_advance_unit``, which would serve a restart request by a stop and a start.
            self._executor.begin_restart_in_place(managed)
            self._advance_unit(managed)
        for managed in [unit for unit in self._units.values() if not unit.planned]:
            self._remove_if_stopped(managed)
        self._report_intent_problem()

    async def step_if_needed(self, desired: Sequence[UnitSpec]) -> None:
        """Runs ``step``, or only starts due probes if all units are ready, nothing has happened and no pass is due."""
        for managed in self._units.values():
            managed.drop_finished_tasks()
        units = self._units.values()
        now = self._clock()
        idle = all(unit.status.state is UnitState.READY and not unit.busy for unit in units)
        quiet = now - self._event_at >= QUIET_PASS_SECONDS and all(unit.is_settled for unit in units)
        due = now >= next_tick(self._pass_at, QUIET_PASS_SECONDS if quiet else IDLE_PASS_SECONDS)
        nothing_happened = desired is self._unchanged_plan and not self._wake.is_set()
        if idle and nothing_happened and not due:
            for managed in units:
                if now >= managed.next_probe_at:
                    self._prober.start_if_due(managed)
        else:
            await self.step(desired)

    async def wait(self, timeout_seconds: float) -> None:
        """Waits until a unit changes, a timer is due, or the timeout expires."""
        limit = max(WAIT_FLOOR_SECONDS, min(timeout_seconds, self._seconds_until_due()))
        self._watching.start(self._wake_on_change)
        await wait_for_event(self._wake, limit)
        if self._wake.is_set():
            await asyncio.sleep(0)  # waiting for an event that is set does not let other tasks run
            self._unchanged_plan = None
            self._event_at = self._clock()
        self._wake.clear()

    async def _wake_on_change(self) -> None:
        """Wakes the supervisor once the backend reports a change or fails, or after ``WATCH_SECONDS``.

        The task outlasts a ``wait`` that times out, so that an idle round starts and cancels no task.
        """
        try:
            await self._backend.wait_change(WATCH_SECONDS)
        finally:
            self._wake.set()

    def views(self) -> tuple[UnitView, ...]:
        """Returns the views of all units, in the plan's order; units that are being removed come last."""
        return tuple(self._views.view(managed) for managed in self._units.values())

    async def refresh_lines(self) -> None:
        """Updates the ``last_lines`` of ready units, which no decision needs. Returns within about a second."""
        oldest = self._clock() - LINES_AGE_SECONDS
        outdated = [
            unit
            for unit in self._units.values()
            if unit.status.state is UnitState.READY and unit.lines_at <= oldest
        ]
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SAMPLE_LIMIT_SECONDS):
                # A failure leaves the older lines; sampling reports what is wrong with a backend.
                await asyncio.gather(*map(self._sampler.refresh_last_lines, outdated), return_exceptions=True)

    def states(self) -> list[UnitState]:
        """Returns the state of each unit; cheaper than ``views``."""
        return [managed.status.state for managed in self._units.values()]

    def running_digests(self) -> dict[str, str]:
        """Returns, by unit id, the digest of the specification that each running process was started with."""
        return {
            unit_id: unit.process.spec_digest
            for unit_id, unit in self._units.items()
            if unit.process and unit.process.running
        }

    def runs_other_spec(self, unit_id: str) -> bool:
        """Returns whether the unit's last run differs from the plan. ``UnitView.stale`` says so a step later.

        Raises ``KeyError`` for an unknown id.
        """
        unit = self._units[unit_id]
        return unit.process is not None and not unit.spec.accepts(unit.process.spec_digest)

    def digests_of_down_units(self) -> dict[str, set[str]]:
        """Returns, for the units that should run and do not, the digests of the last start and of the one under way.

        Both count: a start that is still being prepared may yet choose the last one's specification.
        """
        digests = {}
        for unit_id, unit in self._units.items():
            if not unit.running and self._should_run(unit):
                digests[unit_id] = {spec.digest for spec in (unit.preparing, unit.started_spec) if spec}
        return digests

    def view(self, unit_id: str) -> UnitView | None:
        """Returns the unit's view, or ``None`` for an unknown id."""
        managed = self._units.get(unit_id)
        return None if managed is None else self._views.view(managed)

    def instance(self, unit_id: str) -> str | None:
        """Returns the id of the unit's current or last run, or ``None``. A restart in place changes the id too."""
        managed = self._units.get(unit_id)
        return None if managed is None else managed.instance

    def running_spec(self, planned: UnitSpec) -> UnitSpec:
        """Returns the specification that the unit runs with; ``planned`` if the unit is down or that is unknown.

        Use the result, not the plan's specification, to talk to the process.
        """
        managed = self._units.get(planned.id)
        if managed is None or not managed.running:
            return planned
        spec = managed.run_spec
        # An empty ``argv`` marks the ``placeholder_spec`` of an adopted unit whose command is not known.
        return spec if spec.argv else planned

    def request_restart(self, unit_id: str, reason: str, *, automatic: bool = False) -> None:
        """Stops and starts the unit in the next pass; a stopped or failed one is just started.

        Raises ``UnitError`` if the plan has no such unit.

        Withdraws an operator's stop. A start for the current plan that has no process yet counts as the restart.

        A working unit that can restart in place does that instead. ``automatic``: no operator asked for it.
        """
        managed = self._require_planned_unit(unit_id)
        self._intents.discard(unit_id)
        if managed.is_starting_as_planned:
            # A restart request would be kept until that start is over, and would then stop the new process.
            managed.start_requested = True
        else:
            managed.restart_requested = reason
        managed.stopped_for_now = False
        managed.automatic_requests += automatic
        managed.reset_port_conflict()
        self._wake.set()

    def request_stop(self, unit_id: str, *, persist: bool = True) -> None:
        """Keeps the unit stopped until a start or restart request; with ``persist`` also across daemon restarts.

        Raises ``UnitError`` if the plan has no such unit.
        """
        managed = self._require_planned_unit(unit_id)
        managed.start_requested = False
        managed.restart_requested = None
        if persist:
            self._intents.add(unit_id)
        else:
            managed.stopped_for_now = True
        self._wake.set()

    def cancel_unfinished_stop(self, unit_id: str) -> None:
        """Withdraws an operator's stop that is still under way. A process that is ending is then started again."""
        if (
            unit_id in self._intents
            and self._require_planned_unit(unit_id).status.state is not UnitState.STOPPED
        ):
            self.request_start(unit_id)

    def request_start(self, unit_id: str) -> None:
        """Cancels a stop, ends a backoff, or retries a failed unit. A suspended unit stays stopped.

        Raises ``UnitError`` if the plan has no such unit.
        """
        managed = self._require_planned_unit(unit_id)
        self._intents.discard(unit_id)
        managed.start_requested = True
        managed.stopped_for_now = False
        managed.reset_port_conflict()
        self._wake.set()

    def wake(self) -> None:
        """Triggers the next pass of the reconcile loop."""
        self._wake.set()

    def set_suspended(self, unit_id: str, why: str) -> None:
        """Keeps a unit stopped while it is not needed or would do harm; an empty reason resumes it."""
        managed = self._units.get(unit_id)
        if managed is not None and managed.suspended != why:
            managed.suspended = why
            self._wake.set()

    def is_suspended(self, unit_id: str) -> bool:
        """Returns whether ``set_suspended`` keeps the unit stopped."""
        return unit_id in self._units and bool(self._units[unit_id].suspended)

    async def kill_now(self, unit_id: str) -> None:
        """Sends SIGKILL to all processes of the unit, regardless of actions in progress. Raises ``UnitError``."""
        await self._backend.kill(unit_id)
        self._wake.set()

    def set_fatal_sign(self, unit_id: str, instance: str, fatal: str | None) -> None:
        """Sets or clears (``None``) the fatal error found in the output of this run. Other runs are not affected."""
        managed = self._units.get(unit_id)
        if managed is None:
            return
        sign = (instance, redactor_for(managed)(fatal)) if fatal is not None else None
        if sign != managed.fatal_sign:
            managed.fatal_sign = sign
            self._wake.set()

    def excuse_probes(self, unit_id: str, seconds: float) -> None:
        """Ignores a started unit's probe results for ``seconds``, because the unit is known to be busy."""
        if unit_id in self._units:
            self._units[unit_id].excused_until = self._clock() + seconds

    @contextlib.asynccontextmanager
    async def hold_probes(self, unit_id: str) -> AsyncIterator[None]:
        """Waits for the unit's probe in flight, and starts no other inside the block, which needs a deadline.

        A probe can be work for an engine: SGLang's ``/health`` generates a token.
        Raises ``UnitError`` if the plan has no such unit.
        """
        managed = self._require_planned_unit(unit_id)
        managed.probe_holds += 1  # before the wait, or the next probe could start as this one ends
        try:
            if managed.probing is not None:
                await asyncio.wait([managed.probing])
            yield
        finally:
            managed.probe_holds -= 1
            self._wake.set()

    def has_problem(self, unit_id: str, source: str) -> bool:
        """Returns whether the unit has a problem from this source."""
        return source in self._problems.for_unit(unit_id)

    def set_problem(
        self, unit_id: str, source: str, text: str | None, *, outage: bool = False, has_event: bool = False
    ) -> None:
        """Degrades the unit for an external problem until ``None`` clears it.

        ``outage``: it cannot serve requests. ``has_event``: the source reports the problem by an event of its own.
        """
        self._problems.report(unit_id, source, text, outage=outage, has_event=has_event)

    async def close(self) -> None:
        """Cancels the supervisor's tasks. Units keep running; the backend completes stops in progress."""
        tasks = [task for unit in self._units.values() for task in unit.tasks()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, self._watching.close(), return_exceptions=True)

    # --- one pass ---

    def _set_plan(self, desired: Sequence[UnitSpec]) -> None:
        """Adds or updates the desired units in the plan's order, and marks all other units as not planned."""
        old = self._units
        self._units = {}
        for spec in desired:
            managed = old.pop(spec.id, None) or ManagedUnit(spec, planned=True)
            managed.spec = spec
            managed.planned = True
            self._units[spec.id] = managed
        for unit_id, managed in old.items():
            managed.planned = False
            self._units[unit_id] = managed

    async def _sample_all(self) -> None:
        """Starts a sample of each unit without an action or sample in progress, and waits up to a second for all."""
        for managed in self._units.values():
            managed.drop_finished_tasks()
            # Not during an action: both store ``process``, and the sample's could be the older one.
            if managed.action is None and managed.sampling is None:
                managed.sampling = spawn(f"sampling {managed.spec.id}", self._sampler.sample(managed))
        samplings = {managed.sampling for managed in self._units.values() if managed.sampling is not None}
        if samplings:
            # The timeout cancels nothing. A slow sample goes on, and its unit stays ``busy`` until a later pass.
            await asyncio.wait(samplings, timeout=SAMPLE_LIMIT_SECONDS)
        for managed in self._units.values():
            managed.drop_finished_tasks()

    def _build_lifecycle_input(self, managed: ManagedUnit) -> UnitSample:
        """Returns all that the state machine needs to know about the unit now, with the preconditions evaluated."""
        spec = managed.spec
        process = managed.process
        desired_run = self._should_run(managed)

        age_seconds = 0.0
        probe = None
        fatal_sign = None
        may_quote_clients = False
        if process is not None:
            age_seconds = self._wall_clock() - process.started_unix_seconds
            # Probes and output are read in the background, so they may be those of the run before a restart.
            if managed.probed_instance == process.instance:
                is_excused = not managed.status.in_start and self._clock() < managed.excused_until
                probe = None if is_excused else managed.probe
            sign = managed.fatal_sign
            if self._logs_client_text(managed.run_spec):
                may_quote_clients = managed.may_have_had_clients
                if not may_quote_clients:
                    sign = managed.sign_before_clients
            if sign is not None:
                instance, text = sign
                if instance == process.instance:
                    fatal_sign = text

        start_blocker = None
        port_conflict = managed.port_conflict
        if desired_run and not managed.running:
            expected = self._expected_spec(spec)
            if start_blocker := self._why_occupied(expected):
                port_conflict = None  # which would count as a failure that needs an operator
            else:
                start_blocker = self._why_not_start(expected)
        stop_blocker = None
        if not desired_run or managed.status.cause is StopCause.WANTED:
            stop_blocker = self._stop_precondition(spec.id) or self._why_not_stop(spec.id)

        return UnitSample(
            now=self._clock(),
            desired="run" if desired_run else "stop",
            process=process,
            process_age_seconds=age_seconds,
            probe=probe,
            busy=managed.busy,
            start_blocker=start_blocker,
            port_conflict=port_conflict,
            spec_digest=managed.spec.digest,
            started_for=managed.started_for,
            run_spec=managed.spec_to_probe(),
            stop_blocker=stop_blocker,
            problems=tuple(self._problems.for_unit(spec.id).values()),
            fatal_sign=fatal_sign,
            may_quote_clients=may_quote_clients,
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

    def _advance_unit(self, managed: ManagedUnit) -> None:
        """Runs the unit's state machine: stores the status, consumes requests, emits events and spawns the action."""
        spec = managed.spec
        sample = self._build_lifecycle_input(managed)
        step = advance(spec, managed.status, sample)
        managed.set_status(step.status, self._wall_clock())
        managed.log_preconditions(sample)
        # A request or a failure that arrives during an action or a sample is kept for a later pass.
        if not sample.busy:
            managed.failure = None
            managed.restart_requested = None
            managed.start_requested = False
        for event in step.events:
            if not self._problems.has_own_event(spec.id, event.message):
                self._emit_event(spec.id, event)
        if step.action is not None:
            # ``advance`` gives no action for a busy unit, so no running task is replaced. Resetting ``sampled`` keeps
            # the unit busy until a sample shows what the action has done.
            name = f"{type(step.action).__name__} {spec.id}"
            managed.sampled = False
            managed.action = spawn(name, self._executor.execute(managed, step.action))

    # --- helpers ---

    def _running_units(self) -> list[tuple[UnitSpec, int]]:
        """Returns the specification and main pid of each running unit."""
        return [
            (unit.run_spec, unit.process.pid)
            for unit in self._units.values()
            if unit.process and unit.running
        ]

    def _should_run(self, managed: ManagedUnit) -> bool:
        """Returns whether the unit is in the plan, and is neither stopped on request nor suspended."""
        stopped = managed.stopped_for_now or bool(managed.suspended) or managed.spec.id in self._intents
        return managed.planned and not stopped

    def _why_not_start(self, spec: UnitSpec) -> str | None:
        """Returns why the unit must wait, for a plan or for the start precondition; ``None`` if it may start."""
        views = {view.id: view for view in self.views()}
        return (
            self._start_precondition(spec, views)
            if spec.argv
            else "waiting for a plan, which says how it is started"
        )

    def _why_not_stop(self, unit_id: str) -> str | None:
        """Returns a reason that names the unwanted dependent units that still run, or ``None``.

        Dependent units stop first, since they would hang without their MetaService.
        """
        users = [
            other.spec.id
            for other in self._units.values()
            if unit_id in other.spec.after and other.running and not self._should_run(other)
        ]
        return f"waiting for {', '.join(users)} to stop first" if users else None

    def _remove_if_stopped(self, managed: ManagedUnit) -> None:
        """Removes a stopped unit that has left the plan: from the backend first, and from here in a later pass."""
        if managed.action is not None or managed.running or managed.status.state is not UnitState.STOPPED:
            return

        async def forget() -> None:
            """Deletes the backend's record, resets the unit's process and status, and wakes the supervisor."""
            with suppress_and_log(f"forgetting {managed.spec.id}", UnitError):
                await self._backend.forget(managed.spec.id)
            managed.process = None
            managed.status = UnitStatus()
            managed.since_unix_seconds = 0.0
            self._wake.set()

        # This takes two passes: ``forget`` clears ``process``, and a later pass removes the unit.
        if managed.process is None:
            del self._units[managed.spec.id]
            self._started_specs.remove(managed.spec.id)
            self._problems.forget(managed.spec.id)
        else:
            managed.sampled = False
            managed.action = spawn(f"forget {managed.spec.id}", forget())

    def _seconds_until_due(self) -> float:
        """Returns the time until the next retry, probe or deadline of a unit that is not busy; infinite if none."""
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
                due.append(start_deadline(readiness, status.run_since, managed.progress.at))
                if status.holdoff_since is not None:
                    due.append(status.holdoff_since + readiness.holdoff_seconds)
            if status.state is UnitState.STOPPING and status.retry_stop_at is not None:
                due.append(status.retry_stop_at)
        return max(0.0, min(due) - now)

    def _require_planned_unit(self, unit_id: str) -> ManagedUnit:
        """Returns the unit. Raises ``UnitError`` (``unit.unknown``) if the plan has no such unit."""
        managed = self._units.get(unit_id)
        if managed is None or not managed.planned:
            unit_ids = ", ".join(unit.spec.id for unit in self._units.values() if unit.planned) or "none"
            raise UnitError(
                f"there is no unit {unit_id}", hint=f"Units are: {unit_ids}.", code="unit.unknown"
            )
        return managed

    def _emit_event(self, unit_id: str, event: LifecycleEvent) -> None:
        """Passes the event to ``on_event``, if there is that callback. The callback's errors are not raised."""
        if self._on_event is None:
            return
        with survive_errors("recording an event of a unit"):
            self._on_event(UnitEvent(self._wall_clock(), unit_id, event.kind, event.message, event.severity))

    def _report_intent_problem(self) -> None:
        """Emits a warning, once, when the file of the operator's stops has a new problem."""
        problem = self._intents.problem
        if problem != self._reported_intent_problem:
            self._reported_intent_problem = problem
            if problem:
                self._emit_event("", LifecycleEvent("intents", problem, "warning"))
