"""A queueing model of an engine with a pool, scraped every second. Its counters move when vLLM's or SGLang's do."""

import collections
import dataclasses
import math
import random
from collections.abc import Callable

from kvtierd.engines.benefit.tracker import BenefitTracker
from kvtierd.plan.engine import EngineObservation

# "vllm-sync" loads on the engine's own time; "sglang-unstreamed" reports the first token with the fiftieth.
ENGINES = ("vllm", "vllm-sync", "sglang", "sglang-unstreamed")


def compute_seconds(tokens):
    return tokens / 8000 + (tokens / 20000) ** 2


def between(chance, low, high):
    return int(low * (high / low) ** chance.random())


@dataclasses.dataclass(frozen=True)
class Traffic:
    """``load`` is the time of a load as a multiple of computing the same tokens."""

    load: float
    load_seconds: Callable = lambda chance: 0.0
    lookup_seconds: float = 0.0003
    rate: Callable = lambda at: 0.3
    share: Callable = lambda at: 0.4
    length: Callable = lambda chance, hit: between(chance, 2000, 8000)
    burst: Callable = lambda hit: 1
    slowdown: Callable = lambda at: 1.0
    min_load_tokens: int = 0
    detach_at: float = math.inf
    seconds: int = 3600


def requests(traffic, engine, seed):
    """Yields (arrival, loaded at, start, end, computed tokens, loaded tokens); prefills run one at a time."""
    chance, at, ready = random.Random(seed), 0.0, []
    while (at := at + chance.expovariate(traffic.rate(at))) < traffic.seconds:
        hit, attached = chance.random() < traffic.share(at), at < traffic.detach_at
        for _ in range(traffic.burst(hit)):
            tokens, fixed = traffic.length(chance, hit), traffic.load_seconds(chance)
            loaded = int(tokens * 0.9) if hit and attached and tokens * 0.9 >= traffic.min_load_tokens else 0
            noise = chance.lognormvariate(0, 0.15) * traffic.slowdown(at)
            load = noise * (traffic.load * compute_seconds(loaded) + fixed * bool(loaded))
            load += traffic.lookup_seconds * attached
            work = noise * (0.02 + compute_seconds(tokens) - compute_seconds(loaded))
            wait, work = (0, work + load) if engine == "vllm-sync" else (load, work)
            ready.append((at + wait, at, work, tokens - loaded, loaded))
    end = 0.0
    for loaded_at, arrival, work, computed, loaded in sorted(ready):
        start = max(end, loaded_at)
        end = start + work
        yield arrival, loaded_at, start, end, computed, loaded


def mean_ttft_seconds(traffic, engine, seed):
    times = [each[3] - each[0] for each in requests(traffic, engine, seed)]
    return sum(times) / len(times) + (engine == "sglang-unstreamed")


def benefits(traffic, engine, seed):
    """The tracker's result after every scrape."""
    changes = collections.defaultdict(lambda: collections.defaultdict(int))

    def count(at, **amounts):
        change = changes[math.ceil(at)]
        for name, amount in amounts.items():
            change[name] += amount

    for arrival, loaded_at, start, end, computed, loaded in requests(traffic, engine, seed):
        reported = end + (engine == "sglang-unstreamed")
        count(arrival, waiting=1, lookups=int(arrival < traffic.detach_at))
        count(start, waiting=-1, running=1)
        count(reported, ttft_count=1, ttft_sum_seconds=reported - arrival)
        count(end + 4, running=-1)
        if engine.startswith("vllm"):
            count(loaded_at, queued=1)
            count(start, queued=-1)
        chunks = 1 if engine.startswith("vllm") else math.ceil(computed / 4096)
        for chunk in range(1, chunks + 1):
            at = min(end, start + (end - start) * chunk / chunks)
            count(at, prefill_computed_tokens=computed // chunks, prefill_l3_tokens=loaded * (chunk == 1))
    totals = collections.Counter(
        ttft_count=0,
        ttft_sum_seconds=0,
        prefill_computed_tokens=0,
        prefill_l3_tokens=0,
        prefill_local_tokens=0,
    )
    tracker = BenefitTracker()
    for at in range(traffic.seconds):
        totals.update(changes.get(at, {}))
        seen = dict(totals)
        calls = seen.pop("lookups", 0)
        lookups = (calls, calls * traffic.lookup_seconds)
        tracker.record_scrape(
            at, EngineObservation(**seen), instance="1", detached=at > traffic.detach_at, lookups=lookups
        )
        yield tracker.benefit
