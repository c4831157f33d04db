"""The policy controller: takes a snapshot, lets the decider propose actions, and executes them.

The decider is pure; its state is saved to a file, so that budgets survive a restart of the daemon. Actions run in
the background and are recorded in the journal, and their outcome goes back to the decider.
"""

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
from kvtierd.base.tasks import Job, next_tick, spawn, suppress_and_log, survive_errors, write_in_thread
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.server import HolderChange
from kvtierd.errors import ActionError, KvtierError
from kvtierd.node.restart_queue import DISCONNECTED, Restart
from kvtierd.node.state import Node
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.units import pool_id
from kvtierd.policy.actions import NodeActions, build_restart_request
from kvtierd.policy.decider import Decider
from kvtierd.policy.executor import ActionOutcome, Executor, action_time_limit
from kvtierd.policy.journal import ActionJournal
from kvtierd.policy.limits import DecisionContext
from kvtierd.policy.pool_sizer import HolderRequests, PoolSizer
from kvtierd.policy.proposals import UNIT_FROZEN, ActionState, Proposal, RestartUnit
from kvtierd.policy.recording import format_snapshot_line
from kvtierd.quantities import format_size
from kvtierd.units.procfs import boot_id

log = structlog.get_logger(__name__)

STEP_SECONDS = 2.0  # rules work in minutes; a snapshot of 8 engines and 256 segments takes about 15 ms
SAVE_SECONDS = 10.0  # between saves of the decider's state when nothing was decided
SNAPSHOT_SECONDS = 15.0
PEER_FACTS_MAX_AGE_SECONDS = 30.0  # a peer's busy groups expire after this
MAX_SNAPSHOTS = 240  # an hour


