"""A model of engines with chunked prefill in the order of arrival, and of their pool.

The costs are assumed, for a dense model of 32B on four cards. The clock may be a simulated one or an event loop.
"""

import collections
import dataclasses
import heapq
import itertools
from collections.abc import Callable, Container, Sequence
from typing import Any, Final, Literal, Protocol

from bench.routing.traffic import Turn

Role = Literal["both", "prefill", "decode"]

L1_TOKENS: Final = 600_000
POOL_TOKENS_PER_ENGINE: Final = 1_250_000
CHUNK_TOKENS: Final = 8192
MAX_BATCH: Final = 256
PREFILL_TOKENS_PER_SECOND: Final = 8000
DOUBLE_COST_TOKENS: Final = 30_000  # attention makes a token at this place cost twice as much as the first
LOAD_TOKENS_PER_SECOND: Final = 80_000  # from the pool or from a prefill engine; the step waits for them
STEP_SECONDS: Final = 0.02
CONTEXT_TOKEN_SECONDS: Final = 5.5e-8  # in each step, for each token of the batch's contexts


class Clock(Protocol):
    def time(self) -> float: ...

    def call_at(self, when: float, callback: Callable[..., object], /, *args: Any) -> object: ...


def prefill_seconds(from_tokens: int, to_tokens: int) -> float:
    mean_place_tokens = (from_tokens + to_tokens) / 2
    weight = 1 + mean_place_tokens / DOUBLE_COST_TOKENS
    return (to_tokens - from_tokens) * weight / PREFILL_TOKENS_PER_SECOND


def count_held(prefixes: Sequence[int], cache: Container[int], start: int = 0) -> int:
    """Returns where the first block from ``start`` on is missing."""
    for index in range(start, len(prefixes)):
        if prefixes[index] not in cache:
            return index
    return len(prefixes)


class Pool:
    """Evicts the least recently used blocks, and of one prompt the last ones first."""

    def __init__(self, capacity_blocks: int) -> None:
        self.blocks: collections.OrderedDict[int, None] = collections.OrderedDict()
        self._capacity_blocks = capacity_blocks

    def save(self, prefixes: Sequence[int]) -> None:
        if not self._capacity_blocks:
            return
        for prefix in reversed(prefixes):
            self.blocks[prefix] = None
            self.blocks.move_to_end(prefix)
        while len(self.blocks) > self._capacity_blocks:
            self.blocks.popitem(last=False)


class L1:
    """As the pool, but the blocks of running requests stay.

    Attributes:
        users: For each block that it holds, the number of its running requests.
    """

    def __init__(self, capacity_blocks: int) -> None:
        self.users: dict[int, int] = {}
        self._capacity_blocks = capacity_blocks
        self._unused: collections.OrderedDict[int, None] = collections.OrderedDict()
        self._private_blocks = 0

    @property
    def used_share(self) -> float:
        return self._count_used() / self._capacity_blocks

    def has_room(self, prefixes: Sequence[int], private_blocks: int) -> bool:
        free_blocks = self._capacity_blocks - self._count_used() - private_blocks
        return len(prefixes) <= free_blocks or sum(not self.users.get(p) for p in prefixes) <= free_blocks

    def take(self, prefixes: Sequence[int], private_blocks: int) -> None:
        for prefix in prefixes:
            users = self.users.get(prefix)
            if users == 0:
                del self._unused[prefix]
            self.users[prefix] = (users or 0) + 1
        self._private_blocks += private_blocks
        for _ in range(len(self.users) + self._private_blocks - self._capacity_blocks):
            evicted, _ = self._unused.popitem(last=False)
            del self.users[evicted]

    def release(self, prefixes: Sequence[int], private_blocks: int) -> None:
        self._private_blocks -= private_blocks
        for prefix in reversed(prefixes):
            self.users[prefix] -= 1
            if not self.users[prefix]:
                self._unused[prefix] = None

    def _count_used(self) -> int:
        return len(self.users) - len(self._unused) + self._private_blocks


@dataclasses.dataclass(slots=True)
class _Job:
    turn: Turn
    on_first_token: Callable[[], None]
    on_end: Callable[[], None]
    output_tokens: int
    private_blocks: int  # for the prompt's rest and the answer
    ready_tokens: int | None = None  # once it is admitted


