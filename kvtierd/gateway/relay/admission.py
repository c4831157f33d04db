"""Bounds what the clients take: descriptors, memory for bodies, and the loop's time."""

import asyncio
import time
from typing import Final, NamedTuple

from aiohttp import web

from kvtierd.base.json_fields import Passes
from kvtierd.gateway.relay.refusals import RefusalError

BODY_SECONDS: Final = 300.0
MIN_BUFFER_BYTES: Final = 1024**3
LARGE_BODY_BYTES: Final = 1024**2
TURN_SECONDS: Final = 0.02
PAUSE_SECONDS: Final = 0.005
SPARE_DESCRIPTORS: Final = 128  # for files, health checks and metrics


class DescriptorBudget(NamedTuple):
    """How many of each fit into the limit of open files. The daemon's probes then always find a descriptor."""

    running_requests: int
    open_requests: int
    connections: int


def plan_descriptors(limit: int, max_requests: int, *, is_disaggregated: bool) -> DescriptorBudget:
    links = 2 if is_disaggregated else 1
    usable = max(limit - SPARE_DESCRIPTORS, limit // 2)
    running = max(1, min(max_requests, usable * 9 // 10 // (1 + links)))
    connections = usable - running * links
    return DescriptorBudget(running, max(running, connections * 9 // 10), connections)


def size_buffer(max_body_bytes: int) -> int:
    """Returns how many bytes the bodies of all requests may take together."""
    return max(MIN_BUFFER_BYTES, 4 * max_body_bytes)


class Bodies:
    """Reads the bodies of requests, within one bound for all of them."""

    def __init__(self, max_body_bytes: int) -> None:
        self._max_body_bytes = max_body_bytes
        self._free_bytes = size_buffer(max_body_bytes)
        self._turn = asyncio.Lock()

    async def read(self, client: web.BaseRequest) -> bytes:
        """Returns the body, which counts until it is given to ``release``. Raises ``RefusalError``."""
        parts: list[bytes] = []
        try:
            if client.content.is_eof():
                # It has all come, and a timer would take longer than the reading.
                await self._read_parts(client, parts)
            else:
                async with asyncio.timeout(BODY_SECONDS):
                    await self._read_parts(client, parts)
            body = b"".join(parts)
            parts.clear()
        except TimeoutError:
            raise RefusalError(
                408, "body_timeout", f"the body has not come within {BODY_SECONDS:g} s"
            ) from None
        except web.RequestPayloadError:
            raise RefusalError(400, "invalid_body", "the body cannot be decoded") from None
        finally:
            self._free_bytes += sum(map(len, parts))
        return body

    def release(self, body: bytes) -> None:
        self._free_bytes += len(body)

    async def work_on[T](self, body: bytes, passes: Passes[T]) -> T:
        """Bodies that are large or slow to read take turns, and all streams move between two of their passes."""
        is_large = len(body) > LARGE_BODY_BYTES
        due_seconds = time.monotonic() + TURN_SECONDS
        try:
            while True:
                next(passes)
                if is_large or time.monotonic() > due_seconds:
                    async with self._turn:
                        await asyncio.sleep(PAUSE_SECONDS)
                    due_seconds = time.monotonic() + TURN_SECONDS
        except StopIteration as end:
            result: T = end.value
            return result

    async def _read_parts(self, client: web.BaseRequest, parts: list[bytes]) -> None:
        """Appends the body to ``parts``, and takes each part's size from the free room."""
        if (client.content_length or 0) > self._max_body_bytes:
            raise self._too_large()
        if client.headers.get("Expect", "").lower() == "100-continue" and client.transport is not None:
            client.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        size_bytes = 0
        while data := await client.content.readany():
            size_bytes += len(data)
            if size_bytes > self._max_body_bytes:
                raise self._too_large()
            if len(data) > self._free_bytes:
                raise RefusalError(429, "too_many_bytes", "the gateway holds too many large requests")
            self._free_bytes -= len(data)
            parts.append(data)
            if size_bytes > LARGE_BODY_BYTES:
                await asyncio.sleep(0)  # a compressed body is unpacked without a wait for the socket

    def _too_large(self) -> RefusalError:
        message = f"the body has more than the {self._max_body_bytes} bytes of [gateway] max_body"
        return RefusalError(413, "body_too_large", message)
