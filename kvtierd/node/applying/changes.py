"""Describes what a plan changes, for the reply to a reload or a preview."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.node.applying.candidate import CandidatePlan
from kvtierd.node.applying.restarts import find_awaited_members
from kvtierd.node.applying.running import EDITED, running_digests_for
from kvtierd.node.preview.describe import describe_change
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.settings import Settings

HALT_CHECK_SECONDS = 10.0

WhyHalted = Callable[[Settings, NodePlan, list[str]], Awaitable[dict[str, str]]]
PreviewMoves = Callable[[Settings, NodePlan], tuple[dict[str, str], list[str]]]
NamesLost = Callable[[NodePlan, Mapping[str, Collection[str]]], list[str]]


class ChangeDescriber:
    """Compares a plan with the running units. ``SettingsApplier`` describes the arguments."""

    def __init__(
        self,
        node: Node,
        workers: Callable[[], Sequence[pb.GatewayWorker]],
        names_lost: NamesLost,
        preview_moves: PreviewMoves,
        why_halted: WhyHalted | None,
        has_gate_turned_off: Callable[[], bool],
        why_drain_is_short: Callable[[str], str | None],
    ) -> None:
        self._why_drain_is_short = why_drain_is_short
        self._node = node
        self._workers = workers
        self._names_lost = names_lost
        self._preview_moves = preview_moves
        self._why_halted = why_halted
        self._has_gate_turned_off = has_gate_turned_off

    def describe(self, new: CandidatePlan, changed_files: list[str]) -> pb.ReloadReply:
        """Returns the changes that ``new`` brings. A running unit with a new ``config`` file or key counts as stale."""
        running = running_digests_for(self._node, new.plan)
        edited = sorted(running.keys() & new.edited)
        relinked = sorted(running.keys() & new.origin.relinked)
        with_new_keys = running.keys() & new.gateway.restarts
        reply = describe_change(
            self._node,
            new.settings,
            new.plan,
            new.revision,
            running=running | dict.fromkeys([*edited, *relinked, *with_new_keys], EDITED),
            files=changed_files,
            workers=self._workers(),
            retried=new.retried,
            has_gate_turned_off=self._has_gate_turned_off(),
            awaited_members=find_awaited_members(self._node, new.plan),
            why_drain_is_short=self._why_drain_is_short,
        )
        reply.notes.extend(f"the config file of {unit} has been edited since its start" for unit in edited)
        reply.key_changes.extend(
            f"{unit} gets new keys, since its link leads to other weights" for unit in relinked
        )
        deadlocks, order_notes = self._preview_moves(new.settings, new.plan)
        reply.deadlocked_restarts.extend(
            pb.WaitingRestart(unit=unit, why=why) for unit, why in deadlocks.items()
        )
        reply.notes.extend(order_notes)
        reply.changed_down_units.extend({*new.gateway.restarts} - with_new_keys - {*reply.changed_down_units})
        reply.notes.extend(new.gateway.notes)
        reply.failing_requests.extend(new.gateway.failing_requests)
        reply.lost_names.extend(self._names_lost(new.plan, new.revision.served_names))
        if pending := self._node.membership.describe_pending_change(new.settings):
            reply.notes.append(pending.text)
        return reply

    async def add_halted_restarts(self, new: CandidatePlan, reply: pb.ReloadReply) -> None:
        """Adds to ``reply`` the stale units whose restart would be halted, with reasons; on a timeout, a note.

        Call this without the reload lock: the check asks the peers, and may read weights from a mount that hangs.
        """
        if self._why_halted is None:
            return
        forced = self._node.incompatible_members(new.plan)
        units = [unit for unit in reply.stale_units if unit not in forced]
        try:
            async with asyncio.timeout(HALT_CHECK_SECONDS):
                reasons = await self._why_halted(new.settings, new.plan, units)
        except TimeoutError:
            reply.notes.append(
                f"it was not found out within {HALT_CHECK_SECONDS:g} s whether a change that has failed on another"
                " engine holds these restarts back; kvtierctl status says so once they are queued"
            )
            return
        reply.halted_restarts.extend(f"{unit}: {why}" for unit, why in reasons.items())
        reply.halts.extend(pb.WaitingRestart(unit=unit, why=why) for unit, why in reasons.items())
