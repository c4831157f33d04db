"""A small HTTP/1.1 server for read-only pages, with limits on clients, bytes and time.

It is hand-written, like ``http_get``, because a web framework would take 10 MB of the daemon's 80 MB budget. It serves
only GET and HEAD of the given paths and rejects request bodies.
"""

from __future__ import annotations

import asyncio
import contextlib
import http
import ipaddress
import ssl
from collections.abc import Awaitable, Callable, Mapping
from typing import Final, NamedTuple

import structlog

log = structlog.get_logger(__name__)

MAX_CLIENTS: Final = 32
MAX_HEAD_BYTES: Final = 8 * 1024
HEAD_SECONDS: Final = 5.0
IDLE_SECONDS: Final = 75.0  # longer than the usual minute between two scrapes
WRITE_SECONDS: Final = 10.0
_ALLOWED: Final = "GET, HEAD"


class HttpRequest(NamedTuple):
    """Header names are lower case; the last of a repeated header wins."""

    path: str
    headers: Mapping[str, str]


class HttpResponse(NamedTuple):
    """A handler's result; ``headers`` are added to the default ones."""

    body: bytes
    content_type: str
    status: int = 200
    headers: Mapping[str, str] = {}


Handler = Callable[[HttpRequest], HttpResponse]


class _RefusedError(Exception):
    def __init__(self, status: int, text: str) -> None:
        super().__init__(text)
        self.status, self.text = status, text


