"""Whether a process outside a unit listens on one of its ports. Blocking: call it in a thread.

Sockets are compared by inode, so a second listener beside the unit's own (SO_REUSEPORT) is found too.
"""

from __future__ import annotations

import ipaddress
from urllib.parse import urlsplit

from kvtierd.errors import UnitError
from kvtierd.host.containers import container_pid
from kvtierd.host.ports import Listener, listeners_on, socket_inodes
from kvtierd.plan.docker import container_of
from kvtierd.plan.model import HttpProbe, TcpProbe, UnitSpec
from kvtierd.readable import readable
from kvtierd.units import procfs
from kvtierd.units.systemd.files import is_in_service


class PortOwnerCheck:
    """For one unit. Processes are searched only when the listening sockets have changed."""

    def __init__(self) -> None:
        self._last: tuple[object, str | None] = (None, None)

    def conflict(self, spec: UnitSpec, pid: int | None, *, any_address: bool = False) -> str | None:
        """Which port is held by whom, and what to do; ``None`` when all are free or the unit's own.

        Args:
            spec: The unit.
            pid: Its main process; ``None`` when it does not run.
            any_address: Also count listeners on other addresses than the one at which the unit is asked.

        Raises:
            UnitError: ``unit.port-owner``: docker does not name the processes of a running unit.
        """
        found = [one for one in listeners_on(spec.ports) if any_address or _overlaps(one, spec)]
        if not found:
            return None
        if self._last[0] != (pid, found):
            self._last = ((pid, found), _find_conflict(spec, pid, found))
        return self._last[1]


def _overlaps(listener: Listener, spec: UnitSpec) -> bool:
    host = "127.0.0.1"
    for probe in spec.readiness.probes:
        if isinstance(probe, TcpProbe) and probe.port == listener.port:
            host = probe.address
        elif isinstance(probe, HttpProbe) and (url := urlsplit(probe.url)).port == listener.port:
            host = url.hostname or host
    try:
        ours, theirs = ipaddress.ip_address(host), ipaddress.ip_address(listener.address)
    except ValueError:  # a host name
        return True
    theirs = getattr(theirs, "ipv4_mapped", None) or theirs
    return ours == theirs or ours.is_unspecified or theirs.is_unspecified


def _find_conflict(spec: UnitSpec, pid: int | None, listeners: list[Listener]) -> str | None:
    main_sockets = (socket_inodes(pid) if pid is not None else None) or frozenset()
    if all(one.inode in main_sockets for one in listeners):
        return None
    table = procfs.process_table()
    own = _own_pids(spec, pid, table)
    own_sockets = [socket_inodes(member) for member in own]
    for listener in listeners:
        if any(listener.inode in (sockets or ()) for sockets in own_sockets):
            continue
        others = (table[other] for other in sorted(table.keys() - own))
        holder = next((stat for stat in others if listener.inode in (socket_inodes(stat.pid) or ())), None)
        if holder is not None:
            who = f"{readable(holder.comm)} (pid {holder.pid})"
        elif None in own_sockets or listener not in listeners_on(spec.ports):
            continue  # it may be the unit's own, or it was closed meanwhile
        else:
            who = f"a process of uid {listener.uid} that kvtierd cannot see"
        return (
            f"port {listener.port} is held by {who}: end that process, or choose another port in the settings"
        )
    return None


def _own_pids(spec: UnitSpec, pid: int | None, table: procfs.ProcessTable) -> set[int]:
    roots: set[int] = set()
    # Also when the unit does not run: a container that outlived its client is removed by the next start.
    if (container := container_of(spec.argv)) is not None:
        if (inside := container_pid(*container)) is not None:
            roots.add(inside)
        elif pid is not None:
            raise UnitError(
                f"docker does not say which process the container {container[0]} has", code="unit.port-owner"
            )
    if pid is not None:
        roots |= {pid, *(s.pid for s in table.values() if s.session == pid or is_in_service(s.pid, spec.id))}
        parent = table.get(table[pid].ppid) if pid in table else None
        if parent is not None and parent.comm == "kvtierd-shim":  # it inherits the unit's orphans
            roots.add(parent.pid)
    return roots | {stat.pid for stat in procfs.descendants(roots, table)}
