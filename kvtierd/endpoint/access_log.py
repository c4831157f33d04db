"""Copies the local clients' lookups, loads and stores into a ring in shared memory, from which the daemon samples them.

One copy a request costs far less than any work on its keys. The endpoint never waits for the reader and hears of it only
once, when the command ``open_access_log`` passes the descriptor. The memory begins with the number of bytes ever
written; an entry is ``ACCESS_TIME`` and a whole frame. Another layout needs another command: endpoints outlive daemons.
"""

import mmap
import os
import socket
import struct
import weakref
from collections.abc import Iterator
from pathlib import Path

from kvtierd.endpoint.relay.accounting import ACCESS_TIME
from kvtierd.memcache.framing import HEADER, HEADER_BYTES

RING_BYTES = 16 * 1024 * 1024  # more than any frame
MAX_UNREAD_BYTES = RING_BYTES - 1024 * 1024  # the rest may be being overwritten
OPEN_SECONDS = 3.0
_WRITTEN_BYTES_FIELD = struct.Struct("Q")

_MFD_CLOEXEC = 1


class AccessLog:
    """The endpoint's writer of the ring, which creates and owns the shared memory."""

    def __init__(self) -> None:
        self.written_bytes = 0
        self.descriptor = create_memory_file("kvtierd-accesses")
        weakref.finalize(self, os.close, self.descriptor)
        os.ftruncate(self.descriptor, _WRITTEN_BYTES_FIELD.size + RING_BYTES)
        # Populated now: a page fault costs several times the copy.
        self._ring = mmap.mmap(self.descriptor, 0, mmap.MAP_SHARED | mmap.MAP_POPULATE)
        self._ring.seek(_WRITTEN_BYTES_FIELD.size)

    def append(self, parts: list[bytes]) -> None:
        """Writes the parts into the ring, wrapping at the end, and then publishes the new byte count."""
        ring = self._ring
        written_bytes = self.written_bytes
        for part in parts:
            try:
                written_bytes += ring.write(part)
            except ValueError:  # the ring's end
                fitted = ring.write(part[: len(ring) - ring.tell()])
                ring.seek(_WRITTEN_BYTES_FIELD.size)
                written_bytes += fitted + ring.write(part[fitted:])
        self.written_bytes = written_bytes
        # The count is published last, so the reader sees only whole entries.
        # ``pack_into`` would zero the field first.
        ring[: _WRITTEN_BYTES_FIELD.size] = _WRITTEN_BYTES_FIELD.pack(written_bytes)


class AccessLogReader:
    """The daemon's reader of the ring, which owns the given descriptor."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._read_bytes = 0
        weakref.finalize(self, os.close, descriptor)

    @classmethod
    def open(cls, control_socket: Path) -> AccessLogReader:
        """Asks the endpoint for the ring's descriptor and returns a reader. Blocks; raises ``OSError``."""
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(OPEN_SECONDS)
            connection.connect(str(control_socket))
            connection.sendall(b'{"command":"open_access_log"}\n')
            line, descriptors, _, _ = socket.recv_fds(connection, 4096, 1)
        if not descriptors:
            raise OSError(f"the endpoint passed no access log: {line[:200]!r}")
        os.set_inheritable(descriptors[0], False)
        return cls(descriptors[0])

    @property
    def unread_bytes(self) -> int:
        written = os.pread(self._descriptor, _WRITTEN_BYTES_FIELD.size, 0).ljust(
            _WRITTEN_BYTES_FIELD.size, b"\0"
        )
        return int(_WRITTEN_BYTES_FIELD.unpack(written)[0]) - self._read_bytes

    def read(self) -> Iterator[tuple[float, int, bytes]]:
        """Yields the monotonic time, opcode and frame of each request that was logged since the last read.

        Skips all of them if the writer has overtaken the reader. Requests of different clients may be out of order.
        """
        # The file ends where the ring does: the first read stops there, and the second gets what has wrapped.
        count = self.unread_bytes
        start = self._read_bytes % RING_BYTES
        data = b""
        if 0 < count <= MAX_UNREAD_BYTES:
            data = os.pread(self._descriptor, count, _WRITTEN_BYTES_FIELD.size + start)
            data += os.pread(self._descriptor, count - len(data), _WRITTEN_BYTES_FIELD.size)
        # Asked again after the copy, because the writer may have overwritten these bytes meanwhile.
        intact = self.unread_bytes <= MAX_UNREAD_BYTES
        self._read_bytes += count
        end = 0
        while intact and (at := end + ACCESS_TIME.size) + HEADER_BYTES <= len(data):
            _, opcode, body_bytes, _, _ = HEADER.unpack_from(data, at)
            end = at + HEADER_BYTES + body_bytes
            yield ACCESS_TIME.unpack_from(data, at - ACCESS_TIME.size)[0], opcode, data[at:end]


# -- Makes a file that exists in memory only.


def create_memory_file(name: str) -> int:
    """Returns the descriptor of a new file from memfd_create(2), closed on exec. Raises ``OSError``.

    A Python that was built for an old C library, as conda's is, lacks the call and uses ctypes.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    import ctypes

    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
