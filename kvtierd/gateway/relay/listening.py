"""The time in which a child of the launcher has the listening sockets."""

import asyncio
import signal
import socket
from collections.abc import Iterable
from typing import Final

OK: Final = b"ok"  # the launcher expects this word
BACKLOG: Final = 4096


class Listening:
    """Lasts until the launcher closes the channel, or until SIGTERM.

    Attributes:
        is_stopping: SIGTERM has come, so idle connections are not waited for.
    """

    def __init__(self) -> None:
        self.is_stopping = False

    async def serve(self, channel: socket.socket, listeners: Iterable[asyncio.Server]) -> None:
        """Reports the start, and at the end closes the listeners."""
        loop = asyncio.get_running_loop()
        channel.setblocking(False)
        closing = asyncio.create_task(loop.sock_recv(channel, 1))
        loop.add_signal_handler(signal.SIGTERM, self._stop, closing)
        channel.send(OK)  # on this, the launcher closes the last child's channel
        await asyncio.wait([closing])
        for listener in listeners:
            listener.close()

    def _stop(self, closing: asyncio.Task[bytes]) -> None:
        self.is_stopping = True
        closing.cancel()
