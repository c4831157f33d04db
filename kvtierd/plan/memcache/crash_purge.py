"""Decides whether a node has the reuse gate, and whether its pool keeps its blocks through a crash of the MetaService."""

from collections.abc import Iterable

from kvtierd.mmc_conf.versions import GATED_VERSIONS
from kvtierd.plan.model import NodePlan, Note
from kvtierd.settings import Settings

UNKNOWN_VERSION = "unknown"  # of a MetaService whose installation cannot be asked


def why_no_gate(settings: Settings, *memcache_versions: str) -> str | None:
    """Returns why the reuse gate is off (no endpoint, the setting, an untested MemCache), or ``None`` if on.

    ``memcache_versions`` are those of the MetaService and of the pool's engines.
    """
    if settings.meta.endpoint != "relay":
        return "the reuse gate needs the endpoint"
    if not settings.pool.reuse_gate:
        return "[pool] reuse_gate is false"
    untested = sorted(set(memcache_versions) - GATED_VERSIONS - set(settings.pool.admitted_memcache))
    if not untested:
        return None
    tested = f"the reuse gate is tested with MemCache {', '.join(sorted(GATED_VERSIONS))}"
    if UNKNOWN_VERSION in untested:
        return f"{tested}, and the MetaService's version cannot be asked"
    return f"{tested}, not with {', '.join(untested)}"


def memcache_versions_in(plan: NodePlan) -> tuple[str, ...]:
    """Returns the versions that decide on the plan's reuse gate."""
    return (plan.memcache_version, *plan.untested_memcache_versions)


def why_crash_purges(settings: Settings, plan: NodePlan) -> str | None:
    """Returns why an unclean end of the MetaService purges the pool; ``None`` if this node does not demand that.

    The pool is purged where the reuse gate is off, and where [pool] purge_on_unclean is written as true.
    """
    is_written = "purge_on_unclean" in settings.pool.model_fields_set
    if is_written and settings.pool.purge_on_unclean:
        return "[pool] purge_on_unclean is true"
    return why_no_gate(settings, *memcache_versions_in(plan))


def with_crash_note(plan: NodePlan, settings: Settings) -> NodePlan:
    """Returns the plan, with a note if a crash of its MetaService purges the pool."""
    why = why_crash_purges(settings, plan) if plan.memcache_version else None
    if why is None:
        return plan
    note = Note(code="pool.crash-purges", message=f"a crash of the MetaService empties the pool: {why}")
    return plan.model_copy(update={"notes": (*plan.notes, note)})


def find_untested_versions(
    settings: Settings, installed_version: str, engines_versions: Iterable[str | None]
) -> tuple[str, ...]:
    """Returns those of the engines' MemCache versions with which the reuse gate is not tested.

    Without the MetaService's ``installed_version``, ``UNKNOWN_VERSION`` is among them. [meta] version only chooses the
    keys, so it stands in for the installed version only if the operator has admitted it too.
    """
    untested = set(filter(None, engines_versions)) - GATED_VERSIONS
    if not installed_version and settings.meta.version not in settings.pool.admitted_memcache:
        untested.add(UNKNOWN_VERSION)
    return tuple(sorted(untested))
