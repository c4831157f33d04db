"""Plans the SSD tier: which pool holder owns which disk, and what UBS IO, MemCache's disk engine, needs."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from kvtierd.errors import HostError
from kvtierd.mmc_conf.keyspec import V1_2, V1_3
from kvtierd.mmc_conf.versions import resolve_version
from kvtierd.plan.inventory import Disk
from kvtierd.plan.model import PoolPlan, Refusal, SsdDisk, SsdPlan
from kvtierd.plan.pool.disks import why_not_usable
from kvtierd.plan.units import pool_id
from kvtierd.quantities import GIB, MIB, format_size
from kvtierd.settings import Settings

if TYPE_CHECKING:
    from kvtierd.plan.node_context import NodeContext

# Measured with MemCache 1.3.0 and rounded up.
OVERHEAD_MEMORY_BYTES = 512 * MIB
START_SECONDS_PER_GIB = 12.0  # UBS IO touches all of its memory
RESERVED_DISK_BYTES = 384 * MIB
DISK_EVICT_PERCENT = 90
MIN_DISK_BYTES = GIB


def plan_ssd(node: NodeContext, pool: PoolPlan, holders: Sequence[str]) -> SsdPlan | None:
    """Assigns the disks to the configured holders in turn. A disk that is refused is also planned as off.

    Returns ``None``, with a refusal, if this node cannot have an SSD tier.

    Args:
        node: The planning pass.
        pool: This node's pool.
        holders: The unit ids of all its holders, also added ones; used only for a note on those without a disk.
    """
    if problem := _why_not_supported(node, pool):
        node.remarks.refusals.append(problem)
        return None
    settings = node.settings.pool
    disks: list[SsdDisk] = []
    for index, name in enumerate(settings.ssd):
        # plan_pool makes providers at least 1.
        disks.append(_plan_disk(node, name, pool_id(index % pool.providers), disks))
    owners = {disk.unit for disk in disks if not disk.off}
    if not owners:
        return SsdPlan(disks=tuple(disks))
    if others := [holder for holder in holders if holder not in owners]:
        node.remarks.note(
            "ssd.holder-without-disk",
            f"no SSD for {', '.join(others)}: blocks evicted there are lost, and reads from the other holders' SSDs"
            " miss more often. Give each holder a disk or a partition",
        )
    for owner in sorted(owners):
        space_bytes = sum(disk.usable_bytes for disk in disks if disk.unit == owner)
        if space_bytes <= pool.dram_bytes_per_provider:
            node.remarks.note(
                "ssd.smaller-than-dram",
                f"{owner} has {format_size(space_bytes)} of SSD for {format_size(pool.dram_bytes_per_provider)} of"
                " DRAM: every block is written to both, so only a larger SSD adds hits",
            )
    return SsdPlan(
        disks=tuple(disks),
        memory_bytes=len(owners) * (settings.ssd_memory + OVERHEAD_MEMORY_BYTES),
        start_seconds=settings.ssd_memory / GIB * START_SECONDS_PER_GIB,
    )


def ssd_owner_conf_keys(settings: Settings, paths: Sequence[str], version: str) -> dict[str, str]:
    """Returns the conf keys of a holder that owns these disks, including those of ``[meta] local_conf``."""
    defaults = {"ubsio.data.crc.enable": "true"}  # without it, a damaged block is returned as a hit
    if resolve_version(version) >= V1_3:
        defaults["ubsio.log.path"] = f"{settings.paths.logs}/memcache"
    return {**defaults, **settings.meta.local_conf, **_fixed_conf_keys(settings, paths)}


def _fixed_conf_keys(settings: Settings, paths: Sequence[str]) -> dict[str, str]:
    """Returns the SSD tier's conf keys that the operator may not override, with their values."""
    return {
        "ock.mmc.local_service.storage.enabled": "true",
        "ubsio.disk.path": ":".join(paths),
        "ubsio.mem.size_in_gb": str(settings.pool.ssd_memory // GIB),
        "ubsio.standalone.device_count": "1",  # processes that share these disks
        "ubsio.standalone.force_new_disk": "true",  # the holder may have missed a purge while it was down
    }


def _why_not_supported(node: NodeContext, pool: PoolPlan) -> Refusal | None:
    """Returns a refusal if the version, placement, endpoint or ``local_conf`` rules out SSDs, else ``None``."""
    if node.version and resolve_version(node.version, assume=str(V1_3)) < V1_2:
        return Refusal(
            code="ssd.version",
            message=f"[pool] ssd needs MemCache 1.2 or later, and this is {node.version}",
            hint="upgrade memcache-hybrid and memfabric-hybrid on every node, or remove [pool] ssd",
        )
    if pool.placement != "standalone":
        return Refusal(
            code="ssd.needs-holder",
            message="[pool] ssd needs a pool holder to own each disk, but here the engines hold the pool",
            hint='write [pool] placement = "standalone", which vllm-ascend supports only on A3; or, to let the engines'
            " share the disks unchecked, replace [pool] ssd by the keys for [meta] local_conf in ssd.md",
        )
    if node.settings.meta.endpoint == "direct":
        return Refusal(
            code="ssd.needs-endpoint",
            message='[pool] ssd is unsafe with [meta] endpoint = "direct": nothing holds writes back during a purge,'
            " so a block on its way to a disk would survive it and be read in place of a newer value",
            hint='write [meta] endpoint = "relay" on every node, or remove [pool] ssd',
        )
    if both := sorted(node.settings.meta.local_conf.keys() & _fixed_conf_keys(node.settings, ())):
        return Refusal(
            code="ssd.set-twice",
            message=f"[pool] ssd and [meta] local_conf both set {', '.join(both)}",
            hint="remove these keys from local_conf; UBS IO's memory is [pool] ssd_memory",
        )
    return None


def _plan_disk(node: NodeContext, name: str, unit: str, earlier: Sequence[SsdDisk]) -> SsdDisk:
    """Returns the disk as owned by ``unit``, or as off if the adjustments say so or the disk is refused.

    A fault adds a refusal, but only a note if the disk is off already or only root can check it.
    """
    disk = node.inventory.disk(name)
    size_bytes = disk.size_bytes or 0
    off = node.adjustments.ssd_off.get(name, "")
    error = _why_not_suitable(disk, earlier) or why_not_usable(disk)
    if error is not None and error.stable_code == "ssd.needs-root":
        node.remarks.note(error.stable_code, error.message)  # the daemon checks before each start
    elif error is not None and off:
        # The pool already runs without this disk, so its fault must not block the plan.
        node.remarks.note(error.stable_code, f"{error.message}; {error.hint}")
    elif error is not None:
        off = error.message
        node.remarks.refuse(error.stable_code, error.message, error.hint)
    return SsdDisk(
        name=name,
        path=disk.path or "",
        identity=disk.identity or "",
        size_bytes=size_bytes,
        usable_bytes=max(0, size_bytes * DISK_EVICT_PERCENT // 100 - RESERVED_DISK_BYTES),
        unit="" if off else unit,
        off=off,
    )


def _why_not_suitable(disk: Disk, earlier: Sequence[SsdDisk]) -> HostError | None:
    """Returns an error if the disk is one of ``earlier`` again or is too small, else ``None``."""
    # Two disks without an identity do not match: it is None in a Disk and "" in an SsdDisk.
    if same := next((other for other in earlier if other.identity == disk.identity), None):
        return HostError(
            f"{disk.name} is the same disk as {same.name}",
            hint="name it once in [pool] ssd",
            code="ssd.duplicate",
        )
    if disk.size_bytes and disk.size_bytes < MIN_DISK_BYTES:
        return HostError(
            f"{disk.name} has only {format_size(disk.size_bytes)}",
            hint=f"use a disk of at least {format_size(MIN_DISK_BYTES)}",
            code="ssd.too-small",
        )
    return None
