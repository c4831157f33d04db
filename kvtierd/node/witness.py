"""Recognises a witness, a peer that only votes. It has no inventory or plan, so the settings must identify it."""

from __future__ import annotations

import socket

import psutil

from kvtierd.errors import ClusterError
from kvtierd.settings import Settings


def peer_name(settings: Settings) -> str:
    """This machine's name, chosen as the planner does: ``[node] name``, the peer with a local address, the host name."""
    local = {settings.node.address} | {a.address for found in psutil.net_if_addrs().values() for a in found}
    by_address = next((p.name for p in settings.cluster.peers if p.address in local), "")
    return settings.node.name or by_address or socket.gethostname()


def is_witness(settings: Settings, *, required: bool = False) -> bool:
    """Whether [cluster] peers names this machine as a witness. With ``required``, it raises ``ClusterError`` if not."""
    name, witnesses = peer_name(settings), [p.name for p in settings.cluster.peers if p.witness]
    if required and name not in witnesses:
        raise ClusterError(
            f"this machine ({name}) is no witness of the cluster",
            hint=f"witnesses in [cluster] peers: {', '.join(witnesses) or 'none'};"
            " without --witness it is a node like the others",
            code="cluster.no-witness",
        )
    return name in witnesses
