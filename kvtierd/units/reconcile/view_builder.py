"""Turns the supervisor's record of a unit into the view that the rest of the daemon reads."""

from collections.abc import Callable

from kvtierd.units.reconcile.managed_unit import ManagedUnit
from kvtierd.units.reconcile.problems import RESTART_SOURCE, UnitProblems
from kvtierd.units.reconcile.stop_intents import StopIntents
from kvtierd.units.unit_state import (
    UnitState,
)
from kvtierd.units.views import (
    UnitView,
)

# "prepare" and "loaded" say which files are being read before and after an engine's start.
_OVERRIDING_SOURCES = ("backend", "container", "prepare", "loaded")
_CACHED_STATES = frozenset({UnitState.STARTING, UnitState.READY})


class ViewBuilder:
    """Combines the status of a unit with its problems and the stops that an operator has asked for."""

    def __init__(self, *, problems: UnitProblems, intents: StopIntents, clock: Callable[[], float]) -> None:
        self._problems = problems
        self._intents = intents
        self._clock = clock

    def view(self, managed: ManagedUnit) -> UnitView:
        """Returns the unit's view. That of a starting or ready unit without problems is kept until an input changes."""
        if managed.status.state not in _CACHED_STATES or self._problems.for_unit(managed.spec.id):
            return self._build_view(managed)
        # Whatever ``_build_view`` shows of such a unit must be listed here, or its changes would not be seen.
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
        if managed.cached_view is not None:
            cached_inputs, view = managed.cached_view
            if cached_inputs == inputs:
                managed.cached_view = inputs, view  # the same objects compare faster than equal ones
                return view
        view = self._build_view(managed)
        managed.cached_view = inputs, view
        return view

    def _build_view(self, managed: ManagedUnit) -> UnitView:
        status = managed.status
        process = managed.process
        next_try = status.next_try_at if status.state is UnitState.BACKOFF else None
        healthy = status.state in {UnitState.READY, UnitState.DEGRADED} and status.failing_since is None
        restarting = managed.restart_requested is not None
        has_outage = self._problems.has_outage(managed.spec.id)
        reason = self._display_reason(managed)
        # The lifecycle ends the reason of every failed unit with advice, but a problem may replace that reason.
        shows_failure = status.state is UnitState.FAILED and self._overriding_problem(managed) is None
        has_start_error = bool(status.start_error) and managed.spec.accepts(status.start_error_digest)
        return UnitView(
            id=managed.spec.id,
            kind=managed.spec.kind,
            name=managed.spec.name,
            group=managed.spec.group,
            state=status.state,
            reason=reason,
            pid=process.pid if process is not None and process.running else None,
            since_unix_seconds=managed.since_unix_seconds,
            restarts=status.restarts,
            automatic_restarts=status.failure_restarts + managed.automatic_requests,
            next_try_in_seconds=None if next_try is None else max(0.0, next_try - self._clock()),
            last_lines=managed.last_lines,
            stale=status.stale,
            instance=managed.instance,
            last_exit=status.last_exit,
            serving=healthy and not restarting and not has_outage,
            port_held=status.state is UnitState.PLANNED and status.waits_for_port,
            failure=status.failure if shows_failure else None,
            old_process_serves=RESTART_SOURCE in self._problems.for_unit(managed.spec.id),
            failed_starts=status.failed_starts,
            start_error=status.start_error if has_start_error else "",
            earlier_start_error="" if has_start_error else status.start_error,
        )

    def _overriding_problem(self, managed: ManagedUnit) -> str | None:
        """Returns the problem that is shown in place of the lifecycle's reason, or ``None``."""
        problems = self._problems.for_unit(managed.spec.id)
        return next((problems[source] for source in _OVERRIDING_SOURCES if problems.get(source)), None)

    def _display_reason(self, managed: ManagedUnit) -> str:
        """Returns an overriding problem, else why a stopped unit is stopped, else the lifecycle's reason."""
        problem = self._overriding_problem(managed)
        if problem is not None:
            return problem
        if managed.status.state is not UnitState.STOPPED:
            return managed.status.reason
        requested = "stop requested" if managed.spec.id in self._intents else ""  # also of an earlier daemon
        return managed.suspended or managed.status.reason or requested
