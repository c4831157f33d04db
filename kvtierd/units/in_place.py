"""Asks a unit's main process to replace its server while the ports stay open (``UnitSpec.restarts_in_place``).

The process listens on the abstract SOCK_SEQPACKET socket ``kvtierd-restart-PID``, or, if another process has taken that
name, on ``kvtierd-restart-PID-RANDOM``. It receives the new command line as a JSON list and answers ``ok``, or why the old
server keeps running. Without an answer the unit is stopped and started.
"""

import asyncio
import errno
import json
import re
import socket
import struct
from pathlib import Path

from kvtierd.base.sanitize import sanitize
from kvtierd.base.system_calls import system_call
from kvtierd.errors import UnitError
from kvtierd.plan.model import UnitSpec

MAX_ANSWER_BYTES = 2048


def can_restart_in_place(old: UnitSpec, new: UnitSpec) -> bool:
    """Returns whether both specifications allow a restart in place and differ only in command line or files.

    A process cannot change its user or limits.
    """
    replaced = old.model_copy(update={"argv": new.argv, "files_digest": new.files_digest})
    return old.restarts_in_place and new.restarts_in_place and replaced.digest == new.digest


async def restart_in_place(spec: UnitSpec, pid: int) -> bool:
    """Asks the process to replace its server with ``spec.argv``. Returns True if done, False without an answer.

    Raises:
        UnitError: ``unit.restart-failed``: the new server did not start, and the old one still serves.
    """
    try:
        async with asyncio.timeout(spec.readiness.deadline_seconds):
            answer = await ask_main_process(pid, "restart", spec.argv, MAX_ANSWER_BYTES)
    except OSError:  # including the timeout
        return False
    if answer not in {b"", b"ok"}:
        why = sanitize(answer.decode(errors="replace"))
        raise UnitError(
            f"the restart failed and the old process still serves: {why}", code="unit.restart-failed"
        )
    return bool(answer)


@system_call
async def ask_main_process(pid: int, purpose: str, request: object, max_answer_bytes: int) -> bytes:
    """Sends JSON to the process's socket ``kvtierd-PURPOSE-PID``, and returns the answer. The caller sets the deadline.

    Raises:
        ConnectionRefusedError: The process has no such socket.
        OSError: It may have one, but cannot be asked now.
    """
    loop = asyncio.get_running_loop()
    with await asyncio.to_thread(_connect, pid, purpose) as peer:
        await loop.sock_sendall(peer, json.dumps(request).encode())
        return await loop.sock_recv(peer, max_answer_bytes)


def _connect(pid: int, purpose: str) -> socket.socket:
    """Returns a socket connected to the process's ``kvtierd-PURPOSE-PID``, which the caller closes.

    Any user can make a socket with such a name, so the kernel is asked who listens. Raises ``BlockingIOError`` if a
    backlog is full, and else ``ConnectionRefusedError`` if the process has no such socket.
    """
    pattern = rb" @(kvtierd-%b-%d(?:-\w+)?)\n" % (purpose.encode(), pid)
    names = re.findall(pattern, Path("/proc/net/unix").read_bytes())
    backlog_full = False
    for name in dict.fromkeys(names):
        peer = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
        connect_errno = peer.connect_ex(b"\0" + name)
        if connect_errno == 0:
            listener, _, _ = struct.unpack("3I", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            if listener == pid:
                return peer
        backlog_full |= connect_errno == errno.EAGAIN
        peer.close()
    raise BlockingIOError if backlog_full else ConnectionRefusedError
