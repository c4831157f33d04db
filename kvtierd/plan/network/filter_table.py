"""Writes a node's table for nftables. Pure.

The table judges only the first packet of a TCP connection, so it needs no connection tracking and cuts nothing that is
open. What it accepts, every other table of the host still judges.
"""

import dataclasses
import hashlib
import ipaddress
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from kvtierd.plan.network.addresses import WILDCARDS, is_loopback
from kvtierd.plan.network.closed_ports import ClosedPort
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.settings.model import PathsSettings

DISCARD_PORT = 9
_OTHER_PACKETS = ("tcp flags & (syn | ack) != syn accept", "meta l4proto != tcp accept")
_REJECT = "reject with tcp reset"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FilterRules:
    """What a table is made from. All addresses are IP addresses.

    Attributes:
        ports: This node's.
        uids, gid: kvtierd's accounts, and the group of its operators.
        peer_addresses: By node.
        peer_ports: By node, the ports that a peer has closed to other accounts. Only this host can tell its own apart.
        idle_peers: Those that run no unit. They get no port of a handover.
        direct_peers: Those whose gateways cannot use the door. Their addresses open the engines.
        drops: Other accounts get no answer in place of a refusal, so that their kernel tries again.
    """

    ports: Sequence[ClosedPort]
    uids: Collection[int]
    gid: int | None = None
    peer_addresses: Mapping[str, Collection[str]] = dataclasses.field(default_factory=dict)
    peer_ports: Mapping[str, Sequence[ClosedPort]] = dataclasses.field(default_factory=dict)
    idle_peers: Collection[str] = ()
    direct_peers: Collection[str] = ()
    drops: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class FilterTable:
    """A table, ready for ``nft``.

    Attributes:
        commands: They replace the table in one transaction.
        digest: Of its rules. The table drops a datagram to the local discard port that begins with these eight bytes, so
            that the daemon can see without a privilege or a process that this very table is in force.
    """

    commands: str
    digest: bytes


def table_name(runtime: str) -> str:
    """Returns the name of the table of the node with this runtime directory."""
    if runtime == PathsSettings().runtime:
        return "kvtierd"  # the packages' scripts have this name too
    return f"kvtierd_{hashlib.sha256(runtime.encode()).hexdigest()[:8]}"


def removal_commands(name: str) -> str:
    """Returns commands that remove the table, and also succeed if it is not there."""
    return f"add table inet {name}\ndelete table inet {name}\n"


def render_table(name: str, rules: FilterRules) -> FilterTable:
    outgoing = list(_outgoing_rules(rules))
    incoming = list(_incoming_rules(rules))
    forwarded = list(_forwarded_rules(rules))
    digest = hashlib.sha256("\n".join([name, *outgoing, *incoming, *forwarded]).encode()).digest()[:8]
    canary = f'oifname "lo" udp dport {DISCARD_PORT} @th,64,64 0x{digest.hex()} drop'
    chains = _render_chain("output", [canary, *outgoing]) + _render_chain("input", incoming)
    if forwarded:
        chains += _render_chain("forward", forwarded)
    return FilterTable(f"{removal_commands(name)}table inet {name} {{\n{chains}}}\n", digest)


def _render_chain(hook: str, rules: Iterable[str]) -> str:
    lines = [f"chain {hook} {{", f"type filter hook {hook} priority 0; policy accept;", *rules, "}"]
    return "".join(f"{line}\n" for line in lines)


def _outgoing_rules(rules: FilterRules) -> Iterator[str]:
    """Yields the rules that keep this host's other accounts from the closed ports, here and on the peers."""
    verdict = "drop" if rules.drops else _REJECT
    yield from _OTHER_PACKETS
    yield f"meta skuid {_render_set(sorted(rules.uids))} accept"
    if rules.gid is not None:
        yield f"meta skgid {rules.gid} accept"
    own_ports = [port for port in rules.ports if port.to_accounts]
    yield from _port_rules('oifname "lo" ', own_ports, verdict)
    # Not on loopback: hosts have equal addresses, such as that of docker's bridge.
    yield from _peer_port_rules('oifname != "lo" ', rules, verdict)


