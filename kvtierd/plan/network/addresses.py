"""Chooses the addresses of the MetaService, its config store and the links between ranks, and claims their ports."""

import functools
import ipaddress
from collections.abc import Mapping
from collections.abc import Set as AbstractSet

from kvtierd.base.frozen import computed_once
from kvtierd.mmc_conf.urls import is_ip_address
from kvtierd.plan.hardware import uses_hcom
from kvtierd.plan.model import MetaAddress, PoolPlan
from kvtierd.plan.network.ports import PortPlan
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.settings import ClusterSettings, MetaSettings, Settings

LOOPBACK = "127.0.0.1"
WILDCARDS = {"0.0.0.0": LOOPBACK, "::": "::1"}  # and where this host reaches a server that listens on one
DEFAULT_METRICS_PORT = 8000
MAX_PORT = 65535


def plan_addresses(
    settings: Settings,
    ports: PortPlan,
    pool: PoolPlan,
    *,
    scheme: str = "http",
    node: str,
    master: str,
    alias: str = "",
    engine_ports: AbstractSet[int],
) -> MetaAddress:
    """Claims this node's ports for the MetaService and the endpoint, and returns the MetaService's URLs.

    Args:
        settings: the settings.
        ports: where the ports are claimed.
        pool: the pool, for the links between its ranks.
        scheme: of the MetaService's HTTP service.
        node: this node, where its MetaService listens.
        master: the node whose MetaService clients talk to without an endpoint of their own.
        alias: the host name that stands for the master, where engines are given one.
        engine_ports: ports that engines will claim; default ports avoid them.
    """
    meta = settings.meta
    relay = meta.endpoint == "relay"
    standalone = settings.cluster.mode == "standalone"
    # The servers listen on bind, and clients connect to dial. With a relay, the endpoint has the configured ports and the
    # MetaService moves to the backend ports behind it.
    bind = LOOPBACK if relay or standalone else node_address(settings.cluster, node)
    dial = alias or (LOOPBACK if relay or standalone else node_address(settings.cluster, master))
    owner = ENDPOINT_ID if relay else META_ID
    # Some of these ports are claimed only later, so the default ports below are told to avoid them.
    configured = {p for p in (meta.metrics_port, meta.backend_port, meta.backend_config_store_port) if p}
    configured |= {meta.port, meta.config_store_port, *_link_ports(meta, pool), *engine_ports}
    ports.claim(meta.port, owner, "MetaService for engines", address=bind, setting="[meta] port")
    ports.claim(
        meta.config_store_port,
        owner,
        "config store for engines",
        address=bind,
        setting="[meta] config_store_port",
    )
    server_port = meta.port
    server_store_port = meta.config_store_port
    if relay:
        server_port = _claim_meta_port(
            ports,
            meta.backend_port,
            meta.port + 1,
            "MetaService behind the endpoint",
            "[meta] backend_port",
            configured,
        )
        server_store_port = _claim_meta_port(
            ports,
            meta.backend_config_store_port,
            meta.config_store_port + 1,
            "config store behind the endpoint",
            "[meta] backend_config_store_port",
            configured,
        )
    metrics_port = _claim_meta_port(
        ports, meta.metrics_port, DEFAULT_METRICS_PORT, "MetaService HTTP", "[meta] metrics_port", configured
    )
    return MetaAddress(
        client_meta_url=f"tcp://{bracket_ipv6(dial)}:{meta.port}",
        client_config_store_url=f"tcp://{bracket_ipv6(dial)}:{meta.config_store_port}",
        server_meta_url=f"tcp://{bracket_ipv6(bind)}:{server_port}",
        server_config_store_url=f"tcp://{bracket_ipv6(bind)}:{server_store_port}",
        metrics_url=f"{scheme}://{LOOPBACK}:{metrics_port}",
    )


def hcom_url(settings: Settings, node: str, protocol: str) -> str:
    """Returns the ``tcp://`` URL at which this node's ranks listen for each other.

    Host protocols bind to the address and choose their RDMA device by it. The others use only the port, but MemFabric
    still wants an IPv4 address in front of it, so they get loopback in place of any other address.
    """
    address = _rdma_address(settings, node)
    if not uses_hcom(protocol) and not _is_ipv4(address):
        address = LOOPBACK
    return f"tcp://{bracket_ipv6(address)}:{settings.meta.hcom_port}"


