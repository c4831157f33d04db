"""Derives a trial's settings from the node's, and has the planner plan them. Pure.

The trial's pool is standalone, with its own directories and ports. Each engine keeps its image, user, cards and
environment, but runs ``run_ranks.py`` in place of the model.
"""

import dataclasses
import math
import re
from collections.abc import Mapping, Sequence
from typing import Final, Literal, cast

from kvtierd.base.wording import unit_name
from kvtierd.plan.engine import EngineContext, EngineDriver, EngineLaunch
from kvtierd.plan.environment import merge_env
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.memcache_units import EMULATED_JOIN_SECONDS, JOIN_SECONDS
from kvtierd.plan.model import LogProbe, NodePlan, Readiness, StopPolicy, UnitSpec
from kvtierd.plan.network.addresses import reachable_address
from kvtierd.plan.planner import make_plan
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.plan.units import (
    CONTAINER_STOP_SECONDS,
    SHARED_MEMORY,
    allocation_seconds,
)
from kvtierd.quantities import MIB
from kvtierd.settings import ClusterSettings, EngineSettings, PoolSettings, Settings
from kvtierd.settings.model import PathsSettings
from kvtierd.settings.section import RunnerSettings

Route = Literal["direct", "relay"]

SMALL_RANK_BYTES: Final = 32 * MIB  # or the protocol's alignment, if that is more
PORT_SETTINGS: Final = (
    "port",
    "config_store_port",
    "metrics_port",
    "backend_port",
    "backend_config_store_port",
)
_FIRST_LINK_PORT: Final = 17000
_DRIVER: Final = "trial"
# MemCache's conf keys that reach beyond a private pool: disks, subscribers of events, its own election, other stores.
_OUTWARD_CONF_KEY: Final = re.compile(r"ubs_?io|\.storage\.|\.rewarm\.|\.kv_events\.|\.ha\.|_url_domain$")


def derive_paths(paths: PathsSettings) -> PathsSettings:
    """Returns the trial's directories, which lie in the node's."""
    state = f"{paths.state}/trial"
    return PathsSettings(state=state, runtime=f"{paths.runtime}/trial", logs=f"{state}/logs")


def locate_rank_script(settings: Settings) -> str:
    """Returns the place for the copy of ``run_ranks.py``: beside MemCache's files, which every container has."""
    return f"{settings.paths.state}/conf/run_ranks.py"


def derive_settings(
    settings: Settings,
    plan: NodePlan,
    inventory: Inventory,
    ports: Sequence[int],
    *,
    route: Route,
    full: bool,
) -> Settings:
    """Returns the settings of one trial pool. ``ports`` are free ones, one for each of ``PORT_SETTINGS``.

    Cluster, gateway, SSDs, TLS and engines outside the pool are dropped. ``full`` keeps the planned size.
    """
    engines = _derive_engines(settings, plan)
    rdma_address = settings.node.rdma_address or reachable_address(settings, plan.node)
    node = {"name": plan.node, "series": plan.series, "rdma_address": rdma_address}
    meta = {
        **dict(zip(PORT_SETTINGS, ports, strict=True)),
        "hcom_port": _find_link_ports(plan, inventory),
        "endpoint": route,
        "tls": False,
        "conf": _without_outward_conf_keys(settings.meta.conf),
        "local_conf": _without_outward_conf_keys(settings.meta.local_conf),
    }
    return Settings(
        node=settings.node.model_copy(update=node),
        paths=derive_paths(settings.paths),
        pool=_derive_pool(settings.pool, plan, engines, full=full),
        meta=settings.meta.model_copy(update=meta),
        cluster=ClusterSettings(),
        engine=engines,
    )


def list_untried(settings: Settings, plan: NodePlan, *, full: bool) -> list[str]:
    """Names the parts of the node's plan that a trial leaves out."""
    applies = {
        "the planned size (--full tries it)": not full,
        "the engines' connectors and copies from HBM (kvtierctl verify tries them)": True,
        "other hosts": settings.cluster.mode != "standalone",
        "the SSD tier": bool(settings.pool.ssd),
        "MemCache's TLS": settings.meta.tls,
    }
    untried = [part for part, is_untried in applies.items() if is_untried]
    return untried + [f"engine {name}, which the plan leaves out" for name in plan.left_out]


def plan_trial(
    settings: Settings, inventory: Inventory, toolchain: Toolchain, node_plan: NodePlan
) -> NodePlan:
    """Plans the result of ``derive_settings``. The units are in the order of their start.

    ``node_plan`` serves as the planner's ``earlier`` plan. Refusals are not raised.
    """
    # The planner calls no other member of a driver whose engine serves no HTTP.
    driver = cast("EngineDriver", _RankDriver(settings))
    plan = make_plan(settings, inventory, {_DRIVER: driver}, toolchain, earlier=node_plan)
    units = sorted(plan.units, key=lambda unit: unit.kind != "meta")
    return plan.model_copy(update={"units": tuple(units)})


def with_trial_name(unit: UnitSpec) -> UnitSpec:
    """Returns the unit as ``kvtier-trial-NAME``, so that its service and container block no start by a daemon."""
    trial_id = f"kvtier-trial-{unit_name(unit.id)}"
    argv = tuple(trial_id if word == unit.id else word for word in unit.argv)
    return unit.model_copy(update={"id": trial_id, "argv": argv})


