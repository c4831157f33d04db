"""The pure state machine of one unit: takes a sample and returns the next status, at most one action, and events.

No clock, no I/O, no randomness: ``UnitSample`` brings all of it. ``advance`` is called once per unit and pass of the
reconcile loop, also when nothing changed. Times are monotonic seconds.

    planned -> starting -> ready <-> degraded -> stopping -> stopped
                  |           any end nobody asked for          |
                  +------------> backoff -> starting            +-> planned (wanted again)
                                    |
                                    +-> failed (will not be retried)
"""

import re
from dataclasses import replace
from signal import SIGKILL

from kvtierd.base.events import Severity
from kvtierd.base.wording import unit_name
from kvtierd.plan.model import Readiness, RestartPolicy, UnitSpec
from kvtierd.quantities import format_duration
from kvtierd.units.backend import ProcessExit, UnitProcess
from kvtierd.units.crash.diagnosis import choose_remedy, diagnose
from kvtierd.units.unit_state import (
    Action,
    ActionFailure,
    Failure,
    KillTree,
    LifecycleEvent,
    StartProcess,
    StopCause,
    StopProcess,
    Transition,
    UnitSample,
    UnitState,
    UnitStatus,
)

STOP_ORDER_LIMIT_SECONDS = 120.0  # the longest that a stop waits for the units that depend on this one
STOP_RETRY_SECONDS = 2.0
NEVER_READY = "it cannot become ready"
# The details of what a unit waits for, such as a state, are in brackets. They change without an event.
_DETAILS = re.compile(r"\([^()]*\)")


def advance(spec: UnitSpec, status: UnitStatus, sample: UnitSample) -> Transition:
    """Computes the next transition of one unit."""
    return _LifecyclePass(spec, status, sample).run()


def restart_delay(policy: RestartPolicy, failures: int, random: float) -> float:
    """Returns the exponential backoff in seconds, with jitter, after this many consecutive failures (1 or more)."""
    try:
        base = min(policy.first_seconds * policy.factor ** (failures - 1), policy.longest_seconds)
    except OverflowError:
        base = policy.longest_seconds
    # ``random`` is in [0, 1), so the delay varies by the fraction ``jitter`` in both directions.
    return base * (1.0 + policy.jitter * (2.0 * random - 1.0))


def start_deadline(readiness: Readiness, run_since: float, progress_at: float) -> float:
    """Returns when a start times out: the deadline counts from the last progress, up to an overall limit."""
    return min(
        max(run_since, progress_at) + readiness.deadline_seconds, run_since + readiness.longest_seconds
    )


