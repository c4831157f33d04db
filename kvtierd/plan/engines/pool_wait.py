"""How long an engine waits for its pool, and how it starts without it."""

from collections.abc import Sequence
from typing import Final, Literal

from kvtierd.plan.changes.digest import with_files_digest
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.engines.pool_options import argv_without_pool, driver_options
from kvtierd.plan.model import FileSpec, NodePlan, UnitSpec
from kvtierd.plan.units import allocation_seconds
from kvtierd.settings import Settings

WAIT_SECONDS: Final = 120.0
WITHOUT_POOL: Final = "started without the pool"
"""Begins the reason of an engine that is degraded for this."""

AfterWait = Literal["start", "join", "restart", "wait"]


def pool_wait_seconds(settings: Settings, plan: NodePlan) -> float:
    """Returns [pool] engine_wait, else ``WAIT_SECONDS`` plus the time for a holder's memory and SSDs."""
    if settings.pool.engine_wait is not None:
        return settings.pool.engine_wait
    has_holders = plan.pool.placement == "standalone" and not plan.emulated
    memory_seconds = allocation_seconds(plan.pool.dram_bytes_per_provider) if has_holders else 0
    return WAIT_SECONDS + memory_seconds + (plan.ssd.start_seconds if plan.ssd else 0.0)


def action_after_wait(
    spec: UnitSpec, settings: Settings, driver: EngineDriver | None, *, endpoint: bool
) -> AfterWait:
    """Returns what an engine does when it has waited for the pool in vain.

    "start": it has no L3. "join": it starts as planned and joins later; only an endpoint keeps it from taking a
    survivor's rank. "restart": it starts with L3 off and needs a restart. "wait": it cannot do without the pool.
    """
    if not spec.uses_pool:
        return "start"
    nodes = spanned_nodes(spec, settings, driver)
    if not nodes and endpoint and getattr(driver, "joins_in_background", False):
        return "join"
    return "wait" if why_needs_pool(spec, settings, driver) else "restart"


def why_needs_pool(spec: UnitSpec, settings: Settings, driver: EngineDriver | None) -> str:
    """Returns why the engine cannot be started with L3 off; "" if it can."""
    # An engine on one host has no spanned nodes. Exactly one means that it spans hosts and the others are unknown.
    if len(spanned_nodes(spec, settings, driver)) == 1:
        return "its other parts must agree, and are not in the nodes of its [[engine]]"
    return "its plugin cannot turn L3 off" if argv_without_pool(spec.argv, driver) == spec.argv else ""


def spanned_nodes(spec: UnitSpec, settings: Settings, driver: EngineDriver | None) -> tuple[str, ...]:
    """Returns the known nodes of a multi-host engine, its head first; empty for any other engine.

    An engine that names no nodes gets those of the cluster, or ``("",)`` without a cluster.
    """
    if driver_options(driver, "multi_host_options").isdisjoint(spec.argv):
        return ()
    engine_nodes = next((engine.nodes for engine in settings.engine if engine.name == spec.name), ())
    # Without a cluster, "" stands for this node: the result must not be empty for a multi-host engine.
    return engine_nodes or tuple(peer.name for peer in settings.cluster.nodes) or ("",)


def without_pool(spec: UnitSpec, driver: EngineDriver | None, files: Sequence[FileSpec] = ()) -> UnitSpec:
    """Returns the engine's unit with L3 off. Its digest ignores MemCache's configuration, the first of its files."""
    argv = argv_without_pool(spec.argv, driver)
    fixed = {"l3_attach": (), "l3_detach": (), "l3_fixed": f"it {WITHOUT_POOL}"}
    talk = spec.talk and spec.talk.model_copy(update=fixed)
    off = spec.model_copy(update={"argv": argv, "talk": talk, "uses_pool": False, "awaits_pool": True})
    # launch.engine_unit puts MemCache's file first. The version ("") matters only for the MetaService's digest.
    return with_files_digest(off, [file for file in files if file.path in spec.files[1:]], "", None)
