"""Builds the ``EngineContext`` that an engine's driver is called with."""

from typing import Any

from kvtierd.plan.engine import EngineContext, EngineDriver, EngineProfile, PrefillEngine
from kvtierd.plan.engines.config_overrides import file_args
from kvtierd.plan.engines.identity import path_on_host
from kvtierd.plan.engines.launch import note_driver_fault
from kvtierd.plan.engines.replicas import engine_index
from kvtierd.plan.environment import ascend_env, memcache_env, merge_env, split_references
from kvtierd.plan.inventory import Inventory, MemcacheInstall
from kvtierd.plan.network.addresses import reachable_address
from kvtierd.plan.network.closed_ports import gateway_nodes, is_for_gateway
from kvtierd.plan.node_context import NodeContext
from kvtierd.plan.pool.conf_files import MemcacheConf
from kvtierd.settings import EngineSettings


def build_engine_context(
    node: NodeContext, engine: EngineSettings, driver: EngineDriver, memcache: MemcacheConf | None
) -> EngineContext | None:
    """Returns the context for the engine's driver, or ``None`` with a note if the driver's ``profile`` fails."""
    peers = node.settings.cluster.peers
    nodes = engine.nodes or tuple(p.name for p in peers) or (node.name,)
    version = engine.version or installed_version(node, driver, engine)
    try:
        profile = _choose_profile(node, driver, engine, version)
    except Exception as error:  # noqa: BLE001 - a plugin may raise anything
        note_driver_fault(engine, error, node.remarks)
        return None
    return EngineContext(
        name=engine.name,
        node=node.name,
        series=node.series,
        model=engine.model,
        embedding_file=node.inventory.embedding_models.get(path_on_host(engine.model, engine.mounts), ""),
        cache_by_config=node.inventory.model_caches.get(path_on_host(engine.model, engine.mounts)),
        devices=engine.devices,
        host=engine.host,
        port=engine.resolve_port(driver.default_port),
        python=_engine_python(node, engine),
        args=engine.args,
        file_args=file_args(node.inventory.option_files.get(engine.name), profile),
        # Only the plain variables. with_environment_and_home adds the search paths that refer to other variables.
        env=split_references(engine.env)[0],
        **_pool_fields(node, engine, memcache),
        work_dir=f"{node.settings.paths.state}/engines/{engine.name}",
        inventory=_inventory_for_engine(node, engine),
        version=version,
        index=engine_index(engine, node.engines),
        nodes=nodes,
        node_index=nodes.index(node.name) if node.name in nodes else 0,
        addresses={p.name: p.address for p in peers},
        nic=node.settings.node.nic or _nic_of_this_node(node),
        role=engine.role,
        l2_bytes=engine.l2,
        runner=engine.runner,
        l3_switch=engine.l3_switch,
        allows_patches=node.settings.node.patch_engines,
        first_prefill=_first_prefill(node, engine.plugin),
        ready_within_seconds=engine.ready_within,
        gateway_host=_gateway_host(node, engine),
        route_to_ranks=_routes_to_ranks(node, engine),
        earlier_ports=_earlier_ports(node),
        profile=profile,
    )


def _earlier_ports(node: NodeContext) -> dict[str, dict[str, int]]:
    """Returns the engines' ports in the last applied plan, by engine name and purpose."""
    if node.earlier is None:
        return {}
    return {
        unit.name: {use.purpose: use.port for use in node.earlier.ports if use.unit == unit.id}
        for unit in node.earlier.units
        if unit.kind == "engine"
    }


def _gateway_host(node: NodeContext, engine: EngineSettings) -> str | None:
    """Returns the listen address of this node's gateway; ``None`` if none here serves the engine's model."""
    gateway = node.settings.gateway
    if gateway is None or node.name not in gateway_nodes(node.settings, node.name):
        return None
    return gateway.host if is_for_gateway(node.settings, engine) else None


def _routes_to_ranks(node: NodeContext, engine: EngineSettings) -> bool:
    """Returns whether a gateway, on any node, is to choose among the engine's data-parallel ranks."""
    gateway = node.settings.gateway
    return gateway is not None and gateway.route_to_ranks and is_for_gateway(node.settings, engine)


def _first_prefill(node: NodeContext, plugin: str) -> PrefillEngine | None:
    """Returns the plugin's first prefill engine in the settings, on any node, or ``None``."""
    first = next((e for e in node.settings.engine if (e.plugin, e.role) == (plugin, "prefill")), None)
    if first is None:
        return None
    head, *_ = first.nodes or [p.name for p in node.settings.cluster.nodes] or [node.name]
    return PrefillEngine(
        name=first.name, node=head, address=reachable_address(node.settings, head), env=first.env
    )


