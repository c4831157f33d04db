"""PURE: turns an engine's samples into a verdict. A comparison with L3 off goes before one of hits with misses.

Where there is always a queue, TTFT only follows the backlog, so the engine's time per request is compared instead. Only a
trial with L3 off shows what writes cost, and the lookups that bypass the endpoint or that it gives up on.
"""

import dataclasses
from collections.abc import Sequence
from typing import Final

from kvtierd.engines.benefit.intervals import Interval, regression_saving, sum_intervals, trial_saving
from kvtierd.engines.benefit.matching import MIN_PAIRS, MatchedPairs, Prefills, Saving
from kvtierd.engines.benefit.names import BenefitReason, BenefitVerdict, EstimationMethod
from kvtierd.observe.benefit import Benefit

# A trial without a verdict is inconclusive after this long. The advice in ``report`` calls it "an hour". It must exceed
# ``intervals.MIN_TRIAL_SECONDS`` and stay below ``tracker.MAX_AGE_SECONDS``.
MAX_TRIAL_SECONDS: Final = 3600.0
MAX_UTILIZATION: Final = 0.7
"""If an engine could be busier than this without the pool, even slow loads may pay by shortening its queue."""
_NEVER_NEUTRAL: Final = (
    EstimationMethod.REGRESSION,
    EstimationMethod.SATURATED_REGRESSION,
    EstimationMethod.SATURATED_TRIAL,
)
"""These also find no difference if the counters lag, or if the arrivals set the throughput."""


