"""Computes a node's plan from settings and inventory. Pure: the same inputs give the same plan on any machine."""

import functools
from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet

from kvtierd.plan.adjustments import NO_ADJUSTMENTS, Adjustments, engine_shares, fit_added_holders
from kvtierd.plan.changes.digest import with_files_digest
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.engines.context import build_engine_context, engine_install
from kvtierd.plan.engines.environment import with_environment_and_home
from kvtierd.plan.engines.launch import (
    PlannedEngine,
    engine_unit,
    find_driver,
    note_separate_ranks,
    plan_engine,
)
from kvtierd.plan.engines.replica_setup import engine_setup
from kvtierd.plan.engines.replicas import find_replica_refusal
from kvtierd.plan.engines.resources import engine_resources
from kvtierd.plan.gateway import GatewayDriver
from kvtierd.plan.gateways.launch import plan_gateway
from kvtierd.plan.gateways.models import served_names
from kvtierd.plan.hidden_values import with_hidden_values
from kvtierd.plan.inventory import Inventory
from kvtierd.plan.memcache.crash_purge import find_untested_versions, with_crash_note
from kvtierd.plan.memcache.limits import (
    check_running_world_size,
    fit_settings_to_release,
    fit_to_address_space,
    needs_tight_ceilings,
    note_newer_release,
)
from kvtierd.plan.memcache.minimums import note_minimums
from kvtierd.plan.memcache_units import plan_memcache_units
from kvtierd.plan.model import (
    Ceilings,
    HugepagePlan,
    NodePlan,
    Note,
    PoolPlan,
    Refusal,
    SsdPlan,
    UnitSpec,
)
from kvtierd.plan.network.addresses import claim_link_ports, plan_addresses
from kvtierd.plan.network.closed_ports import note_needless_networks
from kvtierd.plan.network.direct import (
    alias_name,
    check_direct,
    plan_direct,
    uses_alias,
)
from kvtierd.plan.network.tls import plan_tls
from kvtierd.plan.node_context import NodeContext
from kvtierd.plan.pool.conf_files import MemcacheConf
from kvtierd.plan.pool.fabric_memory import note_fabric_memory
from kvtierd.plan.pool.memory import (
    FABRIC_PROTOCOL,
    check_memory,
    note_low_available_memory,
    plan_hugepages,
    plan_pool,
    pool_holders,
    total_pool_bytes,
    with_rank_limit,
)
from kvtierd.plan.pool.resize import fit_to_running
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.plan.units import (
    engine_id,
    pool_id,
)
from kvtierd.plan.validation.cards import check_devices, with_card_remarks
from kvtierd.plan.validation.cluster import check_cluster
from kvtierd.plan.validation.known_failures import with_known_failures
from kvtierd.settings import EngineSettings, Settings


