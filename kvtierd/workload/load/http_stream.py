"""An HTTP/1.1 client for many concurrent streams that delivers each chunk as soon as it is read.

It is built directly on asyncio protocols. A library that wakes a task for every chunk takes twice the CPU time
and adds the task's scheduling delay to each timestamp.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import socket
import ssl
from collections.abc import Mapping
from typing import NamedTuple, Protocol, cast
from urllib.parse import urlsplit

import httptools

from kvtierd.errors import WorkloadError

MAX_HEAD_BYTES = 64 * 1024
MAX_ERROR_BYTES = 64 * 1024


class HttpFaultError(WorkloadError):
    """A request that got no complete response. ``kind``: connection, tls, protocol or cut."""

    code = "load.http"

    def __init__(self, kind: str, message: str) -> None:
        super().__init__(message, code=f"load.{kind}")
        self.kind = kind


class ResponseHead(NamedTuple):
    """A response's status and headers, with lower-case names."""

    status: int
    headers: Mapping[str, str]

    @property
    def media_type(self) -> str:
        """The content type in lower case, without parameters; "" if there is none."""
        return self.headers.get("content-type", "").partition(";")[0].strip().lower()


class ResponseSink(Protocol):
    """Receives a response incrementally."""

    def on_head(self, head: ResponseHead) -> None:
        """Receives the status and headers, once and before any data."""

    def on_data(self, data: bytes) -> None:
        """Receives a piece of the body, without the transfer coding."""


class ServerOrigin(NamedTuple):
    """A server's scheme, host and port, and the path in front of ``/v1``."""

    scheme: str
    host: str
    port: int
    prefix: str

    @property
    def authority(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    @property
    def url(self) -> str:
        return f"{self.scheme}://{self.authority}{self.prefix}"


def parse_origin(url: str) -> ServerOrigin:
    """Parses ``http[s]://HOST[:PORT][/PREFIX][/v1]``. The final ``/v1`` is dropped, and the port defaults by scheme.

    Raises:
        WorkloadError: the URL has another form, or contains a user or a password.
    """
    try:
        parts = urlsplit(url)
        host = parts.hostname
        port = parts.port
    except ValueError:  # a port that is no number
        parts = urlsplit("")
        host = None
        port = None
    if parts.scheme not in {"http", "https"} or not host or not url.isascii():
        raise WorkloadError(
            f"{url!r} is not an address of a server", hint="write it as http://HOST:PORT", code="load.url"
        )
    if parts.username or parts.password or parts.query or parts.fragment:
        raise WorkloadError(
            "an address may hold neither a user, a password, nor a query",
            hint="a key is read from the environment or from a file (--api-key-file)",
            code="load.url",
        )
    prefix = parts.path.rstrip("/").removesuffix("/v1").rstrip("/")
    return ServerOrigin(parts.scheme, host, port or (443 if parts.scheme == "https" else 80), prefix)


class HttpConnectionPool:
    """A pool of keep-alive connections to one server."""

    def __init__(self, origin: ServerOrigin, *, headers: Mapping[str, str] | None = None) -> None:
        self.origin = origin
        self._headers = dict(headers or {})
        self._idle: collections.deque[_HttpConnection] = collections.deque()
        self._tls = ssl.create_default_context() if origin.scheme == "https" else None

    async def send_request(
        self,
        method: str,
        path: str,
        body: bytes,
        sink: ResponseSink,
        headers: Mapping[str, str] | None = None,
    ) -> None:
        """Sends one request, with ``headers`` beside the pool's, and feeds the whole response to ``sink``.

        If the server has just closed an idle connection, the request is retried on another.

        Raises:
            HttpFaultError: no connection, no HTTP, or the answer was cut off.
            Exception: what ``sink`` raised.
        """
        request = self._encode_request(method, path, body, {**self._headers, **(headers or {})})
        while self._idle:
            connection = self._idle.pop()
            if connection.is_usable:
                try:
                    await self._exchange(connection, request, sink)
                except _StaleConnectionError:
                    continue
                return
        await self._exchange(await self._connect(), request, sink)

    def close(self) -> None:
        """Aborts the idle connections. Running requests are not affected."""
        while self._idle:
            self._idle.pop().abort()

    def _encode_request(self, method: str, path: str, body: bytes, headers: Mapping[str, str]) -> bytes:
        lines = [
            f"{method} {self.origin.prefix}{path} HTTP/1.1",
            f"Host: {self.origin.authority}",
            "Accept: text/event-stream, application/json",
            "Accept-Encoding: identity",
            *(f"{name}: {value}" for name, value in headers.items()),
        ]
        if method != "GET":
            lines += ["Content-Type: application/json", f"Content-Length: {len(body)}"]
        return "\r\n".join([*lines, "", ""]).encode("latin-1") + body

    async def _connect(self) -> _HttpConnection:
        """Opens a new connection. Raises ``HttpFaultError`` if the server cannot be reached or TLS fails."""
        loop = asyncio.get_running_loop()
        where = self.origin.authority
        try:
            _, connection = await loop.create_connection(
                _HttpConnection, self.origin.host, self.origin.port, ssl=self._tls
            )
        except ssl.SSLError as error:
            raise HttpFaultError("tls", f"no TLS with {where}: {error.reason or error}") from error
        except OSError as error:
            raise HttpFaultError("connection", f"{where} cannot be reached: {_error_text(error)}") from error
        return connection

    async def _exchange(self, connection: _HttpConnection, request: bytes, sink: ResponseSink) -> None:
        """Runs one request on the connection, then keeps the connection for reuse if possible, else aborts it."""
        try:
            await connection.exchange(request, sink)
        except BaseException:
            connection.abort()
            raise
        if connection.is_usable:
            self._idle.append(connection)
        else:
            connection.abort()


class _StaleConnectionError(Exception):
    """A reused connection closed before the first byte of the response."""


class _HttpConnection(asyncio.Protocol):
    """One connection: one request at a time."""

    def __init__(self) -> None:
        self._transport: asyncio.Transport | None = None
        self._response_parser: _ResponseParser | None = None
        self._done: asyncio.Future[None] | None = None
        self._used = False
        self._closed = False

    @property
    def is_usable(self) -> bool:
        """Whether the connection can carry another request."""
        return not self._closed and self._transport is not None and not self._transport.is_closing()

    async def exchange(self, request: bytes, sink: ResponseSink) -> None:
        """Sends the request and waits until the sink has received the whole response.

        Raises ``_StaleConnectionError`` if a reused connection closes before the first byte, and ``HttpFaultError`` for
        any other broken response. The sink's errors are passed on.
        """
        assert self._transport is not None
        reused = self._used
        self._used = True
        answer = _ResponseParser(sink)
        self._response_parser = answer
        self._done = asyncio.get_running_loop().create_future()
        self._transport.write(request)
        try:
            await self._done
        except HttpFaultError as fault:
            # A retry uses the same sink, so it is safe only while the sink has received nothing.
            if reused and fault.kind in {"connection", "cut"} and not answer.begun:
                raise _StaleConnectionError from None
            raise
        finally:
            self._response_parser = self._done = None
        if not answer.keep_alive:
            self._closed = True

    def abort(self) -> None:
        self._closed = True
        if self._transport is not None:
            self._transport.abort()

    # -- asyncio's calls

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)  # uvloop's does not derive from asyncio's
        tcp_socket = transport.get_extra_info("socket")
        if tcp_socket is not None:
            with contextlib.suppress(OSError):
                tcp_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def data_received(self, data: bytes) -> None:
        """Feeds the response to the sink, and wakes ``exchange`` at the end or on an error.

        Data outside a request is dropped, and makes the connection unusable.
        """
        if self._response_parser is None or self._done is None or self._done.done():
            self._closed = True  # unsolicited data: do not reuse the connection
            return
        try:
            if self._response_parser.feed(data):
                self._done.set_result(None)
        except Exception as error:  # noqa: BLE001 - raised in the waiting task
            self._done.set_exception(error)

    def eof_received(self) -> bool:
        return False

    def connection_lost(self, error: Exception | None) -> None:
        """Fails a running request with ``HttpFaultError``, unless a clean close marks the end of the body."""
        self._closed = True
        if self._response_parser is None or self._done is None or self._done.done():
            return
        if error is None and self._response_parser.ends_with_connection:
            self._done.set_result(None)
            return
        begun = self._response_parser.begun
        what = f": {_error_text(error)}" if isinstance(error, OSError) else ""
        self._done.set_exception(
            HttpFaultError("cut", f"the connection ended in the middle of the answer{what}")
            if begun
            else HttpFaultError("connection", f"the server hung up without an answer{what}")
        )


