"""What an older MemCache cannot do, and how the plan allows for it (see docs/install.md)."""

from __future__ import annotations

from kvtierd.mmc_conf.keyspec import V1_1, V1_2, V1_3
from kvtierd.mmc_conf.rules import NO_CLIENT_ONLY_RANKS_UNTIL
from kvtierd.mmc_conf.versions import MmcVersion, resolve_version
from kvtierd.plan.hardware import series_defaults
from kvtierd.plan.model import Series
from kvtierd.plan.remarks import Remarks
from kvtierd.settings.model import MetaSettings, PoolSettings

# The first release without each limit.
_LIMITS = (
    (V1_1, "its metrics count no keys, evictions, lookups or failures"),
    (V1_2, "it has no SSD tier and no TLS for its HTTP service"),
    (V1_3, "new eviction thresholds need a restart of the MetaService"),
    (V1_3, "it does not list its ranks, so kvtierd sees only those that bring memory"),
    (
        V1_3,
        "if a rank with memory dies together with the MetaService, the whole pool may need a restart",
    ),
)


def allows_ranks_without_memory(version: str) -> bool:
    """Whether a client's file may have no memory in it, as that of an engine beside pool holders."""
    return _known(version) > NO_CLIENT_ONLY_RANKS_UNTIL


def needs_tight_ceilings(version: str, meta: MetaSettings) -> bool:
    """Whether the pool's default ceilings are only as high as the plan needs.

    Without an endpoint, each unused rank is released one by one. The constant ceilings were tried only from 1.3 on.
    """
    return meta.endpoint == "direct" or _known(version) < V1_3


def pool_settings_for(version: str, pool: PoolSettings, series: Series, remarks: Remarks) -> PoolSettings:
    """The pool's settings with a placement that this release can do. Notes its limits."""
    if limits := [text for lifted_in, text in _LIMITS if _known(version) < lifted_in]:
        remarks.note(
            "memcache.old", f"MemCache {version} has limits that {V1_3} has not: {'; '.join(limits)}"
        )
    defaults = series_defaults(series)
    protocol = defaults.protocol if pool.protocol == "auto" else pool.protocol
    if allows_ranks_without_memory(version) and (protocol != "host_shm" or _known(version) >= V1_2):
        return pool
    why = f"MemCache {version} cannot have pool holders with {protocol}, because every rank must bring memory"
    if pool.placement == "standalone":
        remarks.refuse(
            "memcache.placement", why, f'write [pool] placement = "engine", or install MemCache {V1_3}'
        )
    elif pool.placement == "auto" and defaults.placement == "standalone":
        remarks.note("memcache.placement", f"{why}: the engines hold the pool")
    return pool.model_copy(update={"placement": "engine"})


def _known(version: str) -> MmcVersion:
    """A missing or unknown version is refused elsewhere."""
    return resolve_version(version, assume=str(V1_3))
