"""Tracks one connection's unanswered requests: sent, held or abandoned. Pure."""

from __future__ import annotations

from kvtierd.memcache import framing
from kvtierd.memcache.framing import Frame, Opcode

MAX_IN_FLIGHT = 16384
MAX_HELD_BYTES = 4 * 1024 * 1024

Key = tuple[int, int]  # sequence number and opcode: only both together name a request
_BATCH_UPDATE = int(Opcode.BATCH_UPDATE)
# Callers of these must not wait for a silent server. BATCH_UPDATE ends a data request.
URGENT_OPCODES = framing.DATA_OPCODES | {_BATCH_UPDATE}


def miss(frame: Frame, keys: int) -> bytes:
    """The answer that makes the client compute instead."""
    return framing.miss_answer(frame.opcode, frame.sequence, keys)


class InFlightRequests:
    """The requests of one connection that have no answer yet.

    ``in_flight`` maps a request to its number of keys. ``held`` are whole requests that were not sent on: frame, keys,
    since when. An ``abandoned`` request has been answered by us; the server's own answer, should it still come,
    is dropped.
    """

    __slots__ = ("_held_bytes", "abandoned", "held", "in_flight")

    def __init__(self) -> None:
        # ``FrameAccounting`` adds and removes the entries of ``in_flight``. It and ``held`` are kept oldest first.
        self.in_flight: dict[Key, int] = {}
        self.held: list[tuple[Frame, int, float]] = []
        # Change this set only in place: ``Link`` keeps a reference to it.
        self.abandoned: set[Key] = set()
        self._held_bytes = 0

    def __bool__(self) -> bool:
        return bool(self.in_flight or self.held)

    @property
    def over_limit(self) -> bool:
        """Whether the limit on pending requests is exceeded."""
        # Nothing is refused at these limits; the connection stops reading from the client (``Link.congested``).
        return len(self.in_flight) > MAX_IN_FLIGHT or self._held_bytes > MAX_HELD_BYTES

    @property
    def awaited(self) -> frozenset[Key]:
        """Every request that the server may still answer."""
        return frozenset(self.in_flight) | self.abandoned

    @property
    def urgent(self) -> bool:
        """Whether a data request waits for the server."""
        return any(opcode in URGENT_OPCODES for _, opcode in self.in_flight)

    def hold(self, frame: Frame, keys: int, now: float) -> None:
        self.held.append((frame, keys, now))
        self._held_bytes += len(frame.raw)

    def release(self) -> list[tuple[Frame, int, float]]:
        """Everything that was held, once."""
        held = self.held
        self.held = []
        self._held_bytes = 0
        return held

    def give_up(self, sequence: int, opcode: int) -> bool:
        """Marks a request as abandoned, so that its answer is dropped. False when there are too many."""
        if len(self.abandoned) >= MAX_IN_FLIGHT:
            return False
        self.abandoned.add((sequence, opcode))
        return True

    def pop_abandoned(self, sequence: int, opcode: int) -> bool:
        """Whether this answer belongs to a request that was given up; true once for each."""
        if (sequence, opcode) not in self.abandoned:
            return False
        self.abandoned.discard((sequence, opcode))
        return True

    def give_up_calls(self) -> list[bytes]:
        """Abandons all data requests and returns misses for them. Registration requests keep waiting."""
        answers: list[bytes] = []
        for (sequence, opcode), keys in list(self.in_flight.items()):
            if opcode in URGENT_OPCODES and self.give_up(sequence, opcode):
                del self.in_flight[sequence, opcode]
                answers.append(framing.miss_answer(opcode, sequence, keys))
        return answers

    def take_answers(self) -> list[bytes]:
        """Returns misses for all pending requests and clears them."""
        answers = [
            framing.miss_answer(opcode, sequence, keys) for (sequence, opcode), keys in self.in_flight.items()
        ]
        answers += [miss(frame, keys) for frame, keys, _ in self.release()]
        self.in_flight.clear()
        return answers

    def forget(self) -> None:
        """The client is gone: nobody waits."""
        self.in_flight.clear()
        self.release()
        self.abandoned.clear()