class _LifecyclePass:
    """The working state of one ``advance`` call. Mutates only itself.

    ``spec`` is what the plan wants now. ``run_spec`` is what the process was started with, which may be older.
    """

    def __init__(self, spec: UnitSpec, status: UnitStatus, sample: UnitSample) -> None:
        self.spec = spec
        self.run_spec = sample.run_spec or spec
        self.status = status
        self.sample = sample
        self.events: list[LifecycleEvent] = []

    def run(self) -> Transition:
        """Returns the unit's next transition. A busy unit keeps its status."""
        process = self.sample.process
        if self.sample.busy:
            return self.build_transition()
        if process is not None and process.running:
            return self.handle_running(process)
        return self.handle_not_running(process)

    # --- a living process ---

    def handle_running(self, process: UnitProcess) -> Transition:
        """Returns the transition for a live process: begins a requested stop or restart, or else goes by the state."""
        if process.instance != self.status.instance or self.status.ended:
            self.track_run(process)
        self.update_note(process)
        self.update_stale_flag(process)
        if self.status.state is UnitState.STOPPING:
            return self.handle_stopping()
        if self.sample.desired == "stop":
            return self.begin_stop(StopCause.WANTED, "stop requested")
        if self.sample.restart_requested is not None:
            return self.begin_stop(StopCause.RESTART, self.sample.restart_requested)
        if self.status.state is UnitState.STARTING:
            return self.handle_starting()
        return self.handle_ready()

    def track_run(self, process: UnitProcess) -> None:
        """Enters STARTING for a new run, and emits ``started``, or ``adopted`` if this daemon issued no start."""
        started_by_us = self.status.state is UnitState.STARTING
        self.update_status(
            instance=process.instance,
            ended=False,
            adopted=not started_by_us,
            in_start=started_by_us,
            had_run=True,
            run_since=self.status.since if started_by_us else self.sample.now,
            next_try_at=None,
            cause=None,
            holdoff_since=None,
            failing_since=None,
            stop_issued=False,
            retry_stop_at=None,
        )
        if started_by_us:
            self.enter_state(UnitState.STARTING, f"process {process.pid}, waiting for readiness")
            self.emit("started", f"started as process {process.pid}")
        else:
            self.enter_state(UnitState.STARTING, f"found running as process {process.pid}, being checked")
            self.emit("adopted", f"found running as process {process.pid}, adopted")

    def update_note(self, process: UnitProcess) -> None:
        """Copies the backend's note to the status, and emits a warning for a new note."""
        if process.note and process.note != self.status.note:
            self.emit("note", process.note, "warning")
        if process.note != self.status.note:
            self.update_status(note=process.note)

    def update_stale_flag(self, process: UnitProcess) -> None:
        """Sets ``stale`` to whether a wanted unit runs with outdated settings, and emits an event when that begins."""
        has_plan = bool(self.spec.argv)  # without a plan nothing can be compared
        changed = process.spec_digest != self.sample.spec_digest and not self.spec.accepts(
            process.spec_digest
        )
        stale = has_plan and changed and self.sample.desired == "run"
        if stale and not self.status.stale:
            self.emit("stale", "it runs with older settings until its next restart")
        if stale != self.status.stale:
            self.update_status(stale=stale)

    def handle_starting(self) -> Transition:
        """Makes a starting unit ready once the probes have passed for the hold-off time.

        Begins a stop after a port conflict, a fatal sign or the start's deadline; of an adopted run, only after the
        deadline.
        """
        readiness = self.run_spec.readiness
        probe = self.sample.probe
        now = self.sample.now
        if (conflict := self.sample.port_conflict) is not None:
            if not self.status.adopted:
                return self.begin_stop(StopCause.FAILURE, conflict)
            self.emit("degraded", conflict, "warning")  # it may be serving
            return self.handle_ready()
        if probe is not None and probe.ok:
            if self.status.holdoff_since is None:
                self.update_status(holdoff_since=now)
            answering_seconds = 0.0 if self.status.holdoff_since is None else now - self.status.holdoff_since
            # An adopted run that has lived longer than the hold-off has nothing to prove by waiting again.
            adopted_age_seconds = self.sample.process_age_seconds if self.status.adopted else 0.0
            if max(answering_seconds, adopted_age_seconds) >= readiness.holdoff_seconds:
                return self.become_ready()
            self.enter_state(
                UnitState.STARTING,
                f"it answers, and must keep doing so for {format_duration(readiness.holdoff_seconds)}",
            )
        else:
            self.update_status(holdoff_since=None)
            if probe is not None:
                last_line = "" if self.sample.may_quote_clients else self.sample.informative_line
                self.enter_state(UnitState.STARTING, last_line or probe.reason)
        has_own_fatal_sign = self.sample.fatal_sign is not None and not self.sample.may_quote_clients
        if has_own_fatal_sign and not self.status.adopted:
            reason = f"{NEVER_READY}: {self.sample.fatal_sign}"
            return self.begin_stop(StopCause.FAILURE, reason, saw_fatal_sign=True)
        if now >= start_deadline(readiness, self.status.run_since, self.sample.progress_at):
            detail = f": {probe.reason}" if probe is not None and not probe.ok else ""
            return self.begin_stop(StopCause.FAILURE, self.timeout_reason() + detail)
        return self.build_transition()

    def timeout_reason(self) -> str:
        """Describes which of the two start deadlines has expired."""
        readiness = self.run_spec.readiness
        took_seconds = self.sample.now - self.status.run_since
        if took_seconds >= readiness.longest_seconds:
            return (
                f"not ready within {format_duration(readiness.longest_seconds)}, the longest that a start may take"
                " however much progress it makes"
            )
        deadline = format_duration(readiness.deadline_seconds)
        if self.sample.progress_at <= self.status.run_since:
            return f"not ready within {deadline}"
        return f"not ready after {format_duration(took_seconds)}, and no progress for {deadline}"

    def become_ready(self) -> Transition:
        """Ends the start, enters READY with an event, and goes on with ``handle_ready``."""
        took_seconds = self.sample.now - self.status.run_since
        self.update_status(in_start=False, start_error="")
        self.enter_state(UnitState.READY, "")
        self.emit("ready", f"ready after {format_duration(took_seconds)}")
        return self.handle_ready()

    def handle_ready(self) -> Transition:
        """Moves a started unit between READY and DEGRADED, or begins a stop once probes fail for the liveness time.

        Resets the failure count after the unit has been ready for long enough.
        """
        readiness = self.run_spec.readiness
        probe = self.sample.probe
        now = self.sample.now
        failing = probe is not None and not probe.ok
        if failing and self.status.failing_since is None:
            self.update_status(failing_since=now)
        elif not failing and self.status.failing_since is not None:
            self.update_status(failing_since=None)
        problems = self.current_problems()
        # ``failing_since`` is set only while the probe fails, so ``problems[0]`` exists and is the probe's reason.
        if self.status.failing_since is not None and readiness.liveness_seconds is not None:
            failing_seconds = now - self.status.failing_since
            if failing_seconds >= readiness.liveness_seconds:
                return self.begin_stop(
                    StopCause.FAILURE,
                    f"unhealthy for {format_duration(failing_seconds)}: {problems[0]}",
                    hung=True,
                    saw_fatal_sign=self.sample.fatal_sign is not None,
                )
        if problems:
            if self.status.state is UnitState.READY:
                self.emit("degraded", "; ".join(problems), "warning")
            self.enter_state(UnitState.DEGRADED, "; ".join(problems))
            return self.build_transition()
        if self.status.state is UnitState.DEGRADED:
            self.emit("recovered", f"healthy again after {format_duration(now - self.status.since)}")
        self.enter_state(UnitState.READY, self.status.note)
        if self.status.failures and now - self.status.since >= self.spec.restart.reset_after_seconds:
            self.update_status(failures=0)
        return self.build_transition()

    def current_problems(self) -> list[str]:
        """Returns all that is wrong with a running unit. A failed probe comes first."""
        sample = self.sample
        problems = []
        if sample.probe is not None and not sample.probe.ok:
            problems.append(sample.probe.reason)
        if sample.port_conflict is not None:
            problems.append(sample.port_conflict)
        if sample.fatal_sign is not None and not sample.may_quote_clients:
            problems.append(sample.fatal_sign)
        return [*problems, *sample.problems]

    # --- stopping ---

    def begin_stop(
        self, cause: StopCause, reason: str, *, hung: bool = False, saw_fatal_sign: bool = False
    ) -> Transition:
        """Enters STOPPING with an event, and goes on with ``handle_stopping``."""
        self.update_status(
            cause=cause, stop_issued=False, retry_stop_at=None, hung=hung, saw_fatal_sign=saw_fatal_sign
        )
        self.enter_state(UnitState.STOPPING, reason)
        self.emit("stopping", f"stopping: {reason}", "error" if cause is StopCause.FAILURE else "info")
        return self.handle_stopping()

    def handle_stopping(self) -> Transition:
        """Issues the stop, and then kills the tree at intervals while the process lives.

        A unit that is no longer wanted first waits for its dependents, up to ``STOP_ORDER_LIMIT_SECONDS``. A hung unit
        with ``kill_when_hung`` is killed at once. A failed stop becomes the reason and an error event.
        """
        now = self.sample.now
        status = self.status
        if self.sample.desired == "stop" and status.cause is not StopCause.WANTED:
            self.update_status(cause=StopCause.WANTED)
        if self.sample.failure is not None:
            self.update_status(retry_stop_at=now + STOP_RETRY_SECONDS)
            if self.status.reason != self.sample.failure.message:
                self.emit("stop-failed", self.sample.failure.message, "error")
            self.enter_state(UnitState.STOPPING, self.sample.failure.message)
            return self.build_transition()
        if not status.stop_issued:
            waits_for_dependents = (
                self.status.cause is StopCause.WANTED and now - status.since < STOP_ORDER_LIMIT_SECONDS
            )
            if waits_for_dependents and self.sample.stop_blocker is not None:
                return self.build_transition()
            self.update_status(stop_issued=True)
            if status.hung and self.run_spec.readiness.kill_when_hung:
                return self.build_transition(KillTree(status.reason))
            return self.build_transition(StopProcess(status.reason))
        if status.retry_stop_at is None:
            # Still running after the stop returned: the sample may be stale, so check again before killing.
            self.update_status(retry_stop_at=now + STOP_RETRY_SECONDS)
        elif now >= status.retry_stop_at:
            self.update_status(retry_stop_at=now + STOP_RETRY_SECONDS)
            return self.build_transition(KillTree("the stop did not end it"))
        return self.build_transition()

    # --- no living process ---

    def handle_not_running(self, process: UnitProcess | None) -> Transition:
        """Records a new exit or a failed start, and then keeps the unit stopped or starts it when allowed."""
        if process is not None and process.exit is not None:
            if process.instance != self.status.instance:
                self.track_ended_run(process, process.exit)
            elif not self.status.ended:
                self.handle_end(process, process.exit)
        elif not self.status.ended:
            self.update_status(ended=True, instance=None)
            self.record_failure("its record has disappeared")
        if self.sample.desired == "stop":
            return self.stay_stopped()
        if self.status.state is UnitState.STARTING:  # the start is over and has left no process
            failure = self.sample.failure or ActionFailure("the start left no process")
            self.record_failure(failure.message, fatal=failure.fatal, hint=failure.hint)
        # After the failures above, so that a request also clears a backoff that began in this pass.
        self.apply_start_requests()
        return self.start_if_allowed()

    def track_ended_run(self, process: UnitProcess, end: ProcessExit) -> None:
        """Records a run that had already ended when first sampled: very quickly, or while no daemon was running.

        The exit counts as a failure unless an earlier daemon requested it.
        """
        started_by_us = self.status.state is UnitState.STARTING
        self.update_status(
            instance=process.instance, ended=True, last_exit=end, stale=False, in_start=started_by_us
        )
        if started_by_us or not end.requested:
            self.update_status(had_run=True)
            self.fail_with_exit(end, self.describe_end(process, end))

    def handle_end(self, process: UnitProcess, end: ProcessExit) -> None:
        """Records the tracked run's exit as a failure, or enters STOPPED or PLANNED after a stop or restart request."""
        cause = self.status.cause if self.status.state is UnitState.STOPPING else None
        reason = self.status.reason
        self.update_status(
            ended=True, last_exit=end, cause=None, stale=False, holdoff_since=None, failing_since=None
        )
        description = self.describe_end(process, end)
        if cause is StopCause.FAILURE:
            self.emit("exited", description)
            self.fail_with_exit(replace(end, requested=True), reason)
        elif cause is None and not end.requested:
            self.fail_with_exit(end, description)
        else:
            self.emit("stopped", f"stopped: {description}")
            self.enter_state(UnitState.STOPPED if cause is StopCause.WANTED else UnitState.PLANNED, reason)

    @staticmethod
    def describe_end(process: UnitProcess, end: ProcessExit) -> str:
        """Returns the exit as display text, followed by the backend's note on the run, if any."""
        return end.describe() + (f" ({process.note})" if process.note else "")

    def fail_with_exit(self, end: ProcessExit, reason: str) -> None:
        """Records the failure of a run that crashed or was stopped as unhealthy, diagnosed from exit status and output.

        A port conflict during the start replaces the diagnosis, and is never fatal.
        """
        if self.sample.port_conflict is not None and self.status.in_start:
            self.record_failure(self.sample.port_conflict)  # never fatal: the port may become free
            return
        # An engine that is stopped logs errors too.
        output_shows_cause = self.status.saw_fatal_sign or not end.requested
        crash = self.sample.crash if output_shows_cause else ""
        cause, fatal = diagnose(
            self.run_spec,
            end,
            self.sample.last_lines,
            during_start=self.status.in_start,
            crash=crash,
            may_quote_clients=self.sample.may_quote_clients,
        )
        if crash and not end.requested:
            reason = "crashed and ended with SIGKILL" if end.signal == SIGKILL else f"crashed ({reason})"
        elif crash and self.status.in_start:
            reason = NEVER_READY
        # What a process writes when it is stopped at a deadline is not why it was late.
        # An empty cause is in every reason, so nothing is added for it.
        if cause not in reason and (fatal or output_shows_cause):
            reason = f"{reason.rstrip('.')}: {cause}"
        self.record_failure(reason, fatal=fatal)

    def record_failure(self, reason: str, *, fatal: bool = False, hint: str = "") -> None:
        """Counts a failure, and enters BACKOFF, or FAILED if the failure is fatal or over the limit.

        A unit that is to stop only gets an event.
        """
        policy = self.spec.restart
        now = self.sample.now
        failures = self.status.failures + 1
        self.update_status(
            failures=failures, after_failure=True, next_try_at=None, cause=None, saw_fatal_sign=False
        )
        started_for = self.sample.started_for or self.run_spec.digest
        if self.status.in_start or self.status.state is UnitState.STARTING:
            self.update_status(
                failed_starts=self.status.failed_starts + 1,
                start_error=reason,
                start_error_digest=started_for,
            )
        if self.sample.desired == "stop":
            self.emit("exited", reason, "warning")
        elif fatal or failures > policy.limit:
            verdict = "trying again cannot help" if fatal else f"gave up after {failures} failures in a row"
            remedy = choose_remedy(self.spec, reason, hint)
            advice = f"{verdict}: {remedy}, then kvtierctl start {unit_name(self.spec.id)}"
            self.update_status(failed_digest=started_for, failure=Failure(reason, remedy, advice))
            reason = f"{reason}; {advice}"
            self.enter_state(UnitState.FAILED, reason)
            self.emit("failed", reason, "error")
        else:
            delay = restart_delay(policy, failures, self.sample.random)
            self.update_status(next_try_at=now + delay)
            self.enter_state(UnitState.BACKOFF, reason)
            self.emit("backoff", f"{reason}; next try in {format_duration(delay)}", "warning")

    def stay_stopped(self) -> Transition:
        """Enters STOPPED, clears the failure count and the backoff, and returns a transition without action."""
        self.update_status(next_try_at=None, failures=0, after_failure=False, cause=None, start_error="")
        self.enter_state(
            UnitState.STOPPED, self.status.reason if self.status.state is UnitState.STOPPED else ""
        )
        return self.build_transition()

    def apply_start_requests(self) -> None:
        """Enters PLANNED from STOPPED, from FAILED or BACKOFF on request, and from FAILED after changed settings.

        Leaving FAILED or BACKOFF clears the failure count.
        """
        state = self.status.state
        start_requested = self.sample.start_requested or self.sample.restart_requested is not None
        if (
            state is UnitState.FAILED
            and not start_requested
            and self.status.failed_digest != self.spec.digest
        ):
            start_requested = True
            self.emit("retry", "its settings changed, so it is tried again")
        if start_requested and state in {UnitState.FAILED, UnitState.BACKOFF}:
            self.update_status(failures=0, after_failure=False, next_try_at=None, failed_digest=None)
            self.enter_state(UnitState.PLANNED, "start requested")
        elif state is UnitState.STOPPED:
            self.enter_state(UnitState.PLANNED, "wanted again")

    def start_if_allowed(self) -> Transition:
        """Enters STARTING and issues a start, unless the unit has failed or its backoff has not expired.

        A unit that a precondition or a port blocks enters PLANNED instead, with a ``waiting`` event for a new blocker.
        """
        status = self.status
        if status.state is UnitState.FAILED:
            return self.build_transition()
        too_early = status.next_try_at is not None and self.sample.now < status.next_try_at
        if status.state is UnitState.BACKOFF and too_early:
            return self.build_transition()
        conflict = self.sample.port_conflict
        self.update_status(waits_for_port=conflict is not None)
        blocker = (
            self.sample.start_blocker if conflict is None else f"{conflict}; it starts when the port is free"
        )
        if blocker is not None:
            if without_details(status.reason) != without_details(blocker):
                self.emit("waiting", blocker, "info" if conflict is None else "warning")
            self.enter_state(UnitState.PLANNED, blocker)
            return self.build_transition()
        self.update_status(
            restarts=status.restarts + (1 if status.had_run else 0),
            failure_restarts=status.failure_restarts + (1 if status.had_run and status.after_failure else 0),
            after_failure=False,
            next_try_at=None,
        )
        self.enter_state(UnitState.STARTING, "", again=True)
        return self.build_transition(StartProcess())

    # --- helpers ---

    def update_status(self, **changes: object) -> None:
        """Replaces ``self.status``: a local ``status`` that was taken earlier keeps the old values."""
        self.status = replace(self.status, **changes)  # type: ignore[arg-type]

    def enter_state(self, state: UnitState, reason: str, *, again: bool = False) -> None:
        """Sets the state and the reason. ``since`` is reset only if the state changes, or with ``again``."""
        if state is not self.status.state or again:
            self.update_status(state=state, since=self.sample.now)
        if reason != self.status.reason:
            self.update_status(reason=reason)

    def emit(self, kind: str, message: str, severity: Severity = "info") -> None:
        """Adds an event to this pass's transition; nothing is published yet."""
        self.events.append(LifecycleEvent(kind, message, severity))

    def build_transition(self, action: Action | None = None) -> Transition:
        return Transition(self.status, action, tuple(self.events))


def without_details(reason: str) -> str:
    """Returns the reason without the parts in parentheses, which change while a unit waits for the same thing."""
    return _DETAILS.sub("", reason)
