"""The policy verbs: why, show, reset, and the export of recent snapshots."""

import asyncio
import json
import re
import zlib
from collections.abc import AsyncIterator, Callable

from kvtierd.base.clock import boottime_seconds
from kvtierd.control.event_messages import event_message
from kvtierd.control.handlers import shielded, verb
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.report import PolicyDecisions
from kvtierd.errors import ActionError, UnitError
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.history.differences import list_changes
from kvtierd.node.preview.describe import setting_messages
from kvtierd.node.state import Node
from kvtierd.node.stores.adjustments import adjustments_file, read_adjustments
from kvtierd.plan.units import META_ID, pool_id
from kvtierd.policy.controller import PolicyController
from kvtierd.policy.decider import Decider, Explanation
from kvtierd.policy.finding import FindingState
from kvtierd.policy.journal import JournaledAction
from kvtierd.policy.proposals import POOL
from kvtierd.rollout.halts import halt_remedies

MAX_ENTRIES = 500
MAX_EVENTS = 20
_WORDS = re.compile(r"[\w.-]+")
# Their keys name hosts and directions, not units.
_POOL_RULES = frozenset(
    {
        "host-short",
        "idle-memory",
        "thresholds",
        "pool-small",
        "pool-idle",
        "meta-hung",
        "alloc-failing",
    }
)
_FINDING_ORDER = {
    FindingState.HOLDS: 0,
    FindingState.BETWEEN: 1,
    FindingState.UNKNOWN: 2,
    FindingState.CLEAR: 3,
    FindingState.OFF: 4,
}


class PolicyVerbs:
    """The policy's verbs. ``controller`` returns ``None`` until the first attempt to plan is over."""

    def __init__(
        self, node: Node, gateway: GatewayMembership, controller: Callable[[], PolicyController | None]
    ) -> None:
        self._node = node
        self._gateway = gateway
        self._get_controller = controller

    @property
    def _controller(self) -> PolicyController | None:
        return self._get_controller()

    @verb("Why")
    async def why(self, unit: str, last: int) -> pb.WhyReply:
        """Returns the restarts, rule evaluations, changes of settings and recent actions of one unit, or of all.

        ``last`` limits only the changes and the actions; 0 means 10. Raises ``UsageError`` for an unknown unit,
        ``UnitError`` for a unit that is gone, and ``ActionError`` before the policy controller has started.
        """
        controller = self._require_controller()
        node = self._node
        reply = pb.WhyReply()
        if unit:
            reply.unit = unit_id = node.resolve_unit_id(unit)
            view = node.view(unit_id)
            if view is None:
                raise UnitError(f"{unit_id} is gone", code="unit.unknown")
            reply.state = view.state
            reply.reason = view.reason or ""
            # ``last(0)`` returns all events that are kept.
            events = [e for e in node.events.last(0) if e.unit == unit_id][-MAX_EVENTS:]
            reply.events.extend(map(event_message, events))
        reply.restarts.extend(r.describe() for r in node.restarts.requests if reply.unit in {"", r.unit})
        if halted := [r.unit for r in node.restarts.halted_requests() if reply.unit in {"", r.unit}]:
            reply.ways_out.extend(halt_remedies(list(dict.fromkeys(halted))))
        reply.workers.extend(self._gateway.explain_listing(reply.unit))
        now = boottime_seconds()
        about = _action_targets(reply.unit)
        explained = [e for e in controller.decider.explain() if not unit or _is_about(e, about)]
        explained.sort(key=lambda e: _FINDING_ORDER.get(e.state, 9))
        reply.rules.extend(_explanation_message(e, now) for e in explained)
        count = min(last or 10, MAX_ENTRIES)
        for change in list_changes(node.history.settings, reply.unit)[-count:]:
            reply.settings_changes.add(
                at=change.at_unix_seconds, settings=setting_messages(change.differences)
            )
        entries: list[JournaledAction] = []
        # The target "" selects the whole journal. It is read in a thread, because it waits for a lock and the disk.
        for target in about or ("",):
            entries += await asyncio.to_thread(controller.journal.newest_entries, count, target=target)
        entries.sort(key=lambda entry: entry.id)
        reply.actions.extend(_action_message(e) for e in entries[-count:])
        return reply

    @verb("Policy")
    async def show(self) -> pb.PolicyReply:
        """Returns the policy in force, its adjustments, and any problem with their file or the journal."""
        file = adjustments_file(self._node.state_dir)
        # Read only to set ``file.problem``. The reply shows the adjustments in force.
        read_adjustments(file)
        return pb.PolicyReply(
            policy_json=json.dumps(self._node.settings.effective_policy.model_dump(mode="json")),
            adjustments_json=self._node.adjusted.model_dump_json(),
            problems=[
                text
                for text in (file.problem, self._controller.journal.problem if self._controller else "")
                if text
            ],
        )

    @verb("ResetPolicy")
    @shielded
    async def reset(self) -> pb.PolicyReply:
        """Reverts all adjustments, and returns the policy with what was undone.

        Raises ``ActionError`` while an action is in progress, or before the policy controller has started.
        """
        controller = self._require_controller()
        if controller.is_acting:
            raise ActionError(
                "an action is being carried out",
                hint="kvtierctl why shows it; try again when it has ended",
                code="act.busy",
            )
        undone = await controller.revert_adjustments()
        reply = await self.show()
        reply.undone.extend(undone)
        return reply

    @verb("Pictures")
    async def snapshots(self) -> AsyncIterator[pb.Picture]:
        """Yields the recorded snapshots as lines of JSON, oldest first.

        Raises ``ActionError`` before the policy controller has started.
        """
        # A copy, because the controller appends to the deque while this stream waits for its client.
        for snapshot in list(self._require_controller().snapshots):
            yield pb.Picture(line=zlib.decompress(snapshot).decode())

    def decisions(self) -> PolicyDecisions:
        """Returns the policy's last decision and its next possible decision, for the status."""
        dry_run = self._node.settings.policy.dry_run
        if self._controller is None:
            return PolicyDecisions(dry_run)
        now = boottime_seconds()
        decider = self._controller.decider
        return PolicyDecisions(dry_run, _last_decision(decider, now), _next_decision(decider, now))

    def _require_controller(self) -> PolicyController:
        """Returns the policy controller. Raises ``ActionError`` if it has not been started yet."""
        if self._controller is None:
            raise ActionError(
                "this kvtierd has not started its policy controller yet",
                hint="kvtierctl status says why",
                code="act.not-yet",
            )
        return self._controller


