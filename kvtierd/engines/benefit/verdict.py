"""PURE: turns an engine's samples into a verdict. A comparison with L3 off goes before one of hits with misses.

Where there is always a queue, TTFT only follows the backlog, so the engine's time per request is compared instead. Only a
trial with L3 off shows what writes cost, and the lookups that bypass the endpoint or that it gives up on.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Final

from kvtierd.engines.benefit.intervals import Interval, regression_saving, total, trial_saving
from kvtierd.engines.benefit.matching import MIN_PAIRS, MatchedPairs, Prefills, Saving
from kvtierd.observe.benefit import Benefit

MAX_TRIAL_SECONDS: Final = 3600.0
MAX_UTILIZATION: Final = 0.7
"""If an engine could be busier than this without the pool, even slow loads may pay by shortening its queue."""
_NEVER_NEUTRAL: Final = ("regression", "saturated-regression", "saturated-trial")
"""These also find no difference if the counters lag, or if the arrivals set the throughput."""


def judge(
    singles: Sequence[Prefills],
    with_l3: Sequence[Prefills],
    without_l3: Sequence[Prefills],
    intervals_on: Sequence[Interval],
    intervals_off: Sequence[Interval],
) -> Benefit:
    """Decides whether the pool saves this engine time. ``singles`` are the samples with L3 that hold one request each."""
    if not intervals_on:
        return Benefit(reason="few-requests")
    whole = total(intervals_on)
    per_second = whole.requests / whole.seconds
    hits = [each for each in singles if each.loaded_tokens]
    misses = [each for each in singles if not each.loaded_tokens]
    reason = _obstacle(singles, hits, misses, with_l3)
    by_load = MatchedPairs(hits, misses, lambda each: each.loaded_tokens)
    hit = None if reason else by_load.saving()
    found = Benefit(
        reason=reason or ("noisy" if hit else "unlike"),
        # A request that the engine's own tiers serve needs no lookup; further ones, before writes, delay nobody.
        miss_cost_seconds=whole.lookup_seconds / max(whole.lookups, whole.requests)
        if whole.lookups
        else None,
        min_load_tokens=None if reason else _break_even_tokens(by_load),
    )
    estimates: list[tuple[str, Saving | None]] = []
    computed_seconds: dict[str, float] = {}  # for the methods that cannot see the queue without L3
    if intervals_off:
        saturated = whole.saturated and total(intervals_off).saturated
        net, miss = (
            MatchedPairs(t, without_l3, lambda each: each.tokens).saving() for t in (with_l3, misses)
        )
        estimates.append(
            ("saturated-trial" if saturated else "trial", trial_saving(intervals_on, intervals_off))
        )
        if net and reason != "busy":
            estimates.append(("paired-trial", net))
            computed_seconds["paired-trial"] = net.baseline_seconds
        if miss and miss.verdict != "unknown":
            found = dataclasses.replace(found, miss_cost_seconds=max(0.0, -miss.seconds))
    if hit and hit.verdict == "neutral" and sum(each.requests > 1 for each in with_l3) > len(with_l3) / 4:
        hit = None  # tokens that are counted before their first token blur any difference
    cost_seconds = found.miss_cost_seconds or 0.0
    if hit:
        share = len(hits) / len(singles)
        mean = Saving(share * hit.seconds, share * hit.error_seconds, share * hit.baseline_seconds, hit.pairs)
        estimates.append(("pairs", _less_lookups(mean, cost_seconds, whole)))
        computed_seconds["pairs"] = hit.baseline_seconds - cost_seconds
        if hit.verdict != "unknown":
            found = dataclasses.replace(found, hit_saving_seconds=hit.seconds, hit_share=share)
    slope = regression_saving(intervals_on, saturated=whole.saturated)
    if slope:
        method = "saturated-regression" if whole.saturated else "regression"
        estimates.append((method, _less_lookups(slope, cost_seconds, whole)))
        computed_seconds["regression"] = whole.mean_seconds() + slope.seconds - cost_seconds
    peak_per_second = sorted(each.requests / each.seconds for each in intervals_on)[
        len(intervals_on) * 4 // 5
    ]
    for method, saving in estimates:
        if (
            saving is None
            or saving.verdict == "unknown"
            or (saving.verdict == "neutral" and method in _NEVER_NEUTRAL)
        ):
            continue
        # TTFT without L3 is at least the time that a request would occupy the engine.
        if saving.verdict != "pays" and peak_per_second * computed_seconds.get(method, 0.0) > MAX_UTILIZATION:
            found = dataclasses.replace(found, reason="slow-but-busy", min_load_tokens=None)
            continue
        return dataclasses.replace(
            found,
            verdict=saving.verdict,
            reason="",
            method=method,
            net_saving_seconds=saving.seconds,
            error_seconds=saving.error_seconds,
            pairs=saving.pairs,
            saved_ratio=saving.seconds * per_second,
        )
    if sum(each.seconds for each in intervals_off) >= MAX_TRIAL_SECONDS:
        found = dataclasses.replace(found, reason="inconclusive")
    return dataclasses.replace(found, hit_saving_seconds=None, hit_share=None)


def _less_lookups(saving: Saving, lookup_seconds: float, whole: Interval) -> Saving:
    """Subtracts the lookup time, which hits and misses both pay.

    The result is a range, since a lookup may or may not block the engine.
    """
    low = 0.0
    high = lookup_seconds
    if not whole.saturated:  # if it blocks, the queue multiplies it (M/M/1)
        low, high = high, high * (1 + whole.ttft_seconds / whole.seconds) ** 2
    return saving._replace(
        seconds=saving.seconds - (low + high) / 2, error_seconds=saving.error_seconds + (high - low) / 2
    )


def _obstacle(
    singles: Sequence[Prefills],
    hits: Sequence[Prefills],
    misses: Sequence[Prefills],
    every: Sequence[Prefills],
) -> str:
    """Why hits cannot be compared with misses, or ""."""
    if len(every) < 2 * MIN_PAIRS:
        return "few-requests"
    loaded = _loaded_share(every)
    if not loaded:
        return "few-hits"
    typical = _loaded_share(singles)
    # If most hits or most misses come in bursts, the single ones are just the ends of those.
    if (
        typical < loaded / 2
        or 1 - typical < (1 - loaded) / 2
        or len(singles) < min(len(every) / 2, 4 * MIN_PAIRS)
    ):
        return "busy"
    for name, group in (("few-hits", hits), ("few-misses", misses)):
        if len(group) < MIN_PAIRS:
            return name
        if sum(not each.queued for each in group) < len(group) / 10:
            return "busy"
    return ""


def _loaded_share(samples: Sequence[Prefills]) -> float:
    tokens = sum(each.requests * each.tokens for each in samples)
    return sum(each.requests * each.loaded_tokens for each in samples) / max(1.0, tokens)


def _break_even_tokens(by_load: MatchedPairs) -> int | None:
    """The length below which loads lose time and from which on they save it, if there is one."""
    for lower, band in reversed(list(zip(by_load.bands, by_load.bands[1:], strict=False))):
        nearest = by_load.saving(lower, band)
        below = by_load.saving(0, band)
        above = by_load.saving(band)
        if (
            nearest
            and nearest.seconds < 0
            and below
            and above
            and (below.verdict, above.verdict) == ("harms", "pays")
        ):
            return 2 * lower
    return None
