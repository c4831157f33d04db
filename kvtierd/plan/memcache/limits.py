"""What another MemCache cannot do, and how the plan allows for it (see docs/design/memcache-versions.md)."""

from kvtierd.mmc_conf.keyspec import V1_1, V1_2, V1_2_1, V1_3
from kvtierd.mmc_conf.rules import NO_CLIENT_ONLY_RANKS_UNTIL
from kvtierd.mmc_conf.versions import KNOWN_VERSIONS, MmcVersion, is_newer_than_known, resolve_version
from kvtierd.plan.hardware import series_defaults
from kvtierd.plan.model import PoolPlan, Series
from kvtierd.plan.remarks import Remarks
from kvtierd.quantities import GIB, format_size
from kvtierd.settings.model import MetaSettings, PoolSettings

# MemCache 1.0 gives every possible rank addresses for its memory, and has so many.
_ADDRESS_SPACE_1_0_BYTES = 16 * 1024 * GIB
# Above this product of the ceilings, 1.1 and 1.2 use 56-bit addresses. From 1.3 on MemCache always does.
_WIDE_ADDRESSES_ABOVE_BYTES = 32 * 1024 * GIB

# From this release on, the ranks always have a copy of their keys to give to a new MetaService.
_KEEPS_BLOCKS_FROM = V1_2_1

# The first release without each limit.
_LIMITS = (
    (V1_1, "its metrics count no keys, evictions, lookups or failures"),
    (_KEEPS_BLOCKS_FROM, "every restart of the MetaService empties the pool"),
    (V1_2, "it has no SSD tier and no TLS for its HTTP service"),
    (V1_3, "new eviction thresholds need a restart of the MetaService"),
    (V1_3, "it does not list its ranks, so kvtierd sees only those that bring memory"),
    (
        V1_3,
        "if a rank with memory dies together with the MetaService, the whole pool may need a restart",
    ),
)


def allows_ranks_without_memory(version: str) -> bool:
    """Returns whether this release accepts a client without memory, such as an engine beside pool holders."""
    return _resolve_release(version) > NO_CLIENT_ONLY_RANKS_UNTIL


def why_meta_restart_empties(version: str, *, is_purged: bool) -> str:
    """Returns why a planned restart of the MetaService loses the pool's blocks, or "" if they are kept.

    ``is_purged``: no endpoint quiesces it, and the settings have the pool purged after such a stop.
    """
    if _resolve_release(version) < _KEEPS_BLOCKS_FROM:
        return f"MemCache {version} forgets them when its MetaService restarts"
    return "the MetaService restarts with no endpoint holding requests back meanwhile" if is_purged else ""


def needs_tight_ceilings(version: str, meta: MetaSettings) -> bool:
    """Returns whether default ceilings must be only as high as the plan needs: without endpoint, or before 1.3.

    Without an endpoint, each unused rank is released one by one. The constant ceilings were tried only from 1.3 on.
    """
    return meta.endpoint == "direct" or _resolve_release(version) < V1_3


def maps_only_hugepages(version: str, pool: PoolPlan) -> bool:
    """Returns whether the pool uses a protocol of A5 and cannot fall back on the driver's memory."""
    return pool.protocol in {"device_urma", "device_uboe"} and not can_use_driver_memory(version, pool)


def can_use_driver_memory(version: str, pool: PoolPlan) -> bool:
    """Returns whether MemFabric takes the driver's memory when it finds no hugepages.

    It does only with 56-bit addresses: from 1.3 on, or with ceilings whose product is above 32 TiB.
    """
    address_space_bytes = pool.world_size * pool.ceilings.rank_bytes
    return _resolve_release(version) >= V1_3 or address_space_bytes > _WIDE_ADDRESSES_ABOVE_BYTES


def has_mfcli(version: str) -> bool:
    """Returns whether the MemFabric of this release comes with the program ``mfcli``."""
    return _resolve_release(version) >= V1_2_1


def max_world_size(version: str, pool: PoolPlan) -> int | None:
    """Returns the most ranks of this size that the release has addresses for; ``None`` without such a limit."""
    # The other protocols map their memory in another way.
    is_limited = _resolve_release(version) < V1_1 and pool.protocol in {"device_rdma", "host_rdma"}
    if not is_limited or not pool.dram_bytes_per_provider:
        return None
    return _ADDRESS_SPACE_1_0_BYTES // pool.dram_bytes_per_provider


