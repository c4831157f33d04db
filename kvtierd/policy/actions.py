"""Implements the policy's action interface with the same operations that the operator's verbs use."""

import asyncio
import secrets
from collections.abc import Callable

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.deadline import LONGEST_WAIT_SECONDS
from kvtierd.base.tasks import run_shielded
from kvtierd.engines.l3 import L3Control
from kvtierd.errors import ActionError, ClusterError, UnitError
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.restart_queue import Restart, RestartTarget
from kvtierd.node.state import Node
from kvtierd.node.stores.detached_engines import POLICY
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.adjustments import Adjustments
from kvtierd.policy.interface import PartiallyAppliedError, UnitCondition
from kvtierd.policy.pool_sizer import RESIZE_RULE
from kvtierd.policy.proposals import Proposal, RestartUnit
from kvtierd.pool.link import PoolLink
from kvtierd.units.unit_state import UnitState

STOP_SECONDS = 60.0
L3_WAIT_SECONDS = 120.0  # for a moment without requests
REMOTE_REMOVAL_SECONDS = 420.0  # a holder is stopped there, and hundreds of GiB are given back
POLL_SECONDS = 0.1


def build_restart_request(proposal: Proposal) -> Restart:
    """Returns the request for the restart that a rule proposes, with the rule as its cause."""
    # ``ActionLimits.why_not_act``, the executor and ``PoolSizer`` pass on only proposals of this kind.
    assert isinstance(proposal.action, RestartUnit)
    action = proposal.action
    return Restart(
        action.unit,
        "policy",
        proposal.reason,
        cause=proposal.rule,
        drain=action.drained,
        target=RestartTarget.PLANNED if proposal.rule == RESIZE_RULE else RestartTarget.RUNNING,
        heals=action.flush_first,
        is_stuck=not action.drained,
    )


