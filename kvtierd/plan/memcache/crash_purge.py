"""Decides whether a node's settings let the pool keep its blocks through a crash of the MetaService."""

from __future__ import annotations

from collections.abc import Iterable

from kvtierd.mmc_conf.versions import GATED_VERSIONS
from kvtierd.plan.model import NodePlan, Note
from kvtierd.settings import Settings


def why_no_gate(settings: Settings, memcache_version: str) -> str | None:
    """Returns why the reuse gate is off (no endpoint, the setting, an untested MemCache), or ``None`` if on."""
    if settings.meta.endpoint != "relay":
        return "the reuse gate needs the endpoint"
    if not settings.pool.reuse_gate:
        return "[pool] reuse_gate is false"
    if memcache_version not in GATED_VERSIONS:
        return _describe_untested(memcache_version)
    return None


def why_crash_purges(settings: Settings, plan: NodePlan) -> str | None:
    """Returns why an unclean end of the MetaService purges the pool; ``None`` if this node does not demand that.

    The pool is purged where the reuse gate is off or untested with an engine's MemCache, and where
    [pool] purge_on_unclean is written as true.
    """
    is_written = "purge_on_unclean" in settings.pool.model_fields_set
    if is_written and settings.pool.purge_on_unclean:
        return "[pool] purge_on_unclean is true"
    if why := why_no_gate(settings, plan.memcache_version):
        return why
    if plan.untested_memcache_versions:
        return _describe_untested(f"the engines' {', '.join(plan.untested_memcache_versions)}")
    return None


def with_crash_note(plan: NodePlan, settings: Settings) -> NodePlan:
    """Returns the plan, with a note if a crash of its MetaService purges the pool."""
    why = why_crash_purges(settings, plan) if plan.memcache_version else None
    if why is None:
        return plan
    note = Note(code="pool.crash-purges", message=f"a crash of the MetaService empties the pool: {why}")
    return plan.model_copy(update={"notes": (*plan.notes, note)})


def find_untested_versions(settings: Settings, engines_versions: Iterable[str | None]) -> tuple[str, ...]:
    """Returns those of the engines' MemCache versions with which the reuse gate is not tested.

    A written [meta] version stands for the engines too: that is how an operator admits a release.
    """
    if settings.meta.version:
        return ()
    return tuple(sorted(set(filter(None, engines_versions)) - GATED_VERSIONS))


def _describe_untested(versions: str) -> str:
    return f"the reuse gate is tested with MemCache {', '.join(sorted(GATED_VERSIONS))}, not with {versions}"