def fit_to_address_space(
    version: str, settings: PoolSettings, pool: PoolPlan, nodes: int, remarks: Remarks
) -> PoolPlan:
    """Returns the pool with its world size lowered to ``max_world_size`` where needed.

    Adds a refusal if the pool needs more ranks, or if the settings ask for more.
    """
    most_ranks = max_world_size(version, pool)
    if most_ranks is None or pool.world_size <= most_ranks:
        return pool
    needed_ranks = (pool.providers + pool.clients) * nodes
    if needed_ranks > most_ranks:
        _refuse_address_space(version, pool, needed_ranks, "lower [pool] dram", remarks)
    elif settings.world_size is not None:
        _refuse_address_space(
            version, pool, pool.world_size, f"write [pool] world_size = {most_ranks}", remarks
        )
    return pool.model_copy(update={"world_size": most_ranks})


def check_running_world_size(version: str, pool: PoolPlan, remarks: Remarks) -> None:
    """Adds a refusal if the ranks are too large for the world size which a running pool keeps."""
    most_ranks = max_world_size(version, pool)
    if most_ranks is not None and pool.world_size > most_ranks:
        remedy = "run kvtierctl stop --all on every node, then kvtierctl apply and kvtierctl start --all"
        _refuse_address_space(version, pool, pool.world_size, remedy, remarks)


def _refuse_address_space(version: str, pool: PoolPlan, ranks: int, remedy: str, remarks: Remarks) -> None:
    """Adds the refusal that this release has too few addresses for so many ranks."""
    remarks.refuse(
        "memcache.address-space",
        f"MemCache {version} has addresses for {format_size(_ADDRESS_SPACE_1_0_BYTES)}, which is less than {ranks} ranks"
        f" of {format_size(pool.dram_bytes_per_provider)}",
        f"{remedy}; or install MemCache {V1_3}",
    )


def fit_settings_to_release(
    version: str, pool: PoolSettings, series: Series, remarks: Remarks
) -> PoolSettings:
    """Returns the pool's settings with a placement that this release supports, and notes the release's limits.

    Holders over host_shm with MemCache 1.2.0 stay, with a note, although engines cannot join them.

    Adds a refusal if the settings demand pool holders and the release cannot have them.
    """
    if limits := [text for lifted_in, text in _LIMITS if _resolve_release(version) < lifted_in]:
        remarks.note(
            "memcache.old", f"MemCache {version} has limits that {V1_3} has not: {'; '.join(limits)}"
        )
    defaults = series_defaults(series)
    protocol = defaults.protocol if pool.protocol == "auto" else pool.protocol
    if allows_ranks_without_memory(version) and (protocol != "host_shm" or _resolve_release(version) >= V1_2):
        placement = defaults.placement if pool.placement == "auto" else pool.placement
        if placement == "standalone" and protocol == "host_shm" and _resolve_release(version) < V1_2_1:
            # Only a note: releases have planned this, and their engines may serve without the pool.
            remarks.note(
                "memcache.placement",
                f"with MemCache {version} and host_shm, engines cannot join the pool of a holder, because every rank must"
                f' bring memory: write [pool] placement = "engine", or install MemCache {V1_3}',
            )
        return pool
    why = f"MemCache {version} cannot have pool holders with {protocol}, because every rank must bring memory"
    if pool.placement == "standalone":
        remarks.refuse(
            "memcache.placement", why, f'write [pool] placement = "engine", or install MemCache {V1_3}'
        )
    elif pool.placement == "auto" and defaults.placement == "standalone":
        remarks.note("memcache.placement", f"{why}: the engines hold the pool")
    return pool.model_copy(update={"placement": "engine"})


def note_newer_release(running_version: str, keys_version: str, remarks: Remarks) -> None:
    """Adds a note if the MetaService's MemCache is newer than all that kvtierd has run with."""
    if is_newer_than_known(running_version):
        remarks.note(
            "memcache.new",
            f"MemCache {running_version} is untested: kvtierd has run with releases up to {KNOWN_VERSIONS[-1]},"
            f" and writes the keys of {_resolve_release(keys_version)}. Run kvtierctl trial, and kvtierctl verify after"
            " the first start",
        )


def _resolve_release(version: str) -> MmcVersion:
    """Returns the release of this version, or 1.3 if it is missing or too old, which is refused elsewhere."""
    return resolve_version(version, assume=str(V1_3))