def judge_benefit(
    singles: Sequence[Prefills],
    with_l3: Sequence[Prefills],
    without_l3: Sequence[Prefills],
    intervals_on: Sequence[Interval],
    intervals_off: Sequence[Interval],
) -> Benefit:
    """Returns the verdict of the most trusted clear estimate, or "unknown" with the reason.

    ``singles`` are the samples with L3 that hold one request each.
    """
    if not intervals_on:
        return Benefit(reason=BenefitReason.FEW_REQUESTS)
    # The tracker keeps only intervals that have seconds and requests, so both are safe to divide by.
    whole = sum_intervals(intervals_on)
    per_second = whole.requests / whole.seconds
    hits = [sample for sample in singles if sample.loaded_tokens]
    misses = [sample for sample in singles if not sample.loaded_tokens]
    reason = _why_not_comparable(singles, hits, misses, with_l3)
    by_load = MatchedPairs(hits, misses, lambda sample: sample.loaded_tokens)
    hit_saving = None if reason else by_load.estimate_saving()
    # This reason is reported only if no estimate below gives a verdict.
    benefit = Benefit(
        reason=reason or (BenefitReason.NOISY if hit_saving else BenefitReason.UNLIKE),
        # A request that the engine's own tiers serve needs no lookup; further ones, before writes, delay nobody.
        miss_cost_seconds=whole.lookup_seconds / max(whole.lookups, whole.requests)
        if whole.lookups
        else None,
        min_load_tokens=None if reason else _break_even_tokens(by_load),
    )
    estimates: list[
        tuple[EstimationMethod, Saving | None]
    ] = []  # the most trusted first; the first clear one decides
    # By method, the estimated TTFT of a request that is computed in full.
    computed_seconds: dict[str, float] = {}  # for the methods that cannot see the queue without L3
    if intervals_off:
        saturated = whole.is_saturated and sum_intervals(intervals_off).is_saturated
        net_saving = MatchedPairs(with_l3, without_l3, lambda sample: sample.tokens).estimate_saving()
        miss_saving = MatchedPairs(misses, without_l3, lambda sample: sample.tokens).estimate_saving()
        estimates.append(
            (
                EstimationMethod.SATURATED_TRIAL if saturated else EstimationMethod.TRIAL,
                trial_saving(intervals_on, intervals_off),
            )
        )
        if net_saving and reason != BenefitReason.BUSY:
            estimates.append((EstimationMethod.PAIRED_TRIAL, net_saving))
            computed_seconds[EstimationMethod.PAIRED_TRIAL] = net_saving.baseline_seconds
        if miss_saving and miss_saving.verdict != BenefitVerdict.UNKNOWN:
            benefit = dataclasses.replace(benefit, miss_cost_seconds=max(0.0, -miss_saving.seconds))
    often_in_groups = sum(sample.requests > 1 for sample in with_l3) > len(with_l3) / 4
    if hit_saving and hit_saving.verdict == BenefitVerdict.NEUTRAL and often_in_groups:
        hit_saving = None  # tokens that are counted before their first token blur any difference
    cost_seconds = benefit.miss_cost_seconds or 0.0
    if hit_saving:
        # Turns the saving of a hit into that of the mean request. ``_why_not_comparable`` has ensured that there are
        # singles.
        share = len(hits) / len(singles)
        mean = Saving(
            share * hit_saving.seconds,
            share * hit_saving.error_seconds,
            share * hit_saving.baseline_seconds,
            hit_saving.pairs,
        )
        estimates.append((EstimationMethod.PAIRS, _subtract_lookup_time(mean, cost_seconds, whole)))
        computed_seconds[EstimationMethod.PAIRS] = hit_saving.baseline_seconds - cost_seconds
        if hit_saving.verdict != BenefitVerdict.UNKNOWN:
            benefit = dataclasses.replace(benefit, hit_saving_seconds=hit_saving.seconds, hit_share=share)
    slope = regression_saving(intervals_on, saturated=whole.is_saturated)
    if slope:
        method = EstimationMethod.SATURATED_REGRESSION if whole.is_saturated else EstimationMethod.REGRESSION
        estimates.append((method, _subtract_lookup_time(slope, cost_seconds, whole)))
        # Only under this key: the saturated regression measures the engine's time, so the utilization test skips it.
        computed_seconds[EstimationMethod.REGRESSION] = whole.mean_seconds() + slope.seconds - cost_seconds
    rates = sorted(interval.requests / interval.seconds for interval in intervals_on)
    peak_per_second = rates[len(rates) * 4 // 5]  # the 80th percentile
    for method, saving in estimates:
        if saving is None or saving.verdict == BenefitVerdict.UNKNOWN:
            continue
        if saving.verdict == BenefitVerdict.NEUTRAL and method in _NEVER_NEUTRAL:
            continue
        # TTFT without L3 is at least the time that a request would occupy the engine.
        if (
            saving.verdict != BenefitVerdict.PAYS
            and peak_per_second * computed_seconds.get(method, 0.0) > MAX_UTILIZATION
        ):
            benefit = dataclasses.replace(benefit, reason=BenefitReason.SLOW_BUT_BUSY, min_load_tokens=None)
            continue
        return dataclasses.replace(
            benefit,
            verdict=saving.verdict,
            reason="",
            method=method,
            net_saving_seconds=saving.seconds,
            error_seconds=saving.error_seconds,
            pairs=saving.pairs,
            saved_ratio=saving.seconds * per_second,
        )
    if sum(interval.seconds for interval in intervals_off) >= MAX_TRIAL_SECONDS:
        benefit = dataclasses.replace(benefit, reason=BenefitReason.INCONCLUSIVE)
    return dataclasses.replace(benefit, hit_saving_seconds=None, hit_share=None)


def _subtract_lookup_time(saving: Saving, lookup_seconds: float, whole: Interval) -> Saving:
    """Returns the saving minus the lookup time, which hits and misses both pay.

    The error grows, since a lookup may or may not block the engine. ``whole`` gives the queue that multiplies the cost
    of a blocking lookup.
    """
    low = 0.0
    high = lookup_seconds
    if not whole.is_saturated:  # if it blocks, the queue multiplies it (M/M/1)
        low = lookup_seconds
        # TTFT per second is N, the mean number of requests that await their first token (Little's law). In such a queue,
        # a little more work for each request lengthens the TTFT by (1 + N) squared times as much.
        high = lookup_seconds * (1 + whole.ttft_seconds / whole.seconds) ** 2
    return saving._replace(
        seconds=saving.seconds - (low + high) / 2, error_seconds=saving.error_seconds + (high - low) / 2
    )


def _why_not_comparable(
    singles: Sequence[Prefills],
    hits: Sequence[Prefills],
    misses: Sequence[Prefills],
    all_samples: Sequence[Prefills],
) -> str:
    """Returns the ``BenefitReason`` why hits cannot be compared with misses, or ""."""
    if len(all_samples) < 2 * MIN_PAIRS:
        return BenefitReason.FEW_REQUESTS
    loaded = _loaded_share(all_samples)
    if not loaded:
        return BenefitReason.FEW_HITS
    typical = _loaded_share(singles)
    # If most hits or most misses come in bursts, the single ones are just the ends of those.
    if (
        typical < loaded / 2
        or 1 - typical < (1 - loaded) / 2
        or len(singles) < min(len(all_samples) / 2, 4 * MIN_PAIRS)
    ):
        return BenefitReason.BUSY
    for name, group in ((BenefitReason.FEW_HITS, hits), (BenefitReason.FEW_MISSES, misses)):
        if len(group) < MIN_PAIRS:
            return name
        # Only requests that did not queue are paired, and they must be at least a tenth of their group.
        if sum(not sample.queued for sample in group) < len(group) / 10:
            return BenefitReason.BUSY
    return ""


def _loaded_share(samples: Sequence[Prefills]) -> float:
    """Returns the share of the samples' tokens that was loaded from L3."""
    tokens = sum(sample.requests * sample.tokens for sample in samples)
    return sum(sample.requests * sample.loaded_tokens for sample in samples) / max(1.0, tokens)


def _break_even_tokens(by_load: MatchedPairs) -> int | None:
    """Returns the length below which loads lose time and from which on they save time, or ``None``."""
    # Tries the boundary between each two successive bands, the longest first.
    for lower, band in reversed(list(zip(by_load.bands, by_load.bands[1:], strict=False))):
        nearest = by_load.estimate_saving(lower, band)
        below = by_load.estimate_saving(0, band)
        above = by_load.estimate_saving(band)
        if nearest is None or below is None or above is None:
            continue
        if (
            nearest.seconds < 0
            and below.verdict == BenefitVerdict.HARMS
            and above.verdict == BenefitVerdict.PAYS
        ):
            # Where the losing band ends. ``band`` is higher if the bands between the two have too few pairs.
            return 2 * lower
    return None
