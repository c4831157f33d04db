"""Tracks one connection's unanswered requests: sent, held or abandoned. Pure."""

from __future__ import annotations

import dataclasses
import math

from kvtierd.memcache import framing
from kvtierd.memcache.framing import Frame, Key, Opcode

MAX_IN_FLIGHT = 16384
MAX_HELD_BYTES = 4 * 1024 * 1024

_BATCH_UPDATE = int(Opcode.BATCH_UPDATE)
# Callers of these must not wait for a silent server. BATCH_UPDATE ends a data request.
URGENT_OPCODES = framing.DATA_OPCODES | {_BATCH_UPDATE}


def miss(frame: Frame, keys: int) -> bytes:
    """The answer that makes the client compute instead."""
    return framing.miss_answer(frame.opcode, frame.sequence, keys)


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
    in_flight: dict[Key, int] = dataclasses.field(default_factory=dict)
    loads: dict[Key, float] = dataclasses.field(default_factory=dict)
    held: list[tuple[Frame, int, float]] = dataclasses.field(default_factory=list)
    held_loads: list[tuple[Frame, int, float]] = dataclasses.field(default_factory=list)
    # Change this set only in place: ``Link`` keeps a reference to it.
    abandoned: set[Key] = dataclasses.field(default_factory=set)
    _held_bytes: int = 0

    def __bool__(self) -> bool:
        return bool(self.in_flight or self.held or self.held_loads)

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

    def hold_load(self, frame: Frame, keys: int, since: float) -> None:
        self.held_loads.append((frame, keys, since))
        self._held_bytes += len(frame.raw)

    def release(self) -> list[tuple[Frame, int, float]]:
        """Empties ``held`` and returns what it had."""
        return self._take(self.held)

    def release_loads(self) -> list[tuple[Frame, int, float]]:
        """Empties ``held_loads`` and returns what it had."""
        return self._take(self.held_loads)

    def _take(self, requests: list[tuple[Frame, int, float]]) -> list[tuple[Frame, int, float]]:
        taken = requests.copy()
        requests.clear()
        self._held_bytes -= sum(len(frame.raw) for frame, _, _ in taken)
        return taken

    @property
    def oldest_load_at(self) -> float:
        """Since when a load has been without an answer; infinite if none is."""
        held_since = [since for _, _, since in self.held_loads]
        return min([*self.loads.values(), *held_since], default=math.inf)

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

    def give_up_calls(self, *, keep_loads: bool) -> list[bytes]:
        """Abandons the data requests and returns misses for them. Registration requests keep waiting."""
        kept = self.loads if keep_loads else {}
        urgent = [(sequence, opcode) for sequence, opcode in self.in_flight if opcode in URGENT_OPCODES]
        return self._abandon([request for request in urgent if request not in kept])

    def give_up_loads(self, sent_before: float) -> list[bytes]:
        """Abandons the loads that have been in flight since that time, and returns misses for them."""
        return self._abandon([request for request, at in self.loads.items() if at <= sent_before])

    def _abandon(self, requests: list[Key]) -> list[bytes]:
        answers: list[bytes] = []
        for sequence, opcode in requests:
            self.loads.pop((sequence, opcode), None)
            if self.give_up(sequence, opcode):
                keys = self.in_flight.pop((sequence, opcode))
                answers.append(framing.miss_answer(opcode, sequence, keys))
        return answers

    def take_answers(self) -> list[bytes]:
        """Returns misses for all pending requests but ``held_loads``, and clears them."""
        answers = [
            framing.miss_answer(opcode, sequence, keys) for (sequence, opcode), keys in self.in_flight.items()
        ]
        answers += [miss(frame, keys) for frame, keys, _ in self.release()]
        self.in_flight.clear()
        self.loads.clear()
        return answers

    def forget(self) -> None:
        """The client is gone: nobody waits."""
        self.in_flight.clear()
        self.loads.clear()
        self.release()
        self.release_loads()
        self.abandoned.clear()
