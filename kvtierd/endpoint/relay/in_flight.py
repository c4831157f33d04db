"""Tracks one connection's unanswered requests: sent, held or abandoned. Pure."""

import dataclasses
import math

from kvtierd.memcache import framing
from kvtierd.memcache.framing import Frame, Opcode, RequestId

MAX_IN_FLIGHT = 16384
MAX_HELD_BYTES = 4 * 1024 * 1024

_BATCH_UPDATE = int(Opcode.BATCH_UPDATE)
# Callers of these must not wait for a silent server. BATCH_UPDATE ends a data request.
URGENT_OPCODES = framing.DATA_OPCODES | {_BATCH_UPDATE}


def make_miss(frame: Frame, key_count: int) -> bytes:
    """Returns the answer to the request that makes the client compute instead."""
    return framing.miss_answer(frame.opcode, frame.sequence, key_count)


@dataclasses.dataclass(slots=True)
class InFlightRequests:
    """The requests of one connection that have no answer yet.

    ``in_flight`` maps a request to its number of keys. ``held`` are whole requests that were not sent on: frame, keys,
    since when. An ``abandoned`` request has been answered by us; the server's own answer, should it still come,
    is dropped.

    ``loads`` are those of ``in_flight`` that belong to a load, with the time of each. ``held_loads`` are like ``held``,
    but wait much longer.
    """

    # ``FrameAccounting`` adds and removes the entries of the first two. All four are kept oldest first.
    in_flight: dict[RequestId, int] = dataclasses.field(default_factory=dict)
    loads: dict[RequestId, float] = dataclasses.field(default_factory=dict)
    held: list[tuple[Frame, int, float]] = dataclasses.field(default_factory=list)
    held_loads: list[tuple[Frame, int, float]] = dataclasses.field(default_factory=list)
    # Change this set only in place: ``Link`` keeps a reference to it.
    abandoned: set[RequestId] = dataclasses.field(default_factory=set)
    _held_bytes: int = 0

    def __bool__(self) -> bool:
        """Returns whether a request is in flight or held. Abandoned requests do not count."""
        return bool(self.in_flight or self.held or self.held_loads)

    @property
    def is_over_limit(self) -> bool:
        """Whether too many requests are in flight, or too many bytes are held."""
        # Nothing is refused at these limits; the connection stops reading from the client (``Link.is_congested``).
        return len(self.in_flight) > MAX_IN_FLIGHT or self._held_bytes > MAX_HELD_BYTES

    @property
    def awaited_requests(self) -> frozenset[RequestId]:
        """Every request that the server may still answer, including abandoned requests."""
        return frozenset(self.in_flight) | self.abandoned

    @property
    def has_urgent_request(self) -> bool:
        """Whether a data request, or the BATCH_UPDATE that ends one, is in flight. Held requests do not count."""
        return any(opcode in URGENT_OPCODES for _, opcode in self.in_flight)

    def hold(self, frame: Frame, key_count: int, now: float) -> None:
        self.held.append((frame, key_count, now))
        self._held_bytes += len(frame.raw)

    def hold_load(self, frame: Frame, key_count: int, since: float) -> None:
        self.held_loads.append((frame, key_count, since))
        self._held_bytes += len(frame.raw)

    def take_held(self) -> list[tuple[Frame, int, float]]:
        """Empties ``held``, and returns each request's frame, key count and the time since when it was held."""
        return self._take_all(self.held)

    def take_held_loads(self) -> list[tuple[Frame, int, float]]:
        """Empties ``held_loads``, and returns each load's frame, key count and the time since when it was held."""
        return self._take_all(self.held_loads)

    def _take_all(self, requests: list[tuple[Frame, int, float]]) -> list[tuple[Frame, int, float]]:
        """Empties the list of held requests, subtracts their bytes from the total, and returns the requests."""
        taken = requests.copy()
        requests.clear()
        self._held_bytes -= sum(len(frame.raw) for frame, _, _ in taken)
        return taken

    @property
    def oldest_load_at(self) -> float:
        """Since when a load has been without an answer; infinite if none is."""
        held_since = [since for _, _, since in self.held_loads]
        return min([*self.loads.values(), *held_since], default=math.inf)

    def mark_abandoned(self, sequence: int, opcode: int) -> bool:
        """Marks a request so that the server's answer is dropped. Returns false, marking nothing, at the limit."""
        if len(self.abandoned) >= MAX_IN_FLIGHT:
            return False
        self.abandoned.add((sequence, opcode))
        return True

    def pop_abandoned(self, sequence: int, opcode: int) -> bool:
        """Removes the request from ``abandoned``, and returns whether it was there."""
        if (sequence, opcode) not in self.abandoned:
            return False
        self.abandoned.discard((sequence, opcode))
        return True

    def abandon_data_requests(self, *, keep_loads: bool) -> list[bytes]:
        """Abandons the data requests and returns misses for them. Registration requests keep waiting."""
        kept = self.loads if keep_loads else {}
        urgent = [(sequence, opcode) for sequence, opcode in self.in_flight if opcode in URGENT_OPCODES]
        return self._abandon([request for request in urgent if request not in kept])

    def abandon_loads(self, sent_before: float) -> list[bytes]:
        """Abandons the loads that were sent at or before that time, and returns misses for them."""
        return self._abandon([request for request, at in self.loads.items() if at <= sent_before])

    def _abandon(self, requests: list[RequestId]) -> list[bytes]:
        """Moves the requests from ``in_flight`` to ``abandoned`` while there is room, and returns their misses."""
        answers: list[bytes] = []
        for sequence, opcode in requests:
            self.loads.pop((sequence, opcode), None)
            if self.mark_abandoned(sequence, opcode):
                keys = self.in_flight.pop((sequence, opcode))
                answers.append(framing.miss_answer(opcode, sequence, keys))
        return answers

    def take_as_misses(self) -> list[bytes]:
        """Returns misses for all pending requests but ``held_loads``, and clears them."""
        answers = [
            framing.miss_answer(opcode, sequence, keys) for (sequence, opcode), keys in self.in_flight.items()
        ]
        answers += [make_miss(frame, keys) for frame, keys, _ in self.take_held()]
        self.in_flight.clear()
        self.loads.clear()
        return answers

    def clear(self) -> None:
        """Forgets all requests without answering them, as when the client is gone."""
        self.in_flight.clear()
        self.loads.clear()
        self.take_held()
        self.take_held_loads()
        self.abandoned.clear()
