"""An engine's port and a client that take little processor time, so that many streams fit beside the gateway."""

import asyncio
import json
import random
import time
from collections.abc import Awaitable, Callable
from typing import Final, cast

import httptools

from kvtierd.plan.network.addresses import LOOPBACK

MODEL: Final = "m"
CHAT: Final = b"/v1/chat/completions"
PATIENCE_SECONDS: Final = 120
KEYS: Final = 10_000  # each request has one of them, which most gateways ignore
_TOKEN_MARK: Final = b"^"  # one byte, so that no read splits it
_MODELS: Final = json.dumps({"data": [{"id": MODEL, "owned_by": "vllm"}]}).encode()
_STREAM_HEAD: Final = (
    b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nTransfer-Encoding: chunked\r\n\r\n"
)
_PAGE: Final = b"HTTP/1.1 %d -\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%b"


def _as_chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


def make_key(number: int) -> str:
    return f"{number:064x}"


def _make_event(text: bytes, finish_reason: str | None) -> bytes:
    choice = {
        "index": 0,
        "delta": {"content": text.decode()},
        "logprobs": None,
        "finish_reason": finish_reason,
    }
    event = {"id": f"chatcmpl-{0:032}", "object": "chat.completion.chunk", "created": 1, "model": MODEL}
    return _as_chunk(b"data: %b\n\n" % json.dumps(event | {"choices": [choice]}).encode())


_TOKEN: Final = _make_event(b" wor" + _TOKEN_MARK, None)
_USAGE: Final = _as_chunk(
    b'data: {"choices":[],"usage":{"prompt_tokens":1000,"completion_tokens":1,'
    b'"prompt_tokens_details":{"cached_tokens":0}}}\n\n'
)
_END: Final = _make_event(b"", "stop") + _USAGE + _as_chunk(b"data: [DONE]\n\n") + _as_chunk(b"")


class EngineConnection(asyncio.Protocol):
    """Answers as vLLM does to what a gateway asks by itself, and leaves chats to ``on_chat``.

    Attributes:
        body_start: The first bytes of the last request's body.
    """

    BODY_START_BYTES: Final = 256

    def __init__(self, on_chat: Callable[[EngineConnection], None], read_metrics: Callable[[], str]) -> None:
        self.body_start = b""
        self._on_chat = on_chat
        self._read_metrics = read_metrics
        self._target = b""
        self._parser = httptools.HttpRequestParser(self)
        self._transport: asyncio.Transport

    def send_whole_stream(self) -> None:
        self._write(_STREAM_HEAD + _TOKEN + _END)

    def send_head(self) -> None:
        self._write(_STREAM_HEAD)

    def send_token(self) -> None:
        self._write(_TOKEN)

    def send_end(self) -> None:
        self._write(_END)

    def _write(self, data: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(data)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserCallbackError:
            raise
        except httptools.HttpParserError:
            self._transport.close()  # SMG tries gRPC too

    def on_message_begin(self) -> None:
        self._target = self.body_start = b""

    def on_url(self, part: bytes) -> None:
        self._target += part

    def on_body(self, part: bytes) -> None:
        self.body_start += part[: self.BODY_START_BYTES - len(self.body_start)]

    def on_message_complete(self) -> None:
        if self._target == CHAT:
            self._on_chat(self)
            return
        pages = {b"/health": b"{}", b"/v1/models": _MODELS, b"/metrics": self._read_metrics().encode()}
        page = pages.get(self._target, b"")
        self._write(_PAGE % (200 if page else 404, len(page), page))


async def serve_engine(
    on_chat: Callable[[EngineConnection], None], read_metrics: Callable[[], str] = str
) -> int:
    """Returns the port. It is served until the loop ends."""
    loop = asyncio.get_running_loop()
    server = await loop.create_server(
        lambda: EngineConnection(on_chat, read_metrics), LOOPBACK, 0, backlog=4096
    )
    return int(server.sockets[0].getsockname()[1])


class Client(asyncio.Protocol):
    """One connection, with one chat at a time.

    Attributes:
        ttft_seconds: Of the last chat; ``None`` before its first token.
        on_tokens: Is told how many tokens have come.
    """

    def __init__(self) -> None:
        self.ttft_seconds: float | None = None
        self.on_tokens: Callable[[int], None] = lambda _: None
        self._sent_seconds = 0.0
        self._status: asyncio.Future[int] | None = None
        self._parser = httptools.HttpResponseParser(self)
        self._transport: asyncio.Transport

    @classmethod
    async def connect(cls, port: int) -> Client:
        _, client = await asyncio.get_running_loop().create_connection(cls, LOOPBACK, port)
        return client

    def chat(self, body: bytes, header_lines: bytes = b"") -> asyncio.Future[int]:
        """Returns the status, once the answer has ended; 0 if the connection is lost before."""
        self._status = asyncio.get_running_loop().create_future()
        self.ttft_seconds = None
        head = b"POST %b HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n" % CHAT
        head += b"Authorization: Bearer %b\r\nX-Request-Id: %032x\r\n" % (
            make_key(random.randrange(KEYS)).encode(),
            random.getrandbits(128),
        )
        self._sent_seconds = time.perf_counter()
        self._transport.writelines((head, header_lines, b"Content-Length: %d\r\n\r\n" % len(body), body))
        return self._status

    def close(self) -> None:
        self._transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        if tokens := data.count(_TOKEN_MARK):
            self.ttft_seconds = self.ttft_seconds or time.perf_counter() - self._sent_seconds
            self.on_tokens(tokens)
        self._parser.feed_data(data)

    def on_message_complete(self) -> None:
        self._end(self._parser.get_status_code())

    def connection_lost(self, exc: Exception | None) -> None:
        self._end(0)

    def _end(self, status: int) -> None:
        if self._status is not None and not self._status.done():
            self._status.set_result(status)


def encode_chat(messages: list[dict[str, str]], **fields: object) -> bytes:
    """The messages come last, so that an engine finds the other fields at the body's start."""
    return json.dumps({**fields, "model": MODEL, "stream": True, "messages": messages}).encode()


async def in_time[T](result: Awaitable[T], limit_seconds: float = PATIENCE_SECONDS) -> T:
    async with asyncio.timeout(limit_seconds):
        return await result
