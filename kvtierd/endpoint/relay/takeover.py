"""Retires a connection to the MetaService that a failed relay process has left (see ``retirement``).

Requests that the process had not read are answered. Those that it had read are lost with it.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket

from kvtierd.endpoint.relay.retirement import RETIREMENT_SECONDS
from kvtierd.memcache import framing
from kvtierd.memcache.framing import Opcode

# Which calls of the client were in flight is unknown, so the opcode must tell requests from answers.
_SERVER_REQUESTS = frozenset(
    (Opcode.SERVER_PING, Opcode.REPLICATE, Opcode.BLOB_COPY, Opcode.BLOB_DELETE, Opcode.BATCH_BLOB_COPY)
)


async def retire_socket(meta_socket: socket.socket) -> None:
    """Answers the MetaService's requests with errors for ``RETIREMENT_SECONDS``, then closes the socket."""
    loop = asyncio.get_running_loop()
    decoder = framing.FrameDecoder()
    with meta_socket, contextlib.suppress(OSError, framing.FramingError):
        async with asyncio.timeout(RETIREMENT_SECONDS):
            while data := await loop.sock_recv(meta_socket, 65536):
                for frame in decoder.feed(data):
                    if frame.opcode in _SERVER_REQUESTS:
                        await loop.sock_sendall(
                            meta_socket, framing.error_answer(frame.opcode, frame.sequence, 0)
                        )
