"""Connects taps with the gate: directly in the endpoint, and through a socket from a relay process.

On that socket, each frame follows its link's number, its side and its length. A length of 0 closes the link.
The links' own limits on requests in flight bound what the socket has to buffer.
"""

from __future__ import annotations

import asyncio
import functools
import itertools
import socket
import struct
import time
from collections.abc import Callable
from typing import NamedTuple, cast

from kvtierd.endpoint.gate.outbox import Side
from kvtierd.endpoint.gate.reuse import ReuseGate
from kvtierd.endpoint.gate.tap import Deliver
from kvtierd.memcache.framing import OPCODE_AT, WRITE_OPCODES

_ENVELOPE = struct.Struct("<QBI")
# No link has this number. The gate's first envelope has it, and says that the gate forwards REMOVE_ALL. A new
# ``CHANNEL_VERSION`` would instead leave a running 0.6.0 endpoint without relay processes, since it starts
# those of the installed code.
_GREETING = 2**64 - 1


class GateSignals(NamedTuple):
    """The part of the gate's state that the endpoint must act on; see ``ReuseGate``."""

    doubt_reason: str = ""
    off_reason: str = ""
    broken_replays: int = 0
    has_lost_leases: bool = False
    pauses_saves: bool = False


class LocalGate:
    """Runs the gate in the endpoint. ``on_change`` gets the former signals, before any frame that follows the change."""

    forwards_remove_all = True

    def __init__(self, core: ReuseGate, on_change: Callable[[GateSignals], None]) -> None:
        self.core = core
        self.signals = GateSignals()
        self._on_change = on_change
        self._flush_is_due = False

    @property
    def on(self) -> bool:
        return self.core.on

    @property
    def pauses_saves(self) -> bool:
        """Whether saves are paused, as last announced, so that new links agree with those told by ``on_change``."""
        return self.signals.pauses_saves

    def send(self, link: Deliver, sender: Side, frame: bytes) -> None:
        """Hands the frame to the gate, and schedules the delivery of the frames that result."""
        self.core.receive(link, sender, frame, time.monotonic())
        # The request of a save is only noted, and is most of what comes without an effect.
        if sender is Side.SERVER or frame[OPCODE_AT] not in WRITE_OPCODES:
            self._flush_soon()

    def close(self, link: Deliver) -> None:
        """Tells the gate that the link has closed, and schedules the delivery of the frames that result."""
        self.core.on_link_closed(link, time.monotonic())
        self._flush_soon()

    def tick(self, now: float) -> None:
        """Runs the gate's timeouts, and schedules the delivery of the frames that result."""
        self.core.tick(now)
        self._flush_soon()

    def purge(self) -> None:
        """Has the gate distrust the present lists of keys, and schedules the delivery of the frames that result."""
        self.core.purge(time.monotonic())
        self._flush_soon()

    def announce_changes(self) -> None:
        """Refreshes ``signals`` and, if they have changed, calls ``on_change`` with the former signals."""
        core = self.core
        has_lost_leases = core.lost_leases.may_be_in_use
        signals = GateSignals(
            core.doubt_reason, core.off_reason, core.broken_replays, has_lost_leases, core.pauses_saves
        )
        if signals != self.signals:
            former = self.signals
            self.signals = signals
            self._on_change(former)

    def _flush_soon(self) -> None:
        # Not at once: the caller is in the middle of a link's step, and a frame may be for that link.
        if not self._flush_is_due:
            self._flush_is_due = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        """Announces changed signals, and then delivers all frames of the gate's outbox to their links."""
        self._flush_is_due = False
        self.announce_changes()
        while self.core.outbox:
            link, receiver, frame = self.core.outbox.popleft()
            cast("Deliver", link)(receiver, frame)


class _GateSocket(asyncio.Protocol):
    """One end of the socket between the endpoint and a relay process."""

    def __init__(self) -> None:
        self._links: dict[int, Deliver] = {}
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._unsent: list[bytes] = []

    async def connect(self, end: socket.socket) -> None:
        """Takes the socket over. It is closed when the other process has ended."""
        await asyncio.get_running_loop().connect_accepted_socket(lambda: self, end)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._flush()

    def data_received(self, data: bytes) -> None:
        self._received += data
        while len(self._received) >= _ENVELOPE.size:
            number, side, frame_bytes = _ENVELOPE.unpack_from(self._received)
            end = _ENVELOPE.size + frame_bytes
            if len(self._received) < end:
                return
            frame = bytes(self._received[_ENVELOPE.size : end])
            del self._received[:end]
            self._handle_frame(number, Side(side), frame)

    def _handle_frame(self, number: int, side: Side, frame: bytes) -> None:
        raise NotImplementedError

    def _queue_frame(self, number: int, side: Side, frame: bytes) -> None:
        """Queues the frame in its envelope, to be written in the next turn of the event loop."""
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self._flush)  # one system call for the frames of many links
        self._unsent += (_ENVELOPE.pack(number, side, len(frame)), frame)

    def _flush(self) -> None:
        """Writes the queued frames.

        The frames stay queued before the socket is connected, and are dropped once it closes.
        """
        if self._transport is None:
            return
        if not self._transport.is_closing():
            self._transport.write(b"".join(self._unsent))
        self._unsent.clear()


class RemoteGate(_GateSocket):
    """A relay process's connection to the gate in the endpoint.

    ``on_lost`` must end the process, whose links cannot go on without the gate.
    """

    def __init__(self, on_lost: Callable[[], None]) -> None:
        super().__init__()
        self.on = False
        self.pauses_saves = False
        self.forwards_remove_all = False
        self._on_lost = on_lost
        self._numbers: dict[Deliver, int] = {}
        self._next_numbers = itertools.count()

    def send(self, link: Deliver, sender: Side, frame: bytes) -> None:
        """Queues the frame for the endpoint's gate, giving the link a number at its first frame."""
        if link not in self._numbers:
            number = self._numbers[link] = next(self._next_numbers)
            self._links[number] = link
        self._queue_frame(self._numbers[link], sender, frame)

    def close(self, link: Deliver) -> None:
        """Forgets a known link, and tells the endpoint's gate that the link has closed."""
        number = self._numbers.pop(link, None)
        if number is not None:
            del self._links[number]
            self._queue_frame(number, Side.CLIENT, b"")

    def connection_lost(self, exc: Exception | None) -> None:
        self._on_lost()

    def _handle_frame(self, number: int, side: Side, frame: bytes) -> None:
        """Delivers the gate's frame to the numbered link, unless that has closed, or notes the gate's greeting."""
        if number == _GREETING:
            self.forwards_remove_all = True
        elif link := self._links.get(number):  # it may have closed while the frame was on its way
            link(side, frame)


class RemoteGateServer(_GateSocket):
    """The endpoint's end of the gate's socket, which connects a relay process's links with the gate."""

    def __init__(self, gate: LocalGate) -> None:
        super().__init__()
        self._gate = gate
        self._queue_frame(_GREETING, Side.CLIENT, b"")

    def connection_lost(self, exc: Exception | None) -> None:
        """Tells the gate that all links of the relay process have closed."""
        while self._links:
            _, link = self._links.popitem()
            self._gate.close(link)

    def _handle_frame(self, number: int, side: Side, frame: bytes) -> None:
        """Hands the numbered link's frame to the gate. An empty frame closes the link."""
        if number not in self._links:
            self._links[number] = functools.partial(self._queue_frame, number)
        if frame:
            self._gate.send(self._links[number], side, frame)
        else:
            self._gate.close(self._links.pop(number))
