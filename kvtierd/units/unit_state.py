"""The input, status and output types of the unit state machine in ``kvtierd.units.lifecycle``."""

import dataclasses
from enum import StrEnum
from typing import Literal

from kvtierd.base.events import Severity
from kvtierd.plan.model import UnitSpec
from kvtierd.units.backend import ProcessExit, UnitProcess
from kvtierd.units.probes import ProbeResult


class UnitState(StrEnum):
    """The state of a unit, as shown to the operator."""

    PLANNED = "planned"
    STARTING = "starting"
    READY = "ready"
    DEGRADED = "degraded"
    STOPPING = "stopping"
    STOPPED = "stopped"
    BACKOFF = "backoff"
    FAILED = "failed"


class StopCause(StrEnum):
    """Why a running unit is being stopped, which decides what comes after its end."""

    WANTED = "wanted"  # by the operator or because the plan has no such unit: it stays stopped
    RESTART = "restart"  # on request: started again at once
    FAILURE = "failure"  # unhealthy: counts as a crash


@dataclasses.dataclass(frozen=True, slots=True)
class LifecycleEvent:
    """An event of the state machine. ``kind`` is stable, ``message`` is display text."""

    kind: str
    message: str
    severity: Severity = "info"


@dataclasses.dataclass(frozen=True, slots=True)
class StartProcess:
    """Start the unit as its specification says."""


@dataclasses.dataclass(frozen=True, slots=True)
class StopProcess:
    """Stop the unit as its specification says."""

    reason: str


@dataclasses.dataclass(frozen=True, slots=True)
class KillTree:
    """SIGKILL to everything: an orderly stop has failed, or would be no use."""

    reason: str


Action = StartProcess | StopProcess | KillTree


@dataclasses.dataclass(frozen=True, slots=True)
class ActionFailure:
    """The error of the last action. ``fatal``: it can never succeed with this specification."""

    message: str
    fatal: bool = False
    hint: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class UnitSample:
    """All inputs of one ``advance`` call.

    Attributes:
        now: Monotonic seconds.
        desired: What the plan and the operator want.
        process: The current or last run, or ``None`` when there never was one.
        process_age_seconds: How long that run has been alive; only asked of adopted runs.
        probe: The newest result of this run's probes, or ``None`` when there is none yet.
        busy: An action on this unit is still being carried out; nothing new is decided then.
        start_blocker: Why the unit must not start yet, or ``None``.
        port_conflict: Which of its ports another process holds, or ``None``.
        run_spec: What ``process`` was started with; ``None``: the plan's specification.
        stop_blocker: Why the unit should not stop yet (others still use it), or ``None``.
        problems: Things found wrong elsewhere; they degrade a ready unit.
        fatal_sign: A fatal error found in this run's output. It aborts a start, and degrades a ready unit:
            a serving unit is never stopped because of a log line.
        may_quote_clients: A client may have written any line of the output, which then decides nothing: it neither
            aborts a start, nor degrades the unit, nor rules out another try.
        last_lines: The last output of an ended run.
        crash: The first error of an ended run that has announced its crash, or "".
        informative_line: The last informative output line of an engine, or "".
        progress_at: When the run last made progress; before its start when it has made none.
        restart_requested: Why a restart was asked for, or ``None``. Given once.
        start_requested: The operator said start: a failed or waiting unit tries at once. Given once.
        failure: The last action failed. Given once.
        random: In [0, 1), spreads the delays.
    """

    now: float
    desired: Literal["run", "stop"] = "run"
    process: UnitProcess | None = None
    process_age_seconds: float = 0.0
    probe: ProbeResult | None = None
    busy: bool = False
    start_blocker: str | None = None
    port_conflict: str | None = None
    spec_digest: str = ""  # of the planned specification, if the caller has it at hand
    started_for: str = ""  # the planned digest at the last start, if this daemon made it
    run_spec: UnitSpec | None = None
    stop_blocker: str | None = None
    problems: tuple[str, ...] = ()
    fatal_sign: str | None = None
    may_quote_clients: bool = False
    last_lines: tuple[str, ...] = ()
    crash: str = ""
    informative_line: str = ""
    progress_at: float = float("-inf")
    restart_requested: str | None = None
    start_requested: bool = False
    failure: ActionFailure | None = None
    random: float = 0.5


@dataclasses.dataclass(frozen=True, slots=True)
class Failure:
    """Why a unit has failed for good. ``advice`` has the verdict, the ``remedy`` and the command that starts it."""

    cause: str
    remedy: str
    advice: str


@dataclasses.dataclass(frozen=True, slots=True)
class UnitStatus:
    """The state of a unit that is carried from one pass to the next.

    Attributes:
        state: The current state.
        reason: Why, for people; empty when the state says it all.
        since: When it entered the state.
        instance: The run that is watched, alive or ended; its end is handled once.
        ended: That run's end has been handled.
        run_since: When this run was first seen: the readiness deadline counts from here, or from later progress.
        holdoff_since: Since when all probes pass, while starting.
        failing_since: Since when probes fail, once ready.
        failures: Consecutive unrequested exits.
        next_try_at: When backoff is over.
        restarts: How often it was started again.
        failure_restarts: How many of those followed a failure, without anybody asking.
        after_failure: The next start follows a failure.
        had_run: It ran before, so the next start is a restart.
        adopted: The watched run was not started by this daemon.
        in_start: This daemon started the watched run, and it has not been ready yet.
        note: The run's note at the last sample.
        stale: It runs with another specification than the plan's.
        cause: Why it is being stopped.
        hung: It is being stopped because its probes failed for the liveness time.
        saw_fatal_sign: It is being stopped because of a fatal error in its output.
        stop_issued: The stop has been handed out (it may first wait for others).
        retry_stop_at: When a stop that failed is tried again, with SIGKILL.
        failure: The parts of ``reason``, while it has failed for good.
        waits_for_port: Its start was last deferred because another process has its port.
        failed_digest: The specification that failed; a different one is tried again.
        failed_starts: How many starts have failed in all.
        start_error: Why the last one failed, until the unit is ready or stopped.
        start_error_digest: The planned specification at that start.
        last_exit: How the last run ended.
    """

    state: UnitState = UnitState.PLANNED
    reason: str = ""
    since: float = 0.0
    instance: str | None = None
    ended: bool = True
    run_since: float = 0.0
    holdoff_since: float | None = None
    failing_since: float | None = None
    failures: int = 0
    next_try_at: float | None = None
    restarts: int = 0
    failure_restarts: int = 0
    after_failure: bool = False
    had_run: bool = False
    adopted: bool = False
    in_start: bool = False
    note: str = ""
    stale: bool = False
    cause: StopCause | None = None
    hung: bool = False
    saw_fatal_sign: bool = False
    stop_issued: bool = False
    retry_stop_at: float | None = None
    failure: Failure | None = None
    waits_for_port: bool = False
    failed_digest: str | None = None
    failed_starts: int = 0
    start_error: str = ""
    start_error_digest: str = ""
    last_exit: ProcessExit | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class Transition:
    """The result of one pass."""

    status: UnitStatus
    action: Action | None = None
    events: tuple[LifecycleEvent, ...] = ()