def make_plan(
    settings: Settings,
    inventory: Inventory,
    drivers: Mapping[str, EngineDriver],
    toolchain: Toolchain,
    *,
    node: str | None = None,
    owned_pids: AbstractSet[int] = frozenset(),
    owned_pages: int = 0,
    master: str | None = None,
    adjustments: Adjustments = NO_ADJUSTMENTS,
    running: PoolPlan | None = None,
    ceilings: Ceilings | None = None,
    resize: bool = False,
    gateways: Mapping[str, GatewayDriver] | None = None,
    earlier: NodePlan | None = None,
) -> NodePlan:
    """Plans one node. Reasons not to apply the plan are returned in its ``refusals``, not raised.

    Args:
        settings: validated settings.
        inventory: the host's hardware and software.
        drivers: engine drivers by name.
        toolchain: paths of kvtierd's own programs.
        node: the cluster node to plan for; default: found by name and address.
        owned_pids: processes of running units, whose ports and devices are no conflict.
        owned_pages: hugepages that kvtierd reserved earlier (from its ledger).
        master: the current master; default: the one in the settings. It affects only the addresses of clients without
            an endpoint: any node may become the master, so every plan includes the MetaService.
        adjustments: policy changes on top of the settings.
        running: the current pool, while members of it run. It keeps its size unless ``resize`` is set.
        ceilings: those of the pool that runs here or on other nodes; default: those of ``running``.
        resize: give that pool the configured size, as far as its ceilings allow.
        gateways: gateway drivers by name.
        earlier: the last plan that this host applied, perhaps under another release; for defaults that must stay.
    """
    # A context collects the remarks and ports of one pass, so every pass needs a new one.
    context = functools.partial(
        NodeContext,
        settings,
        inventory,
        drivers,
        toolchain,
        node,
        owned_pids,
        owned_pages,
        adjustments,
        gateways=gateways or {},
        earlier=earlier,
    )
    # A driver reports its engine's MemCache ranks only with the launch, and the launch depends on the pool. So the
    # first pass estimates them, and a second follows if the estimate was wrong.
    estimate = {e.name: _default_ranks(e) for e in settings.engine}
    plan, ranks = _run_planning_pass(context(master), estimate)
    # The same goes for an engine's further ports, such as its ranks': MemCache's default ports may have taken one.
    has_collision = any(refusal.code == "port.collision" for refusal in plan.refusals)
    if has_collision:
        engine_ports = {port for unit in plan.units if unit.kind == "engine" for port in unit.ports}
        context = functools.partial(context, known_engine_ports=engine_ports)
    if ranks != estimate or has_collision:
        plan, _ = _run_planning_pass(context(master), ranks)
    ceilings = ceilings or (running.ceilings if running else None)
    pool = fit_to_running(
        plan.pool,
        running,
        ceilings,
        resize=resize,
        alone=settings.cluster.mode == "standalone",
    )
    # A size that does not fit the host is refused at reload, not only at apply.
    new_size_refused = plan.refusals and running is not None and pool.budget_bytes != running.budget_bytes
    if settings.has_pool and pool != plan.pool and not new_size_refused:
        plan, _ = _run_planning_pass(context(master), ranks, pool)
    if running is not None and settings.has_pool and plan.pool.ceilings != running.ceilings:
        note = Note(code="pool.rebuilt", message="the pool is rebuilt: its ceiling is the size of one member")
        plan = plan.model_copy(update={"notes": (*plan.notes, note)})
    plan = with_rank_limit(plan, settings, pool_runs=ceilings is not None)
    plan = _with_failover_plans(
        plan, lambda other: _run_planning_pass(context(other), ranks, pool, plan.left_out.keys())[0]
    )
    # After the failover plans, which a plan with refusals does not get: the caller may withdraw these.
    plan = with_known_failures(plan, context(master))
    plan = plan.model_copy(update={"notes": (*plan.notes, *note_needless_networks(settings, plan))})
    plan = with_card_remarks(plan, settings, inventory, owned_pids)
    return with_hidden_values(plan, settings, inventory)


