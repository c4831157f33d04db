"""Divides the host's DRAM budget into ranks and hugepages, and checks that enough memory is left for the host.

The operator states the budget per host (MemCache's dram.size is per rank, the classic mistake). Sizes are
aligned downward, since upward would take memory nobody granted; the plan says what was left over.
"""

from typing import NamedTuple

from kvtierd.base.wording import pluralize
from kvtierd.mmc_conf.sizes import MAX_SIZE_BYTES, alignment_bytes
from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.hardware import needs_hugepages, series_defaults
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.memcache.limits import can_use_driver_memory, maps_only_hugepages
from kvtierd.plan.memcache.minimums import MIN_DRIVER, predates_allocating_driver
from kvtierd.plan.model import HugepagePlan, NodePlan, Note, PoolPlan, Refusal, Series, SsdPlan
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.units import HUGEPAGE_FILES, pool_id
from kvtierd.quantities import GIB, MIB, align_down, format_size
from kvtierd.settings import PoolSettings, Settings

HUGETLB_LIMIT = "hugepages.cgroup-limit"
UNUSED_PAGES = "hugepages.unused-size"
TOO_MANY_RANKS = "pool.too-many-ranks"
MIN_WORLD_SIZE = 16
MAX_WORLD_SIZE = 1024  # MemCache takes no more ranks
WORLD_SIZE = 256  # with MAX_SIZE_BYTES for a rank: the values of upstream's guide
FABRIC_PROTOCOL = "device_sdma"  # the pool is A3's fabric memory, which the driver allocates
SHARED_MEMORY_PROTOCOL = "host_shm"  # without hugepages the pool's memory is in /dev/shm


