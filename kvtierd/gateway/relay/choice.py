"""Chooses where a request costs least: by the work that it would be there, and the work that waits before it. Pure.

All costs are in tokens of prefill. A cache is taken to hold what this gateway has lately sent there, so the rule needs
no tokenizer and no events from the engines. ``bench.routing`` drives it; ``docs/design/gateway.md`` has the reasons.
"""

from __future__ import annotations

import bisect
import dataclasses
import itertools
from collections.abc import Iterable, Sequence
from typing import Final, Literal, NamedTuple

from xxhash import xxh3_64_intdigest

from kvtierd.base.json_fields import Text

Policy = Literal["cache_aware", "round_robin", "least_load"]

TOKEN_BYTES: Final = 4
BLOCK_BYTES: Final = 2048
FIRST_BLOCK_ENDS: Final = (256, 512, 1024)  # in each part of a prompt, so that short ones are recognised too

LOAD_COST: Final = 0.1  # of a token that comes from the pool or from prefill
WASTE_WEIGHT: Final = 6  # work that another lane would not have also delays all later requests
REQUEST_TOKENS: Final = 256  # what a request costs even with a full hit, so that equal ones spread
DECODE_REQUEST_TOKENS: Final = 4000  # a request slows each step of decode as much as these tokens of context
CONTEXT_COST: Final = 0.25  # of a token that a decode lane holds; with more, sessions leave their L1

DEFAULT_L1_TOKENS: Final = 500_000
POOL_TO_L1: Final = 2  # the pool's assumed size, as a multiple of all L1 of its engines
# These two bound the memory for one cache's blocks.
MAX_CACHE_TOKENS: Final = 50_000_000
MIN_BLOCK_TOKENS: Final = 64


class Blocks(NamedTuple):
    """A prompt's blocks. Each hash covers all before it, and ``ends`` has the estimated tokens up to each."""

    hashes: Sequence[int] = ()
    ends: Sequence[int] = ()

    @property
    def tokens(self) -> int:
        return self.ends[-1] if self.ends else 0