class _ResponseParser:
    """Feeds one response to a sink. Its ``on_`` methods are called by httptools."""

    def __init__(self, sink: ResponseSink) -> None:
        self._sink = sink
        self.on_body = sink.on_data  # before the parser is made, which looks up its callbacks once
        self._parser = httptools.HttpResponseParser(self)
        self._headers: dict[str, str] = {}
        self._head_bytes = 0
        self._in_body = self._complete = False
        self.begun = False
        self.keep_alive = True

    @property
    def ends_with_connection(self) -> bool:
        """Whether closing the connection marks the end of the body."""
        return self._in_body and self._headers.keys().isdisjoint({"content-length", "transfer-encoding"})

    def feed(self, data: bytes) -> bool:
        """Parses more bytes into the sink, and returns whether the response is complete.

        Raises ``HttpFaultError`` for invalid HTTP or an oversized head, and passes the sink's errors on.
        """
        self.begun = True
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserCallbackError as error:
            raise error.__context__ or error from None  # the sink's
        except (httptools.HttpParserError, httptools.HttpParserUpgrade) as error:
            if not self._complete:
                raise HttpFaultError("protocol", f"the server does not speak HTTP/1.1: {error}") from None
            self.keep_alive = False  # it sent more than its answer
        if not self._in_body:
            self._head_bytes += len(data)
            if self._head_bytes > MAX_HEAD_BYTES:
                raise HttpFaultError("protocol", "the answer's head has no end")
        return self._complete

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name.decode("latin-1").lower()] = value.decode("latin-1").strip()

    def on_headers_complete(self) -> None:
        """Passes the head to the sink, unless the status is 1xx."""
        status = self._parser.get_status_code()
        if status < 200:  # 100 Continue and the like: the real head follows
            self._headers = {}
            return
        self._in_body = True
        self.keep_alive = self._parser.should_keep_alive()
        self._sink.on_head(ResponseHead(status, self._headers))

    def on_message_complete(self) -> None:
        """Marks the response as complete, unless the message was a 1xx."""
        self._complete = self._in_body  # the end of a 100 Continue is not the end of the answer


def _error_text(error: OSError) -> str:
    # asyncio's own text for several addresses repeats the address; strerror is enough.
    return error.strerror or str(error) or type(error).__name__
