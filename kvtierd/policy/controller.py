"""The policy controller: takes a snapshot, lets the decider propose actions, and executes them.

The decider is pure; its state is saved to a file, so that budgets survive a restart of the daemon. Actions run in
the background and are recorded in the journal, and their outcome goes back to the decider.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import functools
import zlib
from collections.abc import Awaitable, Callable
from typing import Any

import structlog

from kvtierd.base.clock import boottime_seconds, monotonic_seconds
from kvtierd.base.events import Severity
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import DECIDER
from kvtierd.base.tasks import Job, next_tick, spawn, suppressed, surviving, write_in_thread
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.server import HolderChange
from kvtierd.errors import ActionError, KvtierError
from kvtierd.node.restart_queue import DISCONNECTED, Restart
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.units import pool_id
from kvtierd.policy.actions import NodeActions, restart_of
from kvtierd.policy.decider import Decider
from kvtierd.policy.executor import ActionOutcome, Executor, action_limit
from kvtierd.policy.holders import HolderRequests, PoolSizer
from kvtierd.policy.journal import ActionJournal
from kvtierd.policy.limits import DecisionContext
from kvtierd.policy.proposals import FROZEN, ActionState, Proposal, RestartUnit
from kvtierd.policy.recorded import snapshot_line
from kvtierd.quantities import format_size
from kvtierd.rollout.earlier_releases import busy_groups
from kvtierd.units.procfs import boot_id

log = structlog.get_logger(__name__)

STEP_SECONDS = 2.0  # rules work in minutes; a snapshot of 8 engines and 256 segments takes about 15 ms
SAVE_SECONDS = 10.0  # between saves of the decider's state when nothing was decided
SNAPSHOT_SECONDS = 15.0
FRESH_SECONDS = 30.0  # a peer's busy groups expire after this
MAX_SNAPSHOTS = 240  # an hour


class PolicyController:
    """Runs the policy of one node. A failing source, rule or action never makes ``step`` raise.

    Args:
        observe: Takes a new snapshot.
        why_restart_waits: Returns why a restart could not begin soon.

    Attributes:
        journal: The record of actions.
        decider: Evaluates the rules and holds their findings.
        snapshots: Samples of the last hour, for simulating a policy: JSON lines, compressed with zlib.
        counts: Proposals by rule and outcome since the daemon started.
    """

    def __init__(
        self,
        node: Node,
        actions: NodeActions,
        observe: Callable[[], Awaitable[Snapshot]],
        why_restart_waits: Callable[[Restart], str | None] = lambda _: None,
    ) -> None:
        self._node = node
        self._why_restart_waits = why_restart_waits
        self._observe = observe
        self._actions = actions
        self._file = StateFile(
            node.state / DECIDER.name, DECIDER, lambda text: self._event("warning", "policy.memory", text)
        )
        self._boot = boot_id()
        self._loop = asyncio.get_running_loop()
        self.decider = Decider(node.settings.effective_policy)
        # The executor only writes to it; ``close`` below closes it.
        self.journal = ActionJournal(node.state, actions.node, told=self._journal_problem)
        self._holders = PoolSizer(actions)
        self._requests = HolderRequests(self._holders)
        self._executor = Executor(actions, self._holders, self.journal, action_limit(self.decider.policy))
        self._acting: dict[int, asyncio.Task[None]] = {}  # by the proposal's number
        self.counts: collections.Counter[tuple[str, str]] = collections.Counter()
        self._save_lock = asyncio.Lock()
        # The encoded state that was last written, so that an unchanged one is not written again.
        self._written = b""
        self._fault = ""
        self._stepping = Job("policy")
        self._next_seconds = 0.0
        self._next_save_seconds = 0.0
        self.snapshots: collections.deque[bytes] = collections.deque(maxlen=MAX_SNAPSHOTS)
        self._recorded_seconds = float("-inf")
        self._restore()
        for entry in self.journal.interrupted:
            node.events.add(
                "warning",
                "policy.half-done",
                f"kvtierd ended while trying to {entry.what}: {entry.step or 'its progress is unknown'}",
            )

    @property
    def acting(self) -> bool:
        """Whether an action is in progress."""
        return bool(self._acting)

    # -- disruptive actions, shared between nodes

    def add_facts(self, facts: NodeFacts) -> NodeFacts:
        """Returns the heartbeat's facts with the groups added in which this node disturbs an engine."""
        busy = busy_groups(self._node)
        for pending in self.decider.limits.pending.values():
            proposal = pending.proposal
            # A rolling restart counts only once the queue has begun it. If it counted while it waits, two nodes
            # could each queue one, each see the other as busy, and wait for each other.
            is_rolling_restart = isinstance(proposal.action, RestartUnit) and proposal.action.rolling
            if proposal.disruptive and not is_rolling_restart:
                busy.add(proposal.group)
        return dataclasses.replace(facts, busy_groups=tuple(sorted(busy)))

    def _busy_peer_groups(self) -> frozenset[str]:
        peers = self._node.membership.peer_facts(FRESH_SECONDS)
        return frozenset(group for facts in peers.values() for group in facts.busy_groups)

    # -- for the queue of restarts

    def why_over_budget(self, restart: Restart) -> str:
        """Returns why the budgets, which are the same as for rules, allow no such restart now; else ""."""
        blocked = self.decider.limits.over_budget(_as_action(restart), boottime_seconds())
        if blocked is None:
            return ""
        return f"{blocked.why}; kvtierctl restart {restart.unit} restarts it outside the budget"

    def restart_began(self, restart: Restart) -> None:
        """Charges a restart to the budgets and announces it to the peers."""
        if restart.budgeted:
            self.decider.limits.charge(_as_action(restart), boottime_seconds())
            self._next_save_seconds = 0.0
        if busy_groups(self._node):
            self._node.membership.send_heartbeats()

    # -- steps

    def round(self) -> None:
        """Starts a step in the background if one is due and none is under way."""
        now = monotonic_seconds()
        if now < self._next_seconds or self._stepping.busy:
            return
        self._next_seconds = next_tick(now, max(STEP_SECONDS, self._node.settings.observe.interval))
        self._stepping.start(self._guarded_step)

    async def _guarded_step(self) -> None:
        with surviving("evaluating the policy"):
            await self._step_and_report_fault()
        if self._fault:
            await asyncio.sleep(SAVE_SECONDS)  # keeps the job busy, which delays the next attempt

    async def _step_and_report_fault(self) -> None:
        try:
            await self.step()
        except Exception as error:
            fault = f"internal error: {type(error).__name__}: {error}"
            if fault != self._fault:  # once, not in every step
                self._node.events.add("error", "policy.internal", fault)
            self._fault = fault
            raise
        self._fault = ""

    async def step(self) -> None:
        """Takes one snapshot and handles the decider's proposals."""
        node = self._node
        policy = node.settings.effective_policy
        if policy != self.decider.policy:
            self._apply_policy()
        snapshot = await self._observe()
        if snapshot.now_seconds - self._recorded_seconds >= SNAPSHOT_SECONDS:
            self._recorded_seconds = snapshot.now_seconds
            self.snapshots.append(zlib.compress(snapshot_line(snapshot).encode(), 1))
        circumstances = DecisionContext(
            paused=node.paused is not None,
            no_master=not node.membership.master,
            busy_groups=self._busy_peer_groups(),
            under_way=frozenset(self._acting),
            restart_waits=lambda proposal: self._why_restart_waits(restart_of(proposal)),
        )
        proposals = self.decider.step(snapshot, circumstances)
        for proposal in proposals:
            await self._handle(proposal)
        if proposals or monotonic_seconds() >= self._next_save_seconds:
            await self._save()

    async def _handle(self, proposal: Proposal) -> None:
        node = self._node
        unit = proposal.target if self._node.view(proposal.target) is not None else ""
        reason = f"{proposal.rule}: {proposal.reason}"
        if proposal.is_advice:
            node.events.add(
                proposal.severity, "policy.advice", f"{reason}; {proposal.action.text}", unit=unit
            )
            self.counts[proposal.rule, ActionState.SAID] += 1
            await asyncio.to_thread(self.journal.note, proposal, ActionState.SAID, proposal.action.text)
            return
        if proposal.dry_run:
            node.events.add(
                proposal.severity, "policy.dry-run", f"{reason}; would {proposal.action.text}", unit=unit
            )
            self.counts[proposal.rule, ActionState.DRY_RUN] += 1
            await asyncio.to_thread(self.journal.note, proposal, ActionState.DRY_RUN)
            return
        node.events.add(proposal.severity, "policy.acts", f"{reason}; {proposal.action.text}", unit=unit)
        if proposal.disruptive:
            self._node.membership.send_heartbeats()  # announces the busy group
        task = spawn(f"the policy's action on {proposal.target}", self._act(proposal, unit))
        # The task outlives this step. It stays here until it ends, so that ``close`` can cancel and await it.
        self._acting[proposal.id] = task
        task.add_done_callback(lambda _: self._acting.pop(proposal.id, None))

    async def _act(self, proposal: Proposal, unit: str) -> None:
        try:
            outcome = await self._executor.carry_out(proposal)
        except Exception as error:
            log.exception("act.failed")
            outcome = ActionOutcome(ActionState.FAILED, f"internal error: {type(error).__name__}: {error}")
        self.counts[proposal.rule, outcome.state] += 1
        self._node.events.add(
            _severity_of(outcome),
            f"policy.{outcome.state.replace(' ', '-')}",
            f"{proposal.action.text}: {outcome.text}",
            unit=unit,
        )
        now = boottime_seconds()
        # ``_apply_policy`` may have replaced the decider during the action. The new one has the same pending ids.
        self.decider.outcome(proposal.id, ok=outcome.ok, text=outcome.text, now_seconds=now)
        await self._save()
        self._node.supervisor.wake()

    async def undo_all(self) -> list[str]:
        """Reverts all adjustments and returns a line for each. Raises ``KvtierError``."""
        saved = self._actions.adjustments()
        undone: list[str] = []

        def did(text: str) -> None:  # reported at once, since a later step may fail
            undone.append(text)
            self._node.events.add("warning", "policy.reset", f"by an operator: {text}")

        for holder in saved.holders:
            unit, memory_bytes = await self._holders.remove(pool_id(holder.name))
            did(f"{unit} ({format_size(memory_bytes)}) was removed")
        for unit in saved.engine_bytes:
            before_bytes = self._actions.planned_bytes(unit)
            await self._actions.adjust(
                functools.partial(Adjustments.with_engine_bytes, unit=unit, dram_bytes=None)
            )
            after_bytes = self._actions.planned_bytes(unit)
            if after_bytes and after_bytes != before_bytes:
                self._node.queue_restart(Restart(unit, "settings", "kvtierctl policy reset", "policy reset"))
                did(f"{unit} restarts with {format_size(after_bytes)} of the pool, as the settings say")
        if saved.evict_high is not None or saved.evict_low is not None:
            await self._actions.adjust(lambda a: a.model_copy(update={"evict_high": None, "evict_low": None}))
            thresholds = f"{saved.evict_high}/{saved.evict_low}"
            did(f"in the MetaService's file, the thresholds {thresholds} are set back to the settings")
        return undone

    # -- requests from the master

    async def change_holders(self, change: HolderChange) -> tuple[str, int]:
        """Handles the master's request to add or remove a pool holder. Raises ``KvtierError`` if refused or failed."""
        node = self._node
        if not node.membership.knows_as_master(change.sender, change.epoch):
            raise ActionError(
                f"{self._actions.node} does not know {change.sender} as the master (epoch {change.epoch})",
                hint="try again in a moment",
                code="act.not-master",
            )
        if node.paused is not None:
            raise ActionError(f"{self._actions.node} is paused by an operator", code="act.paused")
        if node.settings.policy.dry_run:
            raise ActionError(f"{self._actions.node} has [policy] dry_run on", code="act.dry-run")
        if not change.remove_unit and change.add_bytes <= 0:
            raise ActionError("the size of a pool holder must be positive", code="act.no-size")
        what = f"remove {change.remove_unit}" if change.remove_unit else "add a pool holder"
        if change.resize_unit:
            what = f"restart {change.resize_unit} with {format_size(change.add_bytes)} of the pool"
        node.events.add("info", "policy.asked", f"{change.sender} asks to {what}: {change.reason}")
        return await self._requests.take(
            change, lambda text: self._event("info", "policy.asked", f"{change.sender} asked: {text}")
        )

    def _journal_problem(self, text: str) -> None:
        """Reports a problem of the journal; may be called from any thread."""
        with contextlib.suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._event, "error", "policy.journal", text)

    def _event(self, severity: Severity, kind: str, text: str) -> None:
        self._node.events.add(severity, kind, text)

    # -- saved state

    def _apply_policy(self) -> None:
        """Switches to changed policy settings, keeping the decider's budgets and timers."""
        saved = self.decider.save(self._boot)
        self.decider = Decider(self._node.settings.effective_policy)
        self.decider.restore(saved, self._boot, boottime_seconds())
        self._executor.limit = action_limit(self.decider.policy)

    def _restore(self) -> None:
        now = boottime_seconds()

        def restore(saved: dict[str, Any]) -> bool:
            if problem := self.decider.restore(saved, self._boot, now):
                raise ValueError(problem)
            return True

        # A missing file gives ``True``, a damaged one ``False``. The empty state below is unreadable on purpose.
        if not self._file.load(restore, True, if_damaged=False):
            self.decider.restore({}, self._boot, now)  # nothing is done for one cool-down
        for number in list(self.decider.limits.pending):
            text = "kvtierd ended while it was under way"
            self.decider.outcome(number, ok=False, text=text, now_seconds=now)

    async def _save(self) -> None:
        async with self._save_lock:  # keeps the writes in order
            saved = self._state_to_save()
            if DECIDER.encode(saved) != self._written:
                await write_in_thread(self._write, saved)

    def _state_to_save(self) -> dict[str, Any]:
        self._next_save_seconds = monotonic_seconds() + SAVE_SECONDS
        return self.decider.save(self._boot)

    def _write(self, saved: dict[str, Any]) -> None:
        with suppressed("saving the policy's decisions", KvtierError):
            encoded = DECIDER.encode(saved)
            self._written = b""  # if the write fails, as on a full disk, the next save tries again
            self._file.write(saved)
            self._written = encoded

    async def close(self) -> None:
        """Cancels the actions in progress, which the journal records, and saves the decider's state."""
        # Before the cancellations, which would otherwise roll back a holder that is being added.
        self._holders.closing = True
        tasks = list(self._acting.values())
        self._stepping.cancel()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, self._stepping.close(), return_exceptions=True)
        # Only after the tasks have ended: they save the state too, and a cancelled action still writes to the journal.
        self._write(self._state_to_save())
        self.journal.close()


def _severity_of(outcome: ActionOutcome) -> Severity:
    if outcome.ok:
        return "info"
    return "error" if outcome.state == ActionState.HALF_DONE else "warning"


def _as_action(restart: Restart) -> Proposal:
    """Returns a restart that no rule has proposed, as the budgets count it."""
    rule = FROZEN if restart.requester == "watchdog" else DISCONNECTED
    return Proposal(rule, restart.unit, RestartUnit(restart.unit, drained=True, rolling=True), "")
