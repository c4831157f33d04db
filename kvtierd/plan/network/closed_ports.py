"""Decides which ports the packet filter closes, and which engines leave loopback for other nodes' gateways. Pure."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterator
from typing import Annotated
from urllib.parse import urlsplit

from pydantic import AfterValidator

from kvtierd.mmc_conf.urls import is_ip_address
from kvtierd.plan.model import NodePlan, Note, Worker
from kvtierd.plan.network.addresses import is_loopback, node_address
from kvtierd.plan.record import Record
from kvtierd.plan.units import ENDPOINT_ID, META_ID, engine_id
from kvtierd.settings import EngineSettings, Settings
from kvtierd.settings.engine import Network
from kvtierd.settings.section import Port

IpAddress = Annotated[str, AfterValidator(lambda text: str(ipaddress.ip_address(text)))]


class ClosedPort(Record):
    """A TCP port of a unit that is not for everybody.

    Attributes:
        address: Where the unit listens; a wildcard stands for all addresses of the host.
        to_accounts: It is closed to all accounts but kvtierd's, here and on the peers.
        to_hosts: It is closed to all hosts but the peers.
        allow_from: Networks that may connect all the same.
    """

    unit: str
    address: IpAddress
    port: Port
    to_accounts: bool = True
    to_hosts: bool = True
    allow_from: tuple[Network, ...] = ()


class PortFacts(Record):
    """What a node tells its peers: the addresses that it connects from, and the ports to keep other accounts from."""

    addresses: tuple[IpAddress, ...] = ()
    ports: tuple[ClosedPort, ...] = ()


def gateway_nodes(settings: Settings, node: str) -> tuple[str, ...]:
    """Returns the nodes that run a gateway: those that ``[gateway]`` names, or else all. ``node`` is this one."""
    if settings.gateway is None:
        return ()
    all_nodes = tuple(peer.name for peer in settings.cluster.nodes) or (node,)
    return settings.gateway.nodes or all_nodes


def remote_gateways(settings: Settings, node: str) -> list[str]:
    """Returns the nodes whose gateways reach this node's engines over the network."""
    if is_loopback(node_address(settings.cluster, node)):
        return []
    return [name for name in gateway_nodes(settings, node) if name != node]


def is_for_gateway(settings: Settings, engine: EngineSettings) -> bool:
    """Returns whether there is a gateway, and it takes the engine's model."""
    return settings.gateway is not None and settings.gateway.model in {None, engine.model}


def engines_for_peers(settings: Settings, node: str) -> list[EngineSettings]:
    """Returns the node's engines that have no ``host`` and that a gateway on another node may want."""
    if not remote_gateways(settings, node):
        return []
    local_engines = [engine for engine in settings.engine if not engine.nodes or node in engine.nodes]
    return [engine for engine in local_engines if not engine.has_host and is_for_gateway(settings, engine)]


def wildcard_for(settings: Settings, node: str) -> str:
    """Returns the address on which an engine listens to be reached both at the node's address and on loopback."""
    return "::" if ":" in node_address(settings.cluster, node) else "0.0.0.0"


def units_behind_filter(settings: Settings, plan: NodePlan) -> set[str]:
    """Returns the ids of the engines that the plan has taken off loopback. They may start only behind the filter."""
    wanted = {engine_id(engine.name) for engine in engines_for_peers(settings, plan.node)}
    return {use.unit for use in plan.ports if use.unit in wanted and not is_loopback(use.address)}


def list_closed_ports(settings: Settings, plan: NodePlan) -> list[ClosedPort]:
    """Returns the ports of the MetaService, the endpoint and the engines that the filter is to close."""
    return [*_pool_ports(settings, plan), *_engine_ports(settings, plan)]


def note_needless_networks(settings: Settings, plan: NodePlan) -> Iterator[Note]:
    """Yields a note for each engine of the plan whose ``allow_from`` has no effect, or none beyond this host."""
    closed = {port.unit: port for port in _engine_ports(settings, plan)}
    for engine in settings.engine:
        unit = engine_id(engine.name)
        if not engine.allow_from or plan.unit(unit) is None:
            continue
        is_for_other_hosts = any(not is_loopback(network.partition("/")[0]) for network in engine.allow_from)
        if unit not in closed:
            message = f"engine {engine.name}: allow_from has no effect, since its port is not closed"
            yield Note(code="engine.allow-from", message=message)
        elif is_for_other_hosts and is_loopback(closed[unit].address):
            message = (
                f"engine {engine.name} listens on loopback; set host for the other hosts in its allow_from"
            )
            yield Note(code="engine.allow-from", message=message)


def _pool_ports(settings: Settings, plan: NodePlan) -> Iterator[ClosedPort]:
    for use in plan.ports:
        if use.unit in {META_ID, ENDPOINT_ID}:
            yield ClosedPort(unit=use.unit, address=_as_ip_address(use.address), port=use.port)
    if plan.unit(ENDPOINT_ID) is not None and settings.cluster.mode != "standalone":
        # Other hosts must show a certificate there, from whichever address they come.
        address = _as_ip_address(node_address(settings.cluster, plan.node))
        yield ClosedPort(
            unit=ENDPOINT_ID, address=address, port=settings.cluster.endpoint_port, to_hosts=False
        )


def _as_ip_address(host: str) -> str:
    """Returns the address, or for a host name, which may stand for any of this host's, the wildcard."""
    return host if is_ip_address(host) else "::"


def _engine_ports(settings: Settings, plan: NodePlan) -> Iterator[ClosedPort]:
    if settings.gateway is None or plan.gateway is None:
        return
    behind_filter = units_behind_filter(settings, plan)
    for engine in settings.engine:
        unit = engine_id(engine.name)
        worker = plan.gateway.workers.get(unit)
        is_behind_key = worker is not None and settings.gateway.api_key_file is not None
        if not is_behind_key and unit not in behind_filter:
            continue
        address = wildcard_for(settings, plan.node) if unit in behind_filter else engine.host
        # Only its HTTP servers: its other ports are for parts and partners, which may use any network.
        ports = {use.port for use in plan.ports if (use.unit, use.address) == (unit, address)}
        if worker is not None:
            ports = _worker_ports(worker)
        for port in sorted(ports):
            yield ClosedPort(
                unit=unit, address=address, port=port, to_accounts=is_behind_key, allow_from=engine.allow_from
            )


def _worker_ports(worker: Worker) -> set[int]:
    return set(filter(None, (urlsplit(worker.url).port, worker.bootstrap_port, *worker.rank_ports)))
