"""Asks ``decision`` about each request in each round, and carries the step out: wait, ask for the turn, or begin."""

import collections
from collections.abc import Callable, Collection, Iterator

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job
from kvtierd.node.restart_queue import Restart, RestartTarget, WaitReason
from kvtierd.node.state import Node
from kvtierd.rollout import outcomes, turn
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.decision import (
    ASKING_REASON,
    AskForTurn,
    BeginRestart,
    KeepWaiting,
    NodeConditions,
    RolloutInputs,
    Routing,
    Step,
    next_step,
    why_halted,
)
from kvtierd.rollout.pending_changes import PendingChanges
from kvtierd.rollout.turn import Stage
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

ASK_AGAIN_SECONDS = 0.2
POLL_SECONDS = 5.0  # while a restart waits for other nodes, in case their news is lost
# A unit in one of these states is on its way to a start, which needs the turn that was taken for it.
_BETWEEN_RUNS = frozenset({UnitState.STOPPING, UnitState.PLANNED, UnitState.BACKOFF, UnitState.STARTING})


class RestartScheduler:
    """Moves the restart requests on in each round. It is the only place where a request begins.

    Args:
        is_connected: Returns whether a unit's instance is known to be registered with the MetaService.
        awaits_clients: Returns whether a unit's clients have yet to show if its change is good.
        over_budget, other_reason, waiters: See ``decision.NodeConditions``.
    """

    def __init__(
        self,
        node: Node,
        attempts: AttemptTracker,
        changes: PendingChanges,
        routing: Routing,
        *,
        is_connected: Callable[[UnitView], bool | None] = lambda _: None,
        awaits_clients: Callable[[str], bool] = lambda _: False,
        over_budget: Callable[[Restart], str] = lambda _: "",
        other_reason: Callable[[Restart], str | None] = lambda _: None,
        waiters: Callable[[str], Collection[str]] = lambda _: (),
    ) -> None:
        self._node = node
        self._attempts = attempts
        self._changes = changes
        self._routing = routing
        self._is_connected = is_connected
        self._awaits_clients = awaits_clients
        self._over_budget = over_budget
        self._other_reason = other_reason
        self._waiters = waiters
        self._ask_jobs: dict[str, Job] = collections.defaultdict(lambda: Job("ask for the turn to restart"))
        self._ask_at_seconds: dict[str, float] = {}
        self._poll_job = Job("ask the peers for their restarts")
        self._poll_at_seconds = 0.0

    def cancel(self) -> None:
        """Cancels the jobs that ask the peers for the turn. Restarts that are under way go on."""
        for job in (*self._ask_jobs.values(), self._poll_job):
            job.cancel()

    def step(self) -> Iterator[Restart]:
        """Decides on each waiting request, and yields the restarts that have begun and must be carried out now.

        Charge each to the budget before taking the next. Also ends finished requests, asks for and releases turns, and
        publishes the attempts.
        """
        self._update_requests()
        self._release_unused_turns({restart.unit for restart in self._node.restarts.pending()})
        waiting = [restart for restart in self._node.restarts.requests if restart.state == "waiting"]
        wants_turn = set()
        # Of a unit's requests, one for the planned revision goes first, since it fulfils the others.
        for restart in sorted(waiting, key=lambda restart: restart.target is RestartTarget.RUNNING):
            step, rollout = self._decide(restart)
            if isinstance(step, AskForTurn) and self._node.membership.is_clustered:
                wants_turn.add(restart.unit)
                restart.mark_waiting(WaitReason.TURN, ASKING_REASON)
                self._ask_in_background(restart)
                continue
            if isinstance(step, AskForTurn):
                step = BeginRestart(step.stage)  # there is nobody else to ask
            if isinstance(step, KeepWaiting):
                self._keep_waiting(restart, step)
            elif self._begin(restart, step.stage, rollout):
                yield restart
        self._release_unused_turns(wants_turn)
        self._attempts.publish()
        self._poll_peers()

    def confirm_stop(self, restart: Restart) -> bool:
        """Decides again after a drain, and returns whether the unit may be stopped now.

        If so, the turn is recorded and published. A request that the decision defers waits again.
        """
        unit = self._node.view(restart.unit)
        if (
            unit is None
            or unit.state is UnitState.STOPPING
            or not (restart.is_pending and restart.is_for(unit))
        ):
            return False
        restart.budgeted = False  # it has been charged
        self._attempts.record_heartbeats()  # a rival may have failed or begun a try since the last round
        step, rollout = self._decide(restart)
        if isinstance(step, BeginRestart):
            self._record_turn(restart.unit, step.stage, rollout)
            self._attempts.publish()
            return True
        self._keep_waiting(
            restart, step if isinstance(step, KeepWaiting) else KeepWaiting(WaitReason.TURN, ASKING_REASON)
        )
        return False

    def why_wait(self, restart: Restart) -> str | None:
        """Returns why a request, which need not be queued, could not begin soon; else ``None``.

        Changes nothing. A halted change is not considered.
        """
        if self._node.view(restart.unit) is None:
            return None
        step = next_step(restart, self._attempts.collect_inputs(restart.unit, None), self._conditions())
        return step.why if isinstance(step, KeepWaiting) else None

    def _decide(self, restart: Restart) -> tuple[Step, RolloutInputs | None]:
        """Returns the request's next step, and the inputs of that decision (``None`` until they are read)."""
        rollout = self._changes.collect_inputs(restart)
        return next_step(restart, rollout, self._conditions()), rollout

    def _conditions(self) -> NodeConditions:
        node = self._node
        return NodeConditions(
            units=node.units(),
            routing=self._routing,
            requests=node.restarts.requests,
            unproven=node.restarts.unproven,
            paused=node.paused is not None,
            over_budget=self._over_budget,
            other_reason=self._other_reason,
            waiters=self._waiters,
        )

    # -- the requests

    def _update_requests(self) -> None:
        """Ends the pending requests that are over, and removes the restarts that have helped from ``unproven``."""
        queue = self._node.restarts
        for restart in queue.pending():
            outcomes.update_request(restart, self._unit_progress(restart.unit), monotonic_seconds())
        queue.unproven = [r for r in queue.unproven if outcomes.is_unproven(r, self._unit_progress(r.unit))]

    def _unit_progress(self, unit: str) -> outcomes.UnitProgress | None:
        view = self._node.view(unit)
        if view is None:
            return None
        return outcomes.UnitProgress(
            view,
            is_connected=bool(self._is_connected(view)),
            is_joining=self._routing.is_joining(unit),
            runs_old_revision=self._attempts.record.get_or_empty(unit).runs_old,
            runs_other_spec=self._node.supervisor.runs_other_spec(unit),
            awaits_clients=self._awaits_clients(unit),
        )

    def _keep_waiting(self, restart: Restart, step: KeepWaiting) -> None:
        """Makes the request wait for the step's reason. A new halt adds an event."""
        if step.waits_for is WaitReason.READING and restart.is_held_by_failure:
            return  # it stays halted until the new plan has been read
        if step.waits_for is WaitReason.HALT and restart.waits_for is not WaitReason.HALT:
            text = f"its restart waits: {step.why}"
            self._node.events.add("warning", "engine.change-halted", text, unit=restart.unit)
        restart.mark_waiting(step.waits_for, step.why, step.advice)

    def _begin(self, restart: Restart, stage: Stage | None, rollout: RolloutInputs | None) -> bool:
        """Records the turn and marks the request as running; returns whether there is a restart to carry out.

        An engine that a gateway lists is always set to drain. A rename returns False: its request ends at once, and the
        old unit leaves the plan.
        """
        self._record_turn(restart.unit, stage, rollout)
        if restart.successor:
            self._attempts.record.record_rename(restart.unit, restart.successor)
            self._node.set_plan(self._node.plan)  # now without the old unit, so the supervisor stops that
            restart.mark_ended("done", f"{restart.successor} takes its place")
            self._node.supervisor.wake()
            return False
        if stage in turn.SAME_REVISION_STAGES and rollout is not None and why_halted(rollout):
            # Otherwise the request goes on, and brings its change in turn.
            restart.target = RestartTarget.RUNNING
        restart.mark_running(monotonic_seconds())
        restart.drain |= self._routing.is_listed(restart.unit)
        if restart.cause:
            self._node.restarts.unproven.append(restart)
        return True

    # -- the turn

    def _record_turn(self, unit: str, stage: Stage | None, rollout: RolloutInputs | None) -> None:
        """Records an attempt that says what the unit's stop is for, unless ``stage`` is ``None``.

        The peers then wait for the unit, and the start obeys the stage.
        """
        record = self._attempts.record.get_or_empty(unit)
        if stage is None or (record.good is None and self._attempts.planned_revision(unit) is None):
            return
        change = rollout.change if rollout is not None and stage is Stage.TRYING else None
        self._attempts.record.get_or_add(unit).record_attempt(
            self._attempts.make_attempt(unit, stage, change)
        )

    def _ask_in_background(self, restart: Restart) -> None:
        """Starts a job that asks the peers for the turn, unless the unit has asked a moment ago."""
        if monotonic_seconds() >= self._ask_at_seconds.get(restart.unit, 0.0):
            self._ask_jobs[restart.unit].start(self._ask_for_turn, restart)

    async def _ask_for_turn(self, restart: Restart) -> None:
        """Announces an attempt to the peers, and takes the turn if their answers leave room."""
        unit = restart.unit
        record = self._attempts.record.get_or_add(unit)
        request = self._contend_for_turn(restart)
        if request is None:
            return
        step, rollout = request
        change = rollout.change if step.stage is Stage.TRYING else None
        announced = record.attempt or self._attempts.make_attempt(unit, Stage.ASKS, change)
        record.record_attempt(announced)
        await self._attempts.exchange_with_peers()
        self._ask_at_seconds[unit] = monotonic_seconds() + ASK_AGAIN_SECONDS
        self._node.supervisor.wake()
        # The peers must have seen this very announcement, and a crash may have started the unit meanwhile.
        request = self._contend_for_turn(restart) if record.attempt is announced else None
        if request is None:
            return
        step, rollout = request
        if turn.may_take(rollout.replica_attempts, step.places):
            self._record_turn(unit, step.stage, rollout)

    def _contend_for_turn(self, restart: Restart) -> tuple[AskForTurn, RolloutInputs] | None:
        """Returns the step and its inputs if the request may ask for the turn now, else ``None``.

        A unit that must give way takes its announcement back.
        """
        if restart.state != "waiting" or self._node.view(restart.unit) is None:
            return None
        step, rollout = self._decide(restart)
        if not isinstance(step, AskForTurn) or rollout is None:
            return None
        if turn.may_ask(rollout.node, rollout.unit, rollout.replica_attempts, step.places):
            return step, rollout
        rollout.record.release_turn()  # or the unit that goes first would see it for ever
        return None

    def _release_unused_turns(self, wants_turn: set[str]) -> None:
        """Drops the open attempts that no restart or coming start uses, except for the units in ``wants_turn``."""
        node = self._node
        in_use = wants_turn | {r.unit for r in node.restarts.pending() if r.state == "running"}
        for unit, record in self._attempts.record.engines.items():
            if record.attempt is None or record.begun or unit in in_use:
                continue
            view = node.view(unit)
            # A renamed engine's successor has no view until its predecessor has ended.
            is_being_started = view is None or (view.state is UnitState.STARTING and view.pid is None)
            awaits_start = view is not None and view.state in _BETWEEN_RUNS
            if not is_being_started and not (awaits_start and record.attempt.stage in turn.TURN_STAGES):
                record.release_turn()

    def _poll_peers(self) -> None:
        """Starts an exchange with the peers every ``POLL_SECONDS`` while a restart awaits the turn or is halted."""
        waits_for_peers = any(
            r.waits_for is WaitReason.TURN or r.is_held_by_failure for r in self._node.restarts.requests
        )
        if (
            waits_for_peers
            and self._node.membership.is_clustered
            and monotonic_seconds() >= self._poll_at_seconds
        ):
            self._poll_at_seconds = monotonic_seconds() + POLL_SECONDS
            self._poll_job.start(self._attempts.exchange_with_peers)
