"""Lists network interfaces and listening TCP ports.

The live host is read with psutil. Under another root only files are available: no addresses, no port owners.
"""

import socket
from collections.abc import Iterable

import psutil

from kvtierd.base.liveness import is_running
from kvtierd.base.sockets import ALL_PORTS, listeners_on, parse_listeners, socket_inodes
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import Nic, PortOwner


def read_nics(view: HostView) -> tuple[Nic, ...]:
    """Returns the interfaces, sorted by name, without link-local IPv6 addresses, which need a zone to be used.

    Raises:
        OSError: the kernel does not answer.
    """
    if not view.live:
        return tuple(_nic_from_files(view, name) for name in view.names("/sys/class/net"))
    addresses = psutil.net_if_addrs()
    stats = psutil.net_if_stats()
    nics = []
    for name in sorted(addresses.keys() | stats.keys()):
        stat = stats.get(name)
        nics.append(
            Nic(
                name=name,
                addresses=tuple(
                    entry.address
                    for entry in addresses.get(name, ())
                    if entry.family in (socket.AF_INET, socket.AF_INET6) and "%" not in entry.address
                ),
                up=stat.isup if stat else False,
                speed_mbit=stat.speed if stat and stat.speed > 0 else None,
            )
        )
    return tuple(nics)


def read_ports(view: HostView) -> tuple[PortOwner, ...]:
    """Returns the listening TCP sockets, sorted by port. The owner is ``None`` without permission (not root).

    Raises:
        OSError: the kernel does not answer.
    """
    if not view.live:
        sockets = {
            (address, port)
            for name in ("/proc/net/tcp", "/proc/net/tcp6")
            for address, port in parse_listeners(view.text(name) or "")
        }
        return tuple(
            PortOwner(address=address, port=port)
            for address, port in sorted(sockets, key=lambda item: (item[1], item[0]))
        )
    # Not psutil.net_connections: it makes objects for every connection of the host, and that memory stays resident.
    listeners = {listener.inode: (listener.port, listener.address) for listener in listeners_on(ALL_PORTS)}
    owners: dict[tuple[int, str], int | None] = dict.fromkeys(listeners.values())
    # Forked servers share a socket; the lowest pid is the one that opened it.
    for pid in sorted(psutil.pids(), reverse=True):
        # The pids come in falling order, so the lowest is written last and stays.
        owners.update((listeners[inode], pid) for inode in socket_inodes(pid) or () if inode in listeners)
    return tuple(
        PortOwner(address=address, port=port, pid=pid, process=None if pid is None else process_name(pid))
        for (port, address), pid in sorted(owners.items())
    )


def filter_still_listening(owners: Iterable[PortOwner]) -> tuple[PortOwner, ...]:
    """Returns the entries of an earlier ``read_ports`` of this host whose socket and process still exist."""
    listening = {(listener.port, listener.address) for listener in listeners_on(ALL_PORTS)}
    return tuple(
        owner
        for owner in owners
        if (owner.port, owner.address) in listening and (owner.pid is None or is_running(owner.pid))
    )


def process_name(pid: int) -> str | None:
    """Returns the name of a process; ``None`` when it has exited or access is denied."""
    try:
        return psutil.Process(pid).name()
    except psutil.Error, OSError:
        return None


def _nic_from_files(view: HostView, name: str) -> Nic:
    """Returns the interface's state and speed from sysfs, without addresses. The state "unknown" counts as up."""
    here = f"/sys/class/net/{name}"
    speed = view.integer(f"{here}/speed")
    return Nic(
        name=name,
        up=view.text(f"{here}/operstate") in ("up", "unknown"),  # lo says "unknown"
        speed_mbit=speed if speed is not None and speed > 0 else None,
    )
