"""The servers behind ``kvtierd.gateway.placeholders``: each passes a gateway's health check and refuses every request."""

import asyncio
import contextlib
import functools
import json
from collections.abc import Iterable
from http import HTTPStatus
from typing import cast

from kvtierd.plan.network.addresses import LOOPBACK

MAX_MODELS = 64
RETRY_AFTER_SECONDS = 5
# Any local user can connect, and must not use up the descriptors or the memory of the process.
MAX_CONNECTIONS = 512
MAX_HEAD_BYTES = 16384
CONNECTION_SECONDS = 30.0


class PlaceholderServers:
    """One server on loopback for each served name. It stays open, so that nobody else gets its port."""

    def __init__(self) -> None:
        self._servers: dict[str, asyncio.Server] = {}
        self._connections: list[asyncio.Transport] = []  # oldest first

    async def open(self, names: Iterable[str]) -> dict[str, int]:
        """Opens a server for each name that has none, and returns the port of each name.

        A name is missing if no server can be opened for it. Calls must not overlap.
        """
        loop = asyncio.get_running_loop()
        ports = {}
        for name in names:
            if name not in self._servers and len(self._servers) < MAX_MODELS:
                protocol = functools.partial(_PlaceholderConnection, name, self._connections)
                with contextlib.suppress(OSError):  # no port or descriptor is left
                    self._servers[name] = await loop.create_server(protocol, LOOPBACK, 0)
            if name in self._servers:
                ports[name] = self._servers[name].sockets[0].getsockname()[1]
        return ports

    def close(self) -> None:
        """Closes the servers, and aborts their open connections."""
        for server in self._servers.values():
            server.close()
        self._servers.clear()
        for connection in self._connections:
            connection.abort()


class _PlaceholderConnection(asyncio.Protocol):
    """Answers one request, and discards its body."""

    def __init__(self, name: str, connections: list[asyncio.Transport]) -> None:
        self._name = name
        self._connections = connections
        self._head = b""
        self._answered = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Limits the connection to ``CONNECTION_SECONDS``, and aborts the oldest beyond ``MAX_CONNECTIONS``."""
        self._transport = cast("asyncio.Transport", transport)
        self._deadline = asyncio.get_running_loop().call_later(CONNECTION_SECONDS, self._transport.abort)
        self._connections.append(self._transport)
        for oldest in self._connections[:-MAX_CONNECTIONS]:
            oldest.abort()

    def data_received(self, data: bytes) -> None:
        if self._answered:
            return
        self._head += data[:MAX_HEAD_BYTES]
        if b"\r\n\r\n" in self._head or len(self._head) >= MAX_HEAD_BYTES:
            self._answered = True
            # The client closes the connection. Closing it here, with a body still arriving, would reset it, and the
            # client could lose the answer.
            self._transport.write(_response_for_request(self._name, self._head))

    def connection_lost(self, _: Exception | None) -> None:
        self._deadline.cancel()
        self._connections.remove(self._transport)


def _response_for_request(name: str, head: bytes) -> bytes:
    """Returns the placeholder's HTTP response: 200 for /health and /v1/models, 404 for other GETs, else 503."""
    if head.startswith(b"GET /v1/models "):
        model = {"id": name, "object": "model", "owned_by": "vllm"}
        return _encode_json_response(HTTPStatus.OK, {"object": "list", "data": [model]})
    if head.startswith(b"GET /health "):
        return _encode_json_response(HTTPStatus.OK, {})
    if head.startswith(b"GET "):
        return _encode_json_response(HTTPStatus.NOT_FOUND, {})
    error = {
        "message": f"no engine serves {name} now",
        "type": "service_unavailable",
        "code": "no_available_workers",
    }
    return _encode_json_response(
        HTTPStatus.SERVICE_UNAVAILABLE, {"error": error}, f"Retry-After: {RETRY_AFTER_SECONDS}"
    )


def _encode_json_response(status: HTTPStatus, content: object, *headers: str) -> bytes:
    body = json.dumps(content)  # ASCII, so its length is that of its bytes
    lines = [
        f"HTTP/1.1 {status.value} {status.phrase}",
        "Connection: close",
        "Content-Type: application/json",
        f"Content-Length: {len(body)}",
        *headers,
        "",
        body,
    ]
    return "\r\n".join(lines).encode()