def plan_pool(
    pool: PoolSettings,
    series: Series,
    *,
    engine_ranks: int,
    nodes: int,
    remarks: Remarks,
    spare_ranks: int = 0,
    growth: int = 0,
    tight: bool = False,
) -> PoolPlan:
    """Returns the protocol, placement, ranks and sizes of this node's part of the pool.

    Args:
        pool: the settings.
        series: the hardware series, already decided.
        engine_ranks: MemCache ranks that the engines of this node open.
        spare_ranks: additional ranks if all engines used the pool. They are counted in the
            world size, which must be equal on all hosts, whatever their roles, and cannot change at run time.
        nodes: nodes in the cluster.
        growth: pool holders that may be added later on each node ([policy] grow_holders).
        tight: the default ceilings follow from this plan's ranks and sizes, and are not the constant ones.
        remarks: where notes and refusals go.
    """
    defaults = series_defaults(series)
    protocol = defaults.protocol if pool.protocol == "auto" else pool.protocol
    if protocol not in defaults.protocols:
        remarks.refuse(
            "pool.protocol",
            f"protocol {protocol} does not work on series {series}",
            f'write protocol = "auto" or one of: {", ".join(defaults.protocols)}',
        )
    placement = defaults.placement if pool.placement == "auto" else pool.placement
    step_bytes = alignment_bytes(protocol, a3=series == "A3")
    # A provider is a rank that gives memory to the pool. A client only uses the pool.
    reserved_ranks = _note_reserved_ranks(pool, placement, remarks)
    providers = pool.holders if placement == "standalone" else engine_ranks + reserved_ranks
    spare_ranks = max(0, spare_ranks - reserved_ranks)
    is_unused_here = engine_ranks + reserved_ranks == 0 and spare_ranks > 0
    if is_unused_here and providers and nodes == 1:
        remarks.note("pool.unused", "no engine uses the pool; remove [pool] to free its memory")
    if providers == 0:
        why = "no engine on this node uses it" if is_unused_here else "there is no engine rank on this node"
        remedy = "remove [pool]" if is_unused_here and nodes == 1 else "add an [[engine]] with devices"
        remarks.refuse(
            "pool.no-provider",
            f"nobody would hold the pool: {why}",
            f'{remedy}, or write [pool] placement = "standalone"',
        )
        # The plan is refused, but planning goes on to find the other faults, and it divides by this number.
        providers = 1
    rank_bytes = align_down(pool.dram // providers, step_bytes)
    if rank_bytes == 0:
        remarks.refuse(
            "pool.too-small",
            f"{format_size(pool.dram)} over {pluralize(providers, 'rank')} is less than one alignment unit"
            f" of {format_size(step_bytes)} each",
            f'give at least dram = "{format_size(step_bytes * providers).replace(" ", "")}"',
        )
    if rank_bytes > MAX_SIZE_BYTES:
        remarks.refuse(
            "pool.rank-too-big",
            f"{format_size(rank_bytes)} for one rank is more than MemCache takes ({format_size(MAX_SIZE_BYTES)})",
            f"raise [pool] holders to {_divide_up(pool.dram, MAX_SIZE_BYTES)}",
        )
    capacity_bytes = rank_bytes * providers
    if rank_bytes and capacity_bytes != pool.dram:
        remarks.note(
            "pool.aligned-down",
            f"{format_size(pool.dram)} over {pluralize(providers, 'rank')} is aligned down to"
            f" {format_size(rank_bytes)} each"
            f" ({protocol} needs multiples of {format_size(step_bytes)}): the pool has {format_size(capacity_bytes)},"
            f" {format_size(pool.dram - capacity_bytes)} stay unused",
        )
    clients = engine_ranks if placement == "standalone" else 0
    uses_card_network = protocol.startswith("device_") and protocol != FABRIC_PROTOCOL
    if clients and uses_card_network:
        remarks.note(
            "pool.holder-unsupported",
            f"vllm-ascend supports a separate pool holder only on A3 over HCCS; with {protocol} the holder and an"
            " engine may compete for one card's network port. If either fails to join, write [pool] placement ="
            ' "engine"',
        )
    future_holders = growth if placement == "standalone" else 0
    world_size = _choose_world_size(pool, providers + clients, spare_ranks, future_holders, nodes, remarks)
    if not tight and not pool.world_size:
        world_size = max(WORLD_SIZE, world_size)
    # With 0 the ceiling is the size of one provider (see PoolPlan.ceilings).
    default_max_rank_bytes = 0 if tight else MAX_SIZE_BYTES
    max_rank_bytes = align_down(pool.max_rank_dram or default_max_rank_bytes, step_bytes)
    if pool.max_rank_dram and not rank_bytes <= max_rank_bytes <= MAX_SIZE_BYTES:
        remarks.refuse(
            "pool.max-rank-dram",
            f"max_rank_dram must be between the {format_size(rank_bytes)} of one rank and MemCache's limit of"
            f" {format_size(MAX_SIZE_BYTES)}, and is {format_size(pool.max_rank_dram)}",
            "change [pool] max_rank_dram, or leave it out",
        )
    return PoolPlan(
        placement=placement,
        protocol=protocol,
        budget_bytes=pool.dram,
        capacity_bytes=capacity_bytes,
        providers=providers,
        clients=clients,
        dram_bytes_per_provider=rank_bytes,
        alignment_bytes=step_bytes,
        world_size=world_size,
        max_rank_bytes=max_rank_bytes,
    )


def _note_reserved_ranks(pool: PoolSettings, placement: str, remarks: Remarks) -> int:
    """Returns the number of absent ranks that count as providers, and adds a note if the settings reserve any."""
    if not pool.reserved_ranks:
        return 0
    if placement == "standalone":
        remarks.note(
            "pool.reserved-ranks", "[pool] reserved_ranks has no effect, since pool holders hold the pool"
        )
        return 0
    remarks.note(
        "pool.reserved-ranks",
        f"the pool lacks the memory of {pluralize(pool.reserved_ranks, 'rank')} while [pool] reserved_ranks is set",
    )
    return pool.reserved_ranks


class PlannedHolder(NamedTuple):
    """One pool holder: its unit's name, its die, its memory, and the name of its conf file."""

    name: str
    die: int
    dram_bytes: int
    file: str


def pool_holders(pool: PoolPlan, adjustments: Adjustments, ssd: SsdPlan | None = None) -> list[PlannedHolder]:
    """Returns this node's holders: the configured ones, and those that the policy added.

    The list is empty if the engines hold the pool.
    """
    if pool.placement != "standalone":
        return []
    holders = []
    for die in range(pool.providers):
        has_disks = ssd is not None and ssd.owned_by(pool_id(die))
        file = f"mmc-local-pool-{die}.conf" if has_disks else "mmc-local-pool.conf"
        holders.append(PlannedHolder(str(die), die, pool.dram_bytes_per_provider, file))
    for added in adjustments.holders:
        file = f"mmc-local-{added.name}.conf"
        holders.append(PlannedHolder(added.name, pool.providers + added.index, added.dram_bytes, file))
    return holders


def total_pool_bytes(pool: PoolPlan) -> int:
    """Returns the pool's memory on this host, including what the policy added."""
    return pool.capacity_bytes + pool.added_bytes


def _divide_up(size_bytes: int, piece_bytes: int) -> int:
    return (size_bytes + piece_bytes - 1) // piece_bytes


def _choose_world_size(
    pool: PoolSettings, ranks: int, spare_ranks: int, growth: int, nodes: int, remarks: Remarks
) -> int:
    """Returns [pool] world_size, with a refusal if it is too small; else a power of two with room to grow.

    The counts of ranks are per node. ``spare_ranks`` and ``growth`` enlarge only the default, up to MemCache's limit.
    ``with_rank_limit`` refuses a cluster beyond that limit.
    """
    needed = ranks * nodes
    if pool.world_size is not None:
        if pool.world_size < needed <= MAX_WORLD_SIZE:
            remarks.refuse(
                "pool.world-size",
                f"world_size {pool.world_size} is below the {needed} ranks of this plan",
                f"write world_size = {needed} or more, or leave it out",
            )
        return pool.world_size
    # A change needs a MetaService restart, so leave headroom: twice the ranks and whatever may be added, a power of two. The
    # same on every host as long as the hosts are alike.
    max_ranks = max(2 * (ranks + spare_ranks), ranks + spare_ranks + growth) * nodes
    next_power_of_two = 1 << (max_ranks - 1).bit_length()
    return min(max(MIN_WORLD_SIZE, next_power_of_two), MAX_WORLD_SIZE)


def with_rank_limit(plan: NodePlan, settings: Settings, *, pool_runs: bool) -> NodePlan:
    """Returns the plan, with a refusal if a cluster of such hosts has more ranks than MemCache takes.

    A running pool with the default world size gets a note instead, since its other hosts may have fewer ranks.
    """
    ranks = plan.pool.providers + plan.pool.clients
    nodes = max(1, len(settings.cluster.nodes))
    if not settings.has_pool or ranks * nodes <= MAX_WORLD_SIZE:
        return plan
    fitting_nodes = MAX_WORLD_SIZE // ranks
    message = (
        f"the pool has room for {pluralize(fitting_nodes, 'host')} like this one, and the cluster has {nodes}:"
        f" each has {pluralize(ranks, 'rank')}, and MemCache takes {MAX_WORLD_SIZE} in all"
    )
    hint = "give each host fewer ranks: one is taken by each pool holder, and by each die of an engine"
    if fitting_nodes:
        hint = f"split [cluster] peers into clusters of at most {pluralize(fitting_nodes, 'host')}, or {hint}"
    if pool_runs and settings.pool.world_size is None:
        note = Note(code=TOO_MANY_RANKS, message=f"{message}. Its next start will be refused; {hint}")
        return plan.model_copy(update={"notes": (*plan.notes, note)})
    refusal = Refusal(code=TOO_MANY_RANKS, message=message, hint=hint)
    return plan.model_copy(update={"refusals": (*plan.refusals, refusal)})


def plan_hugepages(
    pool: PoolSettings,
    series: Series,
    planned: PoolPlan,
    inventory: Inventory,
    remarks: Remarks,
    *,
    version: str = "",
    earlier: HugepagePlan | None = None,
) -> HugepagePlan:
    """Returns the pages to reserve for this node's part of the pool: the written number, or pool plus headroom.

    There are none with "off", or with "auto" where the pool needs none. Adds a refusal for a page size that the kernel
    lacks, for too few pages, and for "off" where the pool cannot do without. Lesser problems add notes.

    ``version`` is MemCache's, by default the newest. ``earlier`` are the pages of the last plan that was applied here.
    """
    kernel_sizes = {p.page_size_bytes for p in inventory.hugepages}
    page_bytes = pool.hugepage_size or inventory.default_hugepage_size_bytes or 2 * MIB
    needed = needs_hugepages(series, planned.protocol)
    if maps_only_hugepages(version, planned):
        # A pool that has worked without reserved pages has the operator's.
        leaves_pages_alone = pool.hugepages == "off" or (earlier is not None and not earlier.pages)
        host_bytes = sum(p.total_pages * p.page_size_bytes for p in inventory.hugepages)
        needed = not leaves_pages_alone or host_bytes < total_pool_bytes(planned)
    if planned.protocol == SHARED_MEMORY_PROTOCOL and series != "emulated":
        _note_shared_memory_pages(pool, total_pool_bytes(planned), inventory, remarks)
    if pool.hugepages == "off":
        if needed:
            _check_without_hugepages(series, planned, inventory, version, remarks)
        return HugepagePlan(page_size_bytes=page_bytes)
    if pool.hugepages == "auto" and not needed:
        return HugepagePlan(page_size_bytes=page_bytes)
    if page_bytes not in kernel_sizes:
        have = ", ".join(format_size(s) for s in sorted(kernel_sizes)) or "none"
        remarks.refuse(
            "hugepages.size",
            f"this kernel has no hugepages of {format_size(page_bytes)} (it has: {have})",
            "choose another hugepage_size" if kernel_sizes else "boot a kernel with hugetlbfs",
        )
    if pool.hugepages == "auto":
        pages = _divide_up(total_pool_bytes(planned) + pool.headroom, page_bytes)
    else:
        pages = pool.hugepages
        if pages * page_bytes < total_pool_bytes(planned):
            remarks.refuse(
                "hugepages.too-few",
                f"{pages} pages of {format_size(page_bytes)} are {format_size(pages * page_bytes)},"
                f" less than the pool's {format_size(total_pool_bytes(planned))}",
                'write hugepages = "auto"',
            )
    default_bytes = inventory.default_hugepage_size_bytes
    if default_bytes and page_bytes not in {default_bytes, GIB}:
        remarks.note(
            UNUSED_PAGES,
            f"MemFabric takes hugepages of 1 GiB or of the kernel's default size ({format_size(default_bytes)}): pages of"
            f" {format_size(page_bytes)} stay idle, and the pool fails or takes other memory. Remove [pool] hugepage_size",
        )
    elif 2 * MIB < page_bytes < GIB:
        remarks.note(
            "hugepages.large",
            f"this kernel's default hugepage is {format_size(page_bytes)}, and a host that has run for long may grant few"
            " of them. kvtierd-hugepages.service reserves them early at the next boot",
        )
    _note_hugetlb_limit(total_pool_bytes(planned), page_bytes, inventory, remarks)
    return HugepagePlan(
        page_size_bytes=page_bytes,
        pages=pages,
        per_numa_node=_spread_over_numa_nodes(pages, inventory) if pool.numa == "spread" else {},
    )


def _check_without_hugepages(
    series: Series, planned: PoolPlan, inventory: Inventory, version: str, remarks: Remarks
) -> None:
    """Adds a refusal because hugepages are off, or only a note if the driver can give the memory instead."""
    if not can_use_driver_memory(version, planned) or predates_allocating_driver(inventory.ascend):
        remarks.refuse(
            "hugepages.needed",
            f"{planned.protocol} on {series} needs hugepages for the pool, but hugepages are off",
            f'write [pool] hugepages = "auto"; MemCache 1.3 with driver {MIN_DRIVER} can do without',
        )
        return
    remarks.note(
        "hugepages.off",
        f"hugepages are off, so {planned.protocol} takes the pool's memory from the driver, unless the host has enough"
        " free hugepages. MemFabric advises that only where the driver cannot register hugepages",
    )


def _note_shared_memory_pages(
    pool: PoolSettings, pool_bytes: int, inventory: Inventory, remarks: Remarks
) -> None:
    """Adds a note if host_shm gets no hugepages, too few, or pages of a size that it does not use.

    A written number of pages is not checked here, and "off" adds no note unless the host has free pages.

    A rank takes /dev/hugepages if that is mounted and a single page of the default size is free, and else /dev/shm.
    "auto" reserves none, since free pages would make a rank fail that may not write there.
    """
    page_bytes = inventory.default_hugepage_size_bytes
    host_pages = next((p for p in inventory.hugepages if p.page_size_bytes == page_bytes), None)
    if not page_bytes or host_pages is None:
        return
    if isinstance(pool.hugepages, int):
        if pool.hugepage_size == GIB and page_bytes != GIB:  # any other size is noted for all protocols
            remarks.note(
                UNUSED_PAGES,
                f"host_shm looks for hugepages of the kernel's default size ({format_size(page_bytes)}), so pages of"
                " 1 GiB stay idle. Remove [pool] hugepage_size",
            )
        return
    if host_pages.total_pages * page_bytes >= pool_bytes:  # the operator has reserved them
        return
    advice = (
        f"To reserve them, write [pool] hugepages = {_divide_up(pool_bytes + pool.headroom, page_bytes)}; the user of"
        f" each unit that holds the pool must be able to write to {HUGEPAGE_FILES}, and an engine in a container needs"
        f' mounts = ["{HUGEPAGE_FILES}:{HUGEPAGE_FILES}"]'
    )
    if host_pages.free_pages:
        remarks.note(
            "hugepages.shm-too-few",
            f"host_shm takes hugepages as soon as one is free, and this host's {host_pages.total_pages} are too few"
            f" for the pool, so it may fail to start. {advice}",
        )
    elif pool.hugepages == "auto":
        remarks.note(
            "hugepages.shm-slow",
            f"host_shm keeps the pool in /dev/shm, which is slower than hugepages. {advice}",
        )


def _note_hugetlb_limit(pool_bytes: int, page_bytes: int, inventory: Inventory, remarks: Remarks) -> None:
    """Adds a note if a cgroup's hugetlb limit is below the pool's size.

    It is no refusal: units in containers of their own are outside the cgroups that were read.
    """
    pages = next((p for p in inventory.hugepages if p.page_size_bytes == page_bytes), None)
    if pages is not None and pages.limit_bytes is not None and pages.limit_bytes < pool_bytes:
        remarks.note(
            HUGETLB_LIMIT,
            f"{pages.limit_file} allows {format_size(pages.limit_bytes)} of hugepages and the pool needs"
            f" {format_size(pool_bytes)}: in that cgroup its mapping fails or ends with SIGBUS, however many pages"
            " are free. Raise the limit, or lower [pool] dram",
        )


def _spread_over_numa_nodes(pages: int, inventory: Inventory) -> dict[int, int]:
    """Divides the pages evenly among the NUMA nodes that have memory; the first nodes take the remainder."""
    nodes = [n.node for n in inventory.numa_nodes if n.memory_total_bytes != 0]
    if not nodes:
        return {}
    share, remainder = divmod(pages, len(nodes))
    return {node: share + (1 if position < remainder else 0) for position, node in enumerate(nodes)}


def check_memory(
    pool: PoolSettings,
    planned: PoolPlan,
    hugepages: HugepagePlan,
    inventory: Inventory,
    remarks: Remarks,
    *,
    owned_pages: int = 0,
    ssd_bytes: int = 0,
) -> None:
    """Adds refusals if the plan would starve the host, or if the pool or ``dram_max`` does not fit.

    Two limits: of all memory, ``max(16 GiB, 10 %)`` must not be bound by pool and hugepages; of the memory
    that is available now, the pages still to be reserved must leave as much. ``owned_pages`` of the plan's size
    are kvtierd's own from an earlier start: they are not somebody else's even when they are in use.
    ``ssd_bytes`` is the memory of the SSD tier.
    """
    host_bytes = inventory.memory_total_bytes
    reserve_bytes = host_reserve_bytes(pool, inventory.memory_total_bytes)
    reserve_source = "[pool] host_reserve" if pool.host_reserve is not None else "max(16 GiB, 10 % of memory)"
    existing_huge_bytes = sum(p.total_pages * p.page_size_bytes for p in inventory.hugepages)
    planned_huge_bytes = hugepages.pages * hugepages.page_size_bytes
    same_size = next((p for p in inventory.hugepages if p.page_size_bytes == hugepages.page_size_bytes), None)
    reusable_bytes = 0  # pages that are there and not in the use of others
    if planned_huge_bytes and same_size is not None:
        others_pages = max(0, same_size.total_pages - same_size.free_pages - owned_pages)
        reusable_bytes = (same_size.total_pages - others_pages) * same_size.page_size_bytes
    new_huge_bytes = max(0, planned_huge_bytes - reusable_bytes)
    ordinary_pool_bytes = 0 if planned_huge_bytes else total_pool_bytes(planned)
    bound_bytes = existing_huge_bytes + new_huge_bytes + ordinary_pool_bytes + ssd_bytes
    left_bytes = host_bytes - bound_bytes
    lower = "lower [pool] dram or ssd_memory" if ssd_bytes else "lower [pool] dram"
    fitting_bytes = total_pool_bytes(planned) + left_bytes - reserve_bytes
    if fitting_bytes >= GIB and not ssd_bytes:
        lower += f" to {fitting_bytes // GIB}GiB or less"
    buffers = f", SSD buffers ({format_size(ssd_bytes)})" if ssd_bytes else ""
    advice = (
        f'{lower}, or state what this host can spare: host_reserve = "{max(1, left_bytes // GIB)}GiB"'
        if left_bytes >= GIB
        else lower
    )
    if left_bytes < reserve_bytes:
        remarks.refuse(
            "memory.host-starves",
            f"pool{buffers} and hugepages would take {format_size(bound_bytes)} of {format_size(host_bytes)}"
            f" and leave the host {format_size(max(left_bytes, 0))},"
            f" less than {format_size(reserve_bytes)} ({reserve_source})",
            advice,
        )
        return  # a larger /dev/shm would not help
    shm_bytes = inventory.shm_total_bytes
    in_shm = planned.protocol == SHARED_MEMORY_PROTOCOL and not hugepages.pages
    if in_shm and shm_bytes is not None and shm_bytes < total_pool_bytes(planned):
        # Else the kernel kills the first process that writes beyond what fits, long after the start.
        remarks.refuse(
            "memory.shm",
            f"the pool's {format_size(total_pool_bytes(planned))} do not fit into /dev/shm,"
            f" which has {format_size(shm_bytes)}",
            f"lower [pool] dram, or mount -o remount,size={total_pool_bytes(planned)} /dev/shm;"
            " in a container: docker run --shm-size",
        )
    if pool.dram_max is not None and pool.dram_max - total_pool_bytes(planned) > left_bytes - reserve_bytes:
        most_bytes = total_pool_bytes(planned) + left_bytes - reserve_bytes
        remarks.refuse(
            "memory.dram-max",
            f"dram_max is {format_size(pool.dram_max)}, and this host can give the pool {format_size(most_bytes)}:"
            f" {format_size(reserve_bytes)} stay for the host ({reserve_source})",
            "lower [pool] dram_max",
        )
    left_now_bytes = inventory.memory_available_bytes - new_huge_bytes
    # Of the memory available now, at most half the host's must stay free, however large the reserve is.
    if new_huge_bytes and left_now_bytes < min(reserve_bytes, host_bytes // 2):
        remarks.refuse(
            "memory.busy-now",
            f"of {format_size(inventory.memory_available_bytes)} available now, {format_size(new_huge_bytes)} of new"
            f" hugepages would leave {format_size(max(left_now_bytes, 0))},"
            f" less than {format_size(reserve_bytes)} ({reserve_source})",
            "end what uses the memory, or lower [pool] dram",
        )


def note_low_available_memory(
    pool: PoolSettings, planned: PoolPlan, inventory: Inventory, remarks: Remarks, *, ssd_bytes: int
) -> None:
    """Adds a note if a pool without hugepages would leave the host less than its reserve of the memory available now.

    It is no refusal: the memory may be free by the start.
    """
    needed_bytes = total_pool_bytes(planned) + ssd_bytes
    available_bytes = inventory.memory_available_bytes
    reserve_bytes = host_reserve_bytes(pool, inventory.memory_total_bytes)
    if available_bytes - needed_bytes < min(reserve_bytes, inventory.memory_total_bytes // 2):
        remarks.note(
            "memory.busy-now",
            f"the pool needs {format_size(needed_bytes)} and {format_size(available_bytes)} are available now,"
            " which leaves the host too little: end what uses the memory, or lower [pool] dram",
        )


def host_reserve_bytes(pool: PoolSettings, memory_total_bytes: int) -> int:
    """Returns the memory left to the host: [pool] host_reserve, else the larger of 16 GiB and a tenth."""
    if pool.host_reserve is not None:
        return pool.host_reserve
    return max(16 * GIB, memory_total_bytes // 10)
