"""Plays traffic through a rule to simulated engines, on a simulated clock."""

import dataclasses
import heapq
import itertools
import random
import statistics
from collections.abc import Callable, Sequence
from typing import Any, Final, Literal, NamedTuple

from bench.routing.engines import (
    POOL_TOKENS_PER_ENGINE,
    Pool,
    Role,
    SimulatedEngine,
    count_held,
    prefill_seconds,
)
from bench.routing.rules import Group, Rule
from bench.routing.traffic import Traffic, Turn

Case = Literal["pool", "no-pool", "prefill-decode"]

WARM_UP_SHARE: Final = 0.1  # of the time in which sessions begin; its requests do not count


@dataclasses.dataclass(frozen=True, slots=True)
class Setup:
    """What the traffic meets.

    Attributes:
        load: The share of the engines' time that prefill would take with one endless cache.
        case: With ``prefill-decode``, half of the engines have each role, and there is a pool.
        streamed_share: Of the other requests, the gateway sees only the end.
    """

    load: float
    case: Case = "pool"
    engines: int = 16
    streamed_share: float = 1.0
    seed: int = 1


class Figures(NamedTuple):
    requests: int
    mean_ttft_seconds: float
    p95_ttft_seconds: float
    mean_answer_seconds: float


class SimulatedClock:
    def __init__(self) -> None:
        self._now_seconds = 0.0
        self._timers: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._numbers = itertools.count()

    def time(self) -> float:
        return self._now_seconds

    def call_at(self, when: float, callback: Callable[..., object], /, *args: Any) -> None:
        heapq.heappush(self._timers, (when, next(self._numbers), callback, args))

    def run(self) -> None:
        while self._timers:
            self._now_seconds, _, callback, args = heapq.heappop(self._timers)
            callback(*args)


def schedule_starts(traffic: Traffic, engines: int, load: float) -> list[float]:
    """Returns the second at which each session begins, so that these engines have that load."""
    seen: set[int] = set()
    work_seconds = 0.0
    for session in traffic.sessions:
        for turn in session.turns:
            cached_tokens = count_held(turn.prefixes, seen) * traffic.block_tokens
            work_seconds += prefill_seconds(cached_tokens, turn.prompt_tokens)
            seen.update(turn.prefixes)
    stretch = work_seconds / engines / load / max(session.start for session in traffic.sessions)
    return [session.start * stretch for session in traffic.sessions]


def simulate(traffic: Traffic, make_rule: Callable[[Group], Rule], setup: Setup) -> Figures:
    return _Simulation(traffic, make_rule, setup).run()


class _Simulation:
    def __init__(self, traffic: Traffic, make_rule: Callable[[Group], Rule], setup: Setup) -> None:
        self._traffic = traffic
        self._setup = setup
        self._clock = SimulatedClock()
        self._rng = random.Random(setup.seed)
        self._ttfts_seconds: list[float] = []
        self._answers_seconds: list[float] = []
        roles: list[Role] = ["prefill", "decode"] if setup.case == "prefill-decode" else ["both"]
        count = setup.engines // len(roles)
        has_pool = setup.case != "no-pool"
        pool = Pool(setup.engines * POOL_TOKENS_PER_ENGINE // traffic.block_tokens if has_pool else 0)
        self._rules = {}
        for role in roles:
            engines = [SimulatedEngine(self._clock, pool, traffic.block_tokens, role) for _ in range(count)]
            self._rules[role] = make_rule(Group(engines, has_pool, self._clock, random.Random(setup.seed)))
        self._starts_seconds = schedule_starts(traffic, count, setup.load)
        self._warm_up_seconds = WARM_UP_SHARE * max(self._starts_seconds)

    def run(self) -> Figures:
        for start_seconds, session in zip(self._starts_seconds, self._traffic.sessions, strict=True):
            self._clock.call_at(start_seconds, self._arrive, session.turns)
        self._clock.run()
        return Figures(
            len(self._answers_seconds),
            statistics.fmean(self._ttfts_seconds),
            statistics.quantiles(self._ttfts_seconds, n=20)[-1],
            statistics.fmean(self._answers_seconds),
        )

    def _arrive(self, turns: Sequence[Turn]) -> None:
        """Sends the first of a session's remaining turns."""
        if "prefill" not in self._rules:
            self._answer("both", turns, self._clock.time())
            return
        came_seconds = self._clock.time()
        engine, ticket = self._rules["prefill"].place(turns[0])
        engine.submit(turns[0], ticket.close, lambda: self._answer("decode", turns, came_seconds))

    def _answer(self, role: Role, turns: Sequence[Turn], came_seconds: float) -> None:
        turn, *later_turns = turns
        engine, ticket = self._rules[role].place(turn)
        is_streamed = self._rng.random() < self._setup.streamed_share
        is_counted = came_seconds > self._warm_up_seconds

        def on_first_token() -> None:
            if is_streamed:
                ticket.on_first_token()
            if is_counted:
                self._ttfts_seconds.append(self._clock.time() - came_seconds)

        def on_end() -> None:
            ticket.close()
            if is_counted:
                self._answers_seconds.append(self._clock.time() - came_seconds)
            if later_turns:
                next_seconds = self._clock.time() + later_turns[0].pause_seconds
                self._clock.call_at(next_seconds, self._arrive, later_turns)

        engine.submit(turn, on_first_token, on_end)
