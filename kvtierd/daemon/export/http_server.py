"""Serves read-only pages with aiohttp, with limits on the number of clients and on their time."""

import asyncio
import ipaddress
import logging
import ssl
from collections.abc import Callable, Mapping
from typing import Final, cast

import structlog
from aiohttp import web

log = structlog.get_logger(__name__)

MAX_CLIENTS: Final = 32
HANDSHAKE_SECONDS: Final = 5.0
IDLE_SECONDS: Final = 75.0  # longer than the usual minute between two scrapes

Handler = Callable[[web.BaseRequest], web.Response]
# aiohttp would log a traceback for each malformed request, which any local user can send.
_SILENT_LOGGER: Final = logging.Logger(__name__, logging.CRITICAL)


class HttpServer(web.Server):
    """Serves ``pages`` (path -> handler) on one address, for GET and HEAD.

    A connection is closed when it has sent no request for ``IDLE_SECONDS``. When there are ``MAX_CLIENTS``, the one that
    has been quiet longest makes room for a new one.

    Args:
        pages: Non-blocking handlers. An exception is logged and answered with 500.
        local_only: Require an IP address or ``localhost`` as ``Host``, to prevent DNS rebinding.
    """

    def __init__(self, pages: Mapping[str, Handler], *, local_only: bool) -> None:
        super().__init__(self._serve_request, access_log=None, logger=_SILENT_LOGGER)
        self._pages = pages
        self._local_only = local_only
        self._listener: asyncio.Server | None = None
        self._clients: dict[object, tuple[asyncio.Transport, asyncio.TimerHandle]] = {}  # the quietest first

    async def start(self, host: str, port: int, context: ssl.SSLContext | None = None) -> int:
        """Begins to listen; returns the port. Raises ``OSError``."""
        self._listener = await asyncio.get_running_loop().create_server(
            self,
            host,
            port,
            ssl=context,
            ssl_handshake_timeout=HANDSHAKE_SECONDS if context else None,
            backlog=64,
        )
        # The exporter passes one IP address, not a name, so there is exactly one socket.
        return cast("int", self._listener.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """Stops listening and closes all connections."""
        if self._listener is not None:
            self._listener.close()
        for client in list(self._clients):
            self._untrack_client(client).abort()
        # ``abort`` only schedules the closing of a socket; this lets the event loop carry it out.
        await asyncio.sleep(0)

    def connection_made(self, handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        """Tracks a new client. At ``MAX_CLIENTS``, first aborts the client that has been quiet longest."""
        super().connection_made(handler, transport)
        if len(self._clients) >= MAX_CLIENTS:
            self._untrack_client(next(iter(self._clients))).abort()
        self._track_client(handler, transport)

    def connection_lost(self, handler: web.RequestHandler, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        # A client that was aborted to make room, or by ``close``, has been forgotten already.
        if handler in self._clients:
            self._untrack_client(handler)

    def _track_client(self, client: object, transport: asyncio.Transport) -> None:
        """Adds the client, with a timer that aborts the connection after ``IDLE_SECONDS``."""
        self._clients[client] = (
            transport,
            asyncio.get_running_loop().call_later(IDLE_SECONDS, transport.abort),
        )

    def _untrack_client(self, client: object) -> asyncio.Transport:
        """Removes the client, cancels its idle timer, and returns its transport without closing it."""
        transport, timer = self._clients.pop(client)
        timer.cancel()
        return transport

    async def _serve_request(self, request: web.BaseRequest) -> web.Response:
        """Restarts the client's idle timer, and returns the response with the common headers added."""
        # ``request.protocol`` is the handler that ``connection_made`` got. Adding it again restarts its idle
        # timer and moves it to the end of ``_clients``.
        if request.protocol in self._clients:
            self._track_client(request.protocol, self._untrack_client(request.protocol))
        response = self._route_request(request)
        response.headers.update(
            {"Cache-Control": "no-store", "X-Content-Type-Options": "nosniff", "Server": "kvtierd"}
        )
        return response

    def _route_request(self, request: web.BaseRequest) -> web.Response:
        """Returns the page's response, or an error for a wrong method, body, host or path, or a failed handler."""
        if request.method not in {"GET", "HEAD"}:
            return _error_response(405, "this is read-only", Allow="GET, HEAD")
        if request.body_exists:
            return _error_response(413, "request bodies are not accepted")
        if self._local_only and not _is_allowed_host(request.headers.get("host")):
            return _error_response(421, "the Host header must be an IP address or localhost")
        if (handler := self._pages.get(request.raw_path.partition("?")[0])) is None:
            return _error_response(404, "not found; available: " + ", ".join(self._pages))
        try:
            return handler(request)
        except Exception:
            log.exception("exporter.page-failed", path=request.path)
            return _error_response(500, "this page cannot be made; kvtierd's log says why")


def _error_response(status: int, text: str, **headers: str) -> web.Response:
    """Returns a plain-text response that also closes the connection."""
    response = web.Response(status=status, text=f"{text}\n", headers=headers)
    response.force_close()
    return response


def _is_allowed_host(host: str | None) -> bool:
    """Returns whether a ``Host`` header is any IP address, localhost or absent (no browser omits it)."""
    if host is None:
        return True
    before_port, _, port = host.rpartition(":")
    name = before_port if port.isdigit() else host
    if name == "localhost":
        return True
    try:
        ipaddress.ip_address(name.strip("[]"))
    except ValueError:
        return False
    return True
