"""Holds back the restarts that would change an engine: they go one at a time, and stop when one has failed.

No node decides for the others, so this works without a master or a gateway. An engine announces that it asks for the
turn, and takes it if no peer's answer to that announcement shows a rival. Of two that ask at once,
at least one sees the other.
"""

from __future__ import annotations

import dataclasses

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job
from kvtierd.base.wording import unit_name
from kvtierd.changes import rules
from kvtierd.changes.attempts import Attempts
from kvtierd.changes.reader import with_contents
from kvtierd.changes.revision import EngineChange, planned_revision
from kvtierd.changes.rules import Stage
from kvtierd.node.identities import Identities
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.settings import Settings

READ_AGAIN_SECONDS = 5.0  # while a restart waits
ASK_AGAIN_SECONDS = 0.2
READING = "kvtierd checks whether the restart changes the engine"
ASKING = "the other engines of its model are being asked whether one restarts with a change"


@dataclasses.dataclass(slots=True)
class _Request:
    """What is known of a waiting restart.

    Attributes:
        digest: Of the specification for which ``change`` was found; "" before the first read.
        halted: The change that it had when it was halted.
        wants_turn: In the last round nothing else on this node held it back.
    """

    digest: str = ""
    change: EngineChange | None = None
    halted: EngineChange | None = None
    wants_turn: bool = False
    read_at_seconds: float = 0.0
    ask_at_seconds: float = 0.0
    job: Job = dataclasses.field(default_factory=lambda: Job("check a restart that may change an engine"))


def is_alone(node: Node) -> bool:
    """Whether there can be no other engine."""
    return not node.membership.clustered and len(node.settings.engine) <= 1


