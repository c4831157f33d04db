"""Finds the established TCP connections of a process and its children."""

from __future__ import annotations

from collections.abc import Iterable

import psutil

Address = tuple[str, int]


def connections_to(pid: int, targets: Iterable[Address]) -> frozenset[Address] | None:
    """Returns the targets with which the process, or a descendant, has an established TCP connection.

    ``None`` means unknown: a target was not seen, and a process belongs to another user. An ended process has none.
    """
    wanted = frozenset(targets)
    try:
        process = psutil.Process(pid)
        family = [process, *process.children(recursive=True)]
    except psutil.NoSuchProcess:
        return frozenset()
    remote_addresses: set[Address] = set()
    hidden = False
    for member in family:
        try:
            connections = member.net_connections(kind="tcp")
        except (psutil.NoSuchProcess, psutil.ZombieProcess):
            continue
        except psutil.AccessDenied:
            hidden = True
            continue
        remote_addresses |= {
            (c.raddr.ip.removeprefix("::ffff:"), c.raddr.port)
            for c in connections
            if c.status == psutil.CONN_ESTABLISHED
        }
    connected = frozenset(remote_addresses & wanted)
    return None if hidden and connected != wanted else connected