def _run_planning_pass(
    node: NodeContext,
    ranks: Mapping[str, int],
    fixed_pool: PoolPlan | None = None,
    skipped_engines: AbstractSet[str] = frozenset(),
) -> tuple[NodePlan, dict[str, int]]:
    """Plans the node with ``ranks`` assumed for each engine. Returns the plan and the drivers' corrected ranks.

    ``fixed_pool`` replaces the configured pool. Remarks and ports collect in ``node``, so each pass needs a new one.
    """
    check_devices(node.engines, node.inventory, node.remarks, emulated=node.emulated)
    if node.settings.has_pool:
        pool, adjustments = _plan_node_pool(node, ranks, fixed_pool)
        ssd = _plan_ssd_if_configured(node, pool, adjustments)
        hugepages = _plan_memory(node, pool, ssd)
        if _uses_fabric_memory(node, pool):
            note_fabric_memory(
                total_pool_bytes(pool), node.inventory.fabric_memory_bytes, node.version, node.remarks
            )
        if not node.emulated:
            hosts = len(node.settings.cluster.nodes)
            note_minimums(node.inventory, pool.protocol, node.running_version, node.remarks, hosts=hosts)
        note_newer_release(node.running_version, node.version, node.remarks)
        check_cluster(node.settings, node.name, node.remarks)
        check_direct(node.settings, node.version, node.remarks)
        memcache = _plan_memcache_conf(node, pool, adjustments, ssd)
        units = plan_memcache_units(node, memcache, hugepages=hugepages.pages > 0)
    else:
        pool = PoolPlan()
        hugepages = HugepagePlan()
        memcache = None
        units = []
        node.remarks.note("pool.none", "the settings have no [pool]: the engines run without MemCache")
    engines, left_out = _plan_engines(node, memcache, skipped_engines)
    untested_versions = _find_untested_versions(node, engines)
    gate_versions = (node.running_version, *untested_versions)
    files = memcache.render_files(node.remarks, gate_versions, a3=node.series == "A3") if memcache else []
    files += [file for engine in engines for file in engine.launch.files]
    units += [_plan_engine_unit(node, engine, pool) for engine in engines]
    gateway, gateway_units, gateway_files = plan_gateway(node, engines)
    units += gateway_units
    files += gateway_files
    claim_link_ports(node.settings, node.name, pool, node.ports, node.remarks)
    follows_conf = {
        engine_id(e.settings.name): e.launch.follows_conf for e in engines if e.launch.clients != 0
    }
    direct = plan_direct(node.settings, node.version, node.client_target, units, follows_conf, node.remarks)
    if node.emulated:
        node.remarks.note(
            "emulated", "EMULATED: the Ascend driver is a stand-in; for development and tests only"
        )
    # This copies the remarks and ports: whatever adds to them must come above.
    plan = NodePlan(
        node=node.name,
        master=node.master,
        series=node.series,
        emulated=node.emulated,
        memcache_version=node.running_version,
        untested_memcache_versions=untested_versions,
        hugepages=hugepages,
        pool=pool,
        meta=memcache.address if memcache else None,
        files=tuple(files),
        # files must be complete here: a file that is missing from it does not enter its unit's digest.
        units=tuple(with_files_digest(unit, files, node.version, direct) for unit in units),
        ports=node.ports.uses,
        notes=tuple(node.remarks.notes),
        refusals=tuple(node.remarks.refusals),
        direct=direct,
        tls=memcache.tls if memcache else None,
        dies=len(node.inventory.npus),
        left_out=left_out,
        gateway=gateway,
        ssd=memcache.ssd if memcache else None,
        fabric_memory_bytes=node.inventory.fabric_memory_bytes if _uses_fabric_memory(node, pool) else None,
    )
    reported = {e.settings.name: e.launch.clients for e in engines if e.launch.clients is not None}
    return with_crash_note(plan, node.settings), {**ranks, **reported}


def _find_untested_versions(node: NodeContext, engines: Iterable[PlannedEngine]) -> tuple[str, ...]:
    """Returns ``NodePlan.untested_memcache_versions``. Only the engines that are clients of the pool count."""
    if not node.settings.has_pool:
        return ()
    installs = (engine_install(node, engine.settings) for engine in engines if engine.launch.clients != 0)
    engines_versions = [install.memcache_version for install in installs if install is not None]
    return find_untested_versions(node.settings, node.installed_version, engines_versions)


def _with_failover_plans(plan: NodePlan, plan_for_master: Callable[[str], NodePlan]) -> NodePlan:
    """Returns the plan with a variant for every possible master, or with a refusal if a variant is invalid.

    A failover then depends neither on plugins nor on an inventory. A plan with refusals or without ``direct`` is
    unchanged.
    """
    if plan.direct is None or plan.refusals:
        return plan
    plans = {}
    for master in plan.direct.addresses:
        other = plan if master == plan.master else plan_for_master(master)
        plans[master] = other
        # An engine that is missing from the other plan would be stopped by the failover.
        problems = [r.message for r in other.refusals]
        problems += [why for name, why in other.left_out.items() if name not in plan.left_out]
        if problems:
            refusal = Refusal(
                code="direct.failover",
                message=f"there is no valid plan with {master} as the master: {problems[0]}",
                hint="check that node's address in [cluster] peers, and the engine's plugin (kvtierctl plugins)",
            )
            return plan.model_copy(update={"refusals": (refusal,)})
    return plan.model_copy(update={"failover_plans": plans})


def _uses_fabric_memory(node: NodeContext, pool: PoolPlan) -> bool:
    """Returns whether the pool uses device_sdma on real hardware."""
    return pool.protocol == FABRIC_PROTOCOL and not node.emulated


def _default_ranks(engine: EngineSettings) -> int:
    """Returns the number of the engine's devices, and at least 1."""
    return len(engine.devices) or 1


