"""Checks of the network between hosts and of the ports on this host."""

import ipaddress
import re
from typing import Final

from kvtierd.checks import (
    CannotTellError,
    CheckContext,
    Group,
    Outcome,
    absent,
    fail,
    note,
    ok,
    unknown,
    warn,
    worst,
)
from kvtierd.doctor.own_use import require_known_use
from kvtierd.mmc_conf.urls import is_ip_address
from kvtierd.settings import PeerSettings

GROUP = Group("network")
PORT_RANGE_FILE: Final = "/proc/sys/net/ipv4/ip_local_port_range"
RESERVED_PORTS_FILE: Final = "/proc/sys/net/ipv4/ip_local_reserved_ports"
COMMON_PORTS: Final = {
    5000: "the MetaService; also a Docker registry's",
    6000: "the config store; also X11's, which ssh -X forwards",
    8000: "the MetaService's HTTP; also vLLM's API",
    16666: "HCCL between cards",
}
"""Common default ports, and the other programs that use them."""


@GROUP.check(
    "ports",
    title="Port availability",
    why="A MetaService whose port is taken opens its other ports, gives up a second later and exits with 0. Its defaults are"
    " those of a Docker registry (5000), X11 (6000) and vLLM (8000).",
    fix="find the process with ss -ltnp and stop it, or set another port under [meta] or [[engine]]",
)
async def check_ports_free(context: CheckContext) -> Outcome:
    """The planned ports, or without settings the default ones, are free.

    Fails if the plan refuses a port, and warns if it uses HCCL's port. Without a plan, a taken port gives only a note.
    """
    inventory = await context.inventory()
    plan = await context.plan()
    taken = {owner.port for owner in inventory.ports_in_use}
    if plan is None:
        require_known_use(context, "ports")
        outcomes = [note(f"{port} is taken ({who})") for port, who in COMMON_PORTS.items() if port in taken]
        return worst(outcomes, f"none of {', '.join(map(str, COMMON_PORTS))} is taken")
    outcomes = [fail(r.message, r.hint) for r in plan.refusals if r.code.startswith("port.")]
    outcomes += [note(n.message) for n in plan.notes if n.code.startswith("port.")]
    outcomes += [
        warn(
            f"{use.port} ({use.unit}, {use.purpose}) is the port of {COMMON_PORTS[16666]}",
            "choose another port",
        )
        for use in plan.ports
        if use.port == 16666
    ]
    if not outcomes:
        require_known_use(context, "ports")
    return worst(outcomes, ", ".join(f"{use.port} ({use.purpose})" for use in plan.ports))


@GROUP.check(
    "ephemeral",
    title="Ephemeral port range",
    why="The kernel assigns ports in this range to outgoing connections. Any client can take a unit's port while the"
    " unit restarts, which causes intermittent start failures.",
    fix="sysctl net.ipv4.ip_local_reserved_ports=PORTS, and the same in /etc/sysctl.d; or listen below the range",
)
async def check_ephemeral_range(context: CheckContext) -> Outcome:
    """Planned ports are outside the range, or reserved.

    Warns otherwise. Without a plan, checks MemCache's default ports. Unknown if the range is unreadable.
    """
    limits = re.findall(r"\d+", context.view.text(PORT_RANGE_FILE) or "")
    if len(limits) != 2:
        return unknown(f"{PORT_RANGE_FILE} cannot be read")
    plan = await context.plan()
    settings = context.settings
    wanted = set(COMMON_PORTS) - {16666} if plan is None else {use.port for use in plan.ports}
    if settings is not None and settings.cluster.mode != "standalone":
        wanted |= {settings.cluster.port, settings.cluster.endpoint_port}
    low = int(limits[0])
    high = int(limits[1])
    reserved_ports = _parse_port_list(context.view.text(RESERVED_PORTS_FILE) or "")
    inside = sorted(port for port in wanted if low <= port <= high and port not in reserved_ports)
    detail = f"the ephemeral range is {low} to {high}"
    if not inside:
        return ok(detail)
    text = ", ".join(map(str, inside))
    return warn(
        f"{detail}; {text} are in it", f"sysctl net.ipv4.ip_local_reserved_ports={text.replace(' ', '')}"
    )