class ChangeHold:
    """Implements ``restart_queue.HeldChanges``. Call ``round`` before each step of the queue."""

    def __init__(self, node: Node, attempts: Attempts, identities: Identities) -> None:
        self._node = node
        self._attempts = attempts
        self._identities = identities
        self._requests: dict[Restart, _Request] = {}

    def round(self, plan: NodePlan) -> None:
        for restart in [restart for restart in self._requests if not restart.pending]:
            self._requests.pop(restart).job.cancel()
        for unit in self._attempts.history.engines:
            self._give_up_unused_turn(unit)
        for restart in self._node.restarts.requests:
            spec = plan.unit(restart.unit) if restart.pending else None
            if spec is None or spec.kind != "engine" or is_alone(self._node):
                continue
            if restart.overrides_hold:
                self._take_turn_by_force(restart)
            elif restart.state == "waiting" and not restart.automatic:
                self._keep_reading(restart, spec, plan)

    def cancel(self) -> None:
        for request in self._requests.values():
            request.job.cancel()

    async def preview(self, settings: Settings, plan: NodePlan, units: list[str]) -> dict[str, str]:
        """By unit, why a restart into this plan would be halted. Changes nothing."""
        engines = [spec for spec in plan.units if spec.kind == "engine" and spec.id in units]
        if not engines:
            return {}
        await self._attempts.ask_peers()
        history = self._attempts.history
        if not history.own and not history.peers:
            return {}
        reasons = {}
        for spec in engines:
            revision = await with_contents(planned_revision(spec, plan, settings), self._identities)
            change = history.of(spec.id).change_to(revision)
            if change and (halting := self._attempts.halting(spec, change)):
                reasons[spec.id] = rules.why_halted(halting[-1], spec.id)
        return reasons

    # -- for the restart queue

    def why_held(self, restart: Restart) -> str | None:
        """Also sets ``restart.halted``."""
        restart.halted = False
        request = self._requests.get(restart)
        spec = self._planned(restart)
        if request is None or spec is None:
            return None
        if request.digest != spec.digest:
            return READING
        if request.change is None:
            return None
        halting = self._attempts.halting(spec, request.change)
        ahead = self._attempts.ahead(spec, request.change) if self._has_clients(restart) else []
        for attempt in (*halting, *ahead):
            self._attempts.history.of(spec.id).waits_for(attempt, request.change)
        if not halting:
            return rules.why_not_yet(ahead[0]) if ahead else None
        why = rules.why_halted(halting[-1], spec.id)
        if request.halted is None:
            self._node.events.add(
                "warning", "engine.change-halted", f"its restart waits: {why}", unit=spec.id
            )
            request.halted = request.change
        restart.halted = True
        return why

    def why_not_its_turn(self, restart: Restart) -> str | None:
        request = self._requests.get(restart)
        spec = self._planned(restart)
        if request is None or spec is None or request.change is None or not self._has_clients(restart):
            return None
        request.wants_turn = True
        if self._attempts.is_first(spec):
            return None
        if monotonic_seconds() >= request.ask_at_seconds:
            request.job.start(self._ask_for_turn, request, spec, request.change)
        return ASKING

    def runs_old_revision(self, unit: str) -> bool:
        engine = self._attempts.history.engines.get(unit)
        return engine is not None and engine.runs_old

    # -- what a restart changes

    def _planned(self, restart: Restart) -> UnitSpec | None:
        return self._node.plan.unit(restart.unit) if self._node.plan else None

    def _has_clients(self, restart: Restart) -> bool:
        """An engine that is down or hung need not wait for its turn."""
        views = (restart.before, self._node.view(restart.unit))
        return any(view and view.serving for view in views)

    def _keep_reading(self, restart: Restart, spec: UnitSpec, plan: NodePlan) -> None:
        request = self._requests.setdefault(restart, _Request())
        request.wants_turn = False  # the queue's next step sets it again
        if request.digest != spec.digest or monotonic_seconds() >= request.read_at_seconds:
            request.job.start(self._read, restart, spec, plan)

    async def _read(self, restart: Restart, spec: UnitSpec, plan: NodePlan) -> None:
        request = self._requests[restart]
        revision = await with_contents(planned_revision(spec, plan, self._node.settings), self._identities)
        change = self._attempts.history.of(spec.id).change_to(revision)
        if change is not None:
            await self._attempts.ask_peers()
        request.digest = spec.digest
        request.change = change
        request.read_at_seconds = monotonic_seconds() + READ_AGAIN_SECONDS
        if request.halted is not None and restart.state == "waiting":
            self._drop_if_outdated(restart, request.halted, change)
        self._node.supervisor.wake()

    def _drop_if_outdated(self, restart: Restart, halted: EngineChange, change: EngineChange | None) -> None:
        """A correction ends the hold. This restart must not go ahead by that, since a copy may be half done."""
        if change is None:
            why = "its change was taken back"
        elif change.readable and change.revision != halted.revision:
            why = f"its change was replaced; kvtierctl restart {unit_name(restart.unit)} starts the new one"
        else:
            return
        restart.end("dropped", why)
        self._node.events.add(
            "info", "engine.restart-dropped", f"it is not restarted: {why}", unit=restart.unit
        )

    # -- the turn

    async def _ask_for_turn(self, request: _Request, spec: UnitSpec, change: EngineChange) -> None:
        attempts = self._attempts
        engine = attempts.history.of(spec.id)
        attempt = engine.attempt or attempts.new(spec.id, change, Stage.ASKS)
        if attempt.stage != Stage.ASKS:
            return  # a crash has started it since this was scheduled
        # While it gives way it announces nothing, or the one that goes first would see it for ever.
        engine.attempt = attempt if rules.goes_first(attempt, attempts.rivals(spec, change)) else None
        await attempts.ask_peers()
        request.ask_at_seconds = monotonic_seconds() + ASK_AGAIN_SECONDS
        if engine.attempt is not attempt:
            return
        rivals = attempts.rivals(spec, change)
        if attempts.halting(spec, change) or not rules.goes_first(attempt, rivals):
            engine.attempt = None
        # A rival that still asks may not have seen this attempt.
        elif not any(rival.stage == Stage.ASKS for rival in rivals):
            engine.attempt = dataclasses.replace(attempt, stage=Stage.TRYING)
        self._node.supervisor.wake()

    def _take_turn_by_force(self, restart: Restart) -> None:
        """The attempt tells the start, and the engine's parts on other nodes, that the change is wanted."""
        engine = self._attempts.history.of(restart.unit)
        if restart.state == "waiting" and engine.good is not None and not engine.is_first:
            not_read_yet = EngineChange("", "", engine.good.services)
            engine.attempt = self._attempts.new(restart.unit, not_read_yet, Stage.TRYING)

    def _give_up_unused_turn(self, unit: str) -> None:
        engine = self._attempts.history.of(unit)
        if engine.attempt is None or engine.begun:
            return
        for restart in self._node.restarts.requests:
            request = self._requests.get(restart)
            uses_turn = restart.state == "running" or (request is not None and request.wants_turn)
            if restart.unit == unit and uses_turn:
                return
        engine.attempt = None
