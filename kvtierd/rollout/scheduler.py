"""Asks ``decision`` about each request in each round, and carries the step out: wait, ask for the turn, or begin."""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterator

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job
from kvtierd.node.restart_queue import Restart, RestartTarget, Wait
from kvtierd.node.state import Node
from kvtierd.rollout import outcomes, turn
from kvtierd.rollout.attempts import Attempts
from kvtierd.rollout.decision import (
    ASKING,
    AskForTurn,
    Begin,
    KeepWaiting,
    NodeConditions,
    Rollout,
    Routing,
    Step,
    halting_failures,
    next_step,
    why_halted,
)
from kvtierd.rollout.earlier_releases import EarlierReleases
from kvtierd.rollout.pending_changes import PendingChanges
from kvtierd.rollout.turn import Stage
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

ASK_AGAIN_SECONDS = 0.2
POLL_SECONDS = 5.0  # while a restart waits for other nodes, in case their news is lost
# A unit in one of these states is on its way to a start, which needs the turn that was taken for it.
_BETWEEN_RUNS = frozenset({UnitState.STOPPING, UnitState.PLANNED, UnitState.BACKOFF, UnitState.STARTING})


class RestartScheduler:
    """The only place where a request begins.

    Args:
        is_connected: Returns whether a unit's instance is known to be registered with the MetaService.
        awaits_clients: Returns whether a unit's clients have yet to show if its change is good.
        over_budget, other_reason: See ``decision.NodeConditions``.
    """

    def __init__(
        self,
        node: Node,
        attempts: Attempts,
        changes: PendingChanges,
        routing: Routing,
        earlier_releases: EarlierReleases,
        *,
        is_connected: Callable[[UnitView], bool | None] = lambda _: None,
        awaits_clients: Callable[[str], bool] = lambda _: False,
        over_budget: Callable[[Restart], str] = lambda _: "",
        other_reason: Callable[[Restart], str | None] = lambda _: None,
    ) -> None:
        self._node = node
        self._attempts = attempts
        self._changes = changes
        self._routing = routing
        self._earlier_releases = earlier_releases
        self._is_connected = is_connected
        self._awaits_clients = awaits_clients
        self._over_budget = over_budget
        self._other_reason = other_reason
        self._asking: dict[str, Job] = collections.defaultdict(lambda: Job("ask for the turn to restart"))
        self._ask_at_seconds: dict[str, float] = {}
        self._polling = Job("ask the peers for their restarts")
        self._poll_at_seconds = 0.0

    def cancel(self) -> None:
        for job in (*self._asking.values(), self._polling):
            job.cancel()

    def step(self) -> Iterator[Restart]:
        """Yields the restarts to carry out now. Charge each to the budget before taking the next."""
        self._follow_requests()
        self._release_unused_turns({restart.unit for restart in self._node.restarts.pending()})
        waiting = [restart for restart in self._node.restarts.requests if restart.state == "waiting"]
        wants_turn = set()
        # Of a unit's requests, one for the planned revision goes first, since it fulfils the others.
        for restart in sorted(waiting, key=lambda restart: restart.target is RestartTarget.RUNNING):
            step, rollout = self._decide(restart)
            if isinstance(step, AskForTurn) and self._node.membership.clustered:
                wants_turn.add(restart.unit)
                restart.wait(Wait.TURN, ASKING)
                self._ask_in_background(restart)
                continue
            if isinstance(step, AskForTurn):
                step = Begin(step.stage)  # there is nobody else to ask
            if isinstance(step, KeepWaiting):
                self._keep_waiting(restart, step, rollout)
            elif self._begin(restart, step.stage, rollout):
                yield restart
        self._release_unused_turns(wants_turn)
        self._earlier_releases.round()
        self._attempts.publish()
        self._poll_peers()

    def may_stop(self, restart: Restart) -> bool:
        """Decides again after a drain. A request that may not stop its unit now waits again."""
        unit = self._node.view(restart.unit)
        if unit is None or unit.state is UnitState.STOPPING or not (restart.pending and restart.is_for(unit)):
            return False
        restart.budgeted = False  # it has been charged
        self._attempts.record_heartbeats()  # a rival may have failed or begun a try since the last round
        step, rollout = self._decide(restart)
        if isinstance(step, Begin):
            self._record_turn(restart.unit, step.stage, rollout)
            self._attempts.publish()
            return True
        self._keep_waiting(restart, step if isinstance(step, KeepWaiting) else KeepWaiting(Wait.TURN, ASKING))
        return False

    def why_wait(self, restart: Restart) -> str | None:
        """Returns why a request, which need not be queued, could not begin soon. Changes nothing."""
        if self._node.view(restart.unit) is None:
            return None
        step = next_step(restart, self._attempts.rollout(restart.unit, None), self._conditions())
        is_held = isinstance(step, KeepWaiting) and step.waits_for is not Wait.EARLIER_RELEASE
        return step.why if isinstance(step, KeepWaiting) and is_held else None

    def _decide(self, restart: Restart) -> tuple[Step, Rollout | None]:
        rollout = self._changes.rollout(restart)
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
            earlier_releases=self._earlier_releases.why_wait,
        )

    # -- the requests

    def _follow_requests(self) -> None:
        queue = self._node.restarts
        for restart in queue.pending():
            outcomes.follow(restart, self._progress(restart.unit), monotonic_seconds())
        queue.unproven = [r for r in queue.unproven if outcomes.is_unproven(r, self._progress(r.unit))]

    def _progress(self, unit: str) -> outcomes.UnitProgress | None:
        view = self._node.view(unit)
        if view is None:
            return None
        return outcomes.UnitProgress(
            view,
            is_connected=bool(self._is_connected(view)),
            is_joining=self._routing.is_joining(unit),
            runs_old_revision=self._attempts.history.find(unit).runs_old,
            runs_other_spec=self._node.supervisor.runs_other_spec(unit),
            awaits_clients=self._awaits_clients(unit),
        )

    def _keep_waiting(self, restart: Restart, step: KeepWaiting, rollout: Rollout | None = None) -> None:
        if step.waits_for is Wait.READING and restart.waits_for is Wait.HALT:
            return  # it stays halted until the new plan has been read
        if step.waits_for is Wait.HALT and restart.waits_for is not Wait.HALT:
            text = f"its restart waits: {step.why}"
            self._node.events.add("warning", "engine.change-halted", text, unit=restart.unit)
        if rollout is not None and rollout.change is not None and step.waits_for is Wait.HALT:
            rollout.history.record_halt(rollout.change, rollout.failures, halting_failures(rollout))
        restart.wait(step.waits_for, step.why)

    def _begin(self, restart: Restart, stage: Stage | None, rollout: Rollout | None) -> bool:
        """Begins a restart, and returns whether there is one to carry out."""
        self._record_turn(restart.unit, stage, rollout)
        if restart.successor:
            self._attempts.history.record_rename(restart.unit, restart.successor)
            self._node.put_plan(self._node.plan)  # now without the old unit, so the supervisor stops that
            restart.end("done", f"{restart.successor} takes its place")
            self._node.supervisor.wake()
            return False
        if stage in turn.KEEPS_REVISION and rollout is not None and why_halted(rollout):
            restart.target = (
                RestartTarget.RUNNING
            )  # otherwise the request goes on, and brings its change in turn
        restart.begin(monotonic_seconds())
        restart.drain |= self._routing.is_listed(restart.unit)
        if restart.cause:
            self._node.restarts.unproven.append(restart)
        return True

    # -- the turn

    def _record_turn(self, unit: str, stage: Stage | None, rollout: Rollout | None) -> None:
        """Records what the unit's stop is for. The peers wait for it then, and the start obeys."""
        history = self._attempts.history.find(unit)
        if stage is None or (history.good is None and self._attempts.planned(unit) is None):
            return
        change = rollout.change if rollout is not None and stage is Stage.TRYING else None
        self._attempts.history.of(unit).record_attempt(self._attempts.new(unit, stage, change))

    def _ask_in_background(self, restart: Restart) -> None:
        if monotonic_seconds() >= self._ask_at_seconds.get(restart.unit, 0.0):
            self._asking[restart.unit].start(self._ask_for_turn, restart)

    async def _ask_for_turn(self, restart: Restart) -> None:
        unit = restart.unit
        history = self._attempts.history.of(unit)
        request = self._turn_to_ask_for(restart)
        if request is None:
            return
        step, rollout = request
        change = rollout.change if step.stage is Stage.TRYING else None
        announced = history.attempt or self._attempts.new(unit, Stage.ASKS, change)
        history.record_attempt(announced)
        await self._attempts.ask_peers()
        self._ask_at_seconds[unit] = monotonic_seconds() + ASK_AGAIN_SECONDS
        self._node.supervisor.wake()
        # The peers must have seen this very announcement, and a crash may have started the unit meanwhile.
        request = self._turn_to_ask_for(restart) if history.attempt is announced else None
        if request is None:
            return
        step, rollout = request
        if turn.may_take(rollout.rivals, step.places):
            self._record_turn(unit, step.stage, rollout)

    def _turn_to_ask_for(self, restart: Restart) -> tuple[AskForTurn, Rollout] | None:
        """Returns the turn that the request may ask for now. A unit that must give way takes its announcement back."""
        if restart.state != "waiting" or self._node.view(restart.unit) is None:
            return None
        step, rollout = self._decide(restart)
        if not isinstance(step, AskForTurn) or rollout is None:
            return None
        if turn.may_ask(rollout.node, rollout.unit, rollout.rivals, step.places):
            return step, rollout
        rollout.history.release_turn()  # or the unit that goes first would see it for ever
        return None

    def _release_unused_turns(self, wants_turn: set[str]) -> None:
        node = self._node
        users = [
            r for r in node.restarts.pending() if r.state == "running" or r.waits_for is Wait.EARLIER_RELEASE
        ]
        in_use = wants_turn | {restart.unit for restart in users}
        for unit, history in self._attempts.history.engines.items():
            if history.attempt is None or history.begun or unit in in_use:
                continue
            view = node.view(unit)
            # A renamed engine's successor has no view until its predecessor has ended.
            is_being_started = view is None or (view.state is UnitState.STARTING and view.pid is None)
            awaits_start = view is not None and view.state in _BETWEEN_RUNS
            if not is_being_started and not (awaits_start and history.attempt.stage in turn.HAS_TURN):
                history.release_turn()

    def _poll_peers(self) -> None:
        waits_for_peers = any(r.waits_for in {Wait.TURN, Wait.HALT} for r in self._node.restarts.requests)
        if (
            waits_for_peers
            and self._node.membership.clustered
            and monotonic_seconds() >= self._poll_at_seconds
        ):
            self._poll_at_seconds = monotonic_seconds() + POLL_SECONDS
            self._polling.start(self._attempts.ask_peers)
