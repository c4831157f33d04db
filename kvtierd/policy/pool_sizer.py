"""Adds and removes pool holders on this node, and resizes engines. What does not become ready is rolled back."""

import asyncio
from collections.abc import Callable

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.deadline import WaitLimit, wait_timeout
from kvtierd.base.tasks import run_shielded
from kvtierd.base.wording import state_sentence
from kvtierd.cluster.peers.server import HolderChange
from kvtierd.errors import ActionError, KvtierError
from kvtierd.node.restart_queue import RESTART_SECONDS
from kvtierd.plan.adjustments import ADDED_HOLDER_PREFIX, AddedHolder, Adjustments
from kvtierd.plan.units import pool_id
from kvtierd.policy.interface import ActionInterface, PartiallyAppliedError, UndoneError, describe_error
from kvtierd.policy.proposals import Proposal, RestartUnit
from kvtierd.quantities import format_size
from kvtierd.units.unit_state import UnitState

# After this time, an added holder gets no further try. A start that is under way ends by its ready_within.
JOIN_SECONDS = 360.0
# How long a rollback waits for a plan that is still being applied: reserving hugepages can take minutes.
ADJUST_SECONDS = 300.0
RESIZE_RULE = "pool-size"  # the cause of a restart that brings an engine another share of the pool
RESIZE_SECONDS = 2 * (RESTART_SECONDS + ADJUST_SECONDS)  # the restart of an engine, and its rollback
POLL_SECONDS = 0.1


