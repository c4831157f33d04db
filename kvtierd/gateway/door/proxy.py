"""Carries a gateway's requests to the engines of this host. An answer's bytes go back as they are."""

import asyncio
import dataclasses
import json
import time
from collections.abc import Callable
from typing import Final, cast

import httptools

from kvtierd.gateway.relay.doors import ENGINE_HEADER, ENGINE_UNREACHABLE, KEY_HEADER, LOAD_ROUTE, SHAPE_ROUTE
from kvtierd.gateway.relay.engine import Engine
from kvtierd.gateway.relay.link import EngineLink, UnreachableError
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.routes import INFERENCE_ROUTES, MODELS_ROUTE

_PASSED_ROUTES: Final = frozenset({
    (b"GET", b"/health"), (b"GET", MODELS_ROUTE.encode()), *((b"POST", route.encode()) for route in INFERENCE_ROUTES),
})  # fmt: skip
_NOT_FOR_ENGINES: Final = frozenset({b"host", b"connection", b"expect", b"authorization"})
_OWN_ANSWER: Final = b"HTTP/1.1 %d -\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%b"


async def _read_shape(engine: Engine) -> object:
    await engine.ask_for_cards()
    return await engine.ask_for_shape()


async def _read_loads(engine: Engine) -> object:
    """Returns them, and how long before this question the engine was asked."""
    now_seconds = time.monotonic()
    if not engine.cards:
        await engine.ask_for_cards()
    loads, asked_seconds = await engine.ask_for_loads()
    return loads, now_seconds - asked_seconds


_OWN_ROUTES: Final = {SHAPE_ROUTE.encode(): _read_shape, LOAD_ROUTE.encode(): _read_loads}


@dataclasses.dataclass(slots=True)
class ProxyState:
    """What all connections have in common.

    Attributes:
        free_bytes: For the requests that have not gone on to an engine yet.
        is_retired: Each answer closes its connection.
    """

    find_engine: Callable[[str], Engine | None]
    free_bytes: int
    is_retired: bool = False


@dataclasses.dataclass(slots=True)
class _Request:
    target: bytes = b""
    engine: str = ""
    with_key: bool = False
    header_lines: list[bytes] = dataclasses.field(default_factory=list)
    length_bytes: int = 0
    body: list[bytes] = dataclasses.field(default_factory=list)  # what has not gone on yet


