"""Refuses the combinations of versions with which the real MemCache has been seen to fail.

An engine can serve without ever joining the pool. So only a change that brings such a combination to a host is refused.
Where the host has run with it, the refusal becomes a note, and later plans remember that: a rollback must stay possible.
"""

from collections.abc import Iterator
from typing import Final, NamedTuple

from kvtierd.mmc_conf.versions import format_pip_requirements
from kvtierd.plan.engines.context import engine_install
from kvtierd.plan.inventory import MemcacheInstall
from kvtierd.plan.memcache.minimums import (
    ALLOCATING_DRIVER,
    MIN_DRIVER,
    is_version_below,
    predates_allocating_driver,
)
from kvtierd.plan.model import NodePlan, Note, Refusal
from kvtierd.plan.node_context import NodeContext
from kvtierd.plan.pool.memory import FABRIC_PROTOCOL
from kvtierd.plan.units import engine_id
from kvtierd.settings import EngineSettings

OLD_DRIVER: Final = "memcache.old-driver"
UNEQUAL_VERSIONS: Final = "memcache.unequal-versions"
CODES: Final = frozenset({OLD_DRIVER, UNEQUAL_VERSIONS})
MAX_TOLERATED: Final = 16


class _FailingCombination(NamedTuple):
    """A combination of versions that fails or may fail.

    ``refusal.message`` identifies it, and so names no engine: a renamed engine or a replica brings nothing new.
    Stored plans have it in ``tolerated_failures``, so rewording it takes a migration.
    """

    refusal: Refusal
    is_sure_to_fail: bool
    is_in_earlier_plan: bool


def with_known_failures(plan: NodePlan, node: NodeContext) -> NodePlan:
    """Returns the plan with a refusal for each new, surely failing combination, and a note for the others.

    The plan is complete, and so stays usable if the refusals are withdrawn.
    """
    tolerated = node.earlier.tolerated_failures if node.earlier else ()
    combinations = [*_find_old_driver(plan, node), *_find_unequal_versions(plan, node)]
    refusals = dict.fromkeys(found.refusal for found in combinations if found.is_sure_to_fail)
    notes = dict.fromkeys(_as_note(found.refusal) for found in combinations if not found.is_sure_to_fail)
    plan = plan.model_copy(
        update={
            "refusals": (*plan.refusals, *refusals),
            "notes": (*plan.notes, *notes),
            "tolerated_failures": tolerated,
        }
    )
    familiar = {*tolerated, *(found.refusal.message for found in combinations if found.is_in_earlier_plan)}
    return _tolerate_refusals(plan, [refusal for refusal in refusals if refusal.message in familiar])


def tolerate_known_failures(plan: NodePlan) -> NodePlan:
    """Returns the plan with this module's refusals turned into notes, for settings that are in force anyway."""
    return _tolerate_refusals(plan, [refusal for refusal in plan.refusals if refusal.code in CODES])


def _tolerate_refusals(plan: NodePlan, refusals: list[Refusal]) -> NodePlan:
    """Returns the plan with these refusals turned into notes and listed in ``tolerated_failures``."""
    if not refusals:
        return plan
    tolerated = dict.fromkeys((*(refusal.message for refusal in refusals), *plan.tolerated_failures))
    return plan.model_copy(
        update={
            "refusals": tuple(refusal for refusal in plan.refusals if refusal not in refusals),
            "notes": (*plan.notes, *map(_as_note, refusals)),
            "tolerated_failures": tuple(tolerated)[:MAX_TOLERATED],
        }
    )


def _as_note(refusal: Refusal) -> Note:
    return Note(code=refusal.code, message=f"{refusal.message}; {refusal.hint}")


