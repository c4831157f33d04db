"""Connections to an engine. An answer's bytes can go on from the socket's callback, so that no task wakes for a token."""

import asyncio
import errno
import functools
import socket
import ssl
import time
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, cast

import httptools
from yarl import URL

from kvtierd.base.json_fields import Text
from kvtierd.gateway.relay import doors
from kvtierd.gateway.relay.refusals import RefusalError

CONNECT_SECONDS: Final = 5.0
IDLE_SECONDS: Final = 2.0  # below uvicorn's 5 s, or a request could meet the engine's closing
# A host that has lost its power or its cable sends no reset. Its kernel answers the probes, however busy the engine is.
SILENT_SECONDS: Final = 35
_PROBE_SECONDS: Final = 5
_SOCKET_OPTIONS: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 2 * _PROBE_SECONDS),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_SECONDS),
    (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 1000 * SILENT_SECONDS),
)
# The door decrypts one piece while the next is encrypted. The loop sends at once only what exceeds 64 KiB.
_TLS_PIECE_BYTES: Final = 80 * 1024
_FRAMING_HEADERS: Final = frozenset({"content-length", "transfer-encoding"})


class UnreachableError(OSError):
    """No connection was made, so the engine has got nothing."""


class EngineLink(asyncio.Protocol):
    """One connection, with one request at a time.

    Attributes:
        status: The answer's; 0 until its head has come.
        headers: The answer's, with the names as they came.
        is_complete: The answer has ended as HTTP requires.
        has_ended: It has, or the connection is lost.
        keeps_alive: It has, and did not announce the end of the connection.
    """

    def __init__(self, owner: EngineLinks) -> None:
        self.status = 0
        self.headers: list[tuple[str, str]] = []
        self.is_complete = False
        self.has_ended = False
        self.keeps_alive = False
        self.is_reusable = False
        self.idle_since_seconds = 0.0
        self._owner = owner
        self._unsent_head = b""
        self._copy: Callable[[bytes], None] | None = None
        self._parts: list[bytes] = []
        self._sink: Callable[[bytes], None] | None = None
        self._waiter: asyncio.Future[None] | None = None
        self._transport: asyncio.Transport
        self.on_body = self._parts.append  # the parser calls it
        self._parser: httptools.HttpResponseParser | None = httptools.HttpResponseParser(self)

    def begin(self, head: bytes) -> None:
        """Begins a request. Its head goes out with the first ``write``."""
        self.status = 0
        self.headers = []
        self.is_complete = self.has_ended = self.keeps_alive = self.is_reusable = False
        self._unsent_head = head

    def write(self, body: Sequence[Text]) -> None:
        """Sends the request's body, or the next part of it."""
        head = self._unsent_head
        self._unsent_head = b""
        if self._transport.is_closing():
            return
        if self._owner.way.door is None or sum(map(len, body)) <= _TLS_PIECE_BYTES:
            self._transport.writelines((head, *body))
            return
        self._transport.write(head)
        for text in body:
            part = memoryview(text)
            for start in range(0, len(part), _TLS_PIECE_BYTES):
                self._transport.write(part[start : start + _TLS_PIECE_BYTES])

    def find_header(self, lowercase_name: str) -> str:
        for name, value in self.headers:
            if name.lower() == lowercase_name:
                return value
        return ""

    async def wait(self) -> None:
        """Returns at the answer's head, at its end, and at ``wake``. One task may wait."""
        self._waiter = asyncio.get_running_loop().create_future()
        await self._waiter

    def wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def wait_for_head(self) -> None:
        """Raises ``ConnectionError`` if none comes."""
        while not self.status:
            if self.has_ended:
                raise ConnectionResetError
            await self.wait()

    async def read_whole(self) -> bytes:
        """Returns the body. Raises ``ConnectionError`` if it breaks off."""
        while not self.has_ended:
            await self.wait()
        if not self.is_complete:
            raise ConnectionResetError
        return self._take_parts()

    def pour(self, sink: Callable[[bytes], None]) -> None:
        """Gives the sink the body so far, and from now on each piece as it comes."""
        self._sink = sink
        if self._parts:
            sink(self._take_parts())

    def copy_to(self, write: Callable[[bytes], None]) -> None:
        """From now on, passes the answer on as it comes, with its head and its framing, and keeps nothing."""
        self._copy = write

    def pause(self) -> None:
        if not self._transport.is_closing():
            self._transport.pause_reading()

    def resume(self) -> None:
        if not self._transport.is_closing():
            self._transport.resume_reading()

    def give_back(self) -> None:
        """Forgets the answer. The link waits for the next request if it can."""
        if not self.is_reusable:
            self.abort()
            return
        self._sink = self._copy = None
        self._parts.clear()
        self.resume()
        self.idle_since_seconds = time.monotonic()
        self._owner.keep(self)

    def abort(self) -> None:
        """Closes the connection, upon which an engine ends its work on the request."""
        self._sink = self._copy = None
        self.is_reusable = False
        self._transport.abort()

    def _take_parts(self) -> bytes:
        data = b"".join(self._parts)
        self._parts.clear()
        return data

    # -- what the loop and the parser call

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if self.has_ended or self._parser is None:
            self.abort()  # nobody has asked for it, so it would become a part of the next client's answer
            return
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            self.abort()
        if self._sink is not None and self._parts:
            self._sink(self._take_parts())
        elif self._copy is not None:
            self._parts.clear()
            self._copy(data)

    def on_message_begin(self) -> None:
        if self.has_ended:
            raise ConnectionError("a second answer")  # the parser raises its own error for it

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.append((name.decode("latin-1"), value.decode(errors="replace")))

    def on_headers_complete(self) -> None:
        assert self._parser is not None
        status = self._parser.get_status_code()
        if status < 200:
            self.headers = []
            return
        self.status = status
        self.wake()

    def on_message_complete(self) -> None:
        assert self._parser is not None
        if not self.status:
            return  # it was an interim answer
        self.is_complete = self.has_ended = True
        self.keeps_alive = self._parser.should_keep_alive()
        # An engine that answers before it has read the request would take the rest for the next.
        self.is_reusable = self.keeps_alive and not self._transport.get_write_buffer_size()
        self.wake()

    def connection_lost(self, exc: Exception | None) -> None:
        ends_by_closing = _FRAMING_HEADERS.isdisjoint(name.lower() for name, _ in self.headers)
        self.is_complete |= exc is None and bool(self.status) and ends_by_closing
        self.has_ended = True
        self.is_reusable = False
        self._parser = None  # it refers to this link, and the collector of cycles runs seldom
        self.wake()


