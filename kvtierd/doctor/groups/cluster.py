"""Cluster checks: consistent settings between nodes, quorum for an election, and certificate trust."""

import ipaddress
import itertools
from collections.abc import Mapping
from typing import Any

from kvtierd.base.wording import pluralize
from kvtierd.checks import CheckContext, Group, Outcome, absent, fail, note, ok, unknown, warn, worst
from kvtierd.cluster.certificates.validation import find_certificate_problems
from kvtierd.cluster.election.config import ElectorConfig
from kvtierd.cluster.peers.facts import WRONG_CLOCK_SECONDS
from kvtierd.doctor.host_files import local_path, strip_recording_root
from kvtierd.doctor.own_use import require_daemon
from kvtierd.errors import ClusterError
from kvtierd.settings import Settings
from kvtierd.settings.cluster import ClusterSettings

GROUP = Group("cluster")
SHORT_LEASE_SECONDS = 3.0
LONG_LEASE_SECONDS = 20.0
MUST_MATCH = ("hash_seed", "world_size", "max_rank_bytes", "protocol")
"""What peers must agree on; a mismatch means no cache hits, or no pool."""
MAY_DIFFER_DURING_UPGRADE = ("version",)


@GROUP.check(
    "self",
    title="Cluster membership",
    why="A node that is not listed in the peers cannot join the cluster.",
    fix="set [node] name to this node's name in [cluster] peers; the default is the host name",
)
async def check_membership(context: CheckContext) -> Outcome:
    """``[cluster] peers`` lists this host, by name or address.

    Fails otherwise. Does not apply without a cluster.
    """
    cluster = _cluster_settings(context)
    if context.settings is None or cluster is None:
        return absent("one host: there is no cluster")
    name = await _own_node_name(context, context.settings)
    names = [peer.name for peer in cluster.peers]
    return ok(name) if name in names else fail(f"{name} is not one of {', '.join(names)}")


@GROUP.check(
    "addresses",
    title="Peer addresses",
    why="With a loopback address each node connects to itself, and the cluster never forms.",
    fix="give each peer its address on the cluster network",
)
def check_peer_addresses(context: CheckContext) -> Outcome:
    """No address is loopback, unspecified or duplicated. Names are not resolved.

    Fails otherwise, but an emulated cluster may be all on loopback. Does not apply without a cluster.
    """
    cluster = _cluster_settings(context)
    if cluster is None:
        return absent("one host: there is no cluster")
    outcomes = []
    name_by_address = dict[str, str]()
    emulated = context.settings is not None and context.settings.node.series == "emulated"
    on_one_machine = emulated and all(_why_unreachable(peer.address) == "loopback" for peer in cluster.peers)
    for peer in cluster.peers:
        reach = _why_unreachable(peer.address)
        if reach and not on_one_machine:
            outcomes.append(fail(f"{peer.name}: {peer.address} is {reach}"))
        elif peer.address in name_by_address:
            outcomes.append(
                fail(f"{peer.name} and {name_by_address[peer.address]} have the same address {peer.address}")
            )
        name_by_address.setdefault(peer.address, peer.name)
    return worst(outcomes, ", ".join(f"{p.name} {p.address}" for p in cluster.peers))


@GROUP.check(
    "voters",
    title="Automatic failover",
    why="Two hosts that lose contact cannot tell whether the other still serves. Static mode has no automatic"
    " failover: every lookup misses until an operator promotes a node.",
    fix='add a third machine (no NPUs needed) as { name = "...", address = "...", witness = true } and set mode ='
    ' "lease"; until then, run kvtierctl promote --force when the master is lost',
)
def check_voters(context: CheckContext) -> Outcome:
    """The mode and the number of voters tolerate the loss of one host.

    Notes static mode, and warns of fewer than three etcd endpoints. Lease mode always passes. Does not apply without a
    cluster.
    """
    cluster = _cluster_settings(context)
    if cluster is None:
        return absent("one host: there is no cluster")
    if cluster.mode == "static":
        return note(
            f"{len(cluster.nodes)} hosts with the fixed master {cluster.master}: no automatic failover"
        )
    if cluster.mode == "etcd":
        count = len(cluster.etcd.endpoints)
        return (
            ok(f"etcd with {count} members")
            if count >= 3
            else warn(f"etcd with {pluralize(count, 'member')} cannot lose one")
        )
    quorum = len(cluster.voters) // 2 + 1
    return ok(
        f"{len(cluster.voters)} voters, {quorum} needed for a quorum: {len(cluster.voters) - quorum} may be lost"
    )


