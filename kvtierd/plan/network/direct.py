"""Plans how clients without a local endpoint follow a failover (``[meta] endpoint = "direct"`` in a cluster).

A MemCache client leaves a MetaService only when its connection breaks. It reconnects to the configured address, which
must have changed by then. There are three methods; which one works depends on the release and the kind of client:

- *conf*: the addresses in its mmc-local.conf are rewritten while it runs. Clients with memory access reload it (measured on
  1.3.0: dialled at the next reconnect, about 11 s; since 1.1.3 by that release's ``dynamic_config`` keys). One that only
  looks up (``init_bm=False``: vLLM's scheduler) still dials the old address a minute later (measured).
- *alias*: the addresses use a host name, whose entry in /etc/hosts is changed. All kinds of clients follow (measured
  on 1.3.0: 7.2 to 7.4 s). Releases before 1.2 resolve a name once, at the start.
- *restart*: all other clients are restarted, one at a time.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final, Literal

from kvtierd.errors import ConfError
from kvtierd.mmc_conf.keyspec import V1_1_3, V1_2
from kvtierd.mmc_conf.urls import is_ip_address
from kvtierd.mmc_conf.versions import MmcVersion, resolve_version
from kvtierd.plan.inventory import Record
from kvtierd.plan.model import DirectClient, DirectPlan, Means, UnitSpec
from kvtierd.plan.network.addresses import bracket_ipv6, is_loopback
from kvtierd.plan.remarks import Remarks
from kvtierd.settings import Settings

CONF_SINCE: Final = V1_1_3
NAMES_SINCE: Final = V1_2
ClientKind = Literal["pool", "full", "any"]
"""``pool``: a pool holder; ``full``: an engine all of whose clients have memory access and read mmc-local.conf; ``any``: one
that has others, or does not say."""

# One label of a host name, such as "pool-1". It neither begins nor ends with a hyphen.
_LABEL = re.compile(r"(?!-)[a-z0-9-]{1,63}(?<!-)")


class FailoverMethod(Record):
    """How one kind of client follows a failover, and the reason."""

    means: Means
    why: str


def failover_method(version: str, kind: ClientKind, *, alias: bool) -> FailoverMethod:
    """Returns the first of alias, conf and restart that works for this client. A pool holder uses no alias.

    Args:
        version: The MemCache version; if empty or unknown, the client is restarted.
        kind: The kind of client.
        alias: Whether a line in /etc/hosts is allowed.
    """
    release = _known_version(version)
    if release is None:
        return FailoverMethod(
            means="restart",
            why=f"MemCache {version or 'of an unknown version'} is not known to follow a change",
        )
    rewritten = f"MemCache {release} takes new addresses from its file while it runs"
    if kind == "pool":
        # A holder has its own conf file, so /etc/hosts is not needed.
        if release >= CONF_SINCE:
            return FailoverMethod(means="conf", why=f"{rewritten}, and a pool holder is a full client")
        return FailoverMethod(means="restart", why=f"MemCache {release} reads its file once, at the start")
    if alias and release >= NAMES_SINCE:
        return FailoverMethod(
            means="alias",
            why=f"MemCache {release} looks the name up again when it reconnects, whatever the client",
        )
    no_name = (
        f"MemCache {release} looks a name up once" if release < NAMES_SINCE else "[meta] host_alias is off"
    )
    if kind == "full" and release >= CONF_SINCE:
        return FailoverMethod(
            means="conf", why=f"{rewritten}, and all clients of this engine are full ones; {no_name}"
        )
    if release < CONF_SINCE:
        return FailoverMethod(
            means="restart", why=f"MemCache {release} reads its file once, at the start; {no_name}"
        )
    return FailoverMethod(
        means="restart",
        why="a rewritten file does not reach clients without memory access, and this engine may have such; "
        + no_name,
    )


def resolves_names_again(version: str) -> bool:
    """Returns whether clients of this release look a host name up again when they reconnect."""
    release = _known_version(version)
    return release is not None and release >= NAMES_SINCE


def _known_version(version: str) -> MmcVersion | None:
    """Returns the MemCache release of this version, or ``None`` if the version is empty or unknown."""
    try:
        return resolve_version(version) if version else None
    except ConfError:
        return None


def alias_name(cluster: str) -> str:
    """Returns the host name that stands for the master of a cluster."""
    return f"kvtierd-meta.{cluster}"


def is_direct_cluster(settings: Settings) -> bool:
    """Returns whether clients of several nodes connect to the master's MetaService without endpoints."""
    return settings.meta.endpoint == "direct" and settings.cluster.mode != "standalone"


def uses_alias(settings: Settings, version: str) -> bool:
    """Returns whether engines are given the master's host alias instead of an address."""
    return is_direct_cluster(settings) and settings.meta.host_alias and resolves_names_again(version)


