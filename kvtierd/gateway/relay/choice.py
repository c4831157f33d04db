"""Chooses where a request costs least: by the work that it would be there, and the work that waits before it. Pure.

All costs are in tokens of prefill. A cache is taken to hold what this gateway has lately sent there, so the rule needs
no tokenizer and no events from the engines. ``bench.routing`` drives it; ``docs/design/gateway.md`` has the reasons.
"""

import bisect
import collections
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
WASTE_WEIGHT: Final = 12  # work that another lane would not have also delays all later requests
# Of a token beyond L1. Requests share prefixes, and those that wait are backlog too.
OVERFLOW_COST: Final = 0.25
# Without a pool, of a token that a lane has lately stored beyond the others. Sessions that begin with the same tools
# would otherwise crowd into one L1, and push each other out as they grow.
INTAKE_COST: Final = 0.3
RENEWED_SHARE: Final = 0.05  # of each prompt, which counts as stored anew: its session keeps that room
REQUEST_TOKENS: Final = 256  # what a request costs even with a full hit, so that equal ones spread
DECODE_REQUEST_TOKENS: Final = 4000  # a request slows each step of decode as much as these tokens of context
CONTEXT_COST: Final = 0.25  # of a token that a decode lane holds; with more, sessions leave their L1
MAX_REQUESTS_AHEAD: Final = 10  # of its share, which count for a lane on trial when it falls behind

DEFAULT_L1_TOKENS: Final = 500_000
POOL_TO_L1: Final = 2  # the pool's assumed size, as a multiple of all L1 of its engines
# These two bound the memory for one cache's blocks.
MAX_CACHE_TOKENS: Final = 50_000_000
MIN_BLOCK_TOKENS: Final = 64
MAX_SESSIONS: Final = 100_000


class Blocks(NamedTuple):
    """A prompt's blocks. Each hash covers all before it, and ``ends`` has the estimated tokens up to each."""

    hashes: Sequence[int] = ()
    ends: Sequence[int] = ()
    tokens: int = 0


