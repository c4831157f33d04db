"""Asks a unit's main process to replace its server while the ports stay open (``UnitSpec.restarts_in_place``).

The process listens on the abstract SOCK_SEQPACKET socket ``kvtierd-restart-PID``. It receives the new command line as a
JSON list and answers ``ok``, or why the old server keeps running. Without an answer the unit is stopped and started.
"""

from __future__ import annotations

import asyncio
import json
import socket
import struct

from kvtierd.errors import UnitError
from kvtierd.plan.model import UnitSpec
from kvtierd.readable import readable

MAX_ANSWER_BYTES = 2048


def can_restart_in_place(old: UnitSpec, new: UnitSpec) -> bool:
    """Whether at most the command line and the files differ; a process cannot change its user or limits."""
    replaced = old.model_copy(update={"argv": new.argv, "files_digest": new.files_digest})
    return old.restarts_in_place and new.restarts_in_place and replaced.digest == new.digest


async def restart_in_place(spec: UnitSpec, pid: int) -> bool:
    """Returns whether the process now runs ``spec``; False if it does not answer.

    Raises:
        UnitError: ``unit.restart-failed``: the new server did not start, and the old one still serves.
    """
    loop = asyncio.get_running_loop()
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as peer:
            peer.setblocking(False)
            async with asyncio.timeout(spec.readiness.deadline_seconds):
                await loop.sock_connect(peer, f"\0kvtierd-restart-{pid}")
                if struct.unpack("3I", peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0] != pid:
                    return False
                await loop.sock_sendall(peer, json.dumps(spec.argv).encode())
                answer = await loop.sock_recv(peer, MAX_ANSWER_BYTES)
    except OSError:  # including the timeout
        return False
    if answer not in {b"", b"ok"}:
        why = readable(answer.decode(errors="replace"))
        raise UnitError(
            f"the restart failed and the old process still serves: {why}", code="unit.restart-failed"
        )
    return bool(answer)