def _last_decision(decider: Decider, now: float) -> pb.Decision | None:
    last = decider.last
    if last is None:
        return None
    return pb.Decision(
        rule=last.proposal.rule,
        what=last.proposal.action.text,
        why=last.proposal.reason,
        age_seconds=max(0.0, now - last.at_seconds),
        outcome=f"{last.outcome}: {last.text}" if last.text else last.outcome,
    )


def _next_decision(decider: Decider, now: float) -> pb.Decision | None:
    """Returns the action that the policy could take next, or ``None``. Decides nothing."""
    coming = decider.next_to_fire()
    if coming is None or coming.proposal is None:
        return None
    return pb.Decision(
        rule=coming.rule,
        what=coming.proposal.action.text,
        why=coming.text,
        outcome=coming.verdict,
        in_seconds=max(0.0, (coming.next_seconds or now) - now),
    )


def _action_targets(unit: str) -> tuple[str, ...]:
    """Returns the unit's id, plus the pool for the MetaService and pool holders; () for "", which means all."""
    if not unit:
        return ()
    # ``pool_id("")`` is the prefix of every pool holder's id.
    return (unit, POOL) if unit == META_ID or unit.startswith(pool_id("")) else (unit,)


def _is_about(explanation: Explanation, targets: tuple[str, ...]) -> bool:
    """Returns whether a rule's evaluation concerns a target: by its proposal, subject or cause, or as a pool rule."""
    proposal = explanation.proposal
    if proposal is not None and proposal.target in targets:
        return True
    if explanation.causing_unit in targets:
        return True
    # A key names its target, alone or with more: "kvtier-engine-a first", a host for the pool's rules.
    words = set(_WORDS.findall(explanation.key))
    return any(t in words for t in targets) or (POOL in targets and explanation.rule in _POOL_RULES)


def _explanation_message(explained: Explanation, now: float) -> pb.Explanation:
    proposal = explained.proposal
    shown = pb.Explanation(
        rule=explained.rule,
        about=explained.key,
        state=str(explained.state),
        sees=explained.text,
        verdict=explained.verdict,
        would=proposal.action.text if proposal is not None and not proposal.is_advice else "",
        advice=explained.advice,
    )
    if explained.next_seconds is not None:
        shown.next_in_seconds = max(0.0, explained.next_seconds - now)
    return shown


def _action_message(entry: JournaledAction) -> pb.ActionEntry:
    return pb.ActionEntry(
        id=entry.id,
        at=entry.at_unix_seconds,
        ended=entry.ended_unix_seconds,
        rule=entry.rule,
        target=entry.target,
        what=entry.what,
        why=entry.why,
        precondition=entry.precondition,
        state=entry.state,
        outcome=entry.outcome,
        undo=entry.undo,
        node=entry.node,
        step=entry.step,
    )