class HttpServer:
    """Serves ``pages`` (path -> handler) on one address; ``refused`` counts rejected requests and connections.

    Args:
        pages: Non-blocking handlers. An exception is logged and answered with 500.
        local_only: Require an IP address or ``localhost`` as ``Host``, to prevent DNS rebinding.
    """

    def __init__(self, pages: Mapping[str, Handler], *, local_only: bool) -> None:
        self.refused = 0
        self._pages = pages
        self._local_only = local_only
        self._server: asyncio.Server | None = None
        self._clients: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        self._idle: dict[asyncio.Task[None], None] = {}  # the longest idle first

    async def start(self, host: str, port: int, context: ssl.SSLContext | None = None) -> int:
        """Begins to listen; returns the port. Raises ``OSError``."""
        more: dict[str, float] = {} if context is None else {"ssl_handshake_timeout": HEAD_SECONDS}
        self._server = await asyncio.start_server(
            self._accept, host, port, limit=MAX_HEAD_BYTES, ssl=context, backlog=64, **more
        )
        return int(self._server.sockets[0].getsockname()[1])

    async def close(self) -> None:
        """Stops listening and closes all connections."""
        if self._server is not None:
            self._server.close()
        tasks = list(self._clients)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Awaitable[None] | None:
        if len(self._clients) >= MAX_CLIENTS and not self._drop_idle_client():
            self.refused += 1
            writer.transport.abort()
            return None
        task = asyncio.create_task(self._serve(reader, writer), name="exporter client")
        self._clients[task] = writer
        task.add_done_callback(self._on_client_done)
        return None

    def _on_client_done(self, task: asyncio.Task[None]) -> None:
        self._clients.pop(task).transport.abort()
        self._idle.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            log.warning("exporter.client-failed", error=f"{type(error).__name__}: {error}")

    def _drop_idle_client(self) -> bool:
        oldest = next(iter(self._idle), None)
        if oldest is None:
            return False
        del self._idle[oldest]
        oldest.cancel()
        return True

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(TimeoutError, OSError, asyncio.IncompleteReadError):
            while True:
                keep_alive = await self._answer_one(reader, writer)
                if not keep_alive:
                    break
            await _close_gracefully(writer)

    async def _answer_one(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        try:
            head = await self._read_head(reader)
            method, request, keep_alive = _parse(head)
            response = self._respond(request)
        except _RefusedError as refusal:
            self.refused += 1
            method, keep_alive = "GET", False
            more = {"Allow": _ALLOWED} if refusal.status == http.HTTPStatus.METHOD_NOT_ALLOWED else {}
            response = HttpResponse(
                f"{refusal.text}\n".encode(), "text/plain; charset=utf-8", refusal.status, more
            )
        writer.write(_head_of(response, keep_alive=keep_alive))
        if method != "HEAD":
            writer.write(response.body)
        async with asyncio.timeout(WRITE_SECONDS):
            await writer.drain()
        return keep_alive

    async def _read_head(self, reader: asyncio.StreamReader) -> bytes:
        me = asyncio.current_task()
        assert me is not None
        self._idle[me] = None
        try:
            async with asyncio.timeout(IDLE_SECONDS):
                first = await reader.readexactly(1)
        finally:
            self._idle.pop(me, None)
        try:
            async with asyncio.timeout(HEAD_SECONDS):
                return first + await reader.readuntil(b"\r\n\r\n")
        except asyncio.LimitOverrunError:
            raise _RefusedError(431, f"the request's head is longer than {MAX_HEAD_BYTES} bytes") from None

    def _respond(self, request: HttpRequest) -> HttpResponse:
        if self._local_only and not _is_local(request.headers.get("host")):
            raise _RefusedError(421, "the Host header must be an IP address or localhost")
        handler = self._pages.get(request.path)
        if handler is None:
            raise _RefusedError(404, "not found; available: " + ", ".join(self._pages))
        try:
            return handler(request)
        except Exception:
            log.exception("exporter.page-failed", path=request.path)
            raise _RefusedError(500, "this page cannot be made; kvtierd's log says why") from None


def _parse(head: bytes) -> tuple[str, HttpRequest, bool]:
    """Returns (method, request, keep-alive). Raises ``_RefusedError``."""
    line, *lines = head[:-4].decode("latin-1").split("\r\n")
    parts = line.split(" ")
    if len(parts) != 3 or not parts[2].startswith("HTTP/1."):
        raise _RefusedError(400, "not an HTTP/1 request")
    method, target, version = parts
    headers: dict[str, str] = {}
    for text in lines:
        name, colon, value = text.partition(":")
        if not colon or not name or name != name.strip():
            raise _RefusedError(400, "malformed header line")
        headers[name.lower()] = value.strip()
    if method not in {"GET", "HEAD"}:
        raise _RefusedError(405, "this is read-only")
    if "transfer-encoding" in headers or headers.get("content-length", "0") != "0":
        raise _RefusedError(413, "request bodies are not accepted")
    connection = headers.get("connection", "").lower()
    keep_alive = "close" not in connection and (version != "HTTP/1.0" or "keep-alive" in connection)
    return method, HttpRequest(target.partition("?")[0], headers), keep_alive


def _head_of(response: HttpResponse, *, keep_alive: bool) -> bytes:
    reason = http.HTTPStatus(response.status).phrase
    fields = {
        "Content-Type": response.content_type,
        "Content-Length": str(len(response.body)),
        "Connection": "keep-alive" if keep_alive else "close",
        "Cache-Control": "no-store",
        "X-Content-Type-Options": "nosniff",
        **response.headers,
    }
    lines = "".join(f"{name}: {value}\r\n" for name, value in fields.items())
    return f"HTTP/1.1 {response.status} {reason}\r\n{lines}\r\n".encode("latin-1")


def _is_local(host: str | None) -> bool:
    """Whether a ``Host`` header is an address or localhost; a request without one comes from no browser."""
    if host is None:
        return True
    name = host.rpartition(":")[0] if host.rpartition(":")[2].isdigit() and not host.endswith("]") else host
    if name == "localhost":
        return True
    try:
        ipaddress.ip_address(name.strip("[]"))
    except ValueError:
        return False
    return True


async def _close_gracefully(writer: asyncio.StreamWriter) -> None:
    """Closes after flushing; an abort could discard the response."""
    with contextlib.suppress(TimeoutError, OSError):
        async with asyncio.timeout(HEAD_SECONDS):
            writer.close()
            await writer.wait_closed()
