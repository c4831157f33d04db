"""Briefly answers the MetaService on behalf of a client that died.

The MetaService replicates a rank's blob metadata to that rank (opcode REPLICATE). If the rank dies, it keeps
waiting for the reply while holding the lock that registration, heartbeats and its REST API need. So killing a pool
holder that owes a reply hangs the MetaService until its restart (always if the holder was frozen first; 5 of 12 if
killed outright on a loaded machine; MemCache 1.3.0). The endpoint therefore answers with errors: the pending
requests, and those sent before the MetaService sees the close.
"""

import asyncio
import contextlib
import socket

from kvtierd.endpoint.relay.actions import RetireServer
from kvtierd.memcache import framing
from kvtierd.memcache.framing import Opcode

RETIREMENT_SECONDS = 0.25  # the config-store connection of the same client breaks within this
MAX_ANSWERS = 16384
# Which calls of the client were in flight is unknown, so the opcode must tell requests from answers.
_SERVER_REQUESTS = frozenset(
    (Opcode.SERVER_PING, Opcode.REPLICATE, Opcode.BLOB_COPY, Opcode.BLOB_DELETE, Opcode.BATCH_BLOB_COPY)
)


class DeadClientResponder:
    """Makes error answers to the MetaService's requests to a dead client. No I/O, no clock."""

    def __init__(self, start: RetireServer) -> None:
        self._awaited = start.awaited
        self._decoder = framing.FrameDecoder()
        self._answers_left = MAX_ANSWERS
        answers = [framing.error_answer(opcode, sequence, 0) for sequence, opcode in sorted(start.unanswered)]
        self.first_answers = b"".join(answers) + self.feed(start.rest)

    def feed(self, data: bytes) -> bytes:
        """Returns error answers to the requests that these bytes complete; drops answers to the dead client.

        Raises:
            FramingError: this is not the protocol, or more is asked than is answered.
        """
        answers = [
            framing.error_answer(frame.opcode, frame.sequence, 0)
            for frame in self._decoder.feed(data)
            if (frame.sequence, frame.opcode) not in self._awaited
        ]
        self._answers_left -= len(answers)
        if self._answers_left < 0:
            raise framing.FramingError("the MetaService asks without end")
        return b"".join(answers)


class _RetiredServer(asyncio.Protocol):
    """The connection to the MetaService, without a client behind it."""

    def __init__(self, transport: asyncio.Transport, retirement: DeadClientResponder) -> None:
        self._transport = transport
        self._retirement = retirement

    def data_received(self, data: bytes) -> None:
        """Answers the MetaService's requests with errors, or aborts the connection on a ``FramingError``."""
        try:
            answers = self._retirement.feed(data)
        except framing.FramingError:
            self._transport.abort()
            return
        if answers:
            self._transport.write(answers)

    def eof_received(self) -> bool:
        return False


def retire_connection(transport: asyncio.Transport, start: RetireServer) -> None:
    """Answers the MetaService's requests with errors for ``RETIREMENT_SECONDS``, then aborts the connection.

    Returns at once.
    """
    if transport.is_closing():
        return
    try:
        retirement = DeadClientResponder(start)
    except framing.FramingError:
        transport.abort()
        return
    transport.set_protocol(_RetiredServer(transport, retirement))
    # Back-pressure from the dead client may have paused it.
    if not transport.is_reading():
        transport.resume_reading()
    if retirement.first_answers:
        transport.write(retirement.first_answers)
    asyncio.get_running_loop().call_later(RETIREMENT_SECONDS, transport.abort)


async def retire_socket(meta_socket: socket.socket) -> None:
    """Answers the MetaService's requests with errors for ``RETIREMENT_SECONDS``, then closes the socket.

    It is for a connection that a failed relay process has left. Requests that the process had read are lost with it.
    """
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