class PoolSizer:
    """Changes this node's added pool holders and its engines' shares, one change at a time."""

    def __init__(self, actions: ActionInterface, *, join_seconds: float = JOIN_SECONDS) -> None:
        self._actions = actions
        self._join_seconds = join_seconds
        self._lock = asyncio.Lock()
        # Set at shutdown. Units can no longer be stopped then, so an unfinished holder is left to the next daemon.
        self.closing = False

    async def add_holder(self, dram_bytes: int) -> tuple[str, int]:
        """Adds a holder and waits until it is ready. Returns its unit id and its size in bytes.

        Raises:
            PartiallyAppliedError: it failed, and so did the rollback.
            KvtierError: it failed and was rolled back.
        """
        async with self._lock:
            # ``adjust`` calls ``with_holder``, which leaves the new holder here. So ``added[0]`` exists once
            # ``adjust`` has succeeded; after a failure the list may be empty.
            added: list[AddedHolder] = []

            def with_holder(before: Adjustments) -> Adjustments:
                """Returns the adjustments with one more holder, and stores that holder in ``added``."""
                after, holder = before.with_holder(dram_bytes)
                added[:] = [holder]
                return after

            # A cancellation can arrive while the plan is being applied, which then goes on. The rollback waits for
            # this task; otherwise it would find no holder yet, and the holder would appear afterwards.
            adjusting = asyncio.ensure_future(self._actions.adjust(with_holder))
            try:
                await run_shielded("adding a pool holder to the plan", adjusting)
                unit = pool_id(added[0].name)
                memory_bytes = self._actions.planned_bytes(unit)
                if memory_bytes is None:
                    raise ActionError(
                        "the plan of this node has no room for one more pool holder",
                        hint="kvtierctl plan says why",
                        code="act.no-room",
                    )
                if shortage := self._actions.hugepage_shortage():
                    raise ActionError(f"not enough hugepages: {shortage}", code="act.hugepages")
                await self._wait_until_ready(unit)
            except BaseException as error:
                # Roll back after any failure, cancellation included.
                if not self.closing:
                    await run_shielded(
                        "rolling back an added pool holder", self._roll_back_holder(adjusting, added, error)
                    )
                raise
            return unit, memory_bytes

    async def _roll_back_holder(
        self, adjusting: asyncio.Future[None], added: list[AddedHolder], error: BaseException
    ) -> None:
        """Waits for the pending change of the plan, then stops and removes the holder if it was added.

        Raises ``PartiallyAppliedError`` if the wait or the removal fails. ``error``, the cause of the rollback, is only
        quoted in that exception.
        """
        done, _ = await asyncio.wait([adjusting], timeout=ADJUST_SECONDS)
        if not done:
            raise PartiallyAppliedError(
                "the plan with one more pool holder is still being applied", why=describe_error(error)
            )
        if not added or added[0] not in self._actions.adjustments().holders:
            return  # it never became part of the plan
        try:
            await self._stop_and_remove(added[0].name)
        except (KvtierError, OSError) as rollback_error:
            raise PartiallyAppliedError(
                f"{pool_id(added[0].name)} could not be undone: {describe_error(rollback_error)}",
                why=f"it was being removed because {describe_error(error)}"
                if isinstance(error, KvtierError)
                else "",
            ) from rollback_error

    async def remove_holder(self, unit: str) -> tuple[str, int]:
        """Removes an added holder, whose keys are lost. Returns its unit id and its size in bytes.

        Raises:
            ActionError: ``act.not-added``: the unit is not an added holder.
            PartiallyAppliedError: it was told to stop, and has not ended or is still part of the plan.
        """
        async with self._lock:
            holder = next((h for h in self._actions.adjustments().holders if pool_id(h.name) == unit), None)
            if holder is None:
                raise ActionError(
                    f"{unit} is no pool holder that kvtierd has added",
                    hint=f"only units named {pool_id(ADDED_HOLDER_PREFIX)}N are; the others are in the settings",
                    code="act.not-added",
                )
            memory_bytes = self._actions.planned_bytes(unit) or holder.dram_bytes
            try:
                await self._stop_and_remove(holder.name)
            except (KvtierError, OSError) as error:
                raise PartiallyAppliedError(
                    f"{unit} was told to stop, but it is not gone: {describe_error(error)}"
                ) from error
            return unit, memory_bytes

    async def resize_engine(self, unit: str, dram_bytes: int, reason: str) -> tuple[str, int]:
        """Restarts an engine with another share of the pool, hugepages first. Returns its unit id and its share.

        A size that leaves the planned share unchanged is a failure. A cancellation is not rolled back.

        Raises:
            PartiallyAppliedError: it failed, and so did the rollback.
            KvtierError: it failed and was rolled back.
        """
        async with self._lock:
            actions = self._actions
            # The adjustment is what a rollback restores, and ``None`` if the settings alone decide the size.
            # ``before_bytes`` is the size in the plan.
            adjustment_before = actions.adjustments().engine_bytes.get(unit)
            before_bytes = actions.planned_bytes(unit)
            condition = actions.unit(unit)
            instance_before = condition.instance if condition else None
            # Outside the ``try``, since a failed ``adjust`` rolls itself back. Unlike in ``add_holder``, a
            # cancellation is not rolled back: the new size stays in the plan.
            await actions.adjust(lambda a: a.with_engine_bytes(unit, dram_bytes))
            try:
                memory_bytes = actions.planned_bytes(unit)
                if memory_bytes is None or memory_bytes == before_bytes:
                    raise ActionError(
                        f"the plan does not give {unit} {format_size(dram_bytes)}",
                        hint="check [pool] dram_max",
                        code="act.no-room",
                    )
                grows = memory_bytes > (before_bytes or 0)
                shortage = actions.hugepage_shortage() if grows else ""
                if shortage:
                    raise ActionError(f"not enough hugepages: {shortage}", code="act.hugepages")
                await self._restart_engine(unit, reason)
            except (KvtierError, TimeoutError) as error:
                problem = describe_error(error)
                try:
                    await actions.adjust(lambda a: a.with_engine_bytes(unit, adjustment_before))
                    # The instance from before still has the old size, and a stopped engine stays stopped.
                    condition = actions.unit(unit)
                    if (
                        condition
                        and condition.instance != instance_before
                        and condition.state != UnitState.STOPPED
                    ):
                        await self._restart_engine(unit, f"back to its old size: {problem}")
                except (KvtierError, OSError) as rollback_error:
                    raise PartiallyAppliedError(
                        f"{unit} could not get its old size back: {describe_error(rollback_error)}",
                        why=problem,
                    ) from rollback_error
                raise UndoneError(f"{problem}; {unit} has its old size") from error
            return unit, memory_bytes

    async def _restart_engine(self, unit: str, reason: str) -> None:
        """Queues a drained, rolling restart with the planned share, and waits until the engine serves again.

        Raises ``KvtierError`` if the restart fails, and ``TimeoutError`` if it takes too long.
        """
        async with wait_timeout(
            WaitLimit(RESTART_SECONDS, follows_starts=True), self._actions.is_awaiting_start
        ):
            await self._actions.restart_unit(
                Proposal(RESIZE_RULE, unit, RestartUnit(unit, drained=True, rolling=True), reason)
            )

    async def _stop_and_remove(self, name: str) -> None:
        """Stops an added holder and removes it from the adjustments and the plan."""
        unit = pool_id(name)
        if self._actions.unit(unit) is not None:
            await self._actions.stop_unit(unit)  # first: hugepages that are in use cannot be given back
        await self._actions.adjust(lambda before: before.without_holder(name))

    async def _wait_until_ready(self, unit: str) -> None:
        """Waits until the holder is ready. Raises ``ActionError`` if it fails, or is late and not starting."""
        deadline = monotonic_seconds() + self._join_seconds
        while (condition := self._actions.unit(unit)) is None or condition.state != UnitState.READY:
            if condition is not None and condition.state == "failed":
                raise ActionError(f"{unit} has failed", why=condition.reason, code="act.holder-failed")
            is_starting = condition is not None and condition.state == UnitState.STARTING
            if monotonic_seconds() >= deadline and not is_starting:
                why = (
                    state_sentence("it", condition.state, condition.reason)
                    if condition is not None
                    else "it was not started"
                )
                raise ActionError(
                    f"{unit} did not join within {self._join_seconds:.0f} s", why=why, code="act.holder-late"
                )
            await asyncio.sleep(POLL_SECONDS)


