"""Runs the real ``ChangeJudge`` on a gateway with one simulated engine for each model, on a simulated clock."""

import asyncio
import dataclasses
import functools
import math
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple, cast
from unittest import mock

import numpy as np
from numpy.typing import NDArray

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.node.history.entries import SettingsHistory
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.gateway import GatewayObservation
from kvtierd.rollout.settings_recorder import SettingsRecorder
from kvtierd.rollout.verdict import judge
from kvtierd.rollout.verdict.change_state import EngineRole, NodeReading
from kvtierd.rollout.verdict.checks import RolloutCheck, Thresholds
from kvtierd.rollout.verdict.sources import VerdictSources
from kvtierd.rollout.verdict.window_traffic import Scrape

DEFAULT_LIMITS = Thresholds(1800, 60, 300, 30, 0.01, 1.5, 0.1)
# vLLM's bounds.
TTFT_BOUNDS_SECONDS = (
    0.001, 0.005, 0.01, 0.02, 0.04, 0.06, 0.08, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0, 20.0, 40.0, 80.0, 160.0,
    640.0, 2560.0, math.inf,
)  # fmt: skip
FIXED_TTFT_SECONDS = 0.03
PREFILL_TOKENS_PER_SECOND = 10_000
MAX_PROMPT_TOKENS = 128_000
CACHED_SHARE = 0.9  # of a prompt that hits
STEP_SECONDS = 60.0  # requests are drawn for this long at a time

_Numbers = NDArray[np.float64]


def _similar_prompts(random: np.random.Generator, count: int) -> tuple[_Numbers, float]:
    return random.uniform(1500, 2500, count), 1.0


def _unequal_prompts(random: np.random.Generator, count: int) -> tuple[_Numbers, float]:
    return np.clip(random.lognormal(math.log(1000), 1.5, count), 20, MAX_PROMPT_TOKENS), 1.0


def _chats_and_documents(random: np.random.Generator, count: int) -> tuple[_Numbers, _Numbers]:
    is_document = random.random(count) < 0.03
    tokens = np.where(is_document, 60_000, 400) * random.uniform(0.5, 1.5, count)
    return tokens, np.where(is_document, 0.3, 1.0)


PROMPTS: dict[str, Callable[[np.random.Generator, int], tuple[_Numbers, _Numbers | float]]] = {
    "similar": _similar_prompts,
    "unequal": _unequal_prompts,
    "documents": _chats_and_documents,
}
"""Each draws the lengths of prompts, and a factor on their probability of a hit."""


@dataclasses.dataclass(frozen=True, slots=True)
class Traffic:
    """Requests that arrive at random, and how the engine serves them.

    Attributes:
        load: The share of the time in which the engine computes prompts, one after the other. With 0, none waits.
        cache_fill_seconds: The time constant with which the hits return after the start.
    """

    requests_per_minute: float
    prompts: str = "unequal"
    failure_rate: float = 0.0
    hit_probability: float = 0.7
    ttft_factor: float = 1.0
    load: float = 0.0
    cache_fill_seconds: float = 0.0


class Outcome(NamedTuple):
    """A verdict, its checks, and the simulated time from the change until the verdict."""

    verdict: str
    checks: list[RolloutCheck]
    seconds: float


def _draw_prompts(
    traffic: Traffic, arrivals: _Numbers, random: np.random.Generator
) -> tuple[_Numbers, _Numbers]:
    """Returns the tokens and the cached tokens of prompts that arrive at these times since the engine's start."""
    tokens, hit_factor = PROMPTS[traffic.prompts](random, len(arrivals))
    filled = 1 - np.exp(-arrivals / traffic.cache_fill_seconds) if traffic.cache_fill_seconds else 1.0
    hits = random.random(len(arrivals)) < traffic.hit_probability * hit_factor * filled
    return tokens, tokens * hits * CACHED_SHARE


@functools.cache
def _seconds_per_token(traffic: Traffic) -> float:
    """Returns for how long each computed token holds up other requests, so that the engine has the traffic's load."""
    tokens, cached = _draw_prompts(traffic, np.full(100_000, math.inf), np.random.default_rng(0))
    return traffic.load * 60 / traffic.requests_per_minute / float(np.mean(tokens - cached))