def hash_blocks(weights: str, parts: Iterable[Text]) -> Blocks:
    """``weights`` names the model or the adapter, since each has KV of its own."""
    digest = xxh3_64_intdigest(weights.encode(errors="replace"))
    hashes = []
    ends = []
    earlier_bytes = 0
    for text in parts:
        part = memoryview(text)
        size_bytes = len(part)
        first_ends = [end for end in FIRST_BLOCK_ENDS if end < size_bytes]
        start = 0
        for end in (*first_ends, *range(BLOCK_BYTES, size_bytes, BLOCK_BYTES), size_bytes):
            digest = xxh3_64_intdigest(part[start:end], digest)
            hashes.append(digest)
            ends.append((earlier_bytes + end) // TOKEN_BYTES)
            start = end
        earlier_bytes += size_bytes
    return Blocks(hashes, ends)


class Cache:
    """What a cache that evicts the least recently used probably holds: all that was used since it last filled."""

    def __init__(self, capacity_tokens: int) -> None:
        self.capacity_tokens = min(capacity_tokens, MAX_CACHE_TOKENS)
        self._stored_tokens = 0  # ever; this is its clock
        # When each block was last used. Dropping a whole generation spares a sweep.
        self._young: dict[int, int] = {}
        self._old: dict[int, int] = {}
        self._young_since = 0

    def count_known(self, blocks: Blocks) -> int:
        """Returns how many leading blocks it holds."""
        hashes = blocks.hashes
        if not hashes or self._lacks(hashes[0]):
            return 0
        return bisect.bisect_left(hashes, True, lo=1, key=self._lacks)

    def add(self, blocks: Blocks) -> None:
        known = self.count_known(blocks)
        new_tokens = blocks.tokens - _tokens_in(blocks, known)
        self._stored_tokens += max(new_tokens, MIN_BLOCK_TOKENS * (len(blocks.hashes) - known))
        if self._stored_tokens - self._young_since > self.capacity_tokens:
            self._old = self._young
            self._young = {}
            self._young_since = self._stored_tokens
        self._young.update(zip(blocks.hashes, itertools.repeat(self._stored_tokens), strict=False))

    def _lacks(self, block: int) -> bool:
        used_at = self._young.get(block) or self._old.get(block)
        return used_at is None or self._stored_tokens - used_at >= self.capacity_tokens


def _tokens_in(blocks: Blocks, count: int) -> int:
    return blocks.ends[count - 1] if count else 0


@dataclasses.dataclass(slots=True, eq=False)
class Lane:
    """An engine, or a data-parallel rank of one: it has a queue and an L1 of its own.

    Attributes:
        hit_unit_tokens: Its hits are multiples of this.
        only_decodes: It gets the prompt's KV from a prefill engine.
        backlog_tokens: The work of its requests that have no first token yet.
        held_tokens: The prompts of all its open requests.
        last_turn: The number of the last request that it got.
    """

    l1: Cache = dataclasses.field(default_factory=lambda: Cache(DEFAULT_L1_TOKENS))
    hit_unit_tokens: int = 1
    has_pool: bool = False
    only_decodes: bool = False
    backlog_tokens: int = 0
    open_requests: int = 0
    held_tokens: int = 0
    last_turn: int = 0


class Ticket:
    """A request's share of a lane's load. Tell it of the first token, and of the end."""

    __slots__ = ("_lane", "_prompt_tokens", "_work_tokens")

    def __init__(self, lane: Lane, work_tokens: int, prompt_tokens: int) -> None:
        self._lane: Lane | None = lane
        self._work_tokens = work_tokens
        self._prompt_tokens = prompt_tokens
        lane.backlog_tokens += work_tokens
        lane.open_requests += 1
        lane.held_tokens += prompt_tokens

    def on_first_token(self) -> None:
        if self._lane is not None:
            self._lane.backlog_tokens -= self._work_tokens
            self._work_tokens = 0

    def close(self) -> None:
        self.on_first_token()
        if self._lane is not None:
            self._lane.open_requests -= 1
            self._lane.held_tokens -= self._prompt_tokens
            self._lane = None


class Chooser:
    """One gateway's choices, for all models and roles."""

    def __init__(self, policy: Policy = "cache_aware") -> None:
        self.policy = policy
        self._pool = Cache(0)
        self._turns = itertools.count(1)

    def size_pool(self, lanes: Iterable[Lane]) -> None:
        """Takes all lanes, whenever they have changed."""
        l1_tokens = sum(lane.l1.capacity_tokens for lane in lanes if lane.has_pool)
        self._pool.capacity_tokens = min(POOL_TO_L1 * l1_tokens, MAX_CACHE_TOKENS)

    def choose(self, lanes: Sequence[Lane], blocks: Blocks) -> Lane:
        """Returns the best of lanes that have one role. Equal ones take turns. Changes nothing."""
        if len(lanes) == 1:
            return lanes[0]
        if self.policy == "round_robin":
            return min(lanes, key=lambda lane: lane.last_turn)
        if self.policy == "least_load":
            return min(lanes, key=lambda lane: (lane.open_requests, lane.last_turn))
        pool_tokens = _tokens_in(blocks, self._pool.count_known(blocks))
        known = [lane.l1.count_known(blocks) for lane in lanes]
        works = [
            _estimate_work(lane, blocks, count, pool_tokens) for lane, count in zip(lanes, known, strict=True)
        ]
        least_work = min(works)

        def rank(index: int) -> tuple[float, bool, int]:
            lane = lanes[index]
            # This decides for a prompt that is shorter than the unit of hits.
            is_new_there = known[index] < len(blocks.hashes)
            return _estimate_cost(lane, blocks.tokens, works[index], least_work), is_new_there, lane.last_turn

        return lanes[min(range(len(lanes)), key=rank)]

    def assign(self, lane: Lane, blocks: Blocks) -> Ticket:
        """Records that the lane gets the request."""
        pool_tokens = _tokens_in(blocks, self._pool.count_known(blocks))
        work_tokens = _estimate_work(lane, blocks, lane.l1.count_known(blocks), pool_tokens)
        lane.last_turn = next(self._turns)
        lane.l1.add(blocks)
        if lane.has_pool and not lane.only_decodes:
            self._pool.add(blocks)
        return Ticket(lane, work_tokens, blocks.tokens)


def _estimate_work(lane: Lane, blocks: Blocks, known_blocks: int, pool_tokens: int) -> int:
    """Returns what the lane would have to do before the first token."""
    unit = lane.hit_unit_tokens
    l1_hit = _tokens_in(blocks, known_blocks) // unit * unit
    if lane.only_decodes:
        return int(LOAD_COST * (blocks.tokens - l1_hit))
    hit = max(l1_hit, pool_tokens // unit * unit) if lane.has_pool else l1_hit
    return int(blocks.tokens - hit + LOAD_COST * (hit - l1_hit))


def _estimate_cost(lane: Lane, prompt_tokens: int, work_tokens: int, least_work_tokens: int) -> float:
    # A request that does not fit into L1 waits until others have ended.
    overflow_tokens = max(0, lane.held_tokens + prompt_tokens - lane.l1.capacity_tokens)
    wasted_tokens = WASTE_WEIGHT * (work_tokens - least_work_tokens)
    wait_tokens = lane.backlog_tokens + least_work_tokens + wasted_tokens + overflow_tokens
    if lane.only_decodes:
        context_tokens = lane.held_tokens + DECODE_REQUEST_TOKENS * lane.open_requests
        return wait_tokens + CONTEXT_COST * context_tokens
    # Its prefill also holds up each request that is open there.
    return (wait_tokens + REQUEST_TOKENS) * (lane.open_requests + 1)
