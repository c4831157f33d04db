"""Decides whether a node's settings let the pool keep its blocks through a crash of the MetaService."""

from __future__ import annotations

from kvtierd.mmc_conf.versions import GATED_VERSIONS
from kvtierd.settings import Settings


def why_no_gate(settings: Settings, memcache_version: str) -> str | None:
    """Returns why the reuse gate is off (no endpoint, the setting, an untested MemCache), or ``None`` if on."""
    if settings.meta.endpoint != "relay":
        return "the reuse gate needs the endpoint"
    if not settings.pool.reuse_gate:
        return "[pool] reuse_gate is false"
    if memcache_version not in GATED_VERSIONS:
        return f"the reuse gate is tested with MemCache {', '.join(sorted(GATED_VERSIONS))}, not with {memcache_version}"
    return None


def why_crash_purges(settings: Settings, memcache_version: str) -> str | None:
    """Returns why an unclean end of the MetaService purges the pool; ``None`` if this node does not demand that.

    The pool is purged where the reuse gate is off, and where [pool] purge_on_unclean is written as true.
    """
    is_written = "purge_on_unclean" in settings.pool.model_fields_set
    if is_written and settings.pool.purge_on_unclean:
        return "[pool] purge_on_unclean is true"
    return why_no_gate(settings, memcache_version)