def _inventory_for_engine(node: NodeContext, engine: EngineSettings) -> Inventory:
    """Returns the host's inventory, with the installation in the engine's image first if it has one."""
    inventory = node.inventory
    install = node.resolve_start_environment(engine).install
    # install_in returns the first match, so the image's entry hides a host interpreter with the same path.
    return inventory.model_copy(update={"memcache": (install, *inventory.memcache)}) if install else inventory


def _pool_fields(node: NodeContext, engine: EngineSettings, memcache: MemcacheConf | None) -> dict[str, Any]:
    """Returns the arguments of ``EngineContext`` that concern MemCache; placeholders if there is no pool."""
    if memcache is None:
        return {
            # These are CANN's paths, which an engine needs anyway.
            "memcache_env": _engine_memcache_env(node, engine, ""),
            "local_conf_path": "",
            "meta_service_url": "",
            "config_store_url": "",
            "pool_placement": "standalone",  # the engine contributes no memory
        }
    return {
        "memcache_env": _engine_memcache_env(node, engine, memcache.pool.protocol),
        "local_conf_path": memcache.engine_conf_path,
        "local_conf": memcache.engine,
        "meta_conf": memcache.meta,
        "meta_service_url": memcache.address.client_meta_url,
        "config_store_url": memcache.address.client_config_store_url,
        "pool_placement": memcache.pool.placement,
        "pool": memcache.pool,
    }


def engine_install(node: NodeContext, engine: EngineSettings) -> MemcacheInstall | None:
    """Returns the packages that the engine's interpreter reported, on the host or in its image, or ``None``."""
    start = node.resolve_start_environment(engine)
    return start.install if start.image else node.inventory.install_in(_engine_python(node, engine))


def installed_version(node: NodeContext, driver: EngineDriver, engine: EngineSettings) -> str | None:
    """Returns the version of the driver's package in the engine's interpreter; ``None`` if unknown."""
    install = engine_install(node, engine)
    return install.packages.get(driver.package) if install is not None and driver.package else None


def _choose_profile(
    node: NodeContext, driver: EngineDriver, engine: EngineSettings, version: str | None
) -> EngineProfile:
    """Returns the profile that the engine reported, else the plugin's recorded one of the nearest version.

    Adds a note if asking the engine has failed.
    """
    # This must equal the place under which kvtierd.host.software.engine_profiles.ask_engines reports the profile.
    place = engine.image if engine.runner == "docker" else _engine_python(node, engine)
    reported = node.inventory.profile_in(place or "", driver.package)
    if reported is not None and reported.problem:
        unchecked = "new values" if reported.options else "options"
        node.remarks.note(
            "engine.not-asked",
            f"engine {engine.name}: its {unchecked} are not checked against the installed engine: {reported.problem}",
        )
    if reported is not None and reported.options:
        return reported
    source = getattr(driver, "profile", None)
    recorded: EngineProfile = source(version).recorded if source is not None else EngineProfile()
    # An engine that does not get as far as its options, for instance without a card, still tells its fingerprints.
    return recorded.model_copy(update={"fingerprints": reported.fingerprints if reported else {}})


def _engine_python(node: NodeContext, engine: EngineSettings) -> str:
    """Returns the engine's interpreter, else [meta] python, else that of the image or of the host."""
    start = node.resolve_start_environment(engine)
    if start.image:
        return (start.install.python if start.install else None) or start.python
    return engine.python or node.python


def _nic_of_this_node(node: NodeContext) -> str | None:
    """Returns the name of the interface that has this node's address, or ``None``."""
    peers = {p.name: p.address for p in node.settings.cluster.peers}
    address = peers.get(node.name) or node.settings.node.address
    return next((n.name for n in node.inventory.nics if address in n.addresses), None)


def _engine_memcache_env(node: NodeContext, engine: EngineSettings, protocol: str) -> dict[str, str]:
    """Returns the base environment plus what MemCache needs in this engine. An image has its own CANN and wheel."""
    start = node.resolve_start_environment(engine)
    install = node.install
    if start.image and node.settings.meta.runtime == "wheel" and (start.install or not node.emulated):
        install = start.install
    env = memcache_env(node.toolchain, node.series, protocol, ascend_env(start, node.inventory), install)
    return merge_env(node.toolchain.base_env, env)