def _forwarded_rules(rules: FilterRules) -> Iterator[str]:
    """Yields the rules that keep bridged containers from the peers' ports. Their packets leave under this host's address."""
    if rules.peer_ports:
        yield from _OTHER_PACKETS
        yield from _peer_port_rules("", rules, _REJECT)


def _peer_port_rules(prefix: str, rules: FilterRules, verdict: str) -> Iterator[str]:
    for peer, ports in sorted(rules.peer_ports.items()):
        yield from _port_rules(prefix, ports, verdict, rules.peer_addresses.get(peer, ()))


def _incoming_rules(rules: FilterRules) -> Iterator[str]:
    """Yields the rules that keep other hosts from the closed ports."""
    ports = [port for port in rules.ports if port.to_hosts and not is_loopback(port.address)]
    if not ports:
        return
    yield from _OTHER_PACKETS
    yield 'iifname "lo" accept'
    peers = rules.peer_addresses.keys()
    pool_ports = [port for port in ports if port.unit in {META_ID, ENDPOINT_ID}]
    handover_ports = [port for port in ports if port.is_for_handovers]
    http_ports = [port for port in ports if port not in pool_ports and port not in handover_ports]
    # In this order, since a record of 0.7.0 has a bootstrap port among the others.
    for some_ports, admitted in (
        (pool_ports, peers),
        (handover_ports, peers - set(rules.idle_peers)),
        (http_ports, peers & set(rules.direct_peers)),
    ):
        addresses = tuple(sorted(address for peer in admitted for address in rules.peer_addresses[peer]))
        opened = [port.model_copy(update={"allow_from": port.allow_from + addresses}) for port in some_ports]
        yield from _port_rules("", opened, _REJECT)


def _port_rules(
    prefix: str, ports: Iterable[ClosedPort], verdict: str, host_addresses: Collection[str] | None = None
) -> Iterator[str]:
    """Yields for each group of like ports an exception for its networks, and then the verdict.

    ``host_addresses`` are what a wildcard stands for; ``None`` for this host.
    """
    groups: dict[tuple[str, tuple[str, ...]], set[int]] = defaultdict(set)
    for port in ports:
        groups[port.address, port.allow_from].update(port.numbers)
    for (address, networks), numbers in sorted(groups.items()):
        for version, destination in _match_listener(address, host_addresses):
            match = f"{prefix}{destination} tcp dport {_render_set(sorted(numbers))}"
            for source_version, source in _match_addresses("saddr", networks):
                if source_version == version:
                    yield f"{match} {source} accept"
            yield f"{match} {verdict}"


def _match_listener(address: str, host_addresses: Collection[str] | None) -> list[tuple[int, str]]:
    """Returns, for each version of IP, a match for the packets that reach a listener on this address."""
    if address not in WILDCARDS:
        return _match_addresses("daddr", [address])
    versions = (4, 6) if address == "::" else (4,)
    if host_addresses is None:
        return [(version, f"meta nfproto ipv{version}") for version in versions]
    return [match for match in _match_addresses("daddr", host_addresses) if match[0] in versions]


def _match_addresses(field: str, addresses: Iterable[str]) -> list[tuple[int, str]]:
    """Returns, for each version of IP among these addresses or networks, a match for them."""
    # By number: a zone, as in fe80::1%eth0, is no part of a packet, and may hold any text.
    networks = [ipaddress.ip_network(address, strict=False) for address in addresses]
    v4 = [network for network in networks if isinstance(network, ipaddress.IPv4Network)]
    v6 = [ipaddress.IPv6Network((int(n.network_address), n.prefixlen)) for n in networks if n.version == 6]
    matches = []
    # nft refuses a set whose members overlap.
    if v4:
        matches.append((4, f"ip {field} {_render_set(ipaddress.collapse_addresses(v4))}"))
    if v6:
        matches.append((6, f"ip6 {field} {_render_set(ipaddress.collapse_addresses(v6))}"))
    return matches


def _render_set(members: Iterable[object]) -> str:
    return f"{{ {', '.join(map(str, members))} }}"
