"""Finds the process at the other end of a local TCP connection.

TCP has no SO_PEERCRED. The kernel's sock_diag gives the inode of one socket by its four-tuple (about 20 us);
the owner is then found under /proc, first among the processes already known, then among all. Everything here
blocks and the searches run in worker threads. Nothing here raises: what cannot be found gives ``None``.
"""

import collections
import contextlib
import os
import socket
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from kvtierd.base.processes import read_stat
from kvtierd.base.sockets import listeners_on
from kvtierd.endpoint.clients import ProcessIdentity

_SOCK_DIAG_BY_FAMILY = 20
_NLM_F_REQUEST = 1
_NETLINK_SOCK_DIAG = 4
# ``struct nlmsghdr``: length, type, flags, sequence number, port id.
_NLMSG_HEADER = struct.Struct("=IHHII")
_ANY_STATE = 0xFFFF_FFFF
_NO_COOKIE = b"\xff" * 8
# Of ``idiag_uid`` and ``idiag_inode`` in the ``struct inet_diag_msg`` that follows the header.
_OWNER_OFFSET = _NLMSG_HEADER.size + 64
_MAX_PROCESSES = 100_000

HostPort = tuple[str, int]
# Where sockets were found before.
_recent_sockets: collections.deque[tuple[int, int]] = collections.deque(maxlen=512)


class SocketOwner(NamedTuple):
    """Who has made a socket. ``inode`` is 0 once it is closed, and ``uid`` then means nothing."""

    uid: int
    inode: int


def find_socket(local: HostPort, remote: HostPort) -> SocketOwner | None:
    """Returns the owner of this host's TCP socket from ``local`` to ``remote``, or ``None`` if not found."""
    try:
        family = socket.AF_INET6 if ":" in local[0] else socket.AF_INET
        source, destination = (socket.inet_pton(family, end[0]).ljust(16, b"\0") for end in (local, remote))
        # ``struct inet_diag_req_v2``: family, protocol, extensions, states; then ports (in network order), addresses,
        # interface (0 is any) and cookie.
        request = struct.pack("=BBBxI", family, socket.IPPROTO_TCP, 0, _ANY_STATE)
        request += (
            struct.pack("!HH", local[1], remote[1]) + source + destination + struct.pack("=I", 0) + _NO_COOKIE
        )
        header = _NLMSG_HEADER.pack(
            _NLMSG_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST, 1, 0
        )
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as netlink:
            netlink.settimeout(1.0)
            netlink.send(header + request)
            answer = netlink.recv(4096)
        # An answer of another type is an error, such as for a socket that does not exist.
        if _NLMSG_HEADER.unpack_from(answer)[1] != _SOCK_DIAG_BY_FAMILY:
            return None
        return SocketOwner(*struct.unpack_from("=II", answer, _OWNER_OFFSET))
    except OSError, struct.error:
        return None


def identify_process(pid: int) -> ProcessIdentity | None:
    """Returns the pid with its process's start time; ``None`` if there is no such process, or only a zombie."""
    stat = read_stat(pid)
    return None if stat is None or stat.all_threads_ended else ProcessIdentity(pid, stat.start_ticks)


def is_alive(identity: ProcessIdentity) -> bool:
    """Returns whether that very process still runs. A client known only by address counts as alive."""
    return not identity.is_process or identify_process(identity.pid) == identity


def process_name(pid: int) -> str:
    """Returns the kernel's short name of the process; empty if the name cannot be read."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/comm").read_text(errors="replace").strip()
    return ""


def find_socket_owner(inode: int, known_pids: Iterable[int] = ()) -> int | None:
    """Returns the pid of a process that has the socket open, or ``None``, and caches where it was found.

    Searches ``known_pids`` first, then all processes from the lowest pid.

    A forked child may hold its parent's socket too; ids grow, so the lowest is usually the one that opened it.
    """
    wanted = f"socket:[{inode}]"
    for pid, number in _candidate_descriptors(list(known_pids)):
        with contextlib.suppress(OSError):
            if os.readlink(f"/proc/{pid}/fd/{number}") == wanted:  # noqa: PTH115
                if (pid, number) not in _recent_sockets:
                    _recent_sockets.appendleft((pid, number))
                # A known process may have ended, and its id gone to a thread, which shows its own process's sockets.
                return _find_process_of_thread(pid)
    return None


def _find_process_of_thread(thread_id: int) -> int:
    """Returns the pid of the process that has the thread. Raises ``OSError`` if the thread has ended."""
    status = Path(f"/proc/{thread_id}/status").read_text(errors="replace")
    return int(status.partition("\nTgid:")[2].split()[0])


def _candidate_descriptors(known_pids: list[int]) -> Iterator[tuple[int, int]]:
    """Yields pairs of pid and descriptor: recent finds, then the known processes, then all processes.

    A client that reconnects usually gets its old descriptor again, and an engine has thousands of others.
    """
    # A copy, because admission and the watcher search from different threads.
    yield from (entry for entry in list(_recent_sockets) if entry[0] in known_pids)
    for pid in known_pids:
        yield from ((pid, number) for number in _list_numeric_entries(f"/proc/{pid}/fd"))
    for pid in _list_numeric_entries("/proc")[:_MAX_PROCESSES]:
        yield from ((pid, number) for number in _list_numeric_entries(f"/proc/{pid}/fd"))


def _list_numeric_entries(folder: str) -> list[int]:
    """Returns the folder's numeric entry names in ascending order; empty if the folder cannot be read."""
    try:
        return sorted(int(name) for name in os.listdir(folder) if name.isdigit())  # noqa: PTH208
    except OSError:
        return []


def find_client(
    owner: SocketOwner | None, host: str, known_pids: Iterable[int] = ()
) -> tuple[ProcessIdentity, str]:
    """Returns the process that has the socket of ``find_socket``, and the process's name.

    ``known_pids`` are only searched first.

    Falls back to the address ``host``, without a port: a client in another namespace keeps its identity when it
    connects again, at the price that all clients behind one address count as one.
    """
    pid = find_socket_owner(owner.inode, known_pids) if owner and owner.inode else None
    identity = identify_process(pid) if pid else None
    if identity is None:
        return ProcessIdentity(address=host), ""
    return identity, process_name(identity.pid)


def describe_port_owner(port: int) -> str:
    """Returns who listens on the port, such as ``python3 (pid 42)``; empty if that is unknown."""
    pid = next((find_socket_owner(listener.inode) for listener in listeners_on([port])), None)
    return f"{process_name(pid)} (pid {pid})" if pid else ""
