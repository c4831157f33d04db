"""Distinguishes operators from processes of units, which may run as the same user and in the same group."""

import asyncio
import errno
import os
import select
import socket
import struct
from collections.abc import Sequence
from pathlib import Path

import structlog

from kvtierd.base import processes
from kvtierd.units import procfs
from kvtierd.units.ownership.owned_pids import is_owned, owned_pids

log = structlog.get_logger(__name__)

SO_PEERPIDFD = 77  # Linux 6.5; Python has no name for it


def read_caller(link: socket.socket) -> tuple[int, int]:
    """Returns the pid and uid of the process that has connected."""
    pid, uid, _ = struct.unpack("3i", link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return pid, uid


async def is_operator(link: socket.socket, runtime: Path) -> bool:
    """Returns whether the caller is alive, and neither a unit's process nor a helper run as a unit's user.

    A caller from outside the daemon's container always counts as an operator. A refusal is logged.

    Args:
        link: The daemon's end of the connection.
        runtime: The daemon's runtime directory.
    """
    pid, uid = read_caller(link)
    if pid == 0:  # the daemon and its units are in a container, and the caller is outside
        return True
    ancestors = processes.ancestors(pid)
    # Interpreter probes and the purge helper run code that the unit's user controls.
    is_helper_of_unit = uid != os.geteuid() and os.getpid() in {stat.pid for stat in ancestors}
    # Whether it has ended is asked last: a caller can connect, pass the socket on and exit, and its pid be reused
    # before /proc is read. What was read is the caller's only if the caller still lives afterwards.
    refused = (
        is_owned(ancestors, runtime)
        or is_helper_of_unit
        or await _is_in_unit_container(ancestors, runtime)
        or _has_caller_exited(link, pid)
    )
    if refused:
        log.warning("control.refused", pid=pid, uid=uid, process=ancestors[0].comm if ancestors else "")
    return not refused


async def _is_in_unit_container(ancestors: Sequence[processes.Stat], runtime: Path) -> bool:
    """Returns whether one of these processes is in the container of a unit.

    Docker is only asked about a process that is in a container.
    """
    containers = {procfs.pid_namespace(stat.pid) for stat in ancestors} - {
        procfs.pid_namespace(os.getpid()),
        "",
    }
    if not containers:
        return False
    unit_pids = await asyncio.to_thread(owned_pids, runtime)
    return not containers.isdisjoint(map(procfs.pid_namespace, unit_pids))


def _has_caller_exited(link: socket.socket, pid: int) -> bool:
    """Whether the process has exited: its pid may then be reused, and the owner of the connection is unknown."""
    try:
        process = link.getsockopt(socket.SOL_SOCKET, SO_PEERPIDFD)
    except OSError as error:
        # Only a kernel without the option (ENOPROTOOPT) falls back on /proc. Any other error refuses the caller.
        stat = processes.read_stat(pid)
        return error.errno != errno.ENOPROTOOPT or stat is None or stat.ended
    try:
        poll = select.poll()
        poll.register(process, select.POLLIN)
        return bool(poll.poll(0))
    finally:
        os.close(process)
