"""Executes proposals within a deadline, verifies their effect, and rolls back where that is possible.

Every action is journaled before it starts and after it ends. It is verified by later snapshots, because a call can
succeed without having any effect on the pool.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import Callable, Iterator

import structlog

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.deadline import WaitLimit, wait_timeout
from kvtierd.errors import ActionError, KvtierError
from kvtierd.node.restart_queue import RESTART_SECONDS
from kvtierd.observe.snapshot import PoolSnapshot, Snapshot
from kvtierd.plan.adjustments import Adjustments
from kvtierd.policy.interface import ActionInterface, PartiallyAppliedError, UndoneError, describe_error
from kvtierd.policy.journal import ActionJournal
from kvtierd.policy.pool_sizer import RESIZE_SECONDS, PoolSizer
from kvtierd.policy.proposals import (
    WRONG_BLOCKS,
    ActionState,
    AddHolder,
    AttachL3,
    DetachL3,
    Proposal,
    Purge,
    Rebalance,
    RemoveHolder,
    ResizeEngine,
    RestartUnit,
    SetThresholds,
)
from kvtierd.quantities import format_size
from kvtierd.settings.policy import PolicySettings

log = structlog.get_logger(__name__)


THRESHOLD_WAIT_SECONDS = 20.0  # MemCache reads its thresholds every 5 s, and a sample is a few seconds old
CAPACITY_SECONDS = 60.0  # until the MetaService reports that a segment was added or removed
POLL_SECONDS = 0.25
MIN_CAPACITY_SHARE = 0.9  # of a holder's memory, by which the capacity must have changed
# After these errors, the other node may or may not have carried out the request.
LOST_REPLY_CODES = frozenset({"cluster.unreachable", "cluster.malformed"})
MAX_KEYS_SHARE = 0.1  # of the keys before, which may be there again after a purge


@dataclasses.dataclass(frozen=True, slots=True)
class ActionOutcome:
    """How an action ended."""

    state: ActionState
    text: str

    @property
    def ok(self) -> bool:
        return self.state == ActionState.DONE


def action_time_limit(policy: PolicySettings) -> WaitLimit:
    """Returns the time limit of an action. A ``deadline`` that the operator has set includes the units' starts."""
    return WaitLimit(policy.deadline, follows_starts="deadline" not in policy.model_fields_set)


