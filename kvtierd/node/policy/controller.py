"""Observe, decide, act: a snapshot of the node, what the policy makes of it, and the actions that follow.

One step a look. The decider is pure and keeps its memory in a file, so that a restarted daemon forgets no budget; actions
run beside the loop, are written into the journal, and their outcome goes back to the decider.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import time
from typing import Any

import structlog

from kvtierd.act.executor import ActionOutcome, Executor
from kvtierd.act.holders import Holders, Requests
from kvtierd.act.journal import ActionJournal
from kvtierd.cluster.clock import boottime_seconds
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.server import HolderChange
from kvtierd.decide.decider import Decider
from kvtierd.decide.limits import Circumstances
from kvtierd.decide.policy import policy_from
from kvtierd.decide.proposals import Proposal, RestartUnit
from kvtierd.engines.restart_queue import DISCONNECTED, Constraints, Restart
from kvtierd.errors import ActionError, KvtierError
from kvtierd.events import Severity
from kvtierd.node.cluster.mastership import Mastership
from kvtierd.node.policy.actions import NodeActions, restart_of
from kvtierd.node.policy.sources import NodeSources
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.units import pool_id
from kvtierd.quantities import format_size
from kvtierd.state_file import StateFile
from kvtierd.state_formats import DECIDER
from kvtierd.units.procfs import boot_id

log = structlog.get_logger(__name__)

STEP_SECONDS = 2.0  # rules go by minutes; a snapshot of 8 engines and 256 segments costs some 15 ms
KEEP_SECONDS = 10.0  # at most so often the decider's memory is written when nothing was decided
SNAPSHOT_SECONDS = 15.0
HEARD_SECONDS = 30.0  # what a node said longer ago of what it does says nothing any more
KEPT_SNAPSHOTS = 240  # an hour


class PolicyController:
    """One node's. ``step`` is called again and again; it never raises for a source, a rule or an action.

    Attributes:
        journal: Of actions.
        decider: With what it sees and why.
        observer: With the newest snapshot.
        snapshots: Of the last hour, one in a while: to try a policy on.
        counts: Rule and outcome -> how often, since this began.
    """

    def __init__(self, node: Node, sources: NodeSources, actions: NodeActions) -> None:
        self._node = node
        self._sources = sources
        self._actions = actions
        self._file = StateFile(
            node.state / DECIDER.name, DECIDER, lambda text: self._say("warning", "policy.memory", text)
        )
        self._boot = boot_id()
        self._loop = asyncio.get_running_loop()
        self.observer = sources.observer
        self.decider = Decider(policy_from(node.settings.policy))
        self.journal = ActionJournal(node.state, actions.node, told=self._journal_says)
        self._holders = Holders(actions)
        self._requests = Requests(self._holders)
        self._executor = Executor(
            actions, self._holders, self.journal, deadline_seconds=self.decider.policy.deadline_seconds
        )
        self._mastership: Mastership | None = None
        self._acting: dict[int, asyncio.Task[None]] = {}  # by the proposal's number
        self.counts: collections.Counter[tuple[str, str]] = collections.Counter()
        self._keeping = asyncio.Lock()
        self._fault = ""
        self._stepping: asyncio.Task[None] | None = None
        self._next_seconds = 0.0
        self._next_keeping = 0.0
        self.snapshots: collections.deque[Snapshot] = collections.deque(maxlen=KEPT_SNAPSHOTS)
        self._restore()
        for entry in self.journal.cut_off:
            node.events.add(
                "warning", "policy.half-done",
                f"kvtierd ended while it was to {entry.what}: {entry.step or 'how far it came is not known'}",
            )  # fmt: skip

    def join(self, mastership: Mastership) -> None:
        """The node takes part in a cluster: others hear of its memory, and its master may have holders changed."""
        self._mastership = mastership
        self._sources.mastership = self._actions.mastership = mastership
        mastership.tell_more = self._tell
        mastership.part.network.handlers.change_holders = self._change_holders

    @property
    def acting(self) -> bool:
        """Something is being carried out."""
        return bool(self._acting)

    # -- what nodes know of each other's disturbances

    def _tell(self, facts: NodeFacts) -> NodeFacts:
        pending = self.decider.limits.pending.values()
        # A restart of an engine counts once it has begun: two nodes whose requests wait would wait for each other.
        busy = self._node.restarts.busy_groups() | {
            f.proposal.group
            for f in pending
            if f.proposal.disruptive
            and not (isinstance(f.proposal.action, RestartUnit) and f.proposal.action.rolling)
        }
        told = self._sources.tell(facts, self.observer.snapshot)
        return dataclasses.replace(told, busy_groups=tuple(sorted(busy)))

    def _busy_elsewhere(self) -> frozenset[str]:
        if self._mastership is None:
            return frozenset()
        now = boottime_seconds()
        return frozenset(
            group
            for link in self._mastership.part.network.links.values()
            if link.facts is not None and now - (link.facts_at_seconds or 0.0) < HEARD_SECONDS
            for group in link.facts.busy_groups
        )

    # -- for the queue of restarts

    def restart_constraints(self) -> Constraints:
        """The pause, the other nodes and the budgets, which are the same as for rules."""

        def over_budget(unit: str) -> str:
            blocked = self.decider.limits.over_budget(_recovery(unit), boottime_seconds())
            return (
                f"{blocked.why}; kvtierctl restart {unit} restarts it outside the budget"
                if blocked is not None
                else ""
            )

        return Constraints(self._node.paused is not None, self._busy_elsewhere(), over_budget)

    def restart_began(self, restart: Restart) -> None:
        """Charges it to the budgets, and tells the other nodes."""
        if restart.budgeted:
            self.decider.limits.charge(_recovery(restart.unit), boottime_seconds())
            self._next_keeping = 0.0
        if self._mastership is not None and self._node.restarts.busy_groups():
            self._mastership.remote_clients.hear_from_all()

    # -- the loop's part

    def round(self) -> None:
        """Begins a step when it is time and none is under way. Returns at once."""
        now = time.monotonic()
        if now < self._next_seconds or (self._stepping is not None and not self._stepping.done()):
            return
        self._next_seconds = now + max(STEP_SECONDS, self._node.settings.observe.interval)
        self._stepping = asyncio.create_task(self._guarded_step())

    async def _guarded_step(self) -> None:
        try:
            await self.step()
        except Exception as error:
            log.exception("pilot.failed")
            fault = f"internal error: {type(error).__name__}: {error}"
            if fault != self._fault:  # once, not with every look
                self._node.events.add("error", "policy.internal", fault)
            self._fault = fault
            await asyncio.sleep(KEEP_SECONDS)
        else:
            self._fault = ""

    async def step(self) -> None:
        """One look, and what follows from it."""
        node = self._node
        policy = policy_from(node.settings.policy)
        if policy != self.decider.policy:
            self._take_policy()
        snapshot = await self.observer.step()
        self._actions.newest = snapshot
        if not self.snapshots or snapshot.now_seconds - self.snapshots[-1].now_seconds >= SNAPSHOT_SECONDS:
            self.snapshots.append(snapshot)
        clustered = node.settings.cluster.mode != "standalone"
        around = Circumstances(
            paused=node.paused is not None,
            no_master=clustered and not node.master,
            busy_groups=self._busy_elsewhere(),
            under_way=frozenset(self._acting),
            restart_waits=lambda proposal: node.restarts.why_wait(restart_of(proposal)),
        )
        proposals = self.decider.step(snapshot, around)
        for proposal in proposals:
            await self._take_up(proposal)
        if proposals or time.monotonic() >= self._next_keeping:
            await self._keep()

    async def _take_up(self, proposal: Proposal) -> None:
        node, unit = self._node, proposal.target if node_has(self._node, proposal.target) else ""
        told = f"{proposal.rule}: {proposal.reason}"
        if proposal.is_advice:
            node.events.add(proposal.severity, "policy.advice", f"{told}; {proposal.action.text}", unit=unit)
            self.counts[proposal.rule, "said"] += 1
            await asyncio.to_thread(self.journal.note, proposal, "said", proposal.action.text)
            return
        if proposal.dry_run:
            node.events.add(
                proposal.severity, "policy.dry-run", f"{told}; would {proposal.action.text}", unit=unit
            )
            self.counts[proposal.rule, "dry run"] += 1
            await asyncio.to_thread(self.journal.note, proposal, "dry run")
            return
        node.events.add(proposal.severity, "policy.acts", f"{told}; {proposal.action.text}", unit=unit)
        if proposal.disruptive and self._mastership is not None:
            self._mastership.remote_clients.hear_from_all()  # they hear of it with the same words
        self._acting[proposal.id] = task = asyncio.create_task(self._act(proposal, unit))
        task.add_done_callback(lambda _: self._acting.pop(proposal.id, None))

    async def _act(self, proposal: Proposal, unit: str) -> None:
        try:
            outcome = await self._executor.carry_out(proposal)
        except Exception as error:
            log.exception("act.failed")
            outcome = ActionOutcome("failed", f"internal error: {type(error).__name__}: {error}")
        self.counts[proposal.rule, outcome.state] += 1
        severity = "info" if outcome.ok else "error" if outcome.state == "half done" else "warning"
        self._node.events.add(
            severity,  # type: ignore[arg-type]
            f"policy.{outcome.state.replace(' ', '-')}",
            f"{proposal.action.text}: {outcome.text}",
            unit=unit,
        )
        now = boottime_seconds()
        self.decider.outcome(proposal.id, ok=outcome.ok, text=outcome.text, now_seconds=now)
        await self._keep()
        self._node.supervisor.wake()

    async def undo_all(self) -> list[str]:
        """Takes everything back that was changed beside the settings; what that was. Raises ``KvtierError``."""
        kept = self._actions.adjustments()
        undone: list[str] = []

        def did(text: str) -> None:  # at once: what follows may not work
            undone.append(text)
            self._node.events.add("warning", "policy.reset", f"by an operator: {text}")

        for holder in kept.holders:
            unit, memory_bytes = await self._holders.remove(pool_id(holder.name))
            did(f"{unit} ({format_size(memory_bytes)}) was removed")
        if kept.evict_high is not None or kept.evict_low is not None:
            await self._actions.adjust(lambda a: a.model_copy(update={"evict_high": None, "evict_low": None}))
            did(f"thresholds {kept.evict_high}/{kept.evict_low} are as the settings say again")
        return undone

    # -- what a master asks for

    async def _change_holders(self, change: HolderChange) -> tuple[str, int]:
        """Raises ``KvtierError``: not by this sender, not now, or it did not work and was undone."""
        node, mastership = self._node, self._mastership
        view = mastership.leader_cache.newest if mastership is not None else None
        if view is None or (view.master, view.epoch) != (change.sender, change.epoch):
            raise ActionError(
                f"{self._actions.node} does not know {change.sender} as the master (epoch {change.epoch})",
                hint="try again in a moment", code="act.not-master",
            )  # fmt: skip
        if node.paused is not None:
            raise ActionError(f"{self._actions.node} is paused by an operator", code="act.paused")
        if node.settings.policy.dry_run:
            raise ActionError(f"{self._actions.node} has [policy] dry_run on", code="act.dry-run")
        if not change.remove_unit and change.add_bytes <= 0:
            raise ActionError("a pool holder of no size", code="act.no-size")
        what = f"remove {change.remove_unit}" if change.remove_unit else "add a pool holder"
        node.events.add("info", "policy.asked", f"{change.sender} asks to {what}: {change.reason}")
        return await self._requests.take(
            change.token,
            add_bytes=change.add_bytes,
            remove_unit=change.remove_unit,
            say=lambda text: self._say("info", "policy.asked", f"{change.sender} asked: {text}"),
        )

    def _journal_says(self, text: str) -> None:
        """From whichever thread writes."""
        with contextlib.suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._say, "error", "policy.journal", text)

    def _say(self, severity: Severity, kind: str, text: str) -> None:
        self._node.events.add(severity, kind, text)

    # -- memory

    def _take_policy(self) -> None:
        """New settings: what was counted stays."""
        kept = self.decider.save(self._boot)
        self.decider = Decider(policy_from(self._node.settings.policy))
        self.decider.restore(kept, self._boot, boottime_seconds())
        self._executor.deadline_seconds = self.decider.policy.deadline_seconds

    def _restore(self) -> None:
        now = boottime_seconds()

        def understood(kept: dict[str, Any]) -> bool:
            if problem := self.decider.restore(kept, self._boot, now):
                raise ValueError(problem)
            return True

        if not self._file.load(understood, True, if_damaged=False):
            self.decider.restore({}, self._boot, now)  # nothing is done for one cool-down
        for number in list(self.decider.limits.pending):
            text = "kvtierd ended while it was under way"
            self.decider.outcome(number, ok=False, text=text, now_seconds=now)

    async def _keep(self) -> None:
        async with self._keeping:  # the later one last
            kept = self._remembered()
            await asyncio.to_thread(self._write, kept)

    def _remembered(self) -> dict[str, Any]:
        self._next_keeping = time.monotonic() + KEEP_SECONDS
        return self.decider.save(self._boot)

    def _write(self, kept: dict[str, Any]) -> None:
        with contextlib.suppress(KvtierError):  # a full disk: tried again
            self._file.write(kept)

    async def close(self) -> None:
        """What is under way is cut off, and said so in the journal."""
        self._holders.closing = True
        tasks = [*self._acting.values(), *([self._stepping] if self._stepping is not None else [])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self.observer.close()
        self._write(self._remembered())
        self.journal.close()


def _recovery(unit: str) -> Proposal:
    """A restart by client recovery, as the budgets count it."""
    return Proposal(DISCONNECTED, unit, RestartUnit(unit, drained=True, rolling=True), "")


def node_has(node: Node, target: str) -> bool:
    """Whether a rule's target is a unit of this node."""
    return node.view(target) is not None