class ProxyConnection(asyncio.Protocol):
    """One connection of an admitted gateway, with one request at a time.

    Attributes:
        idle_since_seconds: ``None`` while it has a request.
    """

    def __init__(self, proxy: ProxyState) -> None:
        self.idle_since_seconds: float | None = time.monotonic()
        self._proxy = proxy
        self._parser: httptools.HttpRequestParser | None = httptools.HttpRequestParser(self)
        self._request = _Request()
        self._held_bytes = 0
        self._task: asyncio.Task[None] | None = None
        self._link: EngineLink | None = None
        self._has_body = asyncio.Event()
        self._head = b""
        self._closes = False
        self._is_paused = False
        self._transport: asyncio.Transport

    async def _answer(self, method: bytes, request: _Request) -> None:
        try:
            own_answer = await self._route(method, request)
        except UnreachableError:
            own_answer = (ENGINE_UNREACHABLE, b"{}")
        except RefusalError as refusal:
            own_answer = (refusal.status, refusal.body)
        except OSError:
            own_answer = None
            self._closes = True
        if own_answer is not None:
            await self._has_body.wait()  # or its rest could meet the gateway's next request
            status, body = own_answer
            self._write_start(_OWN_ANSWER % (status, len(body), body))
        self._release_bytes()
        self._task = None
        self.idle_since_seconds = time.monotonic()
        if self._closes:
            self._transport.close()

    async def _route(self, method: bytes, request: _Request) -> tuple[int, bytes] | None:
        """Carries an engine's answer, or else returns the status and the body of the door's own."""
        route, _, _ = request.target.partition(b"?")
        if (method, route) not in _PASSED_ROUTES and route not in _OWN_ROUTES:
            raise RefusalError(404, "route_not_found", "the door passes only routes of inference")
        if route == b"/health" and not request.engine:
            return 200, b"{}"
        if (engine := self._proxy.find_engine(request.engine)) is None:
            raise UnreachableError
        if route in _OWN_ROUTES:
            return 200, json.dumps(await _OWN_ROUTES[route](engine)).encode()
        lines = b"".join(request.header_lines)
        link = await engine.begin(
            method, request.target, lines, request.length_bytes, with_key=request.with_key
        )
        self._link = link
        try:
            link.copy_to(self._write_head)
            await self._carry_body(link, request)
            await self._carry_answer(link)
        finally:
            self._link = None
            link.give_back()
        return None

    async def _carry_body(self, link: EngineLink, request: _Request) -> None:
        """The engine reads one piece while the next is decrypted: ``on_body`` passes the later ones on."""
        link.write(request.body)
        request.body = []
        if not self._has_body.is_set():
            link.pause()  # an early answer would let the gateway's next request meet the rest of this one
            await self._has_body.wait()
            link.resume()
        self._release_bytes()

    async def _carry_answer(self, link: EngineLink) -> None:
        if self._is_paused:
            link.pause()
        while not link.has_ended:
            await link.wait()
        # So the gateway learns of a broken answer as it would from the engine.
        self._closes |= not link.keeps_alive

    def _write_head(self, data: bytes) -> None:
        assert self._link is not None
        self._head += data
        if self._link.status:
            self._write_start(self._head)
            self._head = b""
            self._link.copy_to(self._write)

    def _write_start(self, data: bytes) -> None:
        if self._proxy.is_retired:
            # A connection that closed unannounced could meet the gateway's next request.
            data = data.replace(b"\r\n", b"\r\nConnection: close\r\n", 1)
            self._closes = True
        self._write(data)

    def _write(self, data: bytes) -> None:
        """Runs for each token."""
        if not self._transport.is_closing():
            self._transport.write(data)

    def _release_bytes(self) -> None:
        self._proxy.free_bytes += self._held_bytes
        self._held_bytes = 0

    # -- what the loop and the parser call

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if self._parser is None or len(data) > self._proxy.free_bytes:
            self._transport.abort()
            return
        self._proxy.free_bytes -= len(data)
        self._held_bytes += len(data)
        self.idle_since_seconds = None
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            self._transport.abort()

    def on_message_begin(self) -> None:
        if self._task is not None:
            # The parser turns this into an error of its own.
            raise ConnectionError("a request before the last answer")
        self._request = _Request()
        self._has_body.clear()

    def on_url(self, part: bytes) -> None:
        self._request.target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        key = name.lower()
        if key == ENGINE_HEADER:
            self._request.engine = value.decode("latin-1")
        elif key == KEY_HEADER:
            self._request.with_key = True
        elif key == b"content-length":
            self._request.length_bytes = int(value)
        elif key == b"transfer-encoding":
            raise ConnectionError("a body without a length")
        elif key not in _NOT_FOR_ENGINES:
            self._request.header_lines.append(b"%b: %b\r\n" % (name, value))

    def on_headers_complete(self) -> None:
        assert self._parser is not None
        self._task = asyncio.create_task(self._answer(self._parser.get_method(), self._request))

    def on_body(self, part: bytes) -> None:
        if self._link is None:
            self._request.body.append(part)
        else:
            self._link.write([part])

    def on_message_complete(self) -> None:
        self._has_body.set()

    def pause_writing(self) -> None:
        """A slow reader holds the engine back, and fills no memory here."""
        self._is_paused = True
        if self._link is not None:
            self._link.pause()

    def resume_writing(self) -> None:
        self._is_paused = False
        if self._link is not None:
            self._link.resume()

    def connection_lost(self, exc: Exception | None) -> None:
        self._parser = None  # it refers to this connection, and the collector of cycles runs seldom
        self._release_bytes()
        if self._task is not None:
            self._task.cancel()  # which closes the engine's connection, so that it ends its work