class Executor:
    """Executes one node's actions. A failed action is an outcome, never an exception.

    Args:
        actions: The node.
        holders: Changes the node's added pool holders and its engines' shares.
        record: The journal.
        limit: The time limit of one action; the restart of a unit has at least ``RESTART_SECONDS``.
    """

    def __init__(
        self,
        actions: ActionInterface,
        holders: PoolSizer,
        record: ActionJournal,
        limit: WaitLimit,
    ) -> None:
        self._actions = actions
        self._sizer = holders
        self._journal = record
        self.limit = limit

    async def execute(self, proposal: Proposal) -> ActionOutcome:
        """Executes, verifies and journals one proposal within the time limit. A failure is returned, not raised."""
        # The journal entry begins before the action, and every outcome below must end it exactly once.
        precondition = _describe_prior_state(self._actions.snapshot(), self._actions.adjustments())
        # In a thread: a disk that hangs must not hang the daemon's loop.
        entry = await asyncio.to_thread(self._journal.begin, proposal, precondition=precondition)
        seconds = self.limit.seconds
        if isinstance(proposal.action, RestartUnit):
            seconds = max(seconds, RESTART_SECONDS)
        elif isinstance(proposal.action, ResizeEngine):
            seconds += RESIZE_SECONDS
        starts_unit = isinstance(proposal.action, AddHolder | Rebalance | ResizeEngine | RestartUnit)
        limit = WaitLimit(seconds, follows_starts=starts_unit and self.limit.follows_starts)
        try:
            # The deadline cancels the action, which skips the rollbacks in this class. So it counts as half done.
            async with wait_timeout(limit, self._actions.is_awaiting_start):
                text = await self._dispatch_action(proposal)
            outcome = ActionOutcome(ActionState.DONE, text)
        # This error and the next are kinds of ``KvtierError``, and must be caught before it.
        except UndoneError as error:
            outcome = ActionOutcome(ActionState.UNDONE, describe_error(error))
        except PartiallyAppliedError as error:
            outcome = ActionOutcome(ActionState.HALF_DONE, describe_error(error))
        except TimeoutError:  # before OSError, of which it is one
            outcome = ActionOutcome(ActionState.HALF_DONE, f"it did not end within {seconds:.0f} s")
        except (KvtierError, OSError) as error:
            outcome = ActionOutcome(ActionState.FAILED, describe_error(error))
        except asyncio.CancelledError:
            # Not in a thread: a second cancellation could interrupt that await.
            self._journal.end(entry, ActionState.HALF_DONE, "kvtierd was stopped meanwhile")
            raise
        except Exception as error:  # a bug: the action's progress is unknown
            log.exception("act.failed", action=proposal.action.text)
            outcome = ActionOutcome(ActionState.HALF_DONE, f"internal error: {type(error).__name__}: {error}")
        await asyncio.to_thread(self._journal.end, entry, outcome.state, outcome.text)
        return outcome

    async def _dispatch_action(self, proposal: Proposal) -> str:
        """Performs the proposal's action and returns a description of the result.

        Raises the error of a failed action, and ``ActionError`` for advice.
        """
        action = proposal.action
        match action:
            case SetThresholds():
                return await self._set_thresholds(action)
            case AddHolder():
                return await self._add_holder_and_verify(action, proposal)
            case RemoveHolder():
                return await self._remove_holder_and_verify(action, proposal)
            case Rebalance():
                return await self._rebalance(action, proposal)
            case ResizeEngine():
                return await self._resize_engine_and_verify(action, proposal)
            case RestartUnit():
                return await self._actions.restart_unit(proposal)
            case DetachL3():
                return await self._actions.switch_l3(action.engine, on=False)
            case AttachL3():
                return await self._actions.switch_l3(action.engine, on=True)
            case Purge():
                # The end of a quarantine refills the pool at once, so its number of keys proves nothing.
                return await self._purge(count_keys=proposal.rule != WRONG_BLOCKS)
            case _:
                raise ActionError(f"{action!r} is nothing to carry out", code="act.advice")

    # -- thresholds

    async def _set_thresholds(self, wanted: SetThresholds) -> str:
        """Writes new eviction thresholds, waits for evidence that they apply, and describes that evidence.

        Rolls back and raises ``UndoneError`` if the MetaService refuses the thresholds or the pool stays too full. No
        evidence either way counts as success. Invalid thresholds raise ``ActionError``.
        """
        before = self._actions.adjustments()
        high = wanted.high_percent
        low = wanted.low_percent
        if not 0 < low < high < 100:
            raise ActionError(f"{high}/{low} are not valid thresholds", code="act.thresholds")
        # Taken before the change: only what the MetaService logs after this snapshot counts as its answer.
        pool_before = self._newest_pool_snapshot()
        await self._actions.adjust(lambda a: a.model_copy(update={"evict_high": high, "evict_low": low}))
        # An earlier log line may come from a previous instance and proves nothing.
        logged_before = pool_before is not None and pool_before.told_thresholds == (high, low)
        # The MetaService logs accepted and rejected values. A rejected one would also fail its next start.
        answer = await self._wait_for_pool(
            lambda pool: (
                (pool.told_thresholds == (high, low) and not logged_before)
                or _count_config_refusals(pool) > _count_config_refusals(pool_before)
            ),
            THRESHOLD_WAIT_SECONDS,
            after=pool_before,
        )
        if answer is not None and not logged_before and answer.told_thresholds == (high, low):
            return f"in force: the MetaService applied {high}/{low}, according to its log"
        old_thresholds = {"evict_high": before.evict_high, "evict_low": before.evict_low}
        if answer is not None:
            await self._roll_back_thresholds(
                old_thresholds, f"the MetaService refused the thresholds {high}/{low}"
            )
            raise UndoneError(f"the MetaService refused the thresholds {high}/{low}")
        # The log showed neither acceptance nor refusal, so the pool's use is the only evidence. It may exceed
        # ``high`` by one percentage point.
        percent_before = _use_percent(pool_before)
        percent_now = _use_percent(self._newest_pool_snapshot())
        if percent_now is None or percent_before is None:
            return f"written; that {high}/{low} are in force cannot be seen: the use of the pool is not known"
        if percent_now > high + 1:
            # It should evict now. Roll back, so that the file holds no thresholds that are not in effect.
            problem = f"the pool is still {percent_now:.0f} % full {THRESHOLD_WAIT_SECONDS:.0f} s after {high}/{low}"
            await self._roll_back_thresholds(old_thresholds, problem)
            raise UndoneError(problem)
        if percent_before > high:
            return f"in force: the pool has gone from {percent_before:.0f} to {percent_now:.0f} % of use"
        return f"written; at {percent_now:.0f} % of use nothing shows yet that {high}/{low} are in force"

    async def _roll_back_thresholds(self, before: dict[str, int | None], problem: str) -> None:
        """Restores the earlier thresholds. Raises ``PartiallyAppliedError``, naming ``problem``, if that fails."""
        try:
            await self._actions.adjust(lambda a: a.model_copy(update=before))
        except (KvtierError, OSError) as error:
            raise PartiallyAppliedError(
                f"{problem}, and they could not be rolled back: {describe_error(error)}"
            ) from error

    # -- pool holders

    async def _add_holder_and_verify(self, action: AddHolder, proposal: Proposal) -> str:
        """Adds a pool holder, waits until the pool has grown, and describes the result.

        If the pool does not grow, removes the holder again and raises ``UndoneError``, or ``PartiallyAppliedError`` if
        that removal fails. If the pool's capacity is unknown, nothing is verified.
        """
        before = self._newest_pool_snapshot()
        unit, memory_bytes = await self._add_holder_on_node(action, proposal)
        if before is None or before.capacity_bytes is None:
            return f"{unit} holds {format_size(memory_bytes)}; the pool's capacity cannot be seen from here"
        wanted = before.capacity_bytes + int(memory_bytes * MIN_CAPACITY_SHARE)
        grown = await self._wait_for_pool(
            lambda pool: (pool.capacity_bytes or 0) >= wanted, CAPACITY_SECONDS, after=before
        )
        if grown is None:
            problem = f"the pool did not grow within {CAPACITY_SECONDS:.0f} s though {unit} said it was ready"
            try:
                await self._remove_holder_on_node(RemoveHolder(action.node, unit, memory_bytes), proposal)
            except (KvtierError, OSError) as error:
                raise PartiallyAppliedError(
                    f"{problem}, and it could not be removed: {describe_error(error)}"
                ) from error
            raise UndoneError(f"{problem}; it was removed")
        return f"{unit} on {action.node} holds {format_size(memory_bytes)}; the pool has {_format_capacity(grown)}"

    async def _remove_holder_and_verify(self, action: RemoveHolder, proposal: Proposal) -> str:
        """Removes a pool holder, waits until the pool has shrunk, and describes the result.

        Raises ``PartiallyAppliedError`` if the MetaService keeps counting the holder's memory. If the pool's capacity
        is unknown, nothing is verified.
        """
        before = self._newest_pool_snapshot()
        unit, memory_bytes = await self._remove_holder_on_node(action, proposal)
        if before is None or before.capacity_bytes is None:
            return f"{unit} is gone; the pool's capacity cannot be seen from here"
        wanted = before.capacity_bytes - int(memory_bytes * MIN_CAPACITY_SHARE)
        smaller = await self._wait_for_pool(
            lambda pool: pool.capacity_bytes is not None and pool.capacity_bytes <= wanted,
            CAPACITY_SECONDS,
            after=before,
        )
        if smaller is None:
            raise PartiallyAppliedError(f"{unit} is gone, but the MetaService still counts its memory")
        return f"{unit} on {action.node} is gone; the pool has {_format_capacity(smaller)}"

    async def _rebalance(self, action: Rebalance, proposal: Proposal) -> str:
        """Adds the new pool holder, then removes the old holder, and describes both results.

        If the removal fails, the new holder stays and ``PartiallyAppliedError`` is raised.
        """
        # Adding first keeps the pool from shrinking in between, and a failure of it removes no old holder.
        added = await self._add_holder_and_verify(action.add, proposal)
        try:
            removed = await self._remove_holder_and_verify(action.remove, proposal)
        except (KvtierError, OSError) as error:
            raise PartiallyAppliedError(
                f"{added}; but {action.remove.unit} is not gone: {describe_error(error)}"
            ) from error
        return f"{added}; {removed}"

    async def _add_holder_on_node(self, action: AddHolder, proposal: Proposal) -> tuple[str, int]:
        """Adds the holder here or on another node. Returns its unit id and the bytes that the plan gave it.

        Raises ``UndoneError`` after a local rollback, and ``PartiallyAppliedError`` if some effect may remain.
        """
        if action.node == self._actions.node:
            try:
                return await self._sizer.add_holder(action.bytes)
            except PartiallyAppliedError:
                raise
            except KvtierError as error:
                # ``PoolSizer.add_holder`` has rolled back already.
                raise UndoneError(describe_error(error)) from error
        with _translate_remote_errors(action.node):
            return await self._actions.change_remote_holder(
                action.node, f"add-{proposal.id}", proposal.reason, add_bytes=action.bytes
            )

    async def _remove_holder_on_node(self, action: RemoveHolder, proposal: Proposal) -> tuple[str, int]:
        """Removes the holder here or on another node. Returns its unit id and its memory in bytes.

        Raises ``PartiallyAppliedError`` if the other node's reply is lost.
        """
        if action.node == self._actions.node:
            return await self._sizer.remove_holder(action.unit)
        with _translate_remote_errors(action.node):
            return await self._actions.change_remote_holder(
                action.node, f"remove-{proposal.id}-{action.unit}", proposal.reason, remove_unit=action.unit
            )

    # -- engines that hold the pool

    async def _resize_engine_and_verify(self, action: ResizeEngine, proposal: Proposal) -> str:
        """Restarts an engine with a new share, waits until that memory is in the pool, and describes the result.

        If the memory does not appear, a growth is rolled back and raises ``UndoneError``; a shrink or a failed rollback
        raises ``PartiallyAppliedError``. Without a snapshot of the pool, nothing is verified.
        """
        memory_bytes = await self._resize_engine_on_node(action, action.bytes, proposal)
        done = f"{action.unit} on {action.node} holds {format_size(memory_bytes)}"
        # Taken after the restart, so that only later snapshots count as evidence of the new size.
        if (before := self._newest_pool_snapshot()) is None:
            return f"{done}; the pool's capacity cannot be seen from here"

        def has_joined(pool: PoolSnapshot) -> bool:
            """Returns whether the engine's segments add up to at least ``MIN_CAPACITY_SHARE`` of its new share."""
            segment_sizes = [
                s.total_bytes for s in pool.segments if (s.node, s.unit) == (action.node, action.unit)
            ]
            return sum(segment_sizes) >= memory_bytes * MIN_CAPACITY_SHARE

        if joined := await self._wait_for_pool(has_joined, CAPACITY_SECONDS, after=before):
            return f"{done}; the pool has {_format_capacity(joined)}"
        problem = (
            f"the memory of {action.unit} was not in the pool {CAPACITY_SECONDS:.0f} s after its restart"
        )
        # A shrink is not rolled back: it was made because the host is short of memory.
        if action.bytes < action.before_bytes:
            raise PartiallyAppliedError(problem)
        try:
            await self._resize_engine_on_node(action, action.before_bytes, proposal)
        except (KvtierError, OSError) as error:
            raise PartiallyAppliedError(
                f"{problem}, and it keeps its new size: {describe_error(error)}"
            ) from error
        raise UndoneError(f"{problem}; it has its old size")

    async def _resize_engine_on_node(self, action: ResizeEngine, dram_bytes: int, proposal: Proposal) -> int:
        """Restarts the engine, here or on another node, with a share of ``dram_bytes``. Returns the bytes that it got.

        ``action`` only names the node and the unit. Raises ``PartiallyAppliedError`` if the other node's reply is lost.
        """
        if action.node == self._actions.node:
            _, memory_bytes = await self._sizer.resize_engine(action.unit, dram_bytes, proposal.reason)
            return memory_bytes
        with _translate_remote_errors(action.node):
            _, memory_bytes = await self._actions.change_remote_holder(
                action.node,
                # A repeated token only gets the first answer again. The size gives the rollback a token of its own.
                f"resize-{proposal.id}-{dram_bytes}",
                proposal.reason,
                add_bytes=dram_bytes,
                resize_unit=action.unit,
            )
        return memory_bytes

    # -- purging

    async def _purge(self, *, count_keys: bool) -> str:
        """Empties the pool and describes the result.

        With ``count_keys`` and a known count of keys, raises ``PartiallyAppliedError`` unless most keys are then gone.
        """
        before = self._newest_pool_snapshot()
        seconds = await self._actions.purge()
        if not count_keys or before is None or before.stored_keys is None:
            return f"the pool was emptied ({seconds:.1f} s)"
        max_keys = int(before.stored_keys * MAX_KEYS_SHARE)
        empty = await self._wait_for_pool(
            lambda pool: pool.stored_keys is not None and pool.stored_keys <= max_keys,
            CAPACITY_SECONDS,
            after=before,
        )
        if empty is None:
            raise PartiallyAppliedError("the purge ended, but most keys are there again")
        return f"the pool was emptied ({seconds:.1f} s); {before.stored_keys} keys before"

    # -- verification

    def _newest_pool_snapshot(self) -> PoolSnapshot | None:
        snapshot = self._actions.snapshot()
        return snapshot.pool if snapshot is not None else None

    async def _wait_for_pool(
        self, condition: Callable[[PoolSnapshot], bool], seconds: float, *, after: PoolSnapshot | None
    ) -> PoolSnapshot | None:
        """Waits for a pool snapshot newer than ``after`` that meets the condition; ``None`` on timeout."""
        deadline = monotonic_seconds() + seconds
        since = after.at_seconds if after is not None else float("-inf")
        while True:
            pool = self._newest_pool_snapshot()
            if pool is not None and pool.at_seconds > since and condition(pool):
                return pool
            if monotonic_seconds() >= deadline:
                return None
            await asyncio.sleep(POLL_SECONDS)