def _plan_node_pool(
    node: NodeContext, ranks: Mapping[str, int], fixed: PoolPlan | None
) -> tuple[PoolPlan, Adjustments]:
    """Returns the node's pool (from ``fixed`` if given) and the adjustments that fit it.

    Adds the configured pool's notes and refusals in either case, and a refusal if the running world size does not fit.

    A node without engines is planned with one rank per die.
    """
    engine_ranks = sum(ranks[e.name] for e in node.engines) if node.engines else len(node.inventory.npus)
    nodes = max(1, len(node.settings.cluster.nodes))
    configured = plan_pool(
        fit_settings_to_release(node.version, node.settings.pool, node.series, node.remarks),
        node.series,
        engine_ranks=engine_ranks,
        nodes=nodes,
        remarks=node.remarks,
        spare_ranks=max(0, sum(map(_default_ranks, node.engines)) - engine_ranks),
        growth=node.settings.policy.grow_holders,
        tight=needs_tight_ceilings(node.version, node.settings.meta),
    )
    configured = fit_to_address_space(node.version, node.settings.pool, configured, nodes, node.remarks)
    # fixed is the result of fit_to_running. The configured pool is planned even then, for its notes and refusals.
    pool = fixed or configured
    keeps_running_world_size = pool.world_size != configured.world_size
    if keeps_running_world_size and pool.providers + pool.clients > pool.world_size:
        node.remarks.refuse(
            "pool.world-size",
            f"the running pool takes {pool.world_size} ranks, and this node alone has {pool.providers + pool.clients}",
            "kvtierctl stop --all on every node, then kvtierctl apply and kvtierctl start --all",
        )
    check_running_world_size(node.version, pool, node.remarks)
    added = fit_added_holders(node.adjustments.holders, pool, node.max_holders, node.remarks)
    adjustments = node.adjustments.model_copy(update={"holders": added})
    by_unit = {engine_id(e.name): ranks[e.name] for e in node.engines}
    shares = engine_shares(pool, by_unit, adjustments, node.settings.pool.dram_max)
    added_bytes = adjustments.added_bytes + sum(share.added_bytes for share in shares)
    return pool.model_copy(update={"added_bytes": added_bytes, "shares": shares}), adjustments


def _plan_ssd_if_configured(node: NodeContext, pool: PoolPlan, adjustments: Adjustments) -> SsdPlan | None:
    if not node.settings.pool.ssd:
        return None
    from kvtierd.plan.pool.ssd import plan_ssd

    return plan_ssd(node, pool, [pool_id(holder.name) for holder in pool_holders(pool, adjustments)])


def _plan_memory(node: NodeContext, pool: PoolPlan, ssd: SsdPlan | None) -> HugepagePlan:
    """Returns the hugepages to reserve, and adds refusals if the pages or the pool do not fit the host.

    Without hugepages, too little free memory right now adds only a note, and none while units run.
    """
    pages = plan_hugepages(
        node.settings.pool,
        node.series,
        pool,
        node.inventory,
        node.remarks,
        version=node.version,
        earlier=node.earlier.hugepages if node.earlier else None,
    )
    ssd_bytes = ssd.memory_bytes if ssd else 0
    check_memory(
        node.settings.pool,
        pool,
        pages,
        node.inventory,
        node.remarks,
        owned_pages=node.owned_pages,
        ssd_bytes=ssd_bytes,
    )
    if not pages.pages and not node.owned_pids:  # what runs is part of the memory in use
        note_low_available_memory(node.settings.pool, pool, node.inventory, node.remarks, ssd_bytes=ssd_bytes)
    return pages


def _plan_memcache_conf(
    node: NodeContext, pool: PoolPlan, adjustments: Adjustments, ssd: SsdPlan | None
) -> MemcacheConf:
    """Claims the ports of the MetaService and the endpoint, and returns MemCache's configuration."""
    settings = node.settings
    tls = plan_tls(settings, node.version, node.name)
    address = plan_addresses(
        settings,
        node.ports,
        pool,
        scheme="http" if tls is None or tls.http is None else "https",
        node=node.name,
        master=node.client_target,
        alias=alias_name(settings.cluster.name) if uses_alias(settings, node.version) else "",
        engine_ports=_engine_ports(node) | node.known_engine_ports | _configured_gateway_ports(node),
    )
    return MemcacheConf(
        settings,
        address,
        pool,
        node.conf_dir,
        node.name,
        node.client_target,
        tls,
        node.version,
        adjustments,
        ssd,
    )