@GROUP.check(
    "lease",
    title="Lease duration",
    why="A master that cannot renew its lease in time must stop its MetaService. With a short lease one slow disk"
    " write or lost packet causes a failover; a long one delays every failover.",
    fix='[cluster] lease = "6s"; lower it only in a quiet network with disks that sync in milliseconds',
)
def check_lease(context: CheckContext) -> Outcome:
    """``[cluster] lease`` is between 3 and 20 seconds.

    Warns of a shorter lease, notes a longer lease, and fails if the elector rejects the settings. Applies only to the
    modes lease and etcd.
    """
    cluster = _cluster_settings(context)
    if cluster is None or cluster.mode not in {"lease", "etcd"}:
        return absent("no lease: mode is " + (cluster.mode if cluster else "standalone"))
    if cluster.mode == "etcd":
        times = None
        seconds = cluster.lease
    else:
        try:
            times = ElectorConfig(cluster.name, cluster.voters[0], cluster.voters, cluster.lease)
        except ClusterError as error:
            return fail(error.message, error.hint)
        seconds = times.lease_seconds
    detail = f"lease {seconds:g} s"
    if times is not None:
        detail += (
            f": renewed after {times.renew_seconds:.2g} s, tried again every {times.retry_seconds:.2g} s; a lost master is"
            f" replaced after {times.promise_seconds:.2g} s at the earliest"
        )
    if seconds < SHORT_LEASE_SECONDS:
        return warn(
            f"{detail}; a stop of {seconds / 3 * 2:.2g} s (disk, network, a frozen machine) costs the master its role"
        )
    return (
        note(f"{detail}; every lookup misses during a failover")
        if seconds > LONG_LEASE_SECONDS
        else ok(detail)
    )


@GROUP.check(
    "insecure",
    title="Authentication between nodes",
    why="With insecure = true anyone on the network can act as a node, become master, and read and write the cached"
    " KV of users' prompts.",
    fix="kvtierctl certs init; kvtierctl certs issue for each node; then remove insecure",
)
def check_authentication(context: CheckContext) -> Outcome:
    """``[cluster] insecure`` is off, and a remote etcd is reached over TLS.

    Warns otherwise. Does not apply without a cluster.
    """
    cluster = _cluster_settings(context)
    if cluster is None:
        return absent("one host: there is no cluster")
    outcomes = [warn("[cluster] insecure = true")] if cluster.insecure else []
    far = [
        e for e in cluster.etcd.endpoints if _why_unreachable(e.rpartition(":")[0].strip("[]")) != "loopback"
    ]
    if cluster.mode == "etcd" and cluster.etcd.tls is None and far:
        outcomes.append(
            warn(f"etcd is used without TLS: {', '.join(far)}", "[cluster.etcd] tls = { ca, cert, key }")
        )
    return worst(outcomes, "certificates on both sides")


@GROUP.check(
    "certificate",
    title="Node certificate",
    why="Nodes reject a certificate that has expired, names another node or comes from another CA. Open connections"
    " survive, so the failure appears only at the next restart or switchover.",
    fix="kvtierctl certs show FILE; kvtierctl certs issue NODE makes a new one; no restart is needed",
)
async def check_certificate(context: CheckContext) -> Outcome:
    """The certificate is valid for this node and passes a TLS handshake.

    Fails for a fatal problem and warns of any other, except that others can read the key. Unknown if access is denied.
    Does not apply to a standalone or insecure node.
    """
    settings = context.settings
    cluster = _cluster_settings(context)
    if settings is None or cluster is None or cluster.insecure:
        return absent("no certificates are used")
    name = await _own_node_name(context, settings)
    looked_at = _with_local_tls_paths(context, settings)
    problems = await context.look(
        "cluster.certificate",
        lambda: find_certificate_problems(looked_at, node=name, now_unix_seconds=context.now_unix),
    )
    outcomes = []
    for problem in problems:
        text = strip_recording_root(context.view, problem.message)
        if problem.code == "certs.key-readable":
            continue
        if problem.access_denied:
            outcomes.append(unknown(text, "run it as root"))
        else:
            outcomes.append(
                (fail if problem.fatal else warn)(text, strip_recording_root(context.view, problem.hint))
            )
    return worst(outcomes, cluster.tls.cert)


def _with_local_tls_paths(context: CheckContext, settings: Settings) -> Settings:
    """Returns the settings with the cluster's TLS paths below a recorded host's root; unchanged for a live host."""
    if context.view.live:
        return settings
    tls = settings.cluster.tls
    places = {name: str(local_path(context.view, getattr(tls, name))) for name in ("ca", "cert", "key")}
    cluster = settings.cluster.model_copy(update={"tls": tls.model_copy(update=places)})
    return settings.model_copy(update={"cluster": cluster})