class SimulatedEngine:
    """Each step computes a chunk of the waiting prompts, and a token of each running answer."""

    def __init__(
        self, clock: Clock, pool: Pool, block_tokens: int, role: Role = "both", max_batch: int = MAX_BATCH
    ) -> None:
        self._max_batch = max_batch
        self.role = role
        self.block_tokens = block_tokens
        self.l1 = L1(L1_TOKENS // block_tokens)
        self._clock = clock
        self._pool = pool
        self._waiting: collections.deque[_Job] = collections.deque()
        self._prefilled: list[_Job] = []  # by the end of this step
        self._running: list[tuple[float, int, _Job]] = []  # a heap, by the last step
        self._numbers = itertools.count()
        self._context_tokens = 0
        self._steps = 0.0
        self._plan = 0  # the number of the only timer that still counts
        self._is_in_prefill = False
        self._decoding_since_seconds = 0.0

    @property
    def waiting_requests(self) -> int:
        return len(self._waiting)

    @property
    def running_requests(self) -> int:
        return len(self._running) + len(self._prefilled)

    def read_gauges(self) -> tuple[int, int, float]:
        """Returns the running and the waiting requests, and the used share of L1. A begun prefill runs, as in vLLM."""
        begun = int(bool(self._waiting) and self._waiting[0].ready_tokens is not None)
        return self.running_requests + begun, self.waiting_requests - begun, self.l1.used_share

    def count_l1_hit_tokens(self, turn: Turn) -> int:
        return count_held(turn.prefixes, self.l1.users) * self.block_tokens

    def submit(self, turn: Turn, on_first_token: Callable[[], None], on_end: Callable[[], None]) -> None:
        output_tokens = 1 if self.role == "prefill" else turn.output_tokens
        all_blocks = (turn.prompt_tokens + output_tokens) // self.block_tokens + 1
        self._waiting.append(
            _Job(turn, on_first_token, on_end, output_tokens, all_blocks - len(turn.prefixes))
        )
        if self._is_in_prefill:
            return
        now_seconds = self._clock.time()
        if self._running:
            self._steps += max(0, now_seconds - self._decoding_since_seconds) / self._step_seconds()
        self._plan_next(now_seconds)

    def _step_seconds(self) -> float:
        tokens_seconds = len(self._running) / PREFILL_TOKENS_PER_SECOND
        return STEP_SECONDS + tokens_seconds + self._context_tokens * CONTEXT_TOKEN_SECONDS

    def _plan_next(self, now_seconds: float) -> None:
        """Begins a step with a chunk, or else decodes up to the end of the next answer."""
        self._plan += 1
        chunk_seconds = self._fill_chunk()
        self._is_in_prefill = chunk_seconds > 0
        if self._is_in_prefill:
            steps = 1.0
        elif self._running:
            last_step, _, _ = self._running[0]
            steps = max(0, last_step - self._steps)
            self._decoding_since_seconds = now_seconds
        else:
            return
        end_seconds = now_seconds + chunk_seconds + steps * self._step_seconds()
        self._clock.call_at(end_seconds, self._finish_steps, self._plan, steps, end_seconds)

    def _fill_chunk(self) -> float:
        """Returns what the chunk adds to a step."""
        seconds = 0.0
        free_tokens = CHUNK_TOKENS
        while self._waiting and free_tokens:
            job = self._waiting[0]
            if job.ready_tokens is None:
                has_room = self.l1.has_room(job.turn.prefixes, job.private_blocks)
                if not has_room or self.running_requests >= self._max_batch:
                    break
                job.ready_tokens, loaded_tokens = self._admit(job)
                seconds += loaded_tokens / LOAD_TOKENS_PER_SECOND
            tokens = min(free_tokens, job.turn.prompt_tokens - job.ready_tokens)
            seconds += prefill_seconds(job.ready_tokens, job.ready_tokens + tokens)
            job.ready_tokens += tokens
            free_tokens -= tokens
            if job.ready_tokens == job.turn.prompt_tokens:
                self._prefilled.append(self._waiting.popleft())
        return seconds

    def _admit(self, job: _Job) -> tuple[int, int]:
        """Returns the tokens that need no prefill, and how many of those must be loaded."""
        turn = job.turn
        l1_blocks = count_held(turn.prefixes, self.l1.users)
        cached_tokens = count_held(turn.prefixes, self._pool.blocks, l1_blocks) * self.block_tokens
        if self.role == "decode":
            cached_tokens = turn.prompt_tokens
        self.l1.take(turn.prefixes, job.private_blocks)
        return min(cached_tokens, turn.prompt_tokens - 1), cached_tokens - l1_blocks * self.block_tokens

    def _finish_steps(self, plan: int, steps: float, now_seconds: float) -> None:
        """It takes the planned time as the present, so that late timers do not slow the engine down."""
        if plan != self._plan:
            return
        self._steps += steps
        for job in self._prefilled:
            if self.role != "decode":
                self._pool.save(job.turn.prefixes)
            heapq.heappush(self._running, (self._steps + job.output_tokens - 1, next(self._numbers), job))
            self._context_tokens += job.turn.prompt_tokens
            job.on_first_token()
        self._prefilled.clear()
        while self._running and self._running[0][0] <= self._steps + 1e-6:
            _, _, job = heapq.heappop(self._running)
            self._context_tokens -= job.turn.prompt_tokens
            self.l1.release(job.turn.prefixes, job.private_blocks)
            job.on_end()
        self._plan_next(now_seconds)
