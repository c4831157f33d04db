"""Finds listening TCP sockets and the processes that have them.

The kernel is asked with sock_diag(7). /proc/net/tcp is the fallback, since reading it walks every connection of the host.
"""

import contextlib
import ipaddress
import os
import re
import socket
import struct
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from kvtierd.base.system_calls import system_call

ALL_PORTS = range(65536)
TIMEOUT_SECONDS = 2.0
_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
# The flags NLM_F_REQUEST and NLM_F_DUMP.
_DUMP_REQUEST = 0x301
_NLMSG_ERROR = 2
_NLMSG_DONE = 3
_TCP_LISTEN = 10
_HEADER = struct.Struct("=IHH8x")  # nlmsghdr: length, type, flags
_REQUEST = struct.Struct("=BB2xI48x")  # inet_diag_req_v2: family, protocol, states
_SOCKET = struct.Struct("=4xH2x16s40xII")  # inet_diag_msg: local port and address, uid, inode


class Listener(NamedTuple):
    """A listening TCP socket."""

    port: int
    address: str
    uid: int
    inode: int


@system_call
def listeners_on(ports: Collection[int]) -> list[Listener]:
    """Returns the sorted sockets that listen on these ports in this network namespace, of any process."""
    with contextlib.suppress(OSError):
        all_listeners = map(Listener._make, listening_sockets())
        return sorted(listener for listener in all_listeners if listener.port in ports)
    listeners = []
    for name in ("tcp", "tcp6"):
        with contextlib.suppress(OSError), Path("/proc/net", name).open(encoding="ascii") as table:
            header = table.readline()
            for line in table:
                for address, port in parse_listeners(header + line):
                    if port in ports:
                        fields = line.split()
                        listeners.append(Listener(port, address, uid=int(fields[7]), inode=int(fields[9])))
    return sorted(listeners)


@system_call
def socket_inodes(pid: int) -> frozenset[int] | None:
    """Returns the inodes of a process's open sockets; empty if it has ended, ``None`` if access is denied."""
    inodes = set()
    try:
        # Without pathlib, which would take most of the time: an inventory reads every descriptor of the host.
        for descriptor in os.listdir(f"/proc/{pid}/fd"):  # noqa: PTH208
            with contextlib.suppress(FileNotFoundError):  # closed meanwhile
                target = os.readlink(f"/proc/{pid}/fd/{descriptor}")  # noqa: PTH115
                if target.startswith("socket:["):
                    inodes.add(int(target.removeprefix("socket:[").removesuffix("]")))
    except FileNotFoundError, ProcessLookupError:
        return frozenset()
    except OSError:
        return None
    return frozenset(inodes)


def parse_listeners(text: str) -> list[tuple[str, int]]:
    """Returns address and port of each listener in ``/proc/net/tcp`` or ``tcp6``; malformed lines are skipped."""
    addresses = []
    for line in text.splitlines()[1:]:
        fields = line.split()
        # The columns begin with the slot, the local address, the remote address and the state.
        if len(fields) < 4 or fields[3] != f"{_TCP_LISTEN:02X}":
            continue
        match = re.fullmatch(r"([0-9A-F]{8}|[0-9A-F]{32}):([0-9A-F]{4})", fields[1])
        if match:
            addresses.append((_parse_hex_address(match[1]), int(match[2], 16)))
    return addresses


def _parse_hex_address(digits: str) -> str:
    """Returns the IP address for the hexadecimal digits in ``/proc/net/tcp``.

    The kernel prints 32-bit words in the order of the machine: little-endian on both supported architectures.
    """
    words = [int(digits[start : start + 8], 16) for start in range(0, len(digits), 8)]
    return str(ipaddress.ip_address(struct.pack(f"<{len(words)}I", *words)))


def listening_sockets() -> Iterator[tuple[int, str, int, int]]:
    """Yields port, address, uid and inode of each listening TCP socket.

    Raises ``OSError``, for example on a kernel without tcp_diag.
    """
    for family, address_bytes in ((socket.AF_INET, 4), (socket.AF_INET6, 16)):
        for message in _query_sock_diag(_REQUEST.pack(family, socket.IPPROTO_TCP, 1 << _TCP_LISTEN)):
            port, address, uid, inode = _SOCKET.unpack_from(message)
            yield socket.ntohs(port), socket.inet_ntop(family, address[:address_bytes]), uid, inode


def _query_sock_diag(request: bytes) -> Iterator[bytes]:
    """Sends a netlink dump request and yields the payload of each answer. Raises ``OSError``."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(TIMEOUT_SECONDS)
        kernel.send(_HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST) + request)
        data = b""
        while data := data or kernel.recv(65536):
            length, kind, _ = _HEADER.unpack_from(data)
            message = data[_HEADER.size : length]
            data = data[(length + 3) & ~3 :]  # messages are aligned to four bytes
            if kind in {_NLMSG_ERROR, _NLMSG_DONE}:
                # Both messages begin with a negated errno, which is 0 on success.
                if code := -struct.unpack_from("=i", message)[0]:
                    raise OSError(code, os.strerror(code))
                return
            yield message