class HolderRequests:
    """Executes the master's holder requests idempotently: a repeated token gets the first result."""

    MAX_KEPT = 32

    def __init__(self, holders: PoolSizer) -> None:
        self._sizer = holders
        self._tasks_by_token: dict[str, asyncio.Task[tuple[str, int]]] = {}

    async def execute_once(self, change: HolderChange, report: Callable[[str], object]) -> tuple[str, int]:
        """Executes the request, or joins the request with the same token. Returns the unit's id and its bytes.

        Raises ``KvtierError`` if the change fails or too many are under way.
        """
        # No await may come between this lookup and storing the task, or a repeated request could run twice.
        task = self._tasks_by_token.get(change.token)
        if task is None:
            while len(self._tasks_by_token) >= self.MAX_KEPT:
                done = next((t for t, w in self._tasks_by_token.items() if w.done()), None)
                if done is None:
                    raise ActionError("too many changes are under way", code="act.busy")
                del self._tasks_by_token[done]
            task = asyncio.ensure_future(self._execute(change, report))
            self._tasks_by_token[change.token] = task
        # ``_tasks_by_token`` owns the task. If the master's call is cancelled, the change goes on and its result is kept.
        return await run_shielded("changing pool holders for the master", task)

    async def _execute(self, change: HolderChange, report: Callable[[str], object]) -> tuple[str, int]:
        """Resizes the engine, or removes or adds the holder, and reports the result. Returns unit id and bytes.

        A ``KvtierError`` is reported too, and raised again.
        """
        try:
            if change.resize_unit:
                unit, memory_bytes = await self._sizer.resize_engine(
                    change.resize_unit, change.add_bytes, change.reason
                )
                report(f"{unit} was restarted with {format_size(memory_bytes)}")
            elif change.remove_unit:
                unit, memory_bytes = await self._sizer.remove_holder(change.remove_unit)
                report(f"{unit} was removed ({format_size(memory_bytes)})")
            else:
                unit, memory_bytes = await self._sizer.add_holder(change.add_bytes)
                report(f"{unit} was added ({format_size(memory_bytes)})")
        except KvtierError as error:
            partial = isinstance(error, PartiallyAppliedError)
            effect = "is partially applied" if partial else "has changed nothing"
            report(f"that did not work and {effect}: {describe_error(error)}")
            raise
        return unit, memory_bytes
