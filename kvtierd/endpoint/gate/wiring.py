"""Connects taps with the gate: directly in the endpoint, and through a socket from a relay process.

On that socket, each frame follows its link's number, its side and its length. A length of 0 closes the link.
The links' own limits on requests in flight bound what the socket has to buffer.
"""

import asyncio
import collections
import functools
import itertools
import socket
import struct
import time
from collections.abc import Callable
from typing import NamedTuple, cast

from kvtierd.endpoint.gate.load import LoadMeter
from kvtierd.endpoint.gate.outbox import Side
from kvtierd.endpoint.gate.reuse import ReuseGate
from kvtierd.endpoint.gate.tap import Deliver
from kvtierd.memcache.framing import OPCODE_AT, WRITE_OPCODES

_ENVELOPE = struct.Struct("<QBI")
_ENVELOPE_BYTES = _ENVELOPE.size
_SIDES = tuple(Side)
# No link has this number. The gate's first envelope has it: until that comes, a relay process of 0.7.0, which this
# endpoint starts after a downgrade, lets REMOVE_ALL pass the gate.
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

    def __init__(self, core: ReuseGate, on_change: Callable[[GateSignals], None]) -> None:
        self.core = core
        self.signals = GateSignals()
        self.load = LoadMeter()
        self.relay_sockets: set[RemoteGateServer] = set()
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
        now = time.monotonic()
        self.core.receive(link, sender, frame, now)
        self.load.gate_seconds += time.monotonic() - now
        # The request of a save is only noted, and is most of what comes without an effect.
        if sender is Side.SERVER or frame[OPCODE_AT] not in WRITE_OPCODES:
            self._flush_soon()

    def close(self, link: Deliver) -> None:
        """Tells the gate that the link has closed, and schedules the delivery of the frames that result."""
        self.core.on_link_closed(link, time.monotonic())
        self._flush_soon()

    def tick(self, now: float) -> None:
        """Runs the gate's timeouts, turns an overloaded gate off, and schedules the delivery of the frames that result."""
        self.load.tick(now, time.thread_time(), self.core.counters.replayed_keys)
        self.core.tick(now, self.load.behind_seconds)
        if self.load.stays_overloaded and self.core.is_guarding:
            self.core.step_aside(now)
        self._flush_soon()

    def purge(self) -> None:
        """Has the gate distrust the present lists of keys, and schedules the delivery of the frames that result."""
        self.core.purge(time.monotonic())
        self._flush_soon()

    def announce_changes(self) -> None:
        """Refreshes ``signals`` and, if they have changed, calls ``on_change`` with the former signals."""
        core = self.core
        has_lost_leases = core.lost_leases.may_be_in_use
        signals = (
            core.doubt_reason,
            core.off_reason,
            core.broken_replays,
            has_lost_leases,
            core.pauses_saves,
        )
        if signals != self.signals:
            former = self.signals
            self.signals = GateSignals(*signals)
            self._on_change(former)

    def _flush_soon(self) -> None:
        # Not at once: the caller is in the middle of a link's step, and a frame may be for that link.
        if not self._flush_is_due:
            self._flush_is_due = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_is_due = False
        self.deliver(busy_since=time.monotonic())

    def deliver(self, busy_since: float) -> None:
        """Announces changed signals, and then delivers all frames of the gate's outbox. Not for a link to call.

        The time from ``busy_since`` until then counts as the gate's.
        """
        self.announce_changes()
        outbox = cast("collections.deque[tuple[Deliver, Side, bytes]]", self.core.outbox)
        while outbox:
            link, receiver, frame = outbox.popleft()
            link(receiver, frame)
        for relay_socket in self.relay_sockets:
            relay_socket.flush()
        self.load.gate_seconds += time.monotonic() - busy_since


class _GateSocket(asyncio.Protocol):
    """One end of the socket between the endpoint and a relay process."""

    def __init__(self) -> None:
        self._links: dict[int, Deliver] = {}
        self._transport: asyncio.Transport | None = None
        self._received = b""
        self._unsent: list[bytes] = []

    async def connect(self, end: socket.socket) -> None:
        """Takes the socket over. It is closed when the other process has ended."""
        await asyncio.get_running_loop().connect_accepted_socket(lambda: self, end)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self.flush()

    def _unpack(self, data: bytes) -> list[tuple[int, Side, bytes]]:
        """Returns the link's number, the side and the frame of each envelope that ``data`` completes."""
        data = self._received + data
        data_bytes = len(data)
        envelopes = []
        end = 0
        while (frame_at := end + _ENVELOPE_BYTES) <= data_bytes:
            number, side, frame_bytes = _ENVELOPE.unpack_from(data, end)
            if frame_at + frame_bytes > data_bytes:
                break
            end = frame_at + frame_bytes
            envelopes.append((number, _SIDES[side], data[frame_at:end]))
        self._received = data[end:]
        return envelopes

    def _queue_frame(self, number: int, side: Side, frame: bytes) -> None:
        """Queues the frame in its envelope, so that ``flush`` needs one system call for the frames of many links."""
        self._unsent += (_ENVELOPE.pack(number, side, len(frame)), frame)

    def flush(self) -> None:
        """Writes the queued frames.

        The frames stay queued before the socket is connected, and are dropped once it closes.
        """
        if self._transport is None or not self._unsent:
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
        self._on_lost = on_lost
        self._numbers: dict[Deliver, int] = {}
        self._next_numbers = itertools.count()

    def send(self, link: Deliver, sender: Side, frame: bytes) -> None:
        """Queues the frame for the endpoint's gate, giving the link a number at its first frame."""
        if link not in self._numbers:
            number = self._numbers[link] = next(self._next_numbers)
            self._links[number] = link
        self._send_soon(self._numbers[link], sender, frame)

    def close(self, link: Deliver) -> None:
        """Forgets a known link, and tells the endpoint's gate that the link has closed."""
        number = self._numbers.pop(link, None)
        if number is not None:
            del self._links[number]
            self._send_soon(number, Side.CLIENT, b"")

    def _send_soon(self, number: int, side: Side, frame: bytes) -> None:
        if not self._unsent:
            asyncio.get_running_loop().call_soon(self.flush)
        self._queue_frame(number, side, frame)

    def connection_lost(self, exc: Exception | None) -> None:
        self._on_lost()

    def data_received(self, data: bytes) -> None:
        """Delivers the gate's frames to their links, unless those have closed."""
        for number, side, frame in self._unpack(data):
            if link := self._links.get(number):  # it may have closed while the frame was on its way
                link(side, frame)


class RemoteGateServer(_GateSocket):
    """The endpoint's end of the gate's socket, which connects a relay process's links with the gate."""

    def __init__(self, gate: LocalGate) -> None:
        super().__init__()
        self._gate = gate
        self._queue_frame(_GREETING, Side.CLIENT, b"")

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._gate.relay_sockets.add(self)
        super().connection_made(transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Tells the gate that all links of the relay process have closed."""
        self._gate.relay_sockets.discard(self)
        while self._links:
            _, link = self._links.popitem()
            self._gate.close(link)

    def data_received(self, data: bytes) -> None:
        """Hands the links' frames to the gate, and delivers what results. An empty frame closes its link."""
        now = time.monotonic()
        core = self._gate.core
        for number, side, frame in self._unpack(data):
            link = self._links.get(number)
            if link is None:
                link = self._links[number] = functools.partial(self._queue_frame, number)
            if frame:
                core.receive(link, side, frame, now)
            else:
                core.on_link_closed(self._links.pop(number), now)
        self._gate.deliver(busy_since=now)