def _find_old_driver(plan: NodePlan, node: NodeContext) -> Iterator[_FailingCombination]:
    """Yields a combination if a real pool uses device_sdma and the host's driver is too old for that.

    The combination is sure to fail only with MemCache 1.3.0.
    """
    ascend = node.inventory.ascend
    if plan.emulated or plan.pool.protocol != FABRIC_PROTOCOL or not predates_allocating_driver(ascend):
        return
    version = node.running_version
    refusal = Refusal(
        code=OLD_DRIVER,
        message=f"MemCache {version} needs driver 25.5.0 ({ALLOCATING_DRIVER}) for device_sdma, and this host has"
        f" {ascend.driver_version or 'an older one'} ({ascend.driver_inner_version})",
        hint=f'install driver {MIN_DRIVER} or later, or write [pool] protocol = "device_rdma"',
    )
    had_protocol = node.earlier is not None and node.earlier.pool.protocol == FABRIC_PROTOCOL
    yield _FailingCombination(refusal, is_sure_to_fail=version == "1.3.0", is_in_earlier_plan=had_protocol)


def _find_unequal_versions(plan: NodePlan, node: NodeContext) -> Iterator[_FailingCombination]:
    """Yields a combination for each engine in the pool whose minor MemCache version is not the MetaService's.

    Only an engine that certainly has 1.2.0 with a MetaService of 1.3.0 is sure to fail. An unknown version yields
    nothing.
    """
    meta_version = node.running_version
    for engine in node.engines:
        unit = plan.unit(engine_id(engine.name))
        install = engine_install(node, engine)
        if unit is None or not unit.uses_pool or install is None:
            continue
        version = install.memcache_version
        if not version or not meta_version or version.split(".")[:2] == meta_version.split(".")[:2]:
            continue
        is_sure = (version, meta_version) == ("1.2.0", "1.3.0") and _are_versions_certain(node, engine)
        place = engine.image or install.python or ""
        refusal = Refusal(
            code=UNEQUAL_VERSIONS,
            message=f"engines in {place} have MemCache {version} and this node's MetaService has {meta_version}, so"
            f" they {'cannot' if is_sure else 'probably cannot'} join its pool",
            hint=_advise_equal_versions(node, engine, install),
        )
        yield _FailingCombination(
            refusal, is_sure, _had_client_in(node.earlier, place, plan.memcache_version)
        )


def _advise_equal_versions(node: NodeContext, engine: EngineSettings, install: MemcacheInstall) -> str:
    """Returns how to give the engine the MetaService's MemCache, or first the reverse if the engine's is newer."""
    meta_version = node.running_version
    pip = f"{install.python} -m pip install {format_pip_requirements(meta_version)}"
    replace = (
        f"build an image with the lines FROM {engine.image} and RUN {pip}" if engine.image else f"run {pip}"
    )
    is_engine_newer = is_version_below(meta_version, install.memcache_version or "")
    meta_must_run_on_host = node.settings.cluster.mode in {"lease", "etcd"}
    if not is_engine_newer or (engine.image and meta_must_run_on_host):
        return replace
    setting = (
        f'runner = "docker" and image = "{engine.image}"' if engine.image else f'python = "{install.python}"'
    )
    return f"give the MetaService the engines' MemCache with [meta] {setting}; or {replace}"


def _are_versions_certain(node: NodeContext, engine: EngineSettings) -> bool:
    """Returns whether the engine and its MetaService will surely run the MemCache versions that were found.

    False if another node is the static master, or if either unit sets PYTHONPATH or has an image that could not be
    asked.
    """
    follows_other_master = node.settings.cluster.mode == "static" and node.master != node.name
    units = (engine, node.settings.meta)
    may_import_another = any("PYTHONPATH" in unit.env for unit in units)
    has_old_answer = any(unit.image and node.resolve_start_environment(unit).problem for unit in units)
    return not (follows_other_master or may_import_another or has_old_answer)


def _had_client_in(earlier: NodePlan | None, place: str, meta_version: str) -> bool:
    """Returns whether the earlier plan has this MemCache version and a client in this image or interpreter."""
    if earlier is None or earlier.memcache_version != meta_version:
        return False
    return any(unit.uses_pool and place in unit.argv for unit in earlier.units)
