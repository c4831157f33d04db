"""Starts, stops and kills units, and restarts them in place."""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager

import structlog

from kvtierd.base.tasks import spawn
from kvtierd.errors import UnitError
from kvtierd.plan.model import UnitSpec
from kvtierd.units.backend import UnitBackend, UnitProcess
from kvtierd.units.in_place import can_restart_in_place, restart_in_place
from kvtierd.units.reconcile.managed_unit import ManagedUnit
from kvtierd.units.reconcile.problems import RESTART_SOURCE, UnitProblems
from kvtierd.units.reconcile.sampler import UnitSampler
from kvtierd.units.reconcile.started_specs import StartedSpecs
from kvtierd.units.unit_state import (
    Action,
    ActionFailure,
    KillTree,
    LifecycleEvent,
    StartProcess,
    StopProcess,
    UnitState,
)

MAX_CONCURRENT_STARTS = 4  # also the most engines of a node that restart with one change
AroundStop = Callable[[UnitSpec], AbstractAsyncContextManager[None]]
PrepareInPlace = Callable[[UnitSpec], Awaitable[Callable[[], None]]]
FATAL_CODES = frozenset({"unit.exec", "engine.weights-changing"})  # a start is not tried again after these

_log = structlog.get_logger(__name__)


class UnitExecutor:
    """Carries out what the supervisor has decided, stores the outcome in ``ManagedUnit`` and sets ``wake``.

    A unit has one action at a time, the task in ``ManagedUnit.action``. The supervisor drops it once it is done, and
    cancels it on ``close``. ``ManagedUnit.spec`` is what the plan wants now, and may be replaced during any await here.
    ``started_spec`` is what the last process was started with; ``run_spec`` is that, or ``spec`` if it is not known.
    """

    def __init__(
        self,
        *,
        backend: UnitBackend,
        problems: UnitProblems,
        sampler: UnitSampler,
        started_specs: StartedSpecs,
        clock: Callable[[], float],
        wall_clock: Callable[[], float],
        wake: asyncio.Event,
        should_run: Callable[[ManagedUnit], bool],
        emit: Callable[[str, LifecycleEvent], None],
        choose: Callable[[UnitSpec], Awaitable[UnitSpec]] | None,
        prepare: Callable[[UnitSpec], Awaitable[UnitSpec]] | None,
        prepare_in_place: PrepareInPlace | None,
        around_stop: AroundStop,
    ) -> None:
        self._backend = backend
        self._problems = problems
        self._sampler = sampler
        self._started_specs = started_specs
        self._clock = clock
        self._wall_clock = wall_clock
        self._wake = wake
        self._should_run = should_run
        self._emit = emit
        self._choose = choose
        self._prepare = prepare
        self._prepare_in_place = prepare_in_place
        self._around_stop = around_stop
        self._start_slots = asyncio.Semaphore(MAX_CONCURRENT_STARTS)

    async def execute(self, managed: ManagedUnit, action: Action) -> None:
        """Starts, stops or kills the unit, and wakes the supervisor.

        An error goes to ``managed.failure``, which the next decision reads.
        """
        spec = managed.spec
        try:
            match action:
                case StartProcess():
                    managed.started_for = spec.digest
                    spec = await self._prepare_start(managed, spec)
                    async with self._start_slots:
                        managed.process = await self._backend.start(spec)
                    managed.in_place_restarts = 0
                    managed.in_place_declined = False
                case StopProcess():
                    stop = managed.run_spec.stop
                    async with self._around_stop(managed.run_spec):
                        ended = await self._backend.stop(
                            spec.id, signal=stop.signal, timeout_seconds=stop.timeout_seconds
                        )
                        managed.process = await self._sampler.track_container(managed, ended)
                case KillTree():
                    await self._backend.kill(spec.id)
        except UnitError as error:
            message = error.message_with_reason()
            managed.failure = ActionFailure(
                message, fatal=error.stable_code in FATAL_CODES, hint=error.hint or ""
            )
        except Exception as error:  # noqa: BLE001 - shown as the unit's problem; the loop goes on
            _log.exception("an action on a unit failed", unit=spec.id, action=type(action).__name__)
            managed.failure = ActionFailure(f"{type(error).__name__}: {error}")
        finally:
            managed.next_probe_at = self._clock()
            self._wake.set()

    async def _prepare_start(self, managed: ManagedUnit, spec: UnitSpec) -> UnitSpec:
        """Chooses the specification to start, saves it as ``started_spec``, and returns what ``prepare`` makes of it."""
        managed.preparing = spec
        try:
            if self._choose is not None:
                spec = await self._choose(spec)
            # Saved before ``_prepare`` fills in its details, so that what is stored is a plan's version.
            self._started_specs.save_start(spec)
            managed.started_spec = spec
            return spec if self._prepare is None else await self._prepare(spec)
        finally:
            managed.preparing = None

    def cancel_needless_start(self, managed: ManagedUnit) -> None:
        """Cancels a start in preparation, and sets PLANNED, if the unit is to stop or to load other weights.

        Preparing may wait minutes for a mount. No process exists yet, so nothing is left behind.
        """
        if managed.preparing is None or managed.action is None:
            return
        if self._should_run(managed) and managed.preparing.kv_keys == managed.spec.kv_keys:
            return
        managed.preparing = None  # so that no later pass cancels the task again while it cleans up
        managed.action.cancel()
        # In the state STARTING, the missing process would count as a failure.
        planned = dataclasses.replace(managed.status, state=UnitState.PLANNED)
        managed.set_status(planned, self._wall_clock())

    def apply_live_changes(self, managed: ManagedUnit) -> None:
        """Updates and saves ``started_spec`` with the plan's changes that need no restart, such as timeouts.

        Does nothing during an action, without a process, or if any other change needs a restart.
        """
        spec = managed.spec
        process = managed.process
        # During an action ``process`` may still be the previous run, while ``started_spec`` is the next one's.
        changed = spec is not managed.started_spec and managed.action is None
        if changed and process is not None and process.spec_digest == spec.digest:
            # The plan describes the installed engine, which may have been upgraded since this one started.
            # Without a record of the start, only the plan's worst case counts: that the engine keeps wrong blocks.
            unrecorded = "ignores" if spec.on_failed_load == "ignores" else "unknown"
            started_as = managed.started_spec.on_failed_load if managed.started_spec else unrecorded
            if spec.on_failed_load != started_as:
                spec = spec.model_copy(update={"on_failed_load": started_as})
            started = managed.started_spec
            if (
                started is not None and spec.pool_guard != started.pool_guard
            ):  # a guard comes only with a start
                spec = spec.model_copy(update={"patches": started.patches})
            self._change_started_spec(managed, spec)

    def begin_restart_in_place(self, managed: ManagedUnit) -> None:
        """Starts a task that serves a requested restart in place, if the unit works and supports that.

        In place means that the main process stays and replaces its server, with the ports open. The supervisor calls
        this in every pass, just before the state machine, which turns a request that is left here into a stop and a
        start. It also clears the error of an earlier attempt once the process has ended or the plan has changed.
        """
        spec = managed.spec
        process = managed.process
        reason = managed.restart_requested
        error_is_outdated = not managed.running or managed.failed_restart_digest != managed.spec.digest
        if managed.failed_restart_digest and error_is_outdated:
            self._set_restart_error(managed, spec, None)
        if reason is None or process is None or managed.busy or managed.in_place_declined:
            return
        status = managed.status
        working = process.running and status.state is not UnitState.STOPPING and status.failing_since is None
        if (
            working
            and not status.in_start
            and self._should_run(managed)
            and can_restart_in_place(managed.run_spec, spec)
        ):
            # This keeps the unit ``busy`` until it is sampled again after the action, so that nothing is decided from
            # what was read before it.
            managed.sampled = False
            # The request is taken here. ``_restart_in_place`` puts it back if the process does not answer.
            managed.restart_requested = None
            managed.action = spawn(
                f"restart {spec.id}", self._restart_in_place(managed, spec, process, reason)
            )

    async def _restart_in_place(
        self, managed: ManagedUnit, spec: UnitSpec, process: UnitProcess, reason: str
    ) -> None:
        """Asks the process to replace its server, and marks the unit ready, or degraded if the old server goes on.

        Without an answer, the restart request is put back for a stop and a start.

        ``in_place_restarts`` is part of ``ManagedUnit.instance``. Whoever waits for a restart waits for that id to change,
        and then reads the status to learn how it went. So the status is set here, and not in the next pass.
        """
        try:
            on_replaced = await self._prepare_in_place(spec) if self._prepare_in_place else lambda: None
            replaced = await restart_in_place(spec, process.pid)
        except UnitError as error:
            self._set_restart_error(managed, spec, error.message)
            self._emit(spec.id, LifecycleEvent("degraded", error.message, "error"))
            degraded = dataclasses.replace(managed.status, state=UnitState.DEGRADED, reason=error.message)
            managed.log_state_change(degraded)
            managed.status = degraded
        else:
            # No await from here to the end: the status and ``in_place_restarts`` must change together.
            if not replaced:
                managed.restart_requested = reason
                managed.in_place_declined = True  # until ``execute`` starts a new process
                return
            on_replaced()
            managed.started_for = spec.digest
            self._change_started_spec(managed, spec)
            # After ``_change_started_spec``: this gives the same process the digest of the new ``started_spec``.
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
        # A failed attempt counts too, or the instance would stay the same and the wait for it would go on.
        managed.in_place_restarts += 1

    def _set_restart_error(self, managed: ManagedUnit, spec: UnitSpec, error: str | None) -> None:
        """Sets or clears (``None``) the unit's restart problem and the digest of the specification that failed."""
        managed.failed_restart_digest = spec.digest if error else ""
        self._problems.report(spec.id, RESTART_SOURCE, error)

    def _change_started_spec(self, managed: ManagedUnit, spec: UnitSpec) -> None:
        """Sets ``managed.started_spec`` for a process that goes on, and saves a changed specification to disk."""
        if spec != managed.started_spec:
            self._started_specs.save_change(spec)
        managed.started_spec = spec
