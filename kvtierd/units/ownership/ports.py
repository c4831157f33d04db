"""Detects processes outside a unit that listen on its ports. Blocking: call it in a thread.

Sockets are compared by inode, so a second listener beside the unit's own (SO_REUSEPORT) is found too.

An engine's command may be the user's own script around ``docker run``. Its listener then belongs to the container runtime
and cannot be traced to the unit, so it is accepted on the evidence that ``_is_wrapped_container`` describes.
"""

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from kvtierd.base.processes import Stat
from kvtierd.base.sanitize import sanitize
from kvtierd.base.sockets import Listener, listeners_on, socket_inodes
from kvtierd.errors import UnitError
from kvtierd.plan.model import HttpProbe, TcpProbe, UnitSpec
from kvtierd.plan.network.ports import addresses_overlap
from kvtierd.units import procfs
from kvtierd.units.ownership.processes import root_pid, unit_processes

CONTAINER_CLIENTS = frozenset({b"docker", b"docker-compose", b"podman", b"nerdctl", b"ctr", b"isula"})
# Only the planner knows which of a unit's ports come from which setting, and some have none.
_REMEDY = (
    "end that process, or run kvtierctl apply, which moves a default port and names the setting of any other"
)

RunningUnits = Sequence[tuple[UnitSpec, int]]  # each with its main process


class PortOwnerCheck:
    """The port check of one unit. Processes are searched only when the listening sockets have changed."""

    def __init__(self) -> None:
        self._checked: tuple[int | None, list[Listener]] | None = None
        self._conflict: str | None = None

    def find_conflict(
        self, spec: UnitSpec, pid: int | None, *, any_address: bool = False, running: RunningUnits = ()
    ) -> str | None:
        """Returns a message on who else listens on a port of the unit; ``None`` if all are free or the unit's own.

        Args:
            spec: The unit.
            pid: Its main process; ``None`` when it does not run.
            any_address: Also count listeners on other addresses than the one at which the unit is probed.
            running: The running units; a listener of another one is always a conflict.

        Raises:
            UnitError: ``unit.port-owner``: docker does not name the processes of a running unit.
        """
        listeners = [
            listener
            for listener in listeners_on(spec.ports)
            if any_address or _overlaps_probe_address(listener, spec)
        ]
        if not listeners:
            return None
        if self._checked != (pid, listeners):
            self._conflict = _describe_foreign_listener(spec, pid, listeners, running)
            self._checked = (pid, listeners)
        return self._conflict


def _overlaps_probe_address(listener: Listener, spec: UnitSpec) -> bool:
    """Returns whether the listener overlaps the address at which its port is probed, by default 127.0.0.1."""
    host = "127.0.0.1"
    for probe in spec.readiness.probes:
        if isinstance(probe, TcpProbe) and probe.port == listener.port:
            host = probe.address
        elif isinstance(probe, HttpProbe) and (url := urlsplit(probe.url)).port == listener.port:
            host = url.hostname or host
    return addresses_overlap(host, listener.address)


def _describe_foreign_listener(
    spec: UnitSpec, pid: int | None, listeners: list[Listener], running: RunningUnits
) -> str | None:
    """Returns a message on the first listener that is not the unit's own, or ``None``.

    A container that an engine's script has probably started counts as the unit's own, unless one of the ``running``
    units holds the port. Raises ``UnitError`` if docker names no process for a running unit's container.

    ``pid`` is the unit's main process. ``root`` is the first process of its container, or ``pid`` without a container.
    """
    main_sockets = socket_inodes(pid) if pid is not None else None
    if main_sockets and all(listener.inode in main_sockets for listener in listeners):
        return None
    # Also when the unit is not running: a container that outlived its client is removed by the next start.
    root = root_pid(spec.argv, pid)
    if root is None and pid is not None:
        raise UnitError(
            f"docker does not report a process for the container of {spec.id}", code="unit.port-owner"
        )
    table = procfs.process_table()
    members = unit_processes(spec.id, pid, table) | unit_processes(spec.id, root, table)
    # An entry is ``None`` for a process whose descriptors may not be read.
    own_sockets = [socket_inodes(member) for member in members]
    own_inodes = {inode for sockets in own_sockets if sockets for inode in sockets}
    outside = [listener for listener in listeners if listener.inode not in own_inodes]
    own_ports = {listener.port for listener in listeners if listener.inode in own_inodes}
    may_be_script = spec.kind == "engine" and root == pid  # kvtierd has not put it in a container
    script = members.get(pid) if pid is not None and may_be_script else None
    other_processes = [table[other] for other in sorted(table.keys() - members.keys())]
    for listener in outside:
        holder = _find_socket_owner(listener, other_processes)
        unit = _find_unit_of_process(holder, running, table)
        if (
            script is not None
            and listener.port not in own_ports
            and _is_wrapped_container(holder, script, members)
            and not unit
        ):
            continue
        if unit and pid is None:
            return f"port {listener.port} is still held by {unit}"
        if holder is not None:
            who = f"{sanitize(holder.comm)} (pid {holder.pid})"
        elif None in own_sockets or listener not in listeners_on(spec.ports):
            continue  # it may be the unit's own, or it was closed meanwhile
        else:
            who = f"a process of uid {listener.uid} that kvtierd cannot see"
        return f"port {listener.port} is held by {who}: {_REMEDY}"
    return None


def _find_socket_owner(listener: Listener, processes: Sequence[Stat]) -> Stat | None:
    for stat in processes:
        inodes = socket_inodes(stat.pid)
        if inodes and listener.inode in inodes:
            return stat
    return None


def _is_wrapped_container(holder: Stat | None, script: Stat, members: procfs.ProcessTable) -> bool:
    """Returns whether a port's holder (``None``: not visible) can be a container that the script started.

    The port was free before the start. The holder must not be older than the script, except dockerd, which binds published
    ports itself. And a container must be involved: the unit runs a container client, or the holder is part of a container.
    """
    if holder is not None:
        if holder.start_ticks < script.start_ticks and holder.comm != "dockerd":
            return False
        in_container = procfs.pid_namespace(holder.pid) not in {"", procfs.pid_namespace(os.getpid())}
        if in_container or holder.comm in {"dockerd", "docker-proxy"}:
            return True
    return any(map(_is_container_client, members))


def _is_container_client(pid: int) -> bool:
    with contextlib.suppress(OSError):
        # The second word too: the client may be a script, or run by sudo.
        words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[:2]
        return any(word.rpartition(b"/")[2] in CONTAINER_CLIENTS for word in words)
    return False


def _find_unit_of_process(holder: Stat | None, running: RunningUnits, table: procfs.ProcessTable) -> str:
    """Returns the id of the running unit that the process belongs to, or ""."""
    for spec, pid in running:
        if holder is not None and holder.pid in unit_processes(spec.id, root_pid(spec.argv, pid), table):
            return spec.id
    return ""
