"""Estimates whether a lane could begin another request at once. Pure.

A request that waits in an engine can no longer yield to another team's, so the engines' own queues must stay short. An
engine runs out of seats, of KV or of time for prefill. Its gauges say so, and between two readings the requests do.
"""

import bisect
import dataclasses
import itertools
import math
from typing import Final, NamedTuple

from kvtierd.gateway.relay.choice import TOKEN_BYTES, Blocks, Lane

# So much prefill may wait at a lane: the tokens for each rank, or what the lane lately does in that time. With less, its
# steps get small and it runs dry between them. Another team's request waits for all of it.
PREFILL_TOKENS: Final = 4096
PREFILL_SECONDS: Final = 0.5
RATE_SECONDS: Final = 2.0  # over which that is measured
COMPARED_PROMPTS: Final = 8
KEPT_SHARE: Final = 0.95  # of the earlier answers' weight, with each new one


class Load(NamedTuple):
    """A lane's gauges. ``used_share`` is that of L1 which running requests hold, from 0 to 1."""

    running: int
    waiting: int
    used_share: float
    ranks: int = 1


class TokenRatio:
    """Learns how many tokens a model's engines count for each that was estimated from a prompt's bytes."""

    def __init__(self) -> None:
        self.value = 1.0
        self._counted_tokens = self._estimated_tokens = 0.0

    def add(self, estimated_tokens: int, counted_tokens: int) -> None:
        if estimated_tokens:
            self._counted_tokens = KEPT_SHARE * self._counted_tokens + counted_tokens
            self._estimated_tokens = KEPT_SHARE * self._estimated_tokens + estimated_tokens
            self.value = min(self._counted_tokens / self._estimated_tokens, TOKEN_BYTES)


@dataclasses.dataclass(slots=True, eq=False)
class Occupant:
    """A request at a lane.

    Attributes:
        kv_tokens: What it takes of L1 beyond the prefix that it shares with others there.
        is_streamed: Its first token will be seen. Of other requests, only the gauges show that they have begun.
    """

    blocks: Blocks
    kv_tokens: float
    work_tokens: float
    is_streamed: bool
    sent_seconds: float


class Room:
    """The requests of all teams at one lane."""

    def __init__(self) -> None:
        self._occupants: dict[Occupant, None] = {}  # in the order of their arrival
        self._unstarted: set[Occupant] = set()
        self._prefill_tokens = 0.0  # the work of the unstarted ones
        self._used_tokens = 0.0
        self._queued = 0  # by the engine's own count
        self._has_departures = False  # since the last reading
        self._ranks = 1
        self._prefill_rate = 0.0  # in tokens a second
        self._rated_seconds = 0.0

    def fits(self, lane: Lane, blocks: Blocks, token_ratio: float) -> bool:
        """``token_ratio`` turns the estimated tokens of ``blocks`` into the engine's."""
        if not self._occupants or not lane.tells_load:
            return True
        has_seat = not lane.max_running_requests or len(self._occupants) < lane.max_running_requests
        if self._queued or not has_seat or not self._has_prefill_time():
            return False
        free_tokens = lane.l1.capacity_tokens - self._used_tokens
        if _round_up(blocks.tokens * token_ratio, lane) <= free_tokens:
            return True
        return self.estimate_kv(lane, blocks, token_ratio) <= free_tokens

    def _has_prefill_time(self) -> bool:
        limit_tokens = max(PREFILL_TOKENS * self._ranks, PREFILL_SECONDS * self._prefill_rate)
        return self._prefill_tokens < limit_tokens or len(self._unstarted) < self._ranks

    def estimate_kv(self, lane: Lane, blocks: Blocks, token_ratio: float) -> float:
        latest = itertools.islice(reversed(self._occupants), COMPARED_PROMPTS)
        shared_tokens = max([_count_shared_tokens(blocks, each.blocks) for each in latest], default=0)
        return _round_up((blocks.tokens - shared_tokens) * token_ratio, lane)

    def enter(self, occupant: Occupant) -> None:
        self._occupants[occupant] = None
        self._unstarted.add(occupant)
        self._prefill_tokens += occupant.work_tokens
        self._used_tokens += occupant.kv_tokens

    def start(self, occupant: Occupant) -> None:
        """Records that it needs no more prefill."""
        if occupant in self._unstarted:
            self._unstarted.remove(occupant)
            self._prefill_tokens -= occupant.work_tokens
            # Capped, or the end of one long prompt would look like a burst.
            self._prefill_rate += min(occupant.work_tokens, PREFILL_TOKENS * self._ranks) / RATE_SECONDS
            self._queued = min(self._queued, len(self._unstarted))

    def leave(self, occupant: Occupant) -> None:
        self.start(occupant)
        del self._occupants[occupant]
        self._used_tokens -= occupant.kv_tokens
        self._has_departures = True
        if not self._occupants:
            self._used_tokens = self._queued = 0

    def take_load(self, lane: Lane, load: Load, asked_seconds: float) -> None:
        """An engine runs its requests in their order, so those that the gauges lack are the latest ones."""
        self._ranks = load.ranks
        self._prefill_rate *= math.exp(min(0, self._rated_seconds - asked_seconds) / RATE_SECONDS)
        self._rated_seconds = asked_seconds
        if not self._occupants:
            return  # an idle engine may keep its last gauges
        self._used_tokens = load.used_share * lane.l1.capacity_tokens
        earlier = sum(each.sent_seconds <= asked_seconds for each in self._occupants)
        if self._has_departures and load.running > earlier:
            # The gauges still count a request that has ended, and its place would stay empty until the next reading.
            self._used_tokens *= earlier / load.running
        self._has_departures = False
        for position, occupant in enumerate(self._occupants):
            if occupant not in self._unstarted:
                continue
            if position >= load.running or occupant.sent_seconds > asked_seconds:
                self._used_tokens += occupant.kv_tokens
            elif not occupant.is_streamed:
                self.start(occupant)
        self._queued = load.waiting


def _round_up(tokens: float, lane: Lane) -> int:
    """An engine gives out whole blocks."""
    return math.ceil(tokens / lane.hit_unit_tokens) * lane.hit_unit_tokens


def _count_shared_tokens(one: Blocks, other: Blocks) -> int:
    """Each hash covers all before it, so this is a bisection."""
    positions = range(min(len(one.hashes), len(other.hashes)))
    count = bisect.bisect_left(positions, True, key=lambda at: one.hashes[at] != other.hashes[at])
    return one.ends[count - 1] if count else 0
