"""Checks whether this host can be a node of the cluster in its settings, before anything depends on that.

The functions read files and may resolve a name, so call them in a thread.
"""

import errno
import socket
from pathlib import Path
from typing import Any

from kvtierd.base.state_file import StateFile, StateFormat, as_stored
from kvtierd.base.state_formats import MASTER, SEEN_EPOCH, VOTER_EPOCH
from kvtierd.base.system_calls import system_call
from kvtierd.cluster.certificates.validation import find_certificate_problems, find_file_problem
from kvtierd.errors import ClusterError
from kvtierd.settings import ClusterSettings, Settings

_ROLLBACK_HINT = "if the settings were edited, kvtierctl rollback takes that back"
# Peers accept a private key that others can read, and a running daemon reports the dates by itself.
_HARMLESS_TO_CHANGE = frozenset({"certs.key-readable"})
_HARMLESS_TO_JOIN = _HARMLESS_TO_CHANGE | {"certs.expired", "certs.not-yet-valid", "certs.authority-expired"}


def check_host_is_node(settings: Settings, node: str, *, listens_at: tuple[str, int] | None = None) -> None:
    """Raises unless ``node`` is a peer at whose address this host can listen, and stored epochs are this cluster's.

    Args:
        listens_at: The address and port that this daemon holds already.

    Raises:
        ClusterError: ``cluster.no-such-node``, ``cluster.epoch-foreign``, ``cluster.listen``.
    """
    cluster = settings.cluster
    place = peer_listen_address(cluster, node)
    if place is None:
        raise ClusterError(
            f"this node ({node}) is not among the peers: {', '.join(peer.name for peer in cluster.peers)}",
            hint="add it to [cluster] peers, or write [node] name",
            code="cluster.no-such-node",
        )
    _check_cluster_name(settings, node)
    if place != listens_at and (why := why_cannot_listen(*place)):
        raise ClusterError(
            f"this host cannot be the node {node}: it cannot listen at {place[0]}:{place[1]}",
            why=why,
            hint=f"on a copy of {node}, write the copy's own [node] name and run kvtierctl apply;"
            " otherwise bring that address up, free the port or correct [cluster]",
            code="cluster.listen",
        )


def check_certificates(settings: Settings, node: str, *, is_change: bool) -> None:
    """Raises if peers would reject this node's certificate. A private key that others can read passes.

    The certificate's dates and, in mode etcd, unreadable TLS files for etcd count only with ``is_change``.

    Raises:
        ClusterError: ``certs.*``.
    """
    harmless = _HARMLESS_TO_CHANGE if is_change else _HARMLESS_TO_JOIN
    problems = [
        p for p in find_certificate_problems(settings, node=node) if p.fatal and p.code not in harmless
    ]
    etcd_tls = settings.cluster.etcd.tls
    if is_change and settings.cluster.mode == "etcd" and etcd_tls is not None:
        problems += filter(None, map(find_file_problem, (etcd_tls.ca, etcd_tls.cert, etcd_tls.key)))
    if problems:
        raise ClusterError(
            f"[cluster] uses TLS, but {problems[0].message}",
            hint=f"{_ROLLBACK_HINT}; otherwise {problems[0].hint or 'correct that file'}",
            code=problems[0].code,
        )


def peer_listen_address(cluster: ClusterSettings, node: str) -> tuple[str, int] | None:
    """Returns the address and port at which the node's daemon listens; ``None`` if the node is no peer."""
    return next(((peer.address, cluster.port) for peer in cluster.peers if peer.name == node), None)


def read_stored_voter(state: Path) -> str:
    """Returns the node whose votes are in this state directory, or ""."""
    return str(_read_state_file(state, VOTER_EPOCH).get("node", ""))


@system_call
def why_cannot_listen(address: str, port: int) -> str | None:
    """Binds the address for a moment, as the peer server will, and returns why that fails, or ``None``."""
    why = None
    try:
        candidates = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)
    except OSError, UnicodeError:
        return "the name does not resolve"
    for family, kind, _, _, socket_address in candidates:
        try:
            with socket.socket(family, kind) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # the last daemon's connections
                probe.bind(socket_address)
        except OSError as error:
            is_elsewhere = error.errno == errno.EADDRNOTAVAIL
            why = "it does not have that address" if is_elsewhere else error.strerror
        else:
            return None
    return why


def _check_cluster_name(settings: Settings, node: str) -> None:
    """Raises ``cluster.epoch-foreign`` if a state file of this mode names another cluster than the settings do.

    ``node`` only decides whether the voter's epoch file counts.
    """
    cluster = settings.cluster
    state = Path(settings.paths.state)
    # Only the files that ``make_coordination`` opens in this mode.
    formats = {
        "static": [MASTER],
        "etcd": [SEEN_EPOCH, MASTER],
        "lease": [SEEN_EPOCH, VOTER_EPOCH] if node in cluster.voters else [SEEN_EPOCH],
    }
    for kind in formats[cluster.mode]:
        stored_name = _read_state_file(state, kind).get("cluster", cluster.name)
        if stored_name != cluster.name:
            raise ClusterError(
                f'[cluster] name is "{cluster.name}", but this node belongs to the cluster "{stored_name}"',
                hint=f"{_ROLLBACK_HINT}; to move the node to another cluster, stop kvtierd and remove {state}/cluster",
                code="cluster.epoch-foreign",
            )


def _read_state_file(state: Path, kind: StateFormat) -> dict[str, Any]:
    """Returns the file's content; empty if the file is missing or damaged.

    The coordinator refuses a damaged file, and says what to do.
    """
    return StateFile(state / kind.name, kind).load(as_stored, {})
