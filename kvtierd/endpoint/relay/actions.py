"""The modes, states, actions and timings of a ``Link``. Pure."""

import dataclasses
import enum

# An engine loads the keys that a lookup has found in one of its next steps, or never. So a drain waits this long:
LOAD_SECONDS = 2.0  # after the last load, for those of other ranks and of the next step
LATE_LOAD_SECONDS = 5.0  # after a hit that no load has followed
HIT_LIFE_SECONDS = 15.0  # a load that begins so long after the last hit belongs to no lookup
LOAD_WAIT_SECONDS = 20.0  # the longest wait of a load for the MetaService; MemCache's own limit is 60 s


class Mode(enum.StrEnum):
    """What the whole endpoint does with data requests. Registration always passes; for loads see ``routing``."""

    SERVE = "serve"
    DRAIN = "drain"  # lookups miss and no layer-wise save begins; the loads and saves under way go on
    QUIESCE = "quiesce"  # requests are held for a moment, then answered as misses
    RECOVER = "recover"  # requests are answered at once as misses
    HOLD = "hold"  # a switchover: like QUIESCE, but held requests follow the client to its next link


class LinkState(enum.Enum):
    """See the diagram in ``link``."""

    RELAY = enum.auto()  # frames pass between client and server
    ORPHAN = enum.auto()  # there is no server, so the endpoint answers
    LEAVING = enum.auto()  # waiting for a quiet moment to send the FIN
    HOLDING = enum.auto()  # requests are held until the FIN
    LEFT = enum.auto()  # the FIN is sent; requests may still arrive
    PLAIN = enum.auto()  # bytes pass without being parsed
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

    # If the server sends nothing for this long, the data requests in flight are answered as misses.
    silence: float = 0.9
    # After this much silence the connection is given up. A registration may take seconds.
    registration_silence: float = 10.0
    load_wait: float = LOAD_WAIT_SECONDS
    hold: float = 0.08  # longest time a request is held in quiesce: a miss costs less than a wait
    reconnect: float = 0.02  # from FIN until the next link can answer
    next_call: float = 0.04  # how long a caller that was answered with a miss may take to call again
    settle: float = 0.005  # between the handshake and the first carried answer
    # The FIN is sent when nothing is in flight and the client has sent nothing for this long.
    quiet_gap: float = 0.01
    next_query: float = 0.7  # how long after a layer-wise lookup the FIN waits for another
    last_call: float = 2.0  # how long the FIN of a stopping endpoint waits for a layer-wise client's call
    # If the client is not quiet within this time, its requests are held to make it so.
    force_after: float = 0.3
    # They are held for this long before the FIN, so that every thread of the client is waiting.
    withhold: float = 0.015
    # How long the FIN waits for a provider to give up a replay whose server is lost.
    failed_replay: float = 0.5
    last_change: float = 1.0  # how long the FIN waits for a provider to answer a change of its list
    # A gap in the sequence numbers that lasts this long is a lost request, whose caller is woken.
    missing: float = 0.15
    # A new link without a request for so long may belong to a caller whose request was lost. MemCache repeats a
    # call that found no link after 0.2 s, and an earlier guess would wake that one with an error.
    guess_after: float = 0.5
    linger: float = 0.5  # after FIN: listen for requests that crossed it
    tick: float = 0.02  # precise enough for the longer times above
    fast_tick: float = 0.003  # while looking for a quiet moment
