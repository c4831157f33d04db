"""The connection between a gateway and the door that chooses for it. Its messages carry hashes, and no prompt.

A frame is a list of messages in MessagePack, after its length. A message may gain fields with defaults at its end.
"""

import asyncio
from typing import Annotated, Final, cast

import msgspec

from kvtierd.gateway.relay.choice import Outlook
from kvtierd.gateway.relay.room import Load
from kvtierd.gateway.relay.turns import Claim

PING_SECONDS: Final = 1.0
GATHER_SECONDS: Final = 0.002  # so that telling the chooser never comes before a client's token
MAX_FRAME_BYTES: Final = 256 * 1024**2
_LENGTH_BYTES: Final = 4

_Count = Annotated[int, msgspec.Meta(ge=0)]


class _Message(msgspec.Struct, array_like=True, gc=False):
    pass


class LaneFacts(_Message):
    """What a gateway has learnt of a ``Lane`` from its engine."""

    name: str
    l1_tokens: _Count
    hit_unit_tokens: Annotated[int, msgspec.Meta(ge=1)]
    has_pool: bool
    only_decodes: bool
    tells_load: bool = False
    max_running_requests: _Count = 0
    is_on_trial: bool = False


class KnownLanes(_Message, tag=1):
    """All lanes of a gateway. Its later messages name them by their index here."""

    lanes: list[LaneFacts]


class PlaceRequest(_Message, tag=2):
    """Counts a request at one of these lanes, in place of where it was counted. The chooser answers at once.

    Attributes:
        is_settled: It has gone to its engine already, and so cannot wait for a turn.
    """

    request: int
    lanes: Annotated[list[_Count], msgspec.Meta(min_length=1)]
    hashes: list[int]
    ends: list[int]
    tokens: _Count
    session: int
    claim: Claim | None = None
    is_settled: bool = False


class LaneChosen(_Message, tag=3):
    """``position`` counts in the lanes of the question."""

    request: int
    position: _Count
    outlook: Outlook


class RequestHeld(_Message, tag=6):
    """The request waits for its turn, and ``LaneChosen`` follows then."""

    request: int


class LaneLoad(_Message, tag=7):
    """An engine's gauges, and how long ago it was asked."""

    lane: _Count
    load: Load
    age_seconds: float


class FirstToken(_Message, tag=4):
    """The request's prefill is over."""

    request: int


class RequestEnded(_Message, tag=5):
    """The request leaves its lane."""

    request: int


ChoiceMessage = KnownLanes | PlaceRequest | LaneChosen | RequestHeld | LaneLoad | FirstToken | RequestEnded
_decode: Final = msgspec.msgpack.Decoder(list[ChoiceMessage]).decode
_encode: Final = msgspec.msgpack.Encoder().encode


class ChoiceLink(asyncio.Protocol):
    """Either end. Each sends a frame a second at least, and gives up an end that has missed ``max_missed_pings``."""

    def __init__(self, max_missed_pings: int) -> None:
        self._max_missed_pings = max_missed_pings
        # Not the time since the last frame: after a pause of this process, that would blame the other end.
        self._missed_pings = 0
        self._received = bytearray()
        self._unsent: list[ChoiceMessage] = []
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport

    def take(self, message: ChoiceMessage) -> None:
        """Handles a message. ``LookupError`` ends the connection."""
        raise NotImplementedError

    def send_soon(self, message: ChoiceMessage) -> None:
        if not self._unsent:
            self._loop.call_later(GATHER_SECONDS, self._flush)
        self._unsent.append(message)

    def send_now(self, message: ChoiceMessage) -> None:
        self._unsent.append(message)
        self._write_frame()

    def abort(self) -> None:
        self._transport.abort()

    def _flush(self) -> None:
        if self._unsent:
            self._write_frame()

    def _write_frame(self) -> None:
        content = _encode(self._unsent)
        self._unsent = []
        if not self._transport.is_closing():
            self._transport.write(len(content).to_bytes(_LENGTH_BYTES) + content)

    def _ping(self) -> None:
        self._missed_pings += 1
        if self._missed_pings > self._max_missed_pings:
            self.abort()
        elif not self._transport.is_closing():
            self._write_frame()
            self._loop.call_later(PING_SECONDS, self._ping)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.Transport", transport)
        self._ping()

    def data_received(self, data: bytes) -> None:
        self._missed_pings = 0
        received = self._received
        received += data
        while len(received) >= _LENGTH_BYTES:
            end = _LENGTH_BYTES + int.from_bytes(received[:_LENGTH_BYTES])
            if len(received) < end <= MAX_FRAME_BYTES:
                return
            try:
                for message in _decode(received[_LENGTH_BYTES:end]):
                    self.take(message)
            except msgspec.DecodeError, LookupError:
                self.abort()
                return
            del received[:end]