@GROUP.check(
    "nic",
    title="Host network interface",
    why="Gloo, TP and HCCL bind to the configured interface. If it does not exist, the engine exits during"
    " initialisation; if it is down, the engine hangs.",
    fix="set [node] nic to an interface that ip -br link shows as UP",
)
async def check_nic(context: CheckContext) -> Outcome:
    """``[node] nic``, or else any interface except lo, is up.

    Fails if the named interface is missing or down. Without the setting, gives at most a note. Unknown if no interface
    is listed.
    """
    nics = (await context.inventory()).nics
    if not nics:
        raise CannotTellError("no interface is listed")
    wanted = context.settings.node.nic if context.settings else None
    names = ", ".join(n.name for n in nics)
    if wanted is None:
        up = [n.name for n in nics if n.up and n.name != "lo"]
        return ok(f"up: {', '.join(up)}") if up else note(f"none is up but lo (of {names})")
    mine = next((n for n in nics if n.name == wanted), None)
    if mine is None:
        return fail(f"[node] nic is {wanted}; this host has {names}")
    return ok(f"{wanted} is up") if mine.up else fail(f"{wanted} is down")


@GROUP.check(
    "peers",
    title="Routes to peers",
    why="If a peer's address is local or loopback, the node connects to itself instead: it elects itself, and engines"
    " store KV in the wrong pool.",
    fix="set each node's own address under [cluster] peers; ip route get ADDRESS shows the route",
)
async def check_peer_routes(context: CheckContext) -> Outcome:
    """This node's address is local; the other peers' are remote and routable.

    Fails otherwise, and for a duplicate address. Warns of a name that does not resolve. Does not apply without a
    cluster.
    """
    settings = context.settings
    if settings is None or settings.cluster.mode == "standalone":
        return absent("no peers")
    plan = await context.plan()
    here = plan.node if plan else settings.node.name
    outcomes = [
        await _check_peer_address(context, peer, is_this_node=peer.name == here)
        for peer in settings.cluster.peers
    ]
    addresses = [peer.address for peer in settings.cluster.peers]
    if doubled := sorted({a for a in addresses if addresses.count(a) > 1}):
        outcomes.append(fail(f"duplicate peer address: {', '.join(doubled)}"))
    return worst(outcomes, "; ".join(o.found for o in outcomes))


async def _check_peer_address(context: CheckContext, peer: PeerSettings, *, is_this_node: bool) -> Outcome:
    """Fails unless the peer's address is local for this node, or remote and routable for another node.

    Loopback passes only in emulation. Warns of a name that does not resolve. Unknown if ``ip`` gives no answer.
    """
    address = await _resolve_address(context, peer.address)
    if address is None:
        return warn(f"{peer.name}: {peer.address} is a name that does not resolve here")
    if ipaddress.ip_address(address).is_loopback:
        if context.settings is not None and context.settings.node.series == "emulated":
            return ok(f"{peer.name}: {address} is on this machine, as emulation needs")
        return fail(f"{peer.name}: {address} is a loopback address, which other hosts cannot reach")
    if ipaddress.ip_address(address).is_unspecified:
        return fail(f"{peer.name}: {address} is an unspecified address")
    local_addresses = {a for n in (await context.inventory()).nics for a in n.addresses}
    route = await context.run("ip", "route", "get", address)
    if not route.ok and route.code is None:
        return unknown(f"{peer.name}: {route.describe()}")
    local = address in local_addresses or route.stdout.lstrip().startswith("local ")
    if is_this_node:
        detail = f"{peer.name}: {address} is this host's"
        return (
            ok(detail) if local else fail(f"{peer.name} is this host, and no interface of it has {address}")
        )
    if local:
        return fail(f"{peer.name}: {address} is an address of this host")
    if not route.ok:
        return fail(f"{peer.name}: no route to {address} ({route.describe()})")
    device = re.search(r"\bdev (\S+)", route.stdout)
    return ok(f"{peer.name}: {address} by {device[1] if device else '?'}")


async def _resolve_address(context: CheckContext, host: str) -> str | None:
    """Returns an IP address as it is, or resolves a name with ``getent``; ``None`` if that fails."""
    text = host.strip("[]")
    if not is_ip_address(text):
        answer = await context.run("getent", "hosts", host)
        text = answer.stdout.split(None, 1)[0] if answer.ok and answer.stdout.strip() else ""
    return text if is_ip_address(text) else None


def _parse_port_list(text: str) -> set[int]:
    """Parses the kernel's port list format: ``5000-5001,8000``."""
    port_numbers: set[int] = set()
    for low, high in re.findall(r"(\d{1,5})(?:-(\d{1,5}))?", text):
        port_numbers.update(range(int(low), int(high or low) + 1))
    return port_numbers
