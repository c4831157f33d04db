"""Passes an engine's stream of events to the client, from within the callback of the engine's socket."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import cast

from aiohttp import HttpVersion11, web
from aiohttp.http import StreamWriter

from kvtierd.gateway.relay.endings import Ending, StreamJudge
from kvtierd.gateway.relay.link import EngineLink
from kvtierd.gateway.relay.prefill_facts import PrefillFacts
from kvtierd.gateway.relay.usage import MARK, UsageReader


class EventResponse(web.StreamResponse):
    """Its head waits for the first events, which spares a system call and the client a wake-up."""

    _send_headers_immediately = False


class Stream:
    """Only whole lines go on, so that the judge has seen all of an event before the client has.

    The client gets nothing before ``deliver``, so an attempt that fails before its first event can be repeated.

    Args:
        token_mark: The first lines with this in them show that prefill is over; ``on_first_token`` is then called.
    """

    def __init__(
        self,
        link: EngineLink,
        judge: StreamJudge,
        facts: PrefillFacts | None,
        usage: UsageReader,
        token_mark: bytes,
        on_first_token: Callable[[], None],
    ) -> None:
        self.judge = judge
        self._link = link
        self._facts = facts
        self._usage = usage
        self._token_mark = token_mark
        self._on_first_token = on_first_token
        self._unfinished_line = bytearray()
        self._held: list[bytes] = []
        self._client: web.RequestHandler | None = None
        self._transport: asyncio.Transport
        self._is_chunked = True

    @property
    def has_events(self) -> bool:
        return bool(self._held)

    async def wait_for_first_event(self) -> None:
        """Also returns if the stream ends without one."""
        self._link.pour(self._take)
        while not self._held and not self._has_ended():
            await self._link.wait()

    def judge_so_far(self) -> Ending | None:
        """Returns ``None`` while the stream runs well."""
        if not self._link.has_ended:
            return self.judge.failure
        if self._unfinished_line and self._link.is_complete:
            self._take(b"\n")
        return self.judge.judge_end(is_complete=self._link.is_complete)

    async def deliver(self, client: web.BaseRequest, response: web.StreamResponse) -> Ending:
        """Sends the head, and then the events until the stream ends. A client that leaves cancels the task."""
        with contextlib.suppress(ConnectionError):
            await response.prepare(client)
            # Without a drain, no event can come between these and the direct writes.
            await cast("StreamWriter", client.writer).write(b"".join(self._held), drain=False)
        if client.transport is None or client.transport.is_closing():
            raise asyncio.CancelledError  # as aiohttp is about to
        self._transport = client.transport
        self._is_chunked = client.version >= HttpVersion11
        self._client = client.protocol
        while not self._has_ended():
            if client.protocol.writing_paused:
                # A slow reader holds the engine back, and fills no memory here.
                self._link.pause()
                with contextlib.suppress(ConnectionError):
                    await client.writer.drain()
                self._link.resume()
                await asyncio.sleep(0)  # a lost connection cancels the task only in the loop's next turn
            else:
                await self._link.wait()
        ending = self.judge_so_far()
        assert ending is not None
        return ending

    def write(self, data: bytes) -> None:
        """Writes past aiohttp, whose own way takes a task."""
        if data and not self._transport.is_closing():
            self._transport.write(b"%x\r\n%b\r\n" % (len(data), data) if self._is_chunked else data)

    def _has_ended(self) -> bool:
        return self._link.has_ended or self.judge.is_cut

    def _take(self, data: bytes) -> None:
        """Runs for each token."""
        if self._unfinished_line or not data.endswith(b"\n"):
            data = self._complete_lines(data)
        data = self.judge.pass_on(data)
        if self._token_mark and self._token_mark in data:
            self._token_mark = b""
            self._on_first_token()
        if self._facts is not None:
            data = self._facts.add_to_lines(data)
        if data.find(MARK) >= 0:
            data = self._usage.pass_on(data)
        if self._client is None:
            self._held += [data] if data else []
            self._link.wake()
            return
        self.write(data)
        if self._client.writing_paused or self.judge.is_cut:
            self._link.wake()

    def _complete_lines(self, data: bytes) -> bytes:
        """Returns the lines that the data completes, and keeps the rest."""
        end = data.rfind(b"\n") + 1
        if not end:
            self._unfinished_line += data
            return b""
        lines = bytes(self._unfinished_line) + data[:end]
        self._unfinished_line = bytearray(data[end:])
        return lines
