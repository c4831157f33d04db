"""The modes, states, actions and timings of a ``Link``. Pure."""

from __future__ import annotations

import dataclasses
import enum

# An engine reads what a lookup has found in its next step. So long after the last hit it has done so:
LOAD_SECONDS = 2.0  # if some read has followed
LATE_LOAD_SECONDS = 5.0  # if none has


class Mode(enum.StrEnum):
    """What the whole endpoint does with data requests. Registration traffic always passes."""

    SERVE = "serve"
    DRAIN = "drain"  # lookups miss and no layer-wise save begins; the loads and saves under way go on
    QUIESCE = "quiesce"  # requests are held for a moment, then answered as misses
    RECOVER = "recover"  # requests are answered at once as misses
    HOLD = "hold"  # a switchover: like QUIESCE, but held requests follow the client to its next link


class LinkState(enum.Enum):
    """See the diagram in ``link``."""

    RELAY = enum.auto()
    ORPHAN = enum.auto()
    LEAVING = enum.auto()
    HOLDING = enum.auto()
    LEFT = enum.auto()
    PLAIN = enum.auto()
    CLOSED = enum.auto()


@dataclasses.dataclass(slots=True)
class SendClient:
    """Bytes for the client."""

    data: bytes


@dataclasses.dataclass(slots=True)
class SendServer:
    """Bytes for the MetaService."""

    data: bytes


@dataclasses.dataclass(slots=True)
class FinishClient:
    """Send FIN to the client behind everything written, and go on reading."""


@dataclasses.dataclass(slots=True)
class DropServer:
    """Close the MetaService side at once."""


@dataclasses.dataclass(slots=True)
class RetireServer:
    """The client is gone: answer the MetaService for it for a moment, then close; see ``retirement``.

    ``rest`` is of a frame that has not arrived in full. ``unanswered`` are requests, as (sequence, opcode), that the
    MetaService made of the client; ``awaited`` those the client made: what comes for them is dropped.
    """

    rest: bytes
    unanswered: frozenset[tuple[int, int]]
    awaited: frozenset[tuple[int, int]]


@dataclasses.dataclass(slots=True)
class CloseClient:
    """Close the client side; ``abort`` throws unsent bytes away."""

    abort: bool = False


Action = SendClient | SendServer | FinishClient | DropServer | RetireServer | CloseClient


@dataclasses.dataclass(frozen=True, slots=True)
class LinkTimes:
    """Durations in seconds; the defaults are what worked with real clients."""

    silence: float = 0.9  # data requests in flight and not a byte from the server
    registration_silence: float = 10.0  # then the connection is given up; registration may take seconds
    layerwise: float = 10.0  # a layer-wise save or load lasts one forward pass; after so long it was given up
    hold: float = 0.08  # longest time a request is held in quiesce: a miss costs less than a wait
    reconnect: float = 0.02  # from FIN until the next link can answer
    next_call: float = 0.04  # how long a caller that was answered with a miss may take to call again
    settle: float = 0.005  # between the handshake and the first carried answer
    quiet_gap: float = 0.010  # nothing in flight and nothing heard: a good moment for FIN
    next_query: float = 0.7  # how long after a layer-wise lookup the FIN waits for another
    last_call: float = 2.0  # how long the FIN of a stopping endpoint waits for a layer-wise client's call
    force_after: float = 0.3  # no quiet moment came: withhold answers
    withhold: float = 0.015  # until every thread of the client waits
    missing: float = 0.15  # a number given out and not seen for this long will not come
    # A new link without a request for so long may belong to a caller whose request was lost. MemCache repeats a
    # call that found no link after 0.2 s, and an earlier guess would wake that one with an error.
    guess_after: float = 0.5
    linger: float = 0.5  # after FIN: listen for requests that crossed it
    tick: float = 0.02  # precise enough for the longer times above
    fast_tick: float = 0.003  # while looking for a quiet moment
