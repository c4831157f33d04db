"""Schedules the probes of units: often during a start, less often once ready, never two at a time for one unit."""

import asyncio
import math
from collections.abc import Callable, Mapping

import structlog

from kvtierd.base.tasks import next_tick, spawn
from kvtierd.errors import KvtierError
from kvtierd.plan.model import UnitKind, UnitSpec
from kvtierd.units.backend import UnitBackend, UnitProcess
from kvtierd.units.ownership.ports import RunningUnits
from kvtierd.units.probes import OK, ProbeResult, run_probes
from kvtierd.units.reconcile.managed_unit import ManagedUnit
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import ExtraCheck

STEADY_PROBE_SECONDS = 2.0  # between two probes of a ready unit, at least
UNITS_PER_STEADY_PERIOD = 24  # so many are probed in that time; more units lengthen it, which bounds the work
MAX_CONCURRENT_PROBES = 16
PORT_CHECK_SECONDS = 30.0  # between two checks of who listens, while all is ready
PORT_CHECK_UNREADY_SECONDS = 1.0
_PROBED_STATES = frozenset({UnitState.STARTING, UnitState.READY, UnitState.DEGRADED})

_log = structlog.get_logger(__name__)


class Prober:
    """Runs probes and extra checks as tasks; results end up in ``ManagedUnit.probe``.

    Args:
        backend: Asked what a unit has logged.
        extra_checks: Further checks by kind of unit, run when the probes pass.
        clock: Monotonic seconds.
        wake: Called when a result may change something.
        running_units: Lists the running units, for the port check.
        count_units: Returns how many units the node has.
    """

    def __init__(
        self,
        backend: UnitBackend,
        extra_checks: Mapping[UnitKind, ExtraCheck],
        clock: Callable[[], float],
        wake: Callable[[], None],
        running_units: Callable[[], RunningUnits],
        count_units: Callable[[], int],
    ) -> None:
        self._backend = backend
        self._extra_checks = dict(extra_checks)
        self._clock = clock
        self._wake = wake
        self._running_units = running_units
        self._count_units = count_units
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_PROBES)

    def start_if_due(self, managed: ManagedUnit) -> None:
        """Starts a probe task for a running unit if a probe is due. A unit without checks passes at once.

        A new run discards the last result, and is due at once.
        """
        process = managed.process
        if process is None or not process.running:
            return
        if managed.probed_instance != process.instance:
            managed.probe = None
            managed.probed_instance = process.instance
            managed.next_probe_at = self._clock()
        if not self._has_checks(managed.spec_to_probe()):
            managed.set_probe(OK)
        elif _may_probe(managed) and self._clock() >= managed.next_probe_at:
            # ``ManagedUnit`` clears ``probing`` once the task is done. Until then no other probe starts.
            managed.probing = spawn(f"probe {managed.spec.id}", self._probe(managed, process))

    def next_due(self, managed: ManagedUnit) -> float | None:
        """Returns when the next probe is due, or ``None`` if none is scheduled."""
        spec = managed.spec_to_probe()
        if not managed.running or managed.status.state not in _PROBED_STATES or not self._has_checks(spec):
            return None
        if managed.probing is not None and managed.status.state is UnitState.STARTING:
            # The probe in flight wakes nobody if it fails as the last one did.
            return self._next_probe_time(spec, starting=True)
        return managed.next_probe_at if _may_probe(managed) else None

    def _has_checks(self, spec: UnitSpec) -> bool:
        """Returns whether the unit has probes, ports or an extra check."""
        return bool(spec.readiness.probes or spec.ports) or spec.kind in self._extra_checks

    async def _probe(self, managed: ManagedUnit, process: UnitProcess) -> None:
        """Runs the probes, a due port check and the extra check, stores the results and schedules the next probe.

        Wakes the supervisor if the outcome has changed, or a starting unit passes. Drops the results of an ended run.
        """
        spec = managed.spec_to_probe()
        readiness = spec.readiness

        async def has_logged(text: str) -> bool:
            return await self._backend.has_logged(spec.id, text)

        async with self._slots:
            sign_before_probe = managed.fatal_sign
            result = await run_probes(
                readiness.probes,
                timeout_seconds=readiness.timeout_seconds,
                has_logged=has_logged,
                # Other units must show that they accept a new connection. MetaService 1.3.0 leaks memory for each.
                keep=spec.kind == "meta",
            )
            if result.ok or result.answered:
                managed.answered_instance = process.instance
            else:
                # Only a sign from before the probe: the port may have opened since, and a client written a later one.
                managed.sign_before_clients = sign_before_probe
            conflict = managed.port_conflict
            if spec.ports and self._is_port_check_due(managed, result):
                managed.ports_checked_at = self._clock()
                try:
                    conflict = await asyncio.to_thread(
                        managed.port_check.find_conflict, spec, process.pid, running=self._running_units()
                    )
                except KvtierError as error:
                    _log.debug("error.suppressed", what="checking ports", unit=spec.id, error=error.message)
                    if result.ok and managed.status.in_start:  # this must not degrade a unit that is serving
                        result = ProbeResult(ok=False, reason=error.message)
            check = self._extra_checks.get(spec.kind)
            if result.ok and conflict is None and check is not None:
                result = await _run_check(check, spec, process, readiness.timeout_seconds)
        if managed.probed_instance != process.instance or not managed.running:  # it has ended meanwhile
            return
        # No await below, or the result could be stored for a later run than the one just checked.
        # ``changed`` compares with the previous result, so it comes before ``set_probe``.
        changed = managed.probe is None or managed.probe.ok != result.ok
        has_new_conflict = conflict != managed.port_conflict
        starting = managed.status.state in {UnitState.PLANNED, UnitState.STARTING}
        managed.set_probe(result)
        managed.port_conflict = conflict
        managed.next_probe_at = self._next_probe_time(spec, starting=starting)
        if changed or (starting and (result.ok or has_new_conflict)):
            self._wake()

    def _is_port_check_due(self, managed: ManagedUnit, result: ProbeResult) -> bool:
        """Returns whether the last port check is too old, or the probes have just begun to pass.

        In that case another process may be answering.
        """
        if result.ok and (managed.probe is None or not managed.probe.ok):
            return True
        ready = managed.status.state is UnitState.READY
        age_seconds = self._clock() - managed.ports_checked_at
        return age_seconds >= (PORT_CHECK_SECONDS if ready else PORT_CHECK_UNREADY_SECONDS)

    def _next_probe_time(self, spec: UnitSpec, *, starting: bool) -> float:
        """Returns when to probe next. The times are aligned, so that the loop wakes once for all units."""
        now = self._clock()
        interval_seconds = spec.readiness.interval_seconds
        if starting:
            return next_tick(now + interval_seconds / 2, interval_seconds)  # not the tick that is just due
        # Only engines come in numbers, and all of them depend on the other units.
        periods = math.ceil(self._count_units() / UNITS_PER_STEADY_PERIOD) if spec.kind == "engine" else 1
        return next_tick(now, max(interval_seconds, periods * STEADY_PROBE_SECONDS))


def _may_probe(managed: ManagedUnit) -> bool:
    """Returns whether no probe of the unit is in flight and its probes are not held."""
    return managed.probing is None and not managed.probe_holds


async def _run_check(
    check: ExtraCheck, spec: UnitSpec, process: UnitProcess, timeout_seconds: float
) -> ProbeResult:
    """Runs an extra check, and turns the check's reason, timeout or exception into a failed result."""
    try:
        async with asyncio.timeout(timeout_seconds):
            reason = await check(spec, process)
    except TimeoutError:
        reason = f"its check took longer than {timeout_seconds:g} s"
    except KvtierError as error:
        reason = error.message
    except Exception as error:  # noqa: BLE001 - the check is a callback
        _log.exception("a unit's check failed", unit=spec.id)
        reason = f"its check failed: {type(error).__name__}: {error}"
    return OK if reason is None else ProbeResult(ok=False, reason=reason)