def check_direct(settings: Settings, version: str, remarks: Remarks) -> None:
    """Adds refusals for ``[meta] tls`` and ``endpoint = "direct"`` where they are unsafe or cannot work."""
    cluster = settings.cluster
    meta = settings.meta
    _check_tls(settings, remarks)
    if not is_direct_cluster(settings):
        return
    addresses = {p.name: p.address for p in cluster.nodes}
    if not meta.tls and not cluster.insecure and not all(map(is_loopback, addresses.values())):
        remarks.refuse(
            "direct.insecure",
            'endpoint = "direct" would have the MetaService listen beyond loopback without TLS: anybody in the network could'
            " read and write the cached KV, and empty the pool",
            'write [meta] tls = true (certificates: kvtierctl certs), or endpoint = "relay"; or accept the risk:'
            " [cluster] insecure = true",
        )
    if not uses_alias(settings, version):
        return
    name = alias_name(cluster.name)
    if not all(map(_LABEL.fullmatch, name.split("."))):
        remarks.refuse(
            "direct.alias-name",
            f"{name} is not a host name: the name of the cluster cannot be a part of one",
            "give [cluster] name lower-case letters, digits and '-' only, or write [meta] host_alias = false",
        )
    with_host_name = sorted(n for n, a in addresses.items() if not is_ip_address(a))
    if with_host_name:
        remarks.refuse(
            "direct.address",
            f"the address of {with_host_name[0]} ({addresses[with_host_name[0]]}) is a name; /etc/hosts needs an IP address",
            "write IP addresses in [cluster] peers, or [meta] host_alias = false",
        )
    for engine in settings.engine:
        hosts = next((m for m in engine.mounts if m.split(":")[1:2] == ["/etc/hosts"]), None)
        if hosts is not None:
            remarks.refuse(
                "direct.hosts-mounted",
                f"engine {engine.name} has a hosts file of its own ({hosts}), which kvtierd would not change",
                "take this mount out, or write [meta] host_alias = false",
            )


def _check_tls(settings: Settings, remarks: Remarks) -> None:
    """Adds a refusal if ``[meta] tls`` is combined with the endpoint, a container or several users."""
    if not settings.meta.tls:
        return
    if settings.meta.endpoint == "relay":
        remarks.refuse(
            "meta.tls-relay",
            '[meta] tls = true goes with endpoint = "direct" only: the endpoint reads MemCache\'s frames, on loopback, and'
            " mutual TLS between the nodes is its own",
            "take tls out of [meta]; traffic between nodes is encrypted all the same",
        )
    containers = ["[meta]"] if settings.meta.runner == "docker" else []
    containers += [f"engine {e.name}" for e in settings.engine if e.runner == "docker"]
    if containers:
        remarks.refuse(
            "meta.tls-container",
            f"[meta] tls = true and a container ({containers[0]}): the host's OpenSSL may not work in its image",
            'run it with runner = "host", or write endpoint = "relay"',
        )
    users = {settings.meta.user, *(e.user for e in settings.engine)}
    if len(users) > 1:
        shown = ", ".join(sorted(u or "kvtierd's own" for u in users))
        remarks.refuse(
            "meta.tls-users",
            f"[meta] tls = true, and MemCache would run as several users ({shown}): it reads a key that only one can read",
            "give [meta] and every [[engine]] the same user",
        )


# -- the plan of one node


def plan_direct(
    settings: Settings,
    version: str,
    master: str,
    units: Iterable[UnitSpec],
    follow: Mapping[str, bool],
    remarks: Remarks,
) -> DirectPlan | None:
    """Returns how each local client follows a failover; ``None`` unless this is a cluster without endpoints.

    Args:
        settings: The settings.
        version: The MemCache version.
        master: The node that the files of this plan point to.
        units: The plan's units.
        follow: Engines' ids that use the pool -> whether their drivers say that all their clients are full ones and read
            mmc-local.conf.
        remarks: Gets a note for the alias, and for each client that a failover restarts.
    """
    if not is_direct_cluster(settings):
        return None
    alias = alias_name(settings.cluster.name) if uses_alias(settings, version) else ""
    if alias:
        remarks.note(
            "direct.alias",
            f"kvtierd maps {alias} to the master in /etc/hosts and needs write access to that file",
        )
    clients = []
    for unit in units:
        if unit.kind != "pool" and unit.id not in follow:
            continue
        kind: ClientKind
        if unit.kind == "pool":
            kind = "pool"
        elif follow[unit.id]:
            kind = "full"
        else:
            kind = "any"
        method = failover_method(version, kind, alias=settings.meta.host_alias)
        clients.append(DirectClient(unit=unit.id, means=method.means, why=method.why))
        if method.means == "restart":
            remarks.note(
                "direct.restart", f"{unit.id} is restarted with every change of master: {method.why}"
            )
    return DirectPlan(
        alias=alias,
        master=master,
        addresses={p.name: p.address for p in settings.cluster.nodes},
        port=settings.meta.port,
        config_store_port=settings.meta.config_store_port,
        clients=tuple(clients),
    )


def master_urls(direct: DirectPlan, master: str) -> tuple[str, str]:
    """Returns the URLs of the MetaService and the config store on the node ``master``."""
    host = bracket_ipv6(direct.addresses[master])
    return f"tcp://{host}:{direct.port}", f"tcp://{host}:{direct.config_store_port}"
