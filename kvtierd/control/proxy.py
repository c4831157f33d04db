"""Accepts the connections to the control socket and passes each on to the server that its caller may use.

gRPC does not expose the caller's pid, so it listens behind this proxy, where only kvtierd's own user can connect.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path

import structlog

from kvtierd.base.tasks import spawn, wait_for_event
from kvtierd.endpoint.relay.pump import ClientConnection, ServerConnection

log = structlog.get_logger(__name__)

BACKLOG = 1024
FLUSH_SECONDS = 1.0


class ControlProxy:
    """Connects each caller with the socket that ``choose`` names for its connection."""

    def __init__(self, choose: Callable[[socket.socket], Awaitable[Path]]) -> None:
        self._choose = choose
        self._server: asyncio.Server | None = None
        self._connections: dict[ClientConnection, asyncio.Task[None]] = {}
        self._all_closed = asyncio.Event()

    async def start(self, listener: socket.socket) -> None:
        self._server = await asyncio.get_running_loop().create_unix_server(
            lambda: ClientConnection(self), sock=listener, backlog=BACKLOG
        )

    async def close(self) -> None:
        """Stops accepting, gives the stopped servers' last replies ``FLUSH_SECONDS``, and cuts all connections."""
        if self._server is not None:
            self._server.close()
        if self._connections:
            self._all_closed.clear()
            await wait_for_event(self._all_closed, FLUSH_SECONDS)
        for connection in list(self._connections):
            connection.cut()

    def on_client_connected(self, connection: ClientConnection) -> None:
        """Registers a new caller's connection, and starts a task that connects it to its server."""
        self._connections[connection] = spawn(
            "connect a caller of the control socket", self._connect(connection)
        )

    def on_client_closed(self, connection: ClientConnection) -> None:
        """Forgets a closed connection and cancels its task. The last connection also wakes ``close``."""
        self._connections.pop(connection).cancel()
        if not self._connections:
            self._all_closed.set()

    def on_server_lost(self) -> None:
        """Does nothing: when the server hangs up, the connection closes by itself."""

    async def _connect(self, connection: ClientConnection) -> None:
        """Attaches the connection to the server chosen for its caller. A failure is logged, and cuts it."""
        try:
            path = await self._choose(connection.transport.get_extra_info("socket"))
            _, server = await asyncio.get_running_loop().create_unix_connection(
                lambda: ServerConnection(connection), str(path)
            )
        except Exception:
            log.exception("control.not-connected")
            connection.cut()
            return
        connection.attach(server)