class PolicyController:
    """Runs the policy of one node. A failing source, rule or action never makes ``run_round`` raise.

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
            node.state_dir / DECIDER.name,
            DECIDER,
            lambda text: node.events.add("warning", "policy.memory", text),
        )
        self._boot = boot_id()
        self._loop = asyncio.get_running_loop()
        self.decider = Decider(node.settings.effective_policy)
        # The executor only writes to it; ``close`` below closes it.
        self.journal = ActionJournal(node.state_dir, actions.node, on_problem=self._report_journal_problem)
        self._sizer = PoolSizer(actions)
        self._requests = HolderRequests(self._sizer)
        self._executor = Executor(actions, self._sizer, self.journal, action_time_limit(self.decider.policy))
        self._action_tasks: dict[int, asyncio.Task[None]] = {}  # by the proposal's number
        self.counts: collections.Counter[tuple[str, str]] = collections.Counter()
        self._save_lock = asyncio.Lock()
        # The encoded state that was last written, so that an unchanged one is not written again.
        self._written = b""
        self._fault = ""
        self._step_job = Job("policy")
        self._next_step_seconds = 0.0
        self._next_save_seconds = 0.0
        self.snapshots: collections.deque[bytes] = collections.deque(maxlen=MAX_SNAPSHOTS)
        self._recorded_seconds = float("-inf")
        self._restore_state()
        for entry in self.journal.interrupted:
            node.events.add(
                "warning",
                "policy.half-done",
                f"kvtierd ended while trying to {entry.what}: {entry.step or 'its progress is unknown'}",
            )

    @property
    def is_acting(self) -> bool:
        """Whether an action is in progress."""
        return bool(self._action_tasks)

    # -- disruptive actions, shared between nodes

    def add_facts(self, facts: NodeFacts) -> NodeFacts:
        """Returns the heartbeat's facts with the groups added in which this node disturbs an engine."""
        busy = self._node.restarts.busy_groups()
        for pending in self.decider.limits.pending.values():
            proposal = pending.proposal
            # A rolling restart counts only once the queue has begun it. If it counted while it waits, two nodes
            # could each queue one, each see the other as busy, and wait for each other.
            is_rolling_restart = isinstance(proposal.action, RestartUnit) and proposal.action.rolling
            if proposal.disruptive and not is_rolling_restart:
                busy.add(proposal.group)
        return dataclasses.replace(facts, busy_groups=tuple(sorted(busy)))

    def _busy_peer_groups(self) -> frozenset[str]:
        """Returns the groups in which other nodes disturb an engine, by their recent heartbeats."""
        peers = self._node.membership.peer_facts(PEER_FACTS_MAX_AGE_SECONDS)
        return frozenset(group for facts in peers.values() for group in facts.busy_groups)

    # -- for the queue of restarts

    def why_over_budget(self, restart: Restart) -> str:
        """Returns why the budgets, which are the same as for rules, allow no such restart now; else ""."""
        blocked = self.decider.limits.why_over_budget(_restart_as_proposal(restart), boottime_seconds())
        if blocked is None:
            return ""
        return f"{blocked.why}; kvtierctl restart {restart.unit} restarts it outside the budget"

    def record_restart_start(self, restart: Restart) -> None:
        """Charges a budgeted restart to the budgets, and sends heartbeats if this node now has a busy group."""
        if restart.budgeted:
            self.decider.limits.charge(_restart_as_proposal(restart), boottime_seconds())
            self._next_save_seconds = 0.0
        if self._node.restarts.busy_groups():
            self._node.membership.send_heartbeats()

    # -- steps

    def run_round(self) -> None:
        """Starts a policy ``step`` in the background if a step is due and none is under way."""
        now = monotonic_seconds()
        if now < self._next_step_seconds or self._step_job.busy:
            return
        self._next_step_seconds = next_tick(now, max(STEP_SECONDS, self._node.settings.observe.interval))
        self._step_job.start(self._step_with_backoff)

    async def _step_with_backoff(self) -> None:
        """Runs one step, logs an exception instead of raising it, and sleeps after a failure."""
        with survive_errors("evaluating the policy"):
            await self._step_and_report_fault()
        if self._fault:
            await asyncio.sleep(SAVE_SECONDS)  # keeps the job busy, which delays the next attempt

    async def _step_and_report_fault(self) -> None:
        """Runs one step. An exception is added to the events, unless it repeats the last, and raised again."""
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
        """Takes a snapshot, dispatches the decider's proposals, and saves the decider's state when due.

        Also applies changed policy settings, and adds a sample to ``snapshots`` every ``SNAPSHOT_SECONDS``.
        """
        node = self._node
        policy = node.settings.effective_policy
        if policy != self.decider.policy:
            self._apply_policy()
        snapshot = await self._observe()
        if snapshot.now_seconds - self._recorded_seconds >= SNAPSHOT_SECONDS:
            self._recorded_seconds = snapshot.now_seconds
            self.snapshots.append(zlib.compress(format_snapshot_line(snapshot).encode(), 1))
        circumstances = DecisionContext(
            paused=node.paused is not None,
            no_master=not node.membership.master,
            busy_groups=self._busy_peer_groups(),
            under_way=frozenset(self._action_tasks),
            restart_waits=lambda proposal: self._why_restart_waits(build_restart_request(proposal)),
        )
        proposals = self.decider.step(snapshot, circumstances)
        for proposal in proposals:
            await self._dispatch_proposal(proposal)
        if proposals or monotonic_seconds() >= self._next_save_seconds:
            await self._save_state()

    async def _dispatch_proposal(self, proposal: Proposal) -> None:
        """Adds an event for the proposal, then journals advice or a dry run, or starts the action as a task."""
        node = self._node
        unit = proposal.target if self._node.view(proposal.target) is not None else ""
        reason = f"{proposal.rule}: {proposal.reason}"
        if proposal.is_advice:
            node.events.add(
                proposal.severity, "policy.advice", f"{reason}; {proposal.action.text}", unit=unit
            )
            self.counts[proposal.rule, ActionState.SAID] += 1
            await asyncio.to_thread(
                self.journal.record_instant, proposal, ActionState.SAID, proposal.action.text
            )
            return
        if proposal.dry_run:
            node.events.add(
                proposal.severity, "policy.dry-run", f"{reason}; would {proposal.action.text}", unit=unit
            )
            self.counts[proposal.rule, ActionState.DRY_RUN] += 1
            await asyncio.to_thread(self.journal.record_instant, proposal, ActionState.DRY_RUN)
            return
        node.events.add(proposal.severity, "policy.acts", f"{reason}; {proposal.action.text}", unit=unit)
        if proposal.disruptive:
            self._node.membership.send_heartbeats()  # announces the busy group
        task = spawn(f"the policy's action on {proposal.target}", self._run_action(proposal, unit))
        # The task outlives this step. It stays here until it ends, so that ``close`` can cancel and await it.
        self._action_tasks[proposal.id] = task
        task.add_done_callback(lambda _: self._action_tasks.pop(proposal.id, None))

    async def _run_action(self, proposal: Proposal, unit: str) -> None:
        """Executes the proposal, reports the outcome to counters, events and decider, and saves the state.

        ``unit`` only labels the event. An exception counts as a failed action.
        """
        try:
            outcome = await self._executor.execute(proposal)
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
        self.decider.record_outcome(proposal.id, ok=outcome.ok, text=outcome.text, now_seconds=now)
        await self._save_state()
        self._node.supervisor.wake()

    async def revert_adjustments(self) -> list[str]:
        """Reverts added holders, engines' shares and thresholds, and returns a line for each change.

        Queues a restart of each engine whose share changes. Raises ``KvtierError`` if a step fails.
        """
        saved = self._actions.adjustments()
        undone: list[str] = []

        def report_reverted(text: str) -> None:  # reported at once, since a later step may fail
            """Adds the line to the result and to the node's events."""
            undone.append(text)
            self._node.events.add("warning", "policy.reset", f"by an operator: {text}")

        for holder in saved.holders:
            unit, memory_bytes = await self._sizer.remove_holder(pool_id(holder.name))
            report_reverted(f"{unit} ({format_size(memory_bytes)}) was removed")
        for unit in saved.engine_bytes:
            before_bytes = self._actions.planned_bytes(unit)
            await self._actions.adjust(
                functools.partial(Adjustments.with_engine_bytes, unit=unit, dram_bytes=None)
            )
            after_bytes = self._actions.planned_bytes(unit)
            if after_bytes and after_bytes != before_bytes:
                self._node.queue_restart(Restart(unit, "settings", "kvtierctl policy reset", "policy reset"))
                report_reverted(
                    f"{unit} restarts with {format_size(after_bytes)} of the pool, as the settings say"
                )
        if saved.evict_high is not None or saved.evict_low is not None:
            await self._actions.adjust(lambda a: a.model_copy(update={"evict_high": None, "evict_low": None}))
            thresholds = f"{saved.evict_high}/{saved.evict_low}"
            report_reverted(
                f"in the MetaService's file, the thresholds {thresholds} are set back to the settings"
            )
        return undone

    # -- requests from the master

    async def change_holders(self, change: HolderChange) -> tuple[str, int]:
        """Carries out the master's request to add or remove a pool holder, or to resize an engine.

        Returns the unit's id and its memory in bytes. Raises ``KvtierError`` if the sender is not the known master,
        this node is paused or in a dry run, the size to add is not positive, or the change fails.
        """
        node = self._node
        if not node.membership.is_known_master(change.sender, change.epoch):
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
        return await self._requests.execute_once(
            change, lambda text: node.events.add("info", "policy.asked", f"{change.sender} asked: {text}")
        )

    def _report_journal_problem(self, text: str) -> None:
        """Adds an error event for a problem of the journal; may be called from any thread."""
        with contextlib.suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._node.events.add, "error", "policy.journal", text)

    # -- saved state

    def _apply_policy(self) -> None:
        """Switches to changed policy settings, keeping the decider's budgets and timers."""
        saved = self.decider.dump_state(self._boot)
        self.decider = Decider(self._node.settings.effective_policy)
        self.decider.restore(saved, self._boot, boottime_seconds())
        self._executor.limit = action_time_limit(self.decider.policy)

    def _restore_state(self) -> None:
        """Loads the decider's saved state, and records the actions that were pending as failed.

        A damaged file suspends all actions for one cool-down.
        """
        now = boottime_seconds()

        def restore(saved: dict[str, Any]) -> bool:
            """Loads the state into the decider and returns ``True``. Raises ``ValueError`` if it is unreadable."""
            if problem := self.decider.restore(saved, self._boot, now):
                raise ValueError(problem)
            return True

        # A missing file gives ``True``, a damaged one ``False``. The empty state below is unreadable on purpose.
        if not self._file.load(restore, True, if_damaged=False):
            self.decider.restore({}, self._boot, now)  # nothing is done for one cool-down
        for number in list(self.decider.limits.pending):
            text = "kvtierd ended while it was under way"
            self.decider.record_outcome(number, ok=False, text=text, now_seconds=now)

    async def _save_state(self) -> None:
        """Writes the decider's state in a thread, if the state has changed since the last write."""
        async with self._save_lock:  # keeps the writes in order
            saved = self._capture_state()
            if DECIDER.encode(saved) != self._written:
                await write_in_thread(self._write_state, saved)

    def _capture_state(self) -> dict[str, Any]:
        """Returns the decider's state as JSON values, and schedules the next periodic save."""
        self._next_save_seconds = monotonic_seconds() + SAVE_SECONDS
        return self.decider.dump_state(self._boot)

    def _write_state(self, saved: dict[str, Any]) -> None:
        """Writes the state file. After a failure, which is not raised, the next save tries again."""
        with suppress_and_log("saving the policy's decisions", KvtierError):
            encoded = DECIDER.encode(saved)
            self._written = b""  # if the write fails, as on a full disk, the next save tries again
            self._file.write(saved)
            self._written = encoded

    async def close(self) -> None:
        """Cancels the step and the actions in progress, saves the decider's state, and closes the journal.

        The journal records the cancelled actions.
        """
        # Before the cancellations, which would otherwise roll back a holder that is being added.
        self._sizer.closing = True
        tasks = list(self._action_tasks.values())
        self._step_job.cancel()
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, self._step_job.close(), return_exceptions=True)
        # Only after the tasks have ended: they save the state too, and a cancelled action still writes to the journal.
        self._write_state(self._capture_state())
        self.journal.close()


def _severity_of(outcome: ActionOutcome) -> Severity:
    """Returns "info" for a successful action, "error" for a half-done action, and otherwise "warning"."""
    if outcome.ok:
        return "info"
    return "error" if outcome.state == ActionState.HALF_DONE else "warning"


def _restart_as_proposal(restart: Restart) -> Proposal:
    """Returns the proposal that the budgets count for a restart which no rule has proposed."""
    rule = UNIT_FROZEN if restart.requester == "watchdog" else DISCONNECTED
    return Proposal(rule, restart.unit, RestartUnit(restart.unit, drained=True, rolling=True), "")
