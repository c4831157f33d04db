"""Proposes a size for a pool whose old files give none. Pure."""

from collections.abc import Iterator
from typing import NamedTuple

from kvtierd.mmc_conf.sizes import MAX_SIZE_BYTES
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.model import NodePlan, Refusal
from kvtierd.plan.pool.fabric_memory import USUAL_FABRIC_BYTES, advised_pool_bytes
from kvtierd.plan.pool.memory import FABRIC_PROTOCOL, SHARED_MEMORY_PROTOCOL, host_reserve_bytes
from kvtierd.quantities import GIB, align_down, format_size, size_setting
from kvtierd.settings import PoolSettings


class PoolProposal(NamedTuple):
    """A value for ``[pool] dram`` and how it was chosen. There is a refusal if no size would work."""

    dram: str
    remark: str
    refusals: tuple[Refusal, ...] = ()


class _SizeLimit(NamedTuple):
    size_bytes: int
    what: str
    remedy: str


def propose_pool(plan: NodePlan, inventory: Inventory, ranks: int, l2_bytes: int) -> PoolProposal:
    """Returns the ranks' share of half the host's spare memory, but no more than the pool's kind of memory can hold.

    ``plan`` has the pool at any size, and tells its protocol, its providers and whether it takes hugepages.
    """
    share_bytes = _share_of_spare_bytes(inventory, ranks, l2_bytes)
    smallest_bytes = plan.pool.providers * GIB
    limit = min(_find_size_limits(plan, inventory))
    if limit.size_bytes < smallest_bytes:
        dram = size_setting(smallest_bytes)
        refusal = Refusal(
            code="import.no-room",
            message=f"a pool would probably fail to start: {limit.what} is {format_size(limit.size_bytes)}",
            hint=f"{limit.remedy}; or remove [pool], to run the engines without it",
        )
        return PoolProposal(dram, f"the settings have the smallest pool: {dram}", (refusal,))
    if not share_bytes:
        dram = size_setting(smallest_bytes)
        return PoolProposal(
            dram, f"this host can spare no memory now, so the smallest pool is proposed: {dram}"
        )
    if share_bytes > limit.size_bytes:
        dram = size_setting(align_down(limit.size_bytes, smallest_bytes))
        return PoolProposal(dram, f"a pool of {dram} is proposed, to stay within {limit.what}")
    dram = size_setting(share_bytes)
    why = "these cards' share of half the memory that this host can spare"
    return PoolProposal(dram, f"a pool of {dram} is proposed: {why}")


def _share_of_spare_bytes(inventory: Inventory, ranks: int, l2_bytes: int) -> int:
    """Returns the ranks' share of half the host's spare memory, in whole GiB for each rank, which may be none."""
    defaults = PoolSettings(dram=0)
    spare_bytes = (
        inventory.memory_available_bytes
        - host_reserve_bytes(defaults, inventory.memory_total_bytes)
        - defaults.headroom
        - l2_bytes
    )
    each_gib = max(0, spare_bytes) // 2 // max(1, ranks, len(inventory.npus)) // GIB
    return each_gib * max(1, ranks) * GIB


def _find_size_limits(plan: NodePlan, inventory: Inventory) -> Iterator[_SizeLimit]:
    """Yields each size above which the planner refuses the pool or advises against it, however much memory is free."""
    yield _SizeLimit(
        plan.pool.providers * MAX_SIZE_BYTES, "what MemCache takes from one process", "raise [pool] holders"
    )
    if plan.pool.protocol == FABRIC_PROTOCOL:
        other_protocol = 'write [pool] protocol = "device_rdma"'
        if inventory.fabric_memory_bytes is None:
            what = "the size advised for a usual A3"
            yield _SizeLimit(advised_pool_bytes(USUAL_FABRIC_BYTES), what, other_protocol)
        else:
            what = "the size advised for this A3's fabric memory"
            yield _SizeLimit(advised_pool_bytes(inventory.fabric_memory_bytes), what, other_protocol)
    if plan.hugepages.pages:
        for pages in inventory.hugepages:
            if pages.page_size_bytes == plan.hugepages.page_size_bytes and pages.limit_bytes is not None:
                yield _SizeLimit(pages.limit_bytes, f"the limit in {pages.limit_file}", "raise that limit")
    elif plan.pool.protocol == SHARED_MEMORY_PROTOCOL and inventory.shm_total_bytes is not None:
        yield _SizeLimit(inventory.shm_total_bytes, "the size of /dev/shm", "enlarge /dev/shm")
