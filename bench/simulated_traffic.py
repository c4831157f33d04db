"""Runs the real ``RolloutWatch`` on one simulated engine behind a gateway, on a simulated clock."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import NamedTuple, cast
from unittest import mock

import numpy as np
from kvtierd.cli.rollout import watch
from numpy.typing import NDArray

from kvtierd.control.client import ControlClient
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.gateway import GatewayObservation
from kvtierd.plan.model import NodePlan
from kvtierd.rollout.verdict.checks import RolloutCheck, Thresholds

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
_PLAN_JSON = NodePlan(node="a", master="a", series="emulated").model_dump_json()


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
    """Stands in for the daemon's client, for the scrapes and for the module ``time``."""

    def __init__(self, before: Traffic, after: Traffic, random: np.random.Generator) -> None:
        self._next_engine = _Engine(after, random)
        self._engine = _Engine(before, random)
        self._now_seconds = STEP_SECONDS  # so that the first engine has its usual queue
        self._started_seconds = 0.0
        self._pid = 1

    @property
    def age_seconds(self) -> float:
        return self._now_seconds - self._started_seconds

    def monotonic(self) -> float:
        return self._now_seconds

    def sleep(self, seconds: float) -> None:
        self._now_seconds += seconds

    def scrape(self, _plan: NodePlan) -> watch._Scrape:
        engine, gateway = self._engine.observe(self.age_seconds)
        return watch._Scrape({"engine": engine}, gateway)

    def status(self) -> pb.StatusReply:
        units = [pb.Unit(id=kind, kind=kind, state="ready", pid=self._pid) for kind in ("engine", "gateway")]
        return pb.StatusReply(node="a", units=units)

    def get_plan(self, **_: object) -> mock.Mock:
        return mock.Mock(plan_json=_PLAN_JSON)

    def preview_apply(self) -> pb.ReloadReply:
        return pb.ReloadReply(stale_units=["engine", "gateway"])

    def reload(self, **_: object) -> pb.ReloadReply:
        self._engine = self._next_engine
        self._started_seconds = self._now_seconds
        self._pid += 1
        return self.preview_apply()


def simulate_changes(
    before: Traffic, after: Traffic, count: int, seed: int, limits: Thresholds = DEFAULT_LIMITS
) -> list[Outcome]:
    """Returns the outcomes of ``count`` independent changes, each of which restarts the engine and the gateway."""
    random = np.random.default_rng(seed)
    plugins = watch.load_plugins()
    outcomes = []
    for _ in range(count):
        node = _Node(before, after, random)
        with (
            mock.patch.multiple(watch, time=node, POLL_SECONDS=STEP_SECONDS, load_plugins=lambda: plugins),
            mock.patch.object(watch.RolloutWatch, "_scrape_metrics", node.scrape),
        ):
            rollout = watch.RolloutWatch(cast("ControlClient", node), limits, lambda _: None)
            rollout.measure_baseline()
            rollout.apply()
            outcomes.append(Outcome(*rollout.wait_for_verdict(), node.age_seconds))
    return outcomes
