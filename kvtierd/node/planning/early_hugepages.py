"""Decides which hugepages can be reserved before a plan is accepted, while memory is not yet fragmented."""

from kvtierd.node.host_setup import count_owned_pages, load_stored_plan
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan, Refusal
from kvtierd.plan.pool.memory import check_memory, plan_hugepages
from kvtierd.plan.remarks import Remarks
from kvtierd.settings import Settings


def page_refusals(plan: NodePlan) -> list[Refusal]:
    """Returns the refusals that put the plan's number of hugepages in doubt."""
    return [r for r in plan.refusals if r.code.startswith(("hugepages", "memory", "pool", "plan"))]


async def load_plan_for_early_pages(settings: Settings, inventory: Inventory) -> NodePlan | None:
    """Returns the stored plan if its hugepages can be reserved before all of its cards appear; else ``None``.

    Cards must be missing, the settings must ask for the same pages, and the host must be able to spare them.
    """
    last = load_stored_plan(settings, lambda _: None)
    pool = settings.pool
    if (
        last is None
        or len(inventory.npus) >= last.dies
        or settings.node.series not in {"auto", last.series}
        or pool.protocol not in {"auto", last.pool.protocol}
        or pool.dram != last.pool.budget_bytes
    ):
        return None
    remarks = Remarks()
    pages = plan_hugepages(
        pool,
        last.series,
        last.pool,
        inventory,
        remarks,
        version=last.memcache_version,
        earlier=last.hugepages,
    )
    asks_for_the_same = pages == last.hugepages and not remarks.refusals
    return last if asks_for_the_same and await can_spare_pages(settings, last, inventory) else None


async def can_spare_pages(settings: Settings, last: NodePlan, inventory: Inventory) -> bool:
    """Returns whether the host has the memory for the last plan's pool and hugepages now."""
    remarks = Remarks()
    owned = await count_owned_pages(settings, inventory.default_hugepage_size_bytes)
    ssd_bytes = last.ssd.memory_bytes if last.ssd else 0
    pool = settings.pool
    check_memory(pool, last.pool, last.hugepages, inventory, remarks, owned_pages=owned, ssd_bytes=ssd_bytes)
    # A ``dram_max`` that is too large may be the very mistake, and reserves nothing.
    return all(refusal.code == "memory.dram-max" for refusal in remarks.refusals)