@GROUP.check(
    "agree",
    title="Consistency between nodes",
    why="A different PYTHONHASHSEED gives the same prompt different keys: no hits across hosts, and no error. Ranks"
    " with a different world_size or protocol cannot connect, and MemCache versions may be incompatible.",
    fix="install the same settings and packages on every node, then run kvtierctl reload; kvtierctl peers shows the"
    " differences",
)
def check_nodes_agree(context: CheckContext) -> Outcome:
    """Hash seed, world size, protocol, settings and versions match. Needs the daemon.

    Fails for a difference in ``MUST_MATCH``, notes a different ``version``, and warns of any other. Does not apply if
    no peers are reported.
    """
    peers = _reported_peers(context)
    if not peers:
        return absent("no kvtierd of a cluster answers here")
    outcomes = []
    for peer in peers:
        for text, what in itertools.zip_longest(peer.get("differences", ()), peer.get("differing_facts", ())):
            difference = f"{peer.get('name')}: {text}"
            if what in MUST_MATCH:
                outcomes.append(fail(difference))
            elif what in MAY_DIFFER_DURING_UPGRADE:
                outcomes.append(note(difference))
            else:
                outcomes.append(warn(difference))
    return worst(outcomes, f"{len(peers)} nodes agree")


@GROUP.check(
    "reached",
    title="Peer connectivity",
    why="An unreachable node adds no memory to the pool, and without a quorum there is no master.",
    fix="run kvtierctl peers and systemctl status kvtierd on that node; open [cluster] port and endpoint_port in the"
    " firewall",
)
def check_peers_reachable(context: CheckContext) -> Outcome:
    """Every node is reachable and a master is known. Needs the daemon.

    Fails without a master, and warns of each peer with a problem. Does not apply if no peers are reported.
    """
    if _cluster_settings(context) is not None:
        require_daemon(context)
    peers = _reported_peers(context)
    if not peers or context.daemon is None:
        return absent("no kvtierd of a cluster answers here")
    in_service = [p for p in peers if not p.get("maintenance")]
    outcomes = [warn(f"{p.get('name')}: {p['problem']}") for p in in_service if p.get("problem")]
    master = context.daemon.peers.get("master")
    if not master:
        outcomes.append(
            fail(f"no master is known: {context.daemon.peers.get('why') or 'no reason is known'}")
        )
    return worst(outcomes, f"{len(peers)} nodes, master {master}")


@GROUP.check(
    "clock",
    title="Clock offsets between nodes",
    why="Clock offsets affect certificate validity and make logs hard to compare. Leases are not affected.",
    fix="systemctl enable --now chronyd on every node, with the same servers",
)
def check_clock_offsets(context: CheckContext) -> Outcome:
    """The nodes' clocks agree. Needs the daemon.

    Warns of an offset above ``WRONG_CLOCK_SECONDS``. Does not apply if no offset is reported.
    """
    if _cluster_settings(context) is not None:
        require_daemon(context)
    offsets = {
        str(p.get("name")): float(p["clock_offset_seconds"])
        for p in _reported_peers(context)
        if p.get("clock_offset_seconds") is not None
    }
    if not offsets:
        return absent("no kvtierd of a cluster answers here, or it has measured none")
    bad = [
        warn(f"{name}'s clock is {abs(offset):.1f} s {'ahead' if offset > 0 else 'behind'}")
        for name, offset in offsets.items()
        if abs(offset) > WRONG_CLOCK_SECONDS
    ]
    return worst(bad, f"at most {max(map(abs, offsets.values())):.2f} s apart")


def _cluster_settings(context: CheckContext) -> ClusterSettings | None:
    """Returns the ``[cluster]`` settings; ``None`` without settings or for a standalone node."""
    settings = context.settings
    return None if settings is None or settings.cluster.mode == "standalone" else settings.cluster


def _reported_peers(context: CheckContext) -> list[Mapping[str, Any]]:
    """Returns the peers that the running daemon has reported; none without a daemon."""
    peers = context.daemon.peers.get("peers") if context.daemon is not None else None
    return [peer for peer in peers or () if isinstance(peer, Mapping)]


def _why_unreachable(address: str) -> str:
    """Returns "loopback" or "an unspecified address" for such an address, else "".

    Host names are not resolved; only "localhost" counts as loopback.
    """
    if address == "localhost":
        return "loopback"
    try:
        number = ipaddress.ip_address(address.strip("[]"))
    except ValueError:
        return ""
    if number.is_loopback:
        return "loopback"
    return "an unspecified address" if number.is_unspecified else ""


async def _own_node_name(context: CheckContext, settings: Settings) -> str:
    """Returns this node's name as the planner finds it: from the settings, by peer address, or the host name."""
    inventory = await context.inventory()
    mine = {settings.node.address, *(address for nic in inventory.nics for address in nic.addresses)}
    by_address = next((p.name for p in settings.cluster.peers if p.address in mine), inventory.hostname)
    return settings.node.name or by_address
