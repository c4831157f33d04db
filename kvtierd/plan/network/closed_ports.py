"""Decides which ports the packet filter closes, and which nodes have a door. Pure."""

import ipaddress
import itertools
from collections.abc import Iterator, Sequence
from typing import Annotated
from urllib.parse import urlsplit

from pydantic import AfterValidator, Field

from kvtierd.mmc_conf.urls import is_ip_address
from kvtierd.plan.model import NodePlan, Note, Worker
from kvtierd.plan.network.addresses import MAX_PORT, is_loopback, node_address
from kvtierd.plan.record import Record
from kvtierd.plan.units import ENDPOINT_ID, META_ID, engine_id
from kvtierd.settings import EngineSettings, Settings
from kvtierd.settings.engine import Network
from kvtierd.settings.section import Port

ALL_ADDRESSES = "::"

IpAddress = Annotated[str, AfterValidator(lambda text: str(ipaddress.ip_address(text)))]


class ClosedPort(Record):
    """A TCP port of a unit that is not for everybody.

    Attributes:
        address: Where the unit listens; a wildcard stands for all addresses of the host.
        to_accounts: It is closed to all accounts but kvtierd's, here and on the peers.
        to_hosts: It is closed to other hosts. The peers keep the pool's ports, and those of handovers.
        further_ports: So many after ``port`` are closed alike.
        allow_from: Networks that may connect all the same.
    """

    unit: str
    address: IpAddress
    port: Port
    to_accounts: bool = True
    to_hosts: bool = True
    allow_from: tuple[Network, ...] = ()
    further_ports: Annotated[int, Field(ge=0)] = 0
    is_for_handovers: bool = False

    @property
    def numbers(self) -> range:
        return range(self.port, min(self.port + self.further_ports, MAX_PORT) + 1)


class PortFacts(Record):
    """What a node tells its peers: the addresses that it connects from, and the ports to keep other accounts from.

    Attributes:
        is_idle: It runs no unit, and so has no table that holds its other accounts back.
    """

    addresses: tuple[IpAddress, ...] = ()
    ports: tuple[ClosedPort, ...] = ()
    is_idle: bool = False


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


def has_door(settings: Settings, node: str) -> bool:
    """Returns whether another node's gateway may want this node's engines, or its choices."""
    engines = (engine for engine in settings.engine if not engine.nodes or node in engine.nodes)
    is_wanted = node in gateway_nodes(settings, node) or any(
        is_for_gateway(settings, each) for each in engines
    )
    return is_wanted and bool(remote_gateways(settings, node))


def admits_other_hosts(engine: EngineSettings) -> bool:
    return any(not is_loopback(network.partition("/")[0]) for network in engine.allow_from)


def list_closed_ports(settings: Settings, plan: NodePlan) -> list[ClosedPort]:
    """Returns the ports of the MetaService, the endpoint and the engines that the filter is to close."""
    return [*_pool_ports(settings, plan), *_engine_ports(settings, plan)]


def note_needless_networks(settings: Settings, plan: NodePlan) -> Iterator[Note]:
    """Yields a note for each engine of the plan whose ``allow_from`` has no effect, or none beyond this host."""
    closed = {port.unit: port for port in reversed(list(_engine_ports(settings, plan)))}
    for engine in settings.engine:
        unit = engine_id(engine.name)
        if not engine.allow_from or plan.unit(unit) is None:
            continue
        if unit not in closed:
            message = f"engine {engine.name}: allow_from has no effect, since its port is not closed"
            yield Note(code="engine.allow-from", message=message)
        elif admits_other_hosts(engine) and is_loopback(closed[unit].address):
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
    return host if is_ip_address(host) else ALL_ADDRESSES


def _engine_ports(settings: Settings, plan: NodePlan) -> Iterator[ClosedPort]:
    if settings.gateway is None or plan.gateway is None:
        return
    for engine in settings.engine:
        unit = engine_id(engine.name)
        handover_ports = plan.gateway.handover_ports.get(unit, ())
        worker = plan.gateway.workers.get(unit)
        has_key = settings.gateway.api_key_file is not None
        if worker is not None and (has_key or worker.on_loopback):
            # On all addresses, since the door may open the port at the node's, and a run of 0.7.0 has it there.
            address = ALL_ADDRESSES if worker.on_loopback else engine.host
            for port in sorted(list_http_ports(worker)):
                yield ClosedPort(
                    unit=unit, address=address, port=port, to_accounts=has_key, allow_from=engine.allow_from
                )
        for first, *further in _split_into_runs(handover_ports):
            yield ClosedPort(
                unit=unit,
                address=ALL_ADDRESSES,  # an engine chooses the address of these by itself
                port=first,
                further_ports=len(further),
                allow_from=engine.allow_from,
                is_for_handovers=True,
            )


def list_http_ports(worker: Worker) -> set[int]:
    return set(filter(None, (urlsplit(worker.url).port, *worker.rank_ports)))


def _split_into_runs(ports: Sequence[int]) -> Iterator[list[int]]:
    """Yields the consecutive ones of sorted ports."""
    for _, run in itertools.groupby(enumerate(ports), lambda pair: pair[1] - pair[0]):
        yield [port for _, port in run]