class _Engine:
    """The counters of one run of an engine. A request counts when it gets its first token or fails."""

    def __init__(self, traffic: Traffic, random: np.random.Generator) -> None:
        self._traffic = traffic
        self._random = random
        self._drawn_seconds = 0.0
        self._busy_until_seconds = 0.0
        # One column for each request that is not counted yet: its end, failure, TTFT, tokens and cached tokens.
        self._pending = np.empty((5, 0))
        self._buckets = np.zeros(len(TTFT_BOUNDS_SECONDS), dtype=int)
        self._failed = self._tokens = self._cached_tokens = 0

    def observe(self, age_seconds: float) -> tuple[EngineObservation, GatewayObservation]:
        """Returns the metrics of the engine and of its gateway at this time since the start."""
        while self._drawn_seconds < age_seconds:
            self._draw_requests()
        has_ended = self._pending[0] <= age_seconds
        ended = self._pending[:, has_ended]
        self._pending = self._pending[:, ~has_ended]
        _, _, ttft_seconds, tokens, cached = ended[:, ended[1] == 0]
        self._failed += int(ended[1].sum())
        self._tokens += int(tokens.sum())
        self._cached_tokens += int(cached.sum())
        self._buckets += np.searchsorted(np.sort(ttft_seconds), TTFT_BOUNDS_SECONDS, side="right")
        engine = EngineObservation(
            ttft_buckets=dict(zip(TTFT_BOUNDS_SECONDS, self._buckets.tolist(), strict=True)),
            failed_requests=self._failed,
            l1_query_tokens=self._tokens,
            l1_hit_tokens=self._cached_tokens,
        )
        return engine, GatewayObservation(requests=int(self._buckets[-1]) + self._failed, failed=self._failed)

    def _draw_requests(self) -> None:
        traffic = self._traffic
        count = self._random.poisson(traffic.requests_per_minute * STEP_SECONDS / 60)
        arrivals = self._drawn_seconds + np.sort(self._random.uniform(0, STEP_SECONDS, count))
        self._drawn_seconds += STEP_SECONDS
        fails = self._random.random(count) < traffic.failure_rate
        tokens, cached = _draw_prompts(traffic, arrivals, self._random)
        computed = (tokens - cached) * ~fails
        # A request starts when it has arrived and the one before it is done.
        work_seconds = computed * _seconds_per_token(traffic)
        earlier_work_seconds = np.cumsum(work_seconds) - work_seconds
        idle_seconds = np.maximum.accumulate(
            np.maximum(arrivals - earlier_work_seconds, self._busy_until_seconds)
        )
        starts = earlier_work_seconds + idle_seconds
        self._busy_until_seconds = np.max(starts + work_seconds, initial=self._busy_until_seconds)
        prefill_seconds = work_seconds if traffic.load else computed / PREFILL_TOKENS_PER_SECOND
        ttft_seconds = (starts - arrivals + prefill_seconds + FIXED_TTFT_SECONDS) * traffic.ttft_factor
        ends = arrivals + ttft_seconds * ~fails
        self._pending = np.hstack([self._pending, [ends, fails, ttft_seconds, tokens, cached]])


class _Node:
    """Stands in for the judge's sources, its recorder and its clock. Engine and model have the same name."""

    def __init__(
        self,
        models: Sequence[tuple[Traffic, Traffic]],
        restarted: Collection[str],
        random: np.random.Generator,
    ) -> None:
        self._next_engines = {f"m{n}": _Engine(after, random) for n, (_, after) in enumerate(models)}
        self._engines = {f"m{n}": _Engine(before, random) for n, (before, _) in enumerate(models)}
        kinds = dict.fromkeys(self._engines, "engine") | {"gateway": "gateway", "pool": "pool"}
        units = [pb.Unit(id=unit, kind=kind, state="ready", pid=1) for unit, kind in kinds.items()]
        roles = {unit: EngineRole(unit) for unit in self._engines}
        self._reading = NodeReading(pb.StatusReply(node="a", units=units), engines=roles)
        self._now_seconds = STEP_SECONDS  # so that the first engines have their usual queues
        self._started_seconds = 0.0
        self.change = pb.ReloadReply(stale_units=[unit for unit, kind in kinds.items() if kind in restarted])

    @property
    def age_seconds(self) -> float:
        return self._now_seconds - self._started_seconds

    def monotonic_seconds(self) -> float:
        return self._now_seconds

    async def sleep(self, seconds: float) -> None:
        self._now_seconds += seconds

    def read(self) -> NodeReading:
        return self._reading

    async def scrape(self) -> Scrape:
        seen = {model: engine.observe(self.age_seconds) for model, engine in self._engines.items()}
        counts = {model: (gateway.requests or 0, gateway.failed or 0) for model, (_, gateway) in seen.items()}
        gateway = GatewayObservation(
            requests=sum(requests for requests, _ in counts.values()),
            failed=sum(failed for _, failed in counts.values()),
            model_responses={
                model: {"200": requests - failed, "500": failed}
                for model, (requests, failed) in counts.items()
            },
        )
        return Scrape({model: engine for model, (engine, _) in seen.items()}, gateway)

    def is_outage_suspected(self, _models: object) -> bool:
        return False

    def refreshed_history(self) -> SettingsHistory:
        return SettingsHistory()

    async def update(self, _change: object) -> None:
        pass

    async def apply(self) -> pb.ReloadReply:
        self._engines = self._next_engines
        self._started_seconds = self._now_seconds
        return self.change


def simulate_models(
    models: Sequence[tuple[Traffic, Traffic]],
    count: int,
    seed: int,
    limits: Thresholds = DEFAULT_LIMITS,
    restarted: Collection[str] = ("engine", "gateway"),
) -> list[Outcome]:
    """Returns the outcomes of ``count`` independent changes, which restart the units of the ``restarted`` kinds.

    ``models`` has each model's traffic before and after.
    """
    random = np.random.default_rng(seed)

    async def judge_once() -> Outcome:
        node = _Node(models, restarted, random)
        change_judge = judge.ChangeJudge(cast("VerdictSources", node), cast("SettingsRecorder", node))
        with mock.patch.multiple(judge, sleep=node.sleep, monotonic_seconds=node.monotonic_seconds):
            judgement = await change_judge.judge_change(
                node.change, node.apply, limits, on_progress=lambda _: None
            )
        return Outcome(judgement.verdict, judgement.checks, node.age_seconds)

    with asyncio.Runner() as runner:
        return [runner.run(judge_once()) for _ in range(count)]


def simulate_changes(
    before: Traffic, after: Traffic, count: int, seed: int, limits: Thresholds = DEFAULT_LIMITS
) -> list[Outcome]:
    """Returns ``simulate_models`` for a single model."""
    return simulate_models([(before, after)], count, seed, limits)
