"""Reads the facts about a unit: its process, its container, its last lines and who holds its ports."""

import asyncio
from collections.abc import Callable, Sequence

import structlog

from kvtierd.base.secrets.redact import Redactor
from kvtierd.base.tasks import next_tick
from kvtierd.errors import KvtierError
from kvtierd.plan.docker import container_of
from kvtierd.plan.model import UnitSpec
from kvtierd.units.backend import UnitBackend, UnitProcess
from kvtierd.units.crash.diagnosis import START_LINES
from kvtierd.units.output.client_text import without_client_text
from kvtierd.units.output.progress import SharedProcessTable
from kvtierd.units.ownership.ports import RunningUnits
from kvtierd.units.reconcile.container_watch import ContainerWatch
from kvtierd.units.reconcile.managed_unit import ManagedUnit
from kvtierd.units.reconcile.problems import UnitProblems
from kvtierd.units.unit_state import (
    UnitState,
)
from kvtierd.units.views import (
    ExplainCrash,
)

LINES_SHOWN = 20
LINES_AGE_UNREADY_SECONDS = 1.0

_log = structlog.get_logger(__name__)


class UnitSampler:
    """Stores what it reads in ``ManagedUnit``. A sample that fails becomes a problem of the unit."""

    def __init__(
        self,
        *,
        backend: UnitBackend,
        problems: UnitProblems,
        clock: Callable[[], float],
        wake: asyncio.Event,
        should_run: Callable[[ManagedUnit], bool],
        running_units: Callable[[], RunningUnits],
        explain_crash: ExplainCrash | None,
        expected: Callable[[UnitSpec], UnitSpec],
    ) -> None:
        self._expected_spec = expected
        self._backend = backend
        self._problems = problems
        self._clock = clock
        self._wake = wake
        self._should_run = should_run
        self._running_units = running_units
        self._explain_crash = explain_crash
        self._processes = SharedProcessTable()

    async def sample(self, managed: ManagedUnit) -> None:
        """Stores the unit's run, output and, while it is down, port conflict. An error becomes a problem of the unit."""
        unit_id = managed.spec.id
        try:
            process = await self._backend.find(unit_id)
            process = await self.track_container(managed, process)
            await self._update_output(managed, process)
            if process is None or not process.running:
                managed.port_conflict = await self._find_port_conflict(managed)
        except KvtierError as error:
            self._problems.report(unit_id, "backend", error.message)
            return
        except Exception as error:  # noqa: BLE001 - shown as the unit's problem; the loop goes on
            _log.exception("sampling a unit failed", unit=unit_id)
            self._problems.report(unit_id, "backend", f"{type(error).__name__}: {error}")
            return
        # Stored after the last await, so that this sample shows no exit before its output has been read.
        managed.set_process(process)
        managed.sampled = True
        self._problems.report(unit_id, "backend", None)

    async def track_container(self, managed: ManagedUnit, process: UnitProcess | None) -> UnitProcess | None:
        """Returns the run, without its exit for as long as the unit's container may still run.

        Creates the ``ContainerWatch`` of a new run, and reports that watch's problem as an outage.
        """
        spec = managed.started_spec or managed.spec
        if process is None or container_of(spec.argv) is None:
            return process
        if managed.container is None or managed.container.instance != process.instance:
            managed.container = ContainerWatch(spec, process.instance, self._wake.set)
        process = await managed.container.track_run(process)
        self._problems.report(spec.id, "container", managed.container.problem, outage=True)
        return process

    async def _find_port_conflict(self, managed: ManagedUnit) -> str | None:
        """Returns the port conflict that blocks the unit's start; ``None`` if there is none or no start is wanted."""
        start_requested = managed.start_requested or managed.restart_requested is not None
        given_up = managed.status.state is UnitState.FAILED and not start_requested
        if not managed.spec.ports or given_up or not self._should_run(managed):
            return None
        # It may bind more addresses than the one that it is probed at.
        refused = any("address already in use" in line.lower() for line in managed.output)
        return await asyncio.to_thread(
            managed.port_check.find_conflict,
            self._expected_spec(managed.spec),
            None,
            any_address=refused,
            running=self._running_units(),
        )

    async def _update_output(self, managed: ManagedUnit, process: UnitProcess | None) -> None:
        """Stores the redacted output, crash cause and start progress of a run that is new, just ended or not ready."""
        if process is None:
            return
        run = (process.instance, not process.running)
        unready = managed.status.state is not UnitState.READY
        due = unready and self._clock() >= next_tick(managed.lines_at, LINES_AGE_UNREADY_SECONDS)
        if run != managed.lines_of or (process.running and due):
            lines = await self._backend.tail(managed.spec.id, LINES_SHOWN if process.running else START_LINES)
            managed.output = await _redact_lines(managed, lines)
            managed.crash = ""
            crashed = process.exit is not None and (
                managed.status.saw_fatal_sign or not process.exit.requested
            )
            if crashed and self._explain_crash:
                crash = await self._explain_crash(managed.run_spec, process, lines)
                managed.crash = redactor_for(managed)(crash)
            # A retry that has written nothing yet does not hide what the failed run wrote.
            is_retry = process.running and unready and managed.status.failures > 0
            if lines or not is_retry:
                managed.last_lines = managed.output[-LINES_SHOWN:]
            managed.lines_of = run
            managed.lines_at = self._clock()
            managed.progress.record_output(process.instance, managed.output, managed.lines_at)
        if process.running and managed.status.state is UnitState.STARTING:
            # A container's processes are docker's children, not those of the unit's wrapper.
            container_pid = managed.container.first_pid() if managed.container else None
            await managed.progress.sample_usage(container_pid or process.pid, self._clock(), self._processes)

    async def refresh_last_lines(self, managed: ManagedUnit) -> None:
        """Reads the unit's last lines from the backend into ``managed.last_lines``, redacted."""
        asked_at = self._clock()
        managed.lines_at = asked_at
        lines = await _redact_lines(managed, await self._backend.tail(managed.spec.id, LINES_SHOWN))
        # A sample may have stored newer lines during the wait above. These must not replace them.
        if managed.lines_at == asked_at:
            managed.last_lines = lines


def redactor_for(managed: ManagedUnit) -> Redactor:
    """Returns a redactor for the secrets in the unit's planned and running command line and environment."""
    specs = (managed.spec, managed.run_spec)
    return Redactor(secret for spec in specs for secret in spec.masked_values)


async def _redact_lines(managed: ManagedUnit, lines: Sequence[str]) -> tuple[str, ...]:
    """Returns the lines without clients' text and without the unit's secrets: engines print their options."""
    redact = redactor_for(managed)

    def clean_lines() -> tuple[str, ...]:
        return tuple(map(redact, without_client_text(lines)))

    return await asyncio.to_thread(clean_lines) if len(lines) > LINES_SHOWN else clean_lines()