def claim_link_ports(
    settings: Settings, node: str, pool: PoolPlan, ports: PortPlan, remarks: Remarks
) -> None:
    """Claims the ports of the links between ranks, and adds a note if the RDMA address is unusable.

    A taken port adds a refusal, or a note if only a grown pool needs the port. A range beyond the highest port adds a
    refusal, and nothing is claimed.

    This function must run after all other claims. It does nothing for a protocol without such links.
    """
    if not (links := _link_ports(settings.meta, pool)):
        return
    address = _rdma_address(settings, node)
    if is_loopback(address) or not _is_ipv4(address):
        remarks.note(
            "pool.rdma-address",
            f"{pool.protocol} needs the IPv4 address of this host's RDMA interface, and {address} is not one:"
            " write [node] rdma_address",
        )
    if links[-1] > MAX_PORT:
        remarks.refuse(
            "port.range",
            f"{len(links)} ranks need the ports {links[0]} to {links[-1]}, and the highest port is {MAX_PORT}",
            "lower [meta] hcom_port",
        )
        return
    # Ranks are given out from 0, so the first ports are certain to be used; the others only as the pool grows.
    certain = links[: pool.providers + pool.clients]
    taken = [port for port in links if port not in certain and not ports.is_free(port)]
    for port in links:
        if port not in taken:
            ports.claim(port, "pool", "links between ranks", address=address, setting="[meta] hcom_port")
    if taken:
        remarks.note(
            "port.rank-range",
            f"ranks listen on the ports {links[0]} to {links[-1]}, and {taken[0]} has another use:"
            " move [meta] hcom_port to a free range",
        )


def bracket_ipv6(host: str) -> str:
    """Returns the host as it is written in ``host:port``: an IPv6 address in brackets, any other unchanged."""
    return f"[{host}]" if ":" in host else host


def local_address(host: str, port: int) -> str:
    """Returns the ``host:port`` at which this host reaches a local server. A wildcard becomes loopback."""
    return f"{bracket_ipv6(WILDCARDS.get(host, host))}:{port}"


@functools.lru_cache(maxsize=1024)  # each heartbeat asks about every port
def is_loopback(address: str) -> bool:
    """Returns whether this is a loopback IP address; false for any host name, even "localhost"."""
    return is_ip_address(address) and ipaddress.ip_address(address).is_loopback


def canonical_host(host: str) -> str:
    """Returns an IP address in its standard form without brackets, or a host name in lower case."""
    bare = host.strip("[]")
    return str(ipaddress.ip_address(bare)) if is_ip_address(bare) else bare.lower()


@computed_once
def allowed_engine_hosts(settings: Settings) -> Mapping[str, frozenset[str]]:
    """Returns the addresses at which the settings allow engines, for each node that is no witness.

    They are the peer's own, its ``engine_addresses``, and the ``host`` of each engine that names the node, unless that
    host is loopback or a wildcard. A peer with a loopback address also gets 127.0.0.1.
    """
    further = settings.gateway.engine_addresses if settings.gateway else {}
    hosts_by_node = {}
    for peer in settings.cluster.nodes:
        configured_hosts = {engine.host for engine in settings.engine if peer.name in engine.nodes}
        # Another host's loopback or wildcard would be this host's.
        configured_hosts = {
            host for host in configured_hosts if not is_loopback(host) and host not in WILDCARDS
        }
        # A peer with a loopback address runs on this host, so its engines may use loopback.
        same_host = {LOOPBACK} if is_loopback(peer.address) else set()
        hosts_by_node[peer.name] = frozenset(
            map(canonical_host, {peer.address, *configured_hosts, *same_host, *further.get(peer.name, ())})
        )
    return hosts_by_node


def node_address(cluster: ClusterSettings, node: str) -> str:
    """Returns a peer's address, or loopback if no peer has this name (there are none, or no master is known)."""
    return next((p.address for p in cluster.peers if p.name == node), LOOPBACK)


def reachable_address(settings: Settings, node: str) -> str:
    """Returns the address at which other hosts reach a node; loopback for a standalone one without [node] address."""
    if settings.cluster.mode == "standalone":
        return settings.node.address or LOOPBACK
    return node_address(settings.cluster, node)


def _claim_meta_port(
    ports: PortPlan, wanted: int | None, default: int, purpose: str, setting: str, configured: set[int]
) -> int:
    """Claims and returns a port of the MetaService: ``wanted`` if set, else a free one from ``default`` on."""
    if wanted:
        return ports.claim(wanted, META_ID, purpose, setting=setting)
    return ports.claim_default(default, META_ID, purpose, setting=setting, avoid=configured)


def _link_ports(meta: MetaSettings, pool: PoolPlan) -> range:
    """Returns the ports on which ranks may listen; an empty range if the protocol has no such links.

    A rank listens on [meta] hcom_port plus its number, and any node may be given any rank of the pool.
    """
    return range(meta.hcom_port, meta.hcom_port + (pool.world_size if uses_hcom(pool.protocol) else 0))


def _rdma_address(settings: Settings, node: str) -> str:
    """Returns [node] rdma_address, or else the address at which other hosts reach the node."""
    return settings.node.rdma_address or reachable_address(settings, node)


def _is_ipv4(address: str) -> bool:
    return is_ip_address(address) and ":" not in address
