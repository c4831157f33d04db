"""Reserves a plan's hugepages, at a boot also before a plan is accepted."""

from kvtierd.errors import PlanError
from kvtierd.node.applying.candidate import CandidatePlan
from kvtierd.node.applying.running import running_pool
from kvtierd.node.host_setup import (
    reserve_hugepages,
)
from kvtierd.node.planning.early_hugepages import can_spare_pages, load_plan_for_early_pages, page_refusals
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.quantities import format_size
from kvtierd.settings import Settings


class PlanHugepages:
    """Keeps ``Node.hugepages`` up to date."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._reserved_early = False
        self._reserved_for_stored_plan = False

    async def reserve(self, settings: Settings, plan: NodePlan) -> None:
        """Reserves the plan's hugepages, stores the result in ``node.hugepages``, and adds an event for a shortage.

        A plan without hugepages releases kvtierd's pages.
        """
        node = self._node
        reported = node.hugepages.problem and not self._node.plan_state.is_accepted  # by an earlier attempt
        node.hugepages = await reserve_hugepages(
            settings, plan.hugepages, plan.pool.dram_bytes_per_provider, node.events.report_damaged_file
        )
        if node.hugepages.problem and not reported:
            node.events.add("error", "hugepages.short", node.hugepages.problem)

    async def reserve_early(self, new: CandidatePlan) -> None:
        """Reserves hugepages before all cards have appeared, once, if the number of pages is already known.

        Does nothing after an accepted plan, in emulation, if the new plan has dies, or while a pool member runs.
        """
        if (
            self._node.plan_state.is_accepted
            or self._reserved_early
            or new.plan.emulated
            or new.plan.dies
            or running_pool(self._node)
        ):
            return
        plan = (
            await load_plan_for_early_pages(new.settings, new.inventory)
            if page_refusals(new.plan)
            else new.plan
        )
        if plan is not None and plan.hugepages.pages:
            self._reserved_early = True
            await self.reserve(new.settings, plan)

    async def reserve_for_stored_plan(self, new: CandidatePlan) -> None:
        """Reserves the hugepages of the stored plan, whose units start after a boot although ``new`` is refused.

        Acts once. Does nothing after an accepted plan, while a pool member runs, while all expected cards are missing,
        or if the host cannot spare the pages.
        """
        stored = self._node.plan
        if (
            self._node.plan_state.is_accepted
            or self._reserved_for_stored_plan
            or stored is None
            or running_pool(self._node)
        ):
            return
        waits_for_cards = stored.dies > 0 and not new.inventory.npus  # which may be all that ``new`` lacks
        if waits_for_cards or not stored.hugepages.pages:
            return
        if await can_spare_pages(new.settings, stored, new.inventory):
            self._reserved_for_stored_plan = True
            await self.reserve(new.settings, stored)

    async def refuse_growth_without_pages(self, plan: NodePlan) -> None:
        """Restores the old reservation and raises ``PlanError`` if a running pool would grow without enough hugepages.

        A member that left a running pool for a larger size would not come back.
        """
        node = self._node
        running = running_pool(self._node)
        if node.plan is None or running is None or plan.pool.capacity_bytes <= running.capacity_bytes:
            return
        if shortage := node.hugepages.problem:
            # Goes back to the pages of the plan in force. That replaces ``node.hugepages``, so the shortage is read
            # first.
            await self.reserve(node.settings, node.plan)
            raise PlanError(
                f"the pool cannot grow to {format_size(plan.pool.capacity_bytes)}: {shortage.splitlines()[0]}",
                hint="lower [pool] dram, or free memory and try again; nothing has been changed",
                code="plan.hugepages-short",
            )