def _describe_prior_state(snapshot: Snapshot | None, adjustments: Adjustments) -> str:
    """Describes the state before an action, for an operator who wants to revert it."""
    pool = snapshot.pool if snapshot is not None else None
    parts = []
    if pool is not None:
        use = _use_percent(pool)
        parts.append(
            f"pool {_format_capacity(pool)}, {'an unknown part' if use is None else f'{use:.0f} %'} used, evicts at"
            f" {pool.evict_high_percent}/{pool.evict_low_percent} %"
        )
    if adjustments.holders:
        parts.append(f"added holders {', '.join(h.name for h in adjustments.holders)}")
    parts += [f"{unit} holds {format_size(size)}" for unit, size in adjustments.engine_bytes.items()]
    return "; ".join(parts)


@contextlib.contextmanager
def _translate_remote_errors(node: str) -> Iterator[None]:
    """Raises ``PartiallyAppliedError`` if the block's request to another node was half done or lost its reply.

    The request is not retried: a daemon that restarted in between would execute it twice.
    """
    try:
        yield
    except KvtierError as error:
        if error.stable_code == PartiallyAppliedError.code:
            raise PartiallyAppliedError(f"on {node}: {describe_error(error)}") from error
        if error.stable_code in LOST_REPLY_CODES:
            raise PartiallyAppliedError(
                f"what became of it on {node} is not known: {describe_error(error)}"
            ) from error
        raise


def _format_capacity(pool: PoolSnapshot) -> str:
    return format_size(pool.capacity_bytes) if pool.capacity_bytes is not None else "an unknown capacity"


def _use_percent(pool: PoolSnapshot | None) -> float | None:
    """Returns how full the pool is, in percent; ``None`` if that is unknown."""
    if pool is None or not pool.capacity_bytes or pool.used_bytes is None:
        return None
    return 100.0 * pool.used_bytes / pool.capacity_bytes


def _count_config_refusals(pool: PoolSnapshot | None) -> int:
    """Returns how many values of its configuration the MetaService has refused, by its log."""
    return pool.log_errors.get("config", 0) if pool is not None else 0