class Way(NamedTuple):
    """How an engine is reached: at ``url``, or else through a door, which knows it as ``worker_id``."""

    url: str
    door: doors.DoorAddress | None = None
    worker_id: str = ""
    identity: doors.Identity = doors.Identity("", "")


class EngineLinks:
    """The connections to one engine."""

    def __init__(self, way: Way) -> None:
        self.way = way
        self._address = URL(way.url)
        self._own_lines = b"Host: %b\r\n" % self._address.raw_authority.encode()
        self._idle_seconds = IDLE_SECONDS
        if way.door is not None:
            self._own_lines += b"%b: %b\r\n" % (doors.ENGINE_HEADER, way.worker_id.encode())
            self._idle_seconds = doors.IDLE_SECONDS  # a handshake takes longer than all else
        self._idle: list[EngineLink] = []  # the newest is last

    async def begin(self, method: bytes, target: bytes, header_lines: bytes, length_bytes: int) -> EngineLink:
        """Returns the link, to ``write`` to and to ``give_back``. Raises ``UnreachableError`` or ``RefusalError``."""
        link = self._take_idle() or await self._connect()
        length_line = b"Content-Length: %d\r\n" % length_bytes if length_bytes else b""
        head = b"%b %b HTTP/1.1\r\n%b%b%b\r\n" % (method, target, self._own_lines, length_line, header_lines)
        link.begin(head)
        return link

    def keep(self, link: EngineLink) -> None:
        if self._idle_seconds:
            self._idle.append(link)
        else:
            link.abort()

    def close_idle(self) -> None:
        limit_seconds = time.monotonic() - self._idle_seconds
        while self._idle and self._idle[0].idle_since_seconds <= limit_seconds:
            self._idle.pop(0).abort()

    def close(self) -> None:
        """Closes the idle links, and the others when they are given back."""
        self._idle_seconds = 0
        self.close_idle()

    def _take_idle(self) -> EngineLink | None:
        self.close_idle()
        while self._idle:
            link = self._idle.pop()
            if link.is_reusable:
                return link
        return None

    async def _connect(self) -> EngineLink:
        loop = asyncio.get_running_loop()
        try:
            host, port, tls = self._find_server()
            async with asyncio.timeout(CONNECT_SECONDS):
                transport, link = await loop.create_connection(
                    functools.partial(EngineLink, self), host, port, ssl=tls
                )
        except OSError as error:
            if error.errno in {errno.EMFILE, errno.ENFILE}:
                raise refuse_for_descriptors() from None
            raise UnreachableError from None
        if transport.is_closing():
            raise UnreachableError
        notice_silence(transport)
        return link

    def _find_server(self) -> tuple[str, int, ssl.SSLContext | bool | None]:
        if (door := self.way.door) is not None:
            return door.host, door.port, doors.make_caller_context(self.way.identity, door, doors.REQUESTS)
        return self._address.host or "", self._address.port or 0, self._address.scheme == "https" or None


def notice_silence(transport: asyncio.BaseTransport) -> None:
    """Has the kernel end the connection once the other host has been silent for ``SILENT_SECONDS``."""
    for option in _SOCKET_OPTIONS:
        transport.get_extra_info("socket").setsockopt(*option)


def refuse_for_descriptors() -> RefusalError:
    return RefusalError(429, "too_many_connections", "the gateway is at its limit of open files")
