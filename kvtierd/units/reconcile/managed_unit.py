"""The supervisor's record of one unit: specification, status and running tasks."""

import asyncio
import dataclasses

import structlog

from kvtierd.plan.model import UnitSpec
from kvtierd.units.backend import UnitProcess
from kvtierd.units.lifecycle import without_details
from kvtierd.units.output.progress import StartProgress
from kvtierd.units.ownership.ports import PortOwnerCheck
from kvtierd.units.probes import ProbeResult
from kvtierd.units.reconcile.container_watch import ContainerWatch
from kvtierd.units.unit_state import ActionFailure, UnitSample, UnitState, UnitStatus
from kvtierd.units.views import UnitView

_log = structlog.get_logger(__name__)


@dataclasses.dataclass(slots=True, eq=False)
class ManagedUnit:
    """The supervisor's mutable state for one unit.

    ``started_spec``: the specification that the last process was started with, as far as it is known: a changed one
    may probe another port. ``stopped_for_now``: a stop that is not persisted.
    ``fatal_sign``: the instance id of a run and the fatal error in its output.
    ``output``: what was last read of that process; of an ended one more than the ``last_lines`` that are shown.
    ``sampled``: ``process`` was read after the last action. ``lines_of``: the run (instance, ended) of ``last_lines``.
    """

    spec: UnitSpec
    planned: bool
    status: UnitStatus = dataclasses.field(default_factory=UnitStatus)
    since_unix_seconds: float = 0.0
    process: UnitProcess | None = None
    sampled: bool = False
    sampling: asyncio.Task[None] | None = None
    action: asyncio.Task[None] | None = None
    preparing: UnitSpec | None = None  # what ``action`` is about to start, until the backend is asked
    probing: asyncio.Task[None] | None = None
    probe: ProbeResult | None = None
    probed_instance: str | None = None
    next_probe_at: float = 0.0
    probe_holds: int = 0  # see ``Supervisor.hold_probes``
    failure: ActionFailure | None = None
    restart_requested: str | None = None
    start_requested: bool = False
    automatic_requests: int = 0  # restarts that the policy or client recovery asked for
    in_place_restarts: int = 0  # finished attempts, for the current process
    in_place_declined: bool = False  # the requested restart needs a stop and a start
    failed_restart_digest: str = ""  # the specification that a restart in place could not start
    stopped_for_now: bool = False
    suspended: str = ""  # why it must not run now
    started_spec: UnitSpec | None = None
    started_for: str = ""  # the plan's digest at the last start, which may have used an older specification
    port_check: PortOwnerCheck = dataclasses.field(default_factory=PortOwnerCheck)
    container: ContainerWatch | None = None  # of the last run that was in one
    port_conflict: str | None = None
    ports_checked_at: float = float("-inf")
    output: tuple[str, ...] = ()
    crash: str = ""  # the first error of the ended run
    fatal_sign: tuple[str, str] | None = None
    sign_before_clients: tuple[str, str] | None = None  # ``fatal_sign`` before the last unanswered probe
    answered_instance: str | None = None  # the last run that has answered a probe
    excused_until: float = 0.0  # see ``Supervisor.excuse_probes``
    last_lines: tuple[str, ...] = ()
    lines_at: float = float("-inf")
    lines_of: tuple[str, bool] | None = None  # instance, ended
    progress: StartProgress = dataclasses.field(default_factory=StartProgress)
    cached_view: tuple[object, UnitView] | None = None  # with what it was built from
    _logged_blockers: dict[str, str | None] = dataclasses.field(default_factory=dict)

    @property
    def running(self) -> bool:
        """Whether the process was alive at the last sample."""
        return self.process is not None and self.process.running

    @property
    def may_have_had_clients(self) -> bool:
        """Whether the last run may have taken requests: it has answered a probe, or this daemon has not started it."""
        if self.process is None:
            return False
        is_tracked = self.status.instance == self.process.instance
        in_start = self.status.in_start if is_tracked else self.status.state is UnitState.STARTING
        return not in_start or self.answered_instance == self.process.instance

    @property
    def is_starting_as_planned(self) -> bool:
        """Whether a start for the current plan has begun and has not yet made a process."""
        has_no_process_yet = self.status.state is UnitState.STARTING and not self.running
        return has_no_process_yet and self.started_for == self.spec.digest

    @property
    def instance(self) -> str | None:
        """The run's id plus the count of restarts in place, failed ones too; ``None`` without a process.

        So this id changes with every restart, while ``process.instance`` changes only with the process.
        """
        if self.process is None:
            return None
        return self.process.instance + (f"+{self.in_place_restarts}" if self.in_place_restarts else "")

    @property
    def run_spec(self) -> UnitSpec:
        """What the current or last process was started with; the plan's specification when that is not known."""
        started = self.started_spec
        process = self.process
        if started is None or started is self.spec or process is None:
            return self.spec
        # ``started_spec`` is stored before a start, so it describes ``process`` only if their digests agree.
        if started.digest != process.spec_digest:
            return self.spec
        differs = started.digest != self.spec.digest or started.on_failed_load != self.spec.on_failed_load
        return started if differs or started.pool_guard != self.spec.pool_guard else self.spec

    def spec_to_probe(self) -> UnitSpec:
        """Returns ``run_spec``, or the placeholder without probes while the unit has no plan.

        A unit without a plan is not probed, since it could not be restarted.
        """
        return self.run_spec if self.spec.argv else self.spec

    @property
    def busy(self) -> bool:
        """Whether decisions must wait for an action or a sample in progress."""
        return self.action is not None or self.sampling is not None or not self.sampled

    @property
    def is_settled(self) -> bool:
        """Whether only an event can change the unit: probes pass, with no port conflict, note or failure count."""
        passing = self.probe is not None and self.probe.ok and self.port_conflict is None
        followed = self.process is not None and not self.process.note
        return passing and followed and not self.status.failures

    def set_process(self, process: UnitProcess | None) -> None:
        """Stores the sampled run, with the digest of ``started_spec`` if the unit can restart in place.

        A backend does not know of restarts in place, so the backend's digest may be out of date.
        """
        started = self.started_spec
        if process is not None and started is not None and started.restarts_in_place:
            process = dataclasses.replace(process, spec_digest=started.digest)
        self.process = process

    def set_status(self, status: UnitStatus, now_unix_seconds: float) -> None:
        """Stores the status, logs a new state, and dates that state in ``since_unix_seconds``.

        An adopted state is dated from the start or exit of the process.
        """
        self.log_state_change(status)
        before = self.status
        self.status = status
        process = self.process
        if status.since == before.since and self.since_unix_seconds:
            return
        self.since_unix_seconds = now_unix_seconds
        if process is None:
            return
        first_sight = before.instance is None and before.state is UnitState.PLANNED
        if process.exit is not None:
            if first_sight and status.state is not UnitState.STARTING:
                self.since_unix_seconds = process.exit.at_unix_seconds or now_unix_seconds
        elif status.adopted and status.cause is None and (first_sight or before.state is UnitState.STARTING):
            self.since_unix_seconds = process.started_unix_seconds or now_unix_seconds

    def reset_port_conflict(self) -> None:
        """Clears the port conflict of a unit that is down, which forces a new check before a requested start."""
        if self.port_conflict is not None and not self.running:
            self.port_conflict = None
            self.sampled = False

    def drop_finished_tasks(self) -> None:
        """Drops finished tasks, which have stored their results in this object."""
        if self.action is not None and self.action.done():
            self.action = None
        if self.sampling is not None and self.sampling.done():
            self.sampling = None
        if self.probing is not None and self.probing.done():
            self.probing = None

    def tasks(self) -> list[asyncio.Task[None]]:
        """Returns the unit's sampling, action, probe and container tasks, as far as they exist."""
        tasks = [self.sampling, self.action, self.probing]
        if self.container is not None:
            tasks.append(self.container.task)
        return [task for task in tasks if task is not None]

    def set_probe(self, result: ProbeResult) -> None:
        """Stores the result of a probe, and logs it if it differs from the last one."""
        if result != self.probe:
            _log.debug("unit.probe", unit=self.spec.id, ok=result.ok, reason=result.reason)
        self.probe = result

    def log_state_change(self, status: UnitStatus) -> None:
        """Logs the next status if its state differs from the current one."""
        if status.state is not self.status.state:
            _log.debug(
                "unit.state",
                unit=self.spec.id,
                before=self.status.state.value,
                state=status.state.value,
                reason=status.reason,
            )

    def log_preconditions(self, sample: UnitSample) -> None:
        """Logs when a precondition begins to block the unit's start or stop, changes its reason, or is met."""
        if sample.busy:
            return  # nothing was decided
        waits_to_stop = self.status.state is UnitState.STOPPING and not self.status.stop_issued
        self._log_blocker_change("stop", sample.stop_blocker if waits_to_stop else None)
        waits_to_start = self.status.state is UnitState.PLANNED
        start_reason = sample.port_conflict or sample.start_blocker
        self._log_blocker_change("start", start_reason if waits_to_start else None)

    def _log_blocker_change(self, action: str, reason: str | None) -> None:
        """Logs why the "start" or "stop" is blocked (``None``: it is not), unless only details have changed."""
        summary = None if reason is None else without_details(reason)
        if summary != self._logged_blockers.get(action):
            self._logged_blockers[action] = summary
            _log.debug(
                "unit.gate", unit=self.spec.id, gate=action, held=reason is not None, reason=reason or ""
            )