class NodeActions:
    """``kvtierd.policy.interface.ActionInterface`` over a running node.

    Args:
        newest: Returns the newest snapshot.
    """

    def __init__(
        self,
        node: Node,
        applier: SettingsApplier,
        pool: PoolLink,
        l3: L3Control,
        newest: Callable[[], Snapshot | None],
    ) -> None:
        self._node = node
        self._applier = applier
        self._pool = pool
        self._l3 = l3
        self._newest_snapshot = newest
        # Makes request tokens unique even if proposal numbers start again after a restart.
        self._nonce = secrets.token_hex(4)
        self._remote_changes = 0  # that are under way

    @property
    def node(self) -> str:
        return self._node.name

    def snapshot(self) -> Snapshot | None:
        return self._newest_snapshot()

    def adjustments(self) -> Adjustments:
        """Returns the adjustments of the plan in force, which are also the saved adjustments."""
        return self._node.adjusted

    async def adjust(self, change: Callable[[Adjustments], Adjustments]) -> None:
        """Applies the change to the plan and wakes the supervisor. Cancelling the caller does not stop the change."""
        await run_shielded("adjusting the plan", self._applier.adjust(change))
        self._node.supervisor.wake()

    def hugepage_shortage(self) -> str:
        """Returns the first line of the reason why hugepages are short, or ""."""
        return self._node.hugepages.problem.splitlines()[0] if self._node.hugepages.problem else ""

    def planned_bytes(self, unit: str) -> int | None:
        """Returns the planned memory of an added pool holder or an engine's share; ``None`` for any other unit."""
        plan = self._node.plan
        if plan is None or plan.unit(unit) is None:
            return None
        if share := next((share for share in plan.pool.shares if share.unit == unit), None):
            return share.dram_bytes
        holder = next((h for h in self.adjustments().holders if unit.endswith(f"-{h.name}")), None)
        return min(holder.dram_bytes, plan.pool.ceilings.rank_bytes) if holder is not None else None

    def unit(self, unit: str) -> UnitCondition | None:
        """Returns the unit's state, running instance and reason; ``None`` if the unit is unknown."""
        view = self._node.view(unit)
        if view is None:
            return None
        return UnitCondition(view.state, view.instance if view.pid is not None else None, view.reason or "")

    def is_awaiting_start(self) -> bool:
        """Returns whether this node waits for a unit's start, or for a change that it asked of another node."""
        return self._remote_changes > 0 or self._node.is_awaiting_start()

    async def stop_unit(self, unit: str) -> None:
        """Stops the unit, without saving that it is stopped, and waits until its process has ended.

        Raises ``UnitError`` if that takes longer than ``STOP_SECONDS``.
        """
        self._node.supervisor.request_stop(unit, persist=False)
        deadline = monotonic_seconds() + STOP_SECONDS
        while (view := self._node.view(unit)) is not None and (view.pid or view.state is UnitState.STOPPING):
            if monotonic_seconds() >= deadline:
                raise UnitError(f"{unit} did not stop within {STOP_SECONDS:.0f} s", code="unit.stop-late")
            await asyncio.sleep(POLL_SECONDS)

    async def restart_unit(self, proposal: Proposal) -> str:
        """Queues the restart that a rule proposes, waits until the unit serves again, and describes the result.

        Raises ``PartiallyAppliedError`` if the restart fails, and ``ActionError`` if the queue drops the request.
        """
        restart = self._node.queue_restart(build_restart_request(proposal))
        try:
            # The callers set the deadline: ``Executor.execute`` and ``PoolSizer._restart_engine``.
            while restart.is_pending:  # noqa: ASYNC110 - the queue is pure and has no event
                await asyncio.sleep(POLL_SECONDS)
        finally:
            # After a cancellation, this drops a request that still waits. One that has begun or ended is not affected.
            self._node.restarts.withdraw(restart.unit, "policy", "its turn did not come in time")
        if restart.state == "failed":
            raise PartiallyAppliedError(f"{restart.unit} does not come back: {restart.detail}")
        if restart.state == "dropped":
            raise ActionError(f"{restart.unit} was not restarted: {restart.detail}", code="act.no-unit")
        return restart.detail

    async def switch_l3(self, unit: str, *, on: bool) -> str:
        """Attaches or detaches an engine's L3, as kvtierctl l3 does, and returns the reply's note."""
        reply = await self._l3.switch(unit, on=on, wait_seconds=L3_WAIT_SECONDS, by=POLICY)
        return reply.note

    async def purge(self) -> float:
        """Empties the pool and returns the seconds that took.

        Raises ``KvtierError`` if the plan has no MetaService, another node is the master, or the purge fails.
        """
        return await self._pool.purge(POLICY)

    async def change_remote_holder(
        self,
        node: str,
        token: str,
        reason: str,
        *,
        add_bytes: int = 0,
        remove_unit: str = "",
        resize_unit: str = "",
    ) -> tuple[str, int]:
        """Asks another node's daemon to add or remove a pool holder, or to resize an engine.

        With ``resize_unit``, ``add_bytes`` is the whole new share. A repeated ``token`` only gets the first answer
        again.

        Returns the unit's id and its memory in bytes.

        Raises:
            KvtierError: this node is not the master, or the other node is unknown, refuses or cannot be reached.
        """
        membership = self._node.membership
        if not membership.is_master:
            raise ActionError("this node is not the master any more", code="act.not-master")
        network = membership.network
        if node not in network.links:
            raise ClusterError(f"{node} is no other node of this cluster", code="cluster.no-such-node")
        epoch = membership.leadership.epoch
        # Only the other node knows its ready_within, so it ends the wait for a start. The link's pings notice its loss.
        timeout_seconds = REMOTE_REMOVAL_SECONDS if remove_unit else LONGEST_WAIT_SECONDS
        self._remote_changes += 1
        try:
            return await network.link(node).change_holders(
                epoch,
                f"{epoch}-{self._nonce}-{token}",
                reason,
                timeout_seconds,
                add_bytes=add_bytes,
                remove_unit=remove_unit,
                resize_unit=resize_unit,
            )
        finally:
            self._remote_changes -= 1