def _engine_ports(node: NodeContext) -> set[int]:
    """Returns the local engines' HTTP ports: the configured one of each, or its driver's default."""
    ports = set()
    for engine in node.engines:
        driver = node.drivers.get(engine.plugin)
        port = engine.resolve_port(driver.default_port) if driver else engine.port
        if port:
            ports.add(port)
    return ports


def _configured_gateway_ports(node: NodeContext) -> set[int]:
    """Returns the ports in [gateway], also if the gateway runs on another node; empty without that section."""
    gateway = node.settings.gateway
    return set(filter(None, (gateway.port, gateway.metrics_port, gateway.door_port))) if gateway else set()


def _plan_engines(
    node: NodeContext, memcache: MemcacheConf | None, skipped: AbstractSet[str]
) -> tuple[list[PlannedEngine], dict[str, str]]:
    """Calls the drivers and claims the engines' ports. Adds a refusal for an engine that uses a missing [pool].

    Returns the planned engines, and the reason for each engine that is left out, by name. Engines in ``skipped`` are in
    neither result.
    """
    engines: list[PlannedEngine] = []
    left_out = {}
    for engine in node.engines:
        if engine.name in skipped:
            continue
        planned = _ask_driver(node, engine, memcache)
        if planned is None:
            # find_driver, build_engine_context and plan_engine note the reason just before they return None.
            left_out[engine.name] = node.remarks.notes[-1].message
            continue
        if memcache is None and planned.launch.clients != 0:
            node.remarks.refuse(
                "engine.needs-pool",
                f"engine {engine.name} uses the pool, but the settings have no [pool]",
                'add [pool] with dram, or turn the engine\'s L3 off (l3 = "off" in args for the bundled drivers)',
            )
        # A refused replica claims no ports: their collisions would bury the reason.
        refusal = find_replica_refusal(planned, engines, node.drivers[engine.plugin])
        if refusal is None:
            _claim_engine_ports(node, planned)
        elif refusal not in node.remarks.refusals:
            node.remarks.refuse(refusal.code, refusal.message, refusal.hint)
        engines.append(with_environment_and_home(node, planned))
    note_separate_ranks(engines, node.remarks)
    return engines, left_out


def _claim_engine_ports(node: NodeContext, planned: PlannedEngine) -> None:
    engine = planned.settings
    unit = engine_id(engine.name)
    setting = f"[[engine]] {engine.table_name}: port"
    for purpose, port in planned.http_ports.items():
        node.ports.claim(port, unit, purpose, address=engine.host, setting=setting)
    for purpose, port in planned.launch.extra_ports.items():
        node.ports.claim(port, unit, purpose)


def _ask_driver(
    node: NodeContext, engine: EngineSettings, memcache: MemcacheConf | None
) -> PlannedEngine | None:
    """Returns the engine as its driver launches it, or ``None`` with a note."""
    driver = find_driver(engine, node.drivers, node.remarks)
    if driver is None:
        return None
    context = build_engine_context(
        node, engine, driver, memcache and memcache.for_engine(engine_id(engine.name))
    )
    if context is None:
        return None
    return plan_engine(driver, engine, context, node.remarks)


def _plan_engine_unit(node: NodeContext, engine: PlannedEngine, pool: PoolPlan) -> UnitSpec:
    """Returns the engine's unit, with its dependencies, resources and the setup by which replicas are compared."""
    # An engine waits for the configured holders only, not for added ones. They wait for _client_dependencies.
    holders = tuple(pool_id(i) for i in range(pool.providers)) if pool.placement == "standalone" else ()
    unit = engine_unit(
        engine,
        node.toolchain,
        holders or node.client_dependencies,
        directories=(*([node.conf_dir] if node.settings.has_pool else []), engine.context.work_dir),
        resources=engine_resources(engine.settings, node.inventory, node.remarks),
    )
    if not engine.launch.serves_http:
        # A further part of an engine is no replica; ``engines.part_runs`` compares it with its head.
        return unit
    names = served_names(node.drivers.get(engine.settings.plugin), engine.settings, engine.talk)
    return unit.model_copy(update={"setup": engine_setup(engine.settings, names[0] if names else "")})