def hash_blocks(weights: str, parts: Iterable[Text]) -> Blocks:
    """``weights`` names the model or the adapter, since each has KV of its own."""
    digest = xxh3_64_intdigest(weights.encode(errors="replace"))
    hashes = []
    ends = []
    earlier_bytes = 0
    for text in parts:
        part = memoryview(text)
        size_bytes = len(part)
        first_ends = FIRST_BLOCK_ENDS[: bisect.bisect_left(FIRST_BLOCK_ENDS, size_bytes)]
        start = 0
        for end in (*first_ends, *range(BLOCK_BYTES, size_bytes, BLOCK_BYTES), size_bytes):
            digest = xxh3_64_intdigest(part[start:end], digest)
            hashes.append(digest)
            ends.append((earlier_bytes + end) // TOKEN_BYTES)
            start = end
        earlier_bytes += size_bytes
    return Blocks(hashes, ends, earlier_bytes // TOKEN_BYTES)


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
        young = self._young
        old = self._old
        forgotten_at = max(0, self._stored_tokens - self.capacity_tokens)
        # It holds a block only with all before it, so this is a bisection. Most caches lack even the first.
        known = 0
        lacking = len(hashes)
        probed = 0
        while known < lacking:
            block = hashes[probed]
            if (young.get(block) or old.get(block, 0)) > forgotten_at:
                known = probed + 1
            else:
                lacking = probed
            probed = (known + lacking) // 2
        return known

    def add(self, blocks: Blocks, known: int) -> int:
        """Takes the result of ``count_known`` too. Returns the tokens that are new to it."""
        new_tokens = blocks.tokens - _tokens_in(blocks, known)
        self._stored_tokens += max(new_tokens, MIN_BLOCK_TOKENS * (len(blocks.hashes) - known))
        if self._stored_tokens - self._young_since > self.capacity_tokens:
            self._old = self._young
            self._young = {}
            self._young_since = self._stored_tokens
        self._young.update(zip(blocks.hashes, itertools.repeat(self._stored_tokens), strict=False))
        return new_tokens


def _tokens_in(blocks: Blocks, count: int) -> int:
    return blocks.ends[count - 1] if count else 0


@dataclasses.dataclass(slots=True, eq=False, weakref_slot=True)
class Lane:
    """An engine, or a data-parallel rank of one: it has a queue and an L1 of its own.

    Attributes:
        name: The same at all gateways.
        hit_unit_tokens: Its hits are multiples of this.
        only_decodes: It gets the prompt's KV from a prefill engine.
        tells_load: Its engine says how many requests run and wait, and how full L1 is.
        max_running_requests: 0 if that is not known.
        is_on_trial: Its engine runs a change, whose verdict needs requests.
        owed_requests: On trial, how far it is behind its share of them.
        backlog_tokens: The work of its requests that have no first token yet.
        held_tokens: The prompts of all its open requests.
        running_tokens: Those of them that have had their first token.
        intake_tokens: What its L1 has lately stored.
        last_turn: The number of the last request that it got.
    """

    name: str = ""
    l1: Cache = dataclasses.field(default_factory=lambda: Cache(DEFAULT_L1_TOKENS))
    hit_unit_tokens: int = 1
    has_pool: bool = False
    only_decodes: bool = False
    tells_load: bool = False
    max_running_requests: int = 0
    is_on_trial: bool = False
    owed_requests: float = 0.0
    backlog_tokens: int = 0
    open_requests: int = 0
    held_tokens: int = 0
    running_tokens: int = 0
    intake_tokens: int = 0
    last_turn: int = 0


class Outlook(NamedTuple):
    """The shares of a prompt, from 0 to 1, that the chooser took for cached when it placed the request.

    Attributes:
        here: In the chosen lane's L1, or in the pool if it has one.
        elsewhere: In any lane's L1.
        ever: Sent before, as far as the chooser remembers.
    """

    here: float = 0.0
    elsewhere: float = 0.0
    ever: float = 0.0


NO_OUTLOOK: Final = Outlook()


class Ticket:
    """A request's share of a lane's load. Tell it of the first token, and of the end."""

    __slots__ = ("_is_open", "_is_waiting", "_prompt_tokens", "lane", "outlook", "work_tokens")

    def __init__(
        self, lane: Lane, work_tokens: int, prompt_tokens: int, outlook: Outlook = NO_OUTLOOK
    ) -> None:
        self.lane = lane
        self.outlook = outlook
        self.work_tokens = work_tokens
        self._is_open = self._is_waiting = True
        self._prompt_tokens = prompt_tokens
        lane.backlog_tokens += work_tokens
        lane.open_requests += 1
        lane.held_tokens += prompt_tokens

    def on_first_token(self) -> None:
        if self._is_waiting:
            self._is_waiting = False
            self.lane.backlog_tokens -= self.work_tokens
            self.lane.running_tokens += self._prompt_tokens

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self.on_first_token()
            self.lane.open_requests -= 1
            self.lane.held_tokens -= self._prompt_tokens
            self.lane.running_tokens -= self._prompt_tokens


class Chooser:
    """The choices for all models and roles."""

    def __init__(self, policy: Policy = "cache_aware") -> None:
        self._policy = policy
        self._pool = Cache(0)
        self._ever_sent = Cache(MAX_CACHE_TOKENS)
        self._turns = itertools.count(1)
        # By name, so that it keeps no lane that has left.
        self._sessions: collections.OrderedDict[int, str] = collections.OrderedDict()

    def size_pool(self, lanes: Iterable[Lane]) -> None:
        """Takes all lanes, whenever they have changed."""
        l1_tokens = sum(lane.l1.capacity_tokens for lane in lanes if lane.has_pool)
        self._pool.capacity_tokens = min(POOL_TO_L1 * l1_tokens, MAX_CACHE_TOKENS)

    def place(self, lanes: Sequence[Lane], blocks: Blocks, session: int = 0) -> Ticket:
        """Counts the request at the best of lanes that have one role. A session other than 0 stays where it is."""
        known_to_pool = self._pool.count_known(blocks)
        pool_tokens = _tokens_in(blocks, known_to_pool)
        offers = []
        for lane in self.follow_session(lanes, session) if session else lanes:
            known = lane.l1.count_known(blocks)
            offers.append((lane, known, _estimate_work(lane, blocks, known, pool_tokens)))
        lane, known, work_tokens = _share_with_trials(offers, self._choose(offers, blocks))
        outlook = self._look_ahead(offers, blocks, max(known, known_to_pool if lane.has_pool else 0))
        lane.last_turn = next(self._turns)
        lane.intake_tokens += lane.l1.add(blocks, known)
        if lane.intake_tokens > lane.l1.capacity_tokens:
            for each in lanes:
                each.intake_tokens //= 2
        lane.intake_tokens += int(RENEWED_SHARE * blocks.tokens)
        if lane.has_pool and not lane.only_decodes:
            self._pool.add(blocks, known_to_pool)
        if session:
            self._record_session(session, lane)
        return Ticket(lane, work_tokens, blocks.tokens, outlook)

    def find_homes(self, lanes: Sequence[Lane], blocks: Blocks) -> list[Lane]:
        """Returns the lanes at which the request would be about the least work."""
        if self._policy != "cache_aware":
            return []
        pool_tokens = _tokens_in(blocks, self._pool.count_known(blocks))
        works = [_estimate_work(lane, blocks, lane.l1.count_known(blocks), pool_tokens) for lane in lanes]
        limit_tokens = min(works) + REQUEST_TOKENS
        return [lane for lane, tokens in zip(lanes, works, strict=True) if tokens <= limit_tokens]

    def _look_ahead(self, offers: list[_Offer], blocks: Blocks, known_here: int) -> Outlook:
        """Also remembers that the prompt was sent."""
        first_lane, _, _ = offers[0]
        if first_lane.only_decodes or not blocks.tokens:
            return NO_OUTLOOK
        known_elsewhere = max([known for _, known, _ in offers])
        known_ever = self._ever_sent.count_known(blocks)
        self._ever_sent.add(blocks, known_ever)
        counts = (known_here, known_elsewhere, known_ever)
        return Outlook(*[_tokens_in(blocks, count) / blocks.tokens for count in counts])

    def follow_session(self, lanes: Sequence[Lane], session: int) -> Sequence[Lane]:
        """Returns the session's lane if that is one of them, and else all."""
        name = self._sessions.get(session)
        return [lane for lane in lanes if lane.name == name] or lanes

    def _record_session(self, session: int, lane: Lane) -> None:
        self._sessions[session] = lane.name
        self._sessions.move_to_end(session)
        if len(self._sessions) > MAX_SESSIONS:
            self._sessions.popitem(last=False)

    def _choose(self, offers: list[_Offer], blocks: Blocks) -> _Offer:
        """Equal lanes take turns."""
        if len(offers) == 1:
            return offers[0]
        ranks: list[tuple[float, ...]]
        if self._policy == "round_robin":
            ranks = [(lane.last_turn,) for lane, _, _ in offers]
        elif self._policy == "least_load":
            ranks = [(lane.open_requests, lane.last_turn) for lane, _, _ in offers]
        else:
            ranks = _rank_by_cost(offers, blocks)
        return offers[ranks.index(min(ranks))]


_Offer = tuple[Lane, int, int]
"""A lane, the leading blocks that its L1 holds, and the request's work there."""


def _share_with_trials(offers: list[_Offer], best: _Offer) -> _Offer:
    """A restarted engine has nothing cached, so by cost alone it could get no request, and a bad change no verdict."""
    on_trial = [offer for offer in offers if offer[0].is_on_trial]
    if len(on_trial) in {0, len(offers)}:
        return best
    for lane, _, _ in on_trial:
        lane.owed_requests += 1 / len(offers)
    most_owed = max(on_trial, key=lambda offer: offer[0].owed_requests)
    chosen = most_owed if most_owed[0].owed_requests >= 1 else best
    lane, _, _ = chosen
    if lane.is_on_trial:
        lane.owed_requests = max(lane.owed_requests - 1, -MAX_REQUESTS_AHEAD)
    return chosen


def _estimate_work(lane: Lane, blocks: Blocks, known_blocks: int, pool_tokens: int) -> int:
    """Returns what the lane would have to do before the first token."""
    unit = lane.hit_unit_tokens
    room_tokens = max(0, lane.l1.capacity_tokens - lane.running_tokens)  # these push all else out
    l1_hit = min(blocks.ends[known_blocks - 1], room_tokens) // unit * unit if known_blocks else 0
    if lane.only_decodes:
        return int(LOAD_COST * (blocks.tokens - l1_hit))
    hit = max(l1_hit, pool_tokens // unit * unit) if lane.has_pool else l1_hit
    return int(blocks.tokens - hit + LOAD_COST * (hit - l1_hit))


def _rank_by_cost(offers: list[_Offer], blocks: Blocks) -> list[tuple[float, ...]]:
    least_work_tokens = min([work_tokens for _, _, work_tokens in offers])
    least_intake_tokens = min([lane.intake_tokens for lane, _, _ in offers])
    ranks: list[tuple[float, ...]] = []
    for lane, known, work_tokens in offers:
        wait_tokens: float = lane.backlog_tokens + least_work_tokens
        wait_tokens += WASTE_WEIGHT * (work_tokens - least_work_tokens)
        # A request that does not fit into L1 waits until others have ended.
        wait_tokens += OVERFLOW_COST * max(0, lane.held_tokens + blocks.tokens - lane.l1.capacity_tokens)
        if lane.only_decodes:
            context_tokens = lane.held_tokens + DECODE_REQUEST_TOKENS * lane.open_requests
            cost = wait_tokens + CONTEXT_COST * context_tokens
        else:
            if not lane.has_pool:
                crowding_tokens = INTAKE_COST * (lane.intake_tokens - least_intake_tokens)
                # A short prompt evicts little.
                wait_tokens += min(crowding_tokens, WASTE_WEIGHT * blocks.tokens)
            # Its prefill also holds up each request that is open there.
            cost = (wait_tokens + REQUEST_TOKENS) * (lane.open_requests + 1)
        is_new_there = known < len(blocks.hashes)  # this decides for a prompt below the unit of hits
        ranks.append((cost, is_new_there, lane.last_turn))
    return ranks
