"""Carries questions about leases to the other engine, over a TCP connection each, beside the schedulers' threads.

A question is a line of JSON with the lists ``keep`` and ``release``, of leases. The answer's ``held`` has those of their
handovers whose blocks it has not freed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import threading
import time
import weakref
from collections.abc import Awaitable, Sequence
from concurrent.futures import Future
from typing import Any, Final, NamedTuple, TypeVar

from .leases import Lease, LeaseTable
from .report import log

ANSWER_SECONDS: Final = 20.0
_MAX_LINE_BYTES: Final = 4 * 1024 * 1024  # 70,000 leases
_BACKLOG: Final = 1024  # every rank of every other engine may connect at once
_BAD_EXCHANGE: Final = (OSError, ValueError, LookupError, TypeError, RecursionError)

Result = TypeVar("Result")


class Peer(NamedTuple):
    """Where an engine grants leases."""

    host: str
    port: int


def _start_loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, name="kvtierd-handovers", daemon=True).start()
    return loop


async def _in_time(exchange: Awaitable[Result]) -> Result:
    try:
        return await asyncio.wait_for(exchange, ANSWER_SECONDS)
    except asyncio.TimeoutError:
        raise TimeoutError(f"no answer within {ANSWER_SECONDS:.0f} s") from None


def _encode(message: dict[str, Any]) -> bytes:
    return json.dumps(message).encode() + b"\n"


class LeaseServer:
    """Answers from a table, on a port that the kernel chooses. Raises ``OSError`` if it cannot listen."""

    def __init__(self, table: LeaseTable[Any], host: str) -> None:
        self._table = table
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, 0), family=family)
        self.port: int = listener.getsockname()[1]
        self._loop = _start_loop()
        starting = asyncio.start_server(self._serve, sock=listener, limit=_MAX_LINE_BYTES, backlog=_BACKLOG)
        self._server = asyncio.run_coroutine_threadsafe(starting, self._loop).result(ANSWER_SECONDS)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            try:
                await _in_time(self._answer(reader, writer))
            except _BAD_EXCHANGE as error:
                log.debug("A question about leases got no answer: %r", error)

    async def _answer(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        question = json.loads(await reader.readline())
        keep = [Lease(*each) for each in question["keep"]]
        release = [Lease(*each) for each in question["release"]]
        writer.write(_encode({"held": self._table.answer(keep, release, time.monotonic())}))
        await writer.drain()


class LeaseClient:
    """Asks any number of engines. One that does not answer delays no other."""

    def __init__(self) -> None:
        self._loop = _start_loop()
        self._turns: weakref.WeakValueDictionary[Peer, asyncio.Lock] = weakref.WeakValueDictionary()

    def ask(self, peer: Peer, keep: Sequence[Lease], release: Sequence[Lease]) -> Future[set[str]]:
        """Returns at once. The future gets the held handovers, or an error within ``ANSWER_SECONDS``."""
        question = _encode({"keep": keep, "release": release})
        return asyncio.run_coroutine_threadsafe(_in_time(self._exchange(peer, question)), self._loop)

    async def _exchange(self, peer: Peer, question: bytes) -> set[str]:
        # In order: a renewal that came after the release would hold the blocks for a whole lease.
        turn = self._turns.setdefault(peer, asyncio.Lock())
        async with turn:
            reader, writer = await asyncio.open_connection(*peer, limit=_MAX_LINE_BYTES)
            with contextlib.closing(writer):
                writer.write(question)
                return set(json.loads(await reader.readline())["held"])