def count_ranks(engine: EngineSettings | UnitSpec) -> int:
    """Returns the number of the engine's devices, and at least 1."""
    return len(engine.devices) or 1


def _derive_engines(settings: Settings, plan: NodePlan) -> tuple[EngineSettings, ...]:
    """Returns the engines that use the pool, or else one stand-in client, with the trial's driver and no model."""
    names = {unit.name for unit in plan.units if unit.uses_pool}
    engines = [engine for engine in settings.engine if engine.name in names] or [_make_client(settings, plan)]
    without_model: dict[str, object] = {
        "model": "",
        "args": {},
        "weights_id": None,
        "ready_within": None,
        "l3_switch": False,
    }
    changes = {**without_model, "plugin": _DRIVER, "nodes": ()}
    return tuple(engine.model_copy(update=changes) for engine in engines)


def _make_client(settings: Settings, plan: NodePlan) -> EngineSettings:
    """Returns an engine that runs where the holders do, for a node without one that uses the pool."""
    meta = settings.meta
    runner = meta.model_dump(include={*RunnerSettings.model_fields, "user", "env"})
    if meta.runner == "docker" and not plan.emulated:
        runner["mounts"] = (f"{SHARED_MEMORY}:{SHARED_MEMORY}", *meta.mounts)
    devices = () if plan.emulated or not plan.dies else (plan.dies - 1,)  # holders take the first dies
    return EngineSettings(**runner, name="client", plugin=_DRIVER, devices=devices)


def _derive_pool(
    pool: PoolSettings, plan: NodePlan, engines: Sequence[EngineSettings], *, full: bool
) -> PoolSettings:
    """Returns the trial's ``[pool]``: small ranks unless ``full``, no SSDs, and the planned ceilings."""
    planned = plan.pool
    providers = pool.holders if planned.placement == "standalone" else sum(map(count_ranks, engines))
    small_rank_bytes = min(max(SMALL_RANK_BYTES, planned.alignment_bytes), planned.dram_bytes_per_provider)
    small_bytes = providers * small_rank_bytes
    dram_bytes = max(small_bytes, planned.capacity_bytes) if full else small_bytes
    hugepages = pool.hugepages
    if isinstance(hugepages, int) and not full:
        hugepages = min(hugepages, math.ceil((dram_bytes + pool.headroom) / plan.hugepages.page_size_bytes))
    changes = {
        "dram": dram_bytes,
        "dram_max": None,
        "ssd": (),
        "hugepages": hugepages,
        # The ceilings decide how much address space each rank maps, so they stay as planned.
        "world_size": planned.world_size,
        "max_rank_dram": planned.max_rank_bytes or None,
    }
    return pool.model_copy(update=changes)


def _without_outward_conf_keys(conf: Mapping[str, str]) -> dict[str, str]:
    return {key: value for key, value in conf.items() if not _OUTWARD_CONF_KEY.search(key)}


def _find_link_ports(plan: NodePlan, inventory: Inventory) -> int:
    """Returns the first port of a range for the ranks that neither the node's plan nor a process uses."""
    taken = {use.port for use in plan.ports} | {owner.port for owner in inventory.ports_in_use}
    first_port = _FIRST_LINK_PORT
    for port in sorted(taken):
        if first_port <= port < first_port + plan.pool.world_size:
            first_port = port + 1
    return first_port


def _block_key_per_rank(engine: EngineSettings) -> list[str]:
    return [f"trial-{engine.name}-{rank}" for rank in range(count_ranks(engine))]


@dataclasses.dataclass(frozen=True, slots=True)
class _RankDriver:
    """An engine driver that launches ``run_ranks.py``."""

    settings: Settings
    package: None = None
    default_port: int = 0

    def launch(self, context: EngineContext) -> EngineLaunch:
        engines = self.settings.engine
        position = [engine.name for engine in engines].index(context.name)
        own_keys = _block_key_per_rank(engines[position])
        earlier_keys = [key for engine in engines[:position] for key in _block_key_per_rank(engine)]
        env = merge_env(context.memcache_env, context.env)
        env["MMC_LOCAL_CONFIG_PATH"] = context.local_conf_path
        if context.devices:
            env["ASCEND_RT_VISIBLE_DEVICES"] = ",".join(map(str, context.devices))
        pool = self.settings.pool
        join_seconds = EMULATED_JOIN_SECONDS if context.series == "emulated" else JOIN_SECONDS
        script = locate_rank_script(self.settings)
        return EngineLaunch(
            argv=(context.python, script, "--write", *own_keys, "--read", *earlier_keys),
            env=env,
            serves_http=False,
            clients=len(own_keys),
            readiness=Readiness(
                probes=(LogProbe(contains="kvtierd-trial passed"),),
                deadline_seconds=pool.ready_within or join_seconds + allocation_seconds(pool.dram),
            ),
            stop=StopPolicy(timeout_seconds=CONTAINER_STOP_SECONDS),
        )

    def metrics_url(self, _context: EngineContext) -> None:
        return None
