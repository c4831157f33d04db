"""Builds the ``EngineContext`` that an engine's driver is called with."""

from __future__ import annotations

from typing import Any

from kvtierd.plan.addresses import reachable_address
from kvtierd.plan.engine import EngineContext, EngineDriver, EngineProfile, PrefillEngine
from kvtierd.plan.engines import note_driver_fault
from kvtierd.plan.environment import ascend_env, memcache_env, merge_env, split_references
from kvtierd.plan.file_args import file_args
from kvtierd.plan.inventory import Inventory, MemcacheInstall
from kvtierd.plan.keys import path_on_host
from kvtierd.plan.memcache_files import MemcacheConf
from kvtierd.plan.node_context import NodeContext
from kvtierd.settings import EngineSettings


def engine_context(
    node: NodeContext, engine: EngineSettings, driver: EngineDriver, memcache: MemcacheConf | None
) -> EngineContext | None:
    """``None``, with a note, if the driver fails to give its profile."""
    peers = node.settings.cluster.peers
    nodes = engine.nodes or tuple(p.name for p in peers) or (node.name,)
    version = engine.version or installed_version(node, driver, engine)
    try:
        profile = _profile(node, driver, engine, version)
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
        port=engine.port or driver.default_port,
        python=_engine_python(node, engine),
        args=engine.args,
        file_args=file_args(node.inventory.option_files.get(engine.name), profile),
        # Only the plain variables. in_its_environment adds the search paths that refer to other variables.
        env=split_references(engine.env)[0],
        **_pool_fields(node, engine, memcache),
        work_dir=f"{node.settings.paths.state}/engines/{engine.name}",
        inventory=_inventory(node, engine),
        version=version,
        index=node.engines.index(engine),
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
        earlier_ports=_earlier_ports(node),
        profile=profile,
    )


def _earlier_ports(node: NodeContext) -> dict[str, dict[str, int]]:
    if node.earlier is None:
        return {}
    return {
        unit.name: {use.purpose: use.port for use in node.earlier.ports if use.unit == unit.id}
        for unit in node.earlier.units
        if unit.kind == "engine"
    }


def _gateway_host(node: NodeContext, engine: EngineSettings) -> str | None:
    gateway = node.settings.gateway
    if gateway is None or node.name not in (gateway.nodes or (node.name,)):
        return None
    return gateway.host if gateway.model in {None, engine.model} else None


def _first_prefill(node: NodeContext, plugin: str) -> PrefillEngine | None:
    first = next((e for e in node.settings.engine if (e.plugin, e.role) == (plugin, "prefill")), None)
    if first is None:
        return None
    head, *_ = first.nodes or [p.name for p in node.settings.cluster.nodes] or [node.name]
    return PrefillEngine(
        name=first.name, node=head, address=reachable_address(node.settings, head), env=first.env
    )


def _inventory(node: NodeContext, engine: EngineSettings) -> Inventory:
    """For an engine in an image, ``install_in`` answers with what the image has."""
    inventory = node.inventory
    install = node.start_of(engine).install
    # install_in returns the first match, so the image's entry hides a host interpreter with the same path.
    return inventory.model_copy(update={"memcache": (install, *inventory.memcache)}) if install else inventory


def _pool_fields(node: NodeContext, engine: EngineSettings, memcache: MemcacheConf | None) -> dict[str, Any]:
    if memcache is None:
        return {
            "memcache_env": _engine_env(node, engine, ""),  # CANN's paths, which an engine needs anyway
            "local_conf_path": "",
            "meta_service_url": "",
            "config_store_url": "",
            "pool_placement": "standalone",  # the engine contributes no memory
        }
    return {
        "memcache_env": _engine_env(node, engine, memcache.pool.protocol),
        "local_conf_path": memcache.engine_path,
        "local_conf": memcache.engine,
        "meta_conf": memcache.meta,
        "meta_service_url": memcache.address.client_meta_url,
        "config_store_url": memcache.address.client_config_store_url,
        "pool_placement": memcache.pool.placement,
        "pool": memcache.pool,
    }


def engine_install(node: NodeContext, engine: EngineSettings) -> MemcacheInstall | None:
    """The packages that the engine's interpreter reported, on the host or in its image."""
    start = node.start_of(engine)
    return start.install if start.image else node.inventory.install_in(_engine_python(node, engine))


def installed_version(node: NodeContext, driver: EngineDriver, engine: EngineSettings) -> str | None:
    """The engine's version, as its interpreter reported it."""
    install = engine_install(node, engine)
    return install.packages.get(driver.package) if install is not None and driver.package else None


def _profile(
    node: NodeContext, driver: EngineDriver, engine: EngineSettings, version: str | None
) -> EngineProfile:
    """The options that the engine reported, else the plugin's recorded profile of the nearest version."""
    # This must equal the place under which kvtierd.host.engine_profiles.ask_engines reports the profile.
    place = engine.image if engine.runner == "docker" else _engine_python(node, engine)
    reported = node.inventory.profile_in(place or "", driver.package)
    if reported is not None and reported.options:
        return reported
    if reported is not None and reported.problem:
        node.remarks.note(
            "engine.not-asked",
            f"engine {engine.name}: its options are not checked against the installed engine: {reported.problem}",
        )
    source = getattr(driver, "profile", None)
    recorded: EngineProfile = source(version).recorded if source is not None else EngineProfile()
    # An engine that does not get as far as its options, for instance without a card, still tells its fingerprints.
    return recorded.model_copy(update={"fingerprints": reported.fingerprints if reported else {}})


def _engine_python(node: NodeContext, engine: EngineSettings) -> str:
    """The engine's interpreter, else [meta] python, else that of the image or of the host."""
    start = node.start_of(engine)
    if start.image:
        return (start.install.python if start.install else None) or start.python
    return engine.python or node.python


def _nic_of_this_node(node: NodeContext) -> str | None:
    """The interface that carries this node's address among the peers."""
    peers = {p.name: p.address for p in node.settings.cluster.peers}
    address = peers.get(node.name) or node.settings.node.address
    return next((n.name for n in node.inventory.nics if address in n.addresses), None)


def _engine_env(node: NodeContext, engine: EngineSettings, protocol: str) -> dict[str, str]:
    """What MemCache needs in an engine. An image has a CANN and a wheel of its own."""
    start = node.start_of(engine)
    install = node.install
    if start.image and node.settings.meta.runtime == "wheel" and (start.install or not node.emulated):
        install = start.install
    env = memcache_env(node.toolchain, node.series, protocol, ascend_env(start, node.inventory), install)
    return merge_env(node.toolchain.base_env, env)
