"""PURE: estimates what the pool saves a busy engine, from totals over intervals of many requests. Queueing is included."""

import itertools
import math
import operator
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvtierd.engines.benefit.matching import MIN_HARMLESS_PAIRS, Saving

# The tracker ends an interval only when it has this much, and keeps it only with a TTFT. The means below divide by them.
MIN_SECONDS: Final = 10.0
MIN_REQUESTS: Final = 8
MIN_INDEPENDENT_VARIANCE: Final = 0.15
"""The share of the loaded tokens' variance that length and request rate must leave unexplained."""
MAX_DISPERSION_RATIO: Final = 2.0
MAX_STEP_MEDIANS: Final = 4
"""A larger step is a change of the traffic rather than chance. Four medians are about 2.7 standard deviations."""
TRIAL_BATCHES: Final = 10
TRIAL_STANDARD_ERRORS: Final = 3.5
MIN_TRIAL_SECONDS: Final = 600.0
"""A shorter period may see just one phase of the traffic."""


class Interval(NamedTuple):
    """Totals over ``seconds`` up to ``at_seconds``. Tokens are those that the engine's own tiers missed."""

    at_seconds: float = 0.0
    seconds: float = 0.0
    saturated_seconds: float = 0.0
    requests: float = 0.0
    ttft_seconds: float = 0.0
    tokens: float = 0.0
    loaded_tokens: float = 0.0
    lookups: float = 0.0
    lookup_seconds: float = 0.0

    @property
    def is_saturated(self) -> bool:
        """Whether requests queued for more than 90 % of the interval.

        TTFT then follows the backlog, so the time per request is compared instead.
        """
        return self.saturated_seconds > 0.9 * self.seconds

    def mean_seconds(self, *, saturated: bool = False) -> float:
        """Returns the mean TTFT or, with ``saturated``, the interval's duration per request."""
        return (self.seconds if saturated else self.ttft_seconds) / self.requests


def sum_intervals(intervals: Sequence[Interval]) -> Interval:
    """Returns the sum of one or more intervals, with the end time of the last.

    It relies on ``at_seconds`` being the first field, and all others being sums.
    """
    at_seconds, *amounts = zip(*intervals, strict=True)
    return Interval(at_seconds[-1], *map(sum, amounts))


class _RegressionVariables(NamedTuple):
    """The variables of the regression for one interval. The first three are per request."""

    loaded_tokens: float
    seconds: float
    tokens: float
    requests_per_second: float
    loaded_per_second: float
    computed_per_second: float


def _regression_variables(interval: Interval, *, saturated: bool) -> _RegressionVariables:
    return _RegressionVariables(
        loaded_tokens=interval.loaded_tokens / interval.requests,
        seconds=interval.mean_seconds(saturated=saturated),
        tokens=interval.tokens / interval.requests,
        requests_per_second=0.0 if saturated else interval.requests / interval.seconds,
        loaded_per_second=interval.loaded_tokens / interval.seconds,
        computed_per_second=(interval.tokens - interval.loaded_tokens) / interval.seconds,
    )


def regression_saving(intervals: Sequence[Interval], *, saturated: bool) -> Saving | None:
    """Estimates the seconds that the pool saves the mean request, from intervals with L3 on.

    Regresses the mean time on the loaded tokens, with length and request rate held equal. It uses differences between
    neighbouring intervals, so that slow changes of traffic and host cancel out.

    Returns ``None`` if there are too few intervals, if the hits hardly vary apart from length and rate, or if bursts
    could explain the result.
    """
    if len(intervals) < 2 * MIN_HARMLESS_PAIRS:
        return None
    means = [_regression_variables(interval, saturated=saturated) for interval in intervals]
    steps = [
        _RegressionVariables(*map(operator.sub, earlier, later, strict=True))
        for earlier, later in itertools.pairwise(means)
    ]
    median_step = sorted(abs(step.loaded_tokens) for step in steps)[len(steps) // 2]
    chance_steps = [step for step in steps if abs(step.loaded_tokens) <= MAX_STEP_MEDIANS * median_step]
    loaded = [step.loaded_tokens for step in chance_steps]
    seconds = [step.seconds for step in chance_steps]
    length = [step.tokens for step in chance_steps]
    rate = [step.requests_per_second for step in chance_steps]
    loading = [step.loaded_per_second for step in chance_steps]
    computing = [step.computed_per_second for step in chance_steps]
    other_rate = _residuals(rate, length)
    # What length and rate explain is taken out of both sides before the slope is fitted.
    loaded_residuals = _residuals(_residuals(loaded, length), other_rate)
    time_residuals = _residuals(_residuals(seconds, length), other_rate)
    variance = _dot_product(loaded_residuals, loaded_residuals)
    if variance <= MIN_INDEPENDENT_VARIANCE * _dot_product(loaded, loaded):
        return None
    whole = sum_intervals(intervals)
    # The slope is the covariance over the variance, in seconds a token. The mean request loads this many tokens.
    scale = whole.loaded_tokens / whole.requests / variance
    saved = -scale * _dot_product(loaded_residuals, time_residuals)
    # Requests that come in bursts wait for each other: the kind that looks slower must not be the burstier one.
    hit_dispersion = _dot_product(loading, loading) / whole.loaded_tokens
    miss_dispersion = _dot_product(computing, computing) / max(1.0, whole.tokens - whole.loaded_tokens)
    slower, faster = (miss_dispersion, hit_dispersion) if saved > 0 else (hit_dispersion, miss_dispersion)
    if slower > MAX_DISPERSION_RATIO * faster:
        return None
    # Three robust standard errors. Each interval is in two steps, which adds half to the variance.
    unexplained = _residuals(time_residuals, loaded_residuals)
    spread = math.hypot(*map(operator.mul, loaded_residuals, unexplained, strict=True))
    return Saving(
        seconds=saved,
        error_seconds=3 * scale * math.sqrt(1.5) * spread,
        baseline_seconds=whole.mean_seconds(saturated=saturated) + max(0.0, saved),
        pairs=len(loaded_residuals),
    )


def trial_saving(with_l3: Sequence[Interval], without_l3: Sequence[Interval]) -> Saving | None:
    """Estimates the seconds that the mean request saves against L3 off, by the method of batch means.

    Returns ``None`` if either period is too short, or if the slower period's higher load could explain any difference.
    """
    count = min(len(with_l3), len(without_l3))
    if count < max(MIN_HARMLESS_PAIRS, TRIAL_BATCHES):  # no batch may be empty
        return None
    on = sum_intervals(with_l3)
    off = sum_intervals(without_l3)
    if min(on.seconds, off.seconds) < MIN_TRIAL_SECONDS:
        return None
    saturated = on.is_saturated and off.is_saturated
    mean_on = on.mean_seconds(saturated=saturated)
    mean_off = off.mean_seconds(saturated=saturated)
    variance = 0.0
    for intervals, mean in ((with_l3, mean_on), (without_l3, mean_off)):
        edges = [len(intervals) * index // TRIAL_BATCHES for index in range(TRIAL_BATCHES + 1)]
        for start, end in itertools.pairwise(edges):
            variance += (
                sum_intervals(intervals[start:end]).mean_seconds(saturated=saturated) / mean - 1
            ) ** 2
    # As a factor, since waiting times are skewed.
    uncertainty = math.exp(TRIAL_STANDARD_ERRORS * math.sqrt(variance / TRIAL_BATCHES / (TRIAL_BATCHES - 1)))
    # The slower period may just have had longer prompts or more of them. Allow for that as in an M/M/1 queue.
    slower, faster = (off, on) if mean_off > mean_on else (on, off)
    uncertainty *= max(1.0, slower.tokens / slower.requests / (faster.tokens / faster.requests))
    if not saturated:
        fixed_seconds = min(interval.mean_seconds() for interval in (*with_l3, *without_l3))
        headroom = _queue_headroom(slower, faster, fixed_seconds)
        if headroom <= 0:
            return None
        uncertainty /= headroom
    return Saving(
        seconds=mean_off - mean_on,
        error_seconds=max(mean_on, mean_off) * (1 - 1 / uncertainty),
        baseline_seconds=mean_off,
        pairs=count,
    )


def _queue_headroom(slower: Interval, faster: Interval, fixed_seconds: float) -> float:
    """Returns the share of the faster period's idle time that would be left under the slower period's load.

    In an M/M/1 queue that holds N requests on average, a load that is higher by the share x divides the time of a
    request by 1 - x * N. ``fixed_seconds`` is the time of a request that does not wait.
    """
    extra_load = max(0.0, slower.tokens / slower.seconds / (faster.tokens / faster.seconds) - 1)
    queue_length = (faster.ttft_seconds - faster.requests * fixed_seconds) / faster.seconds
    requests_in_system = min(1 + queue_length, faster.ttft_seconds / faster.seconds)
    return 1 - extra_load * requests_in_system


def _dot_product(left: Sequence[float], right: Sequence[float]) -> float:
    return float(sum(map(operator.mul, left, right, strict=True)))


def _residuals(values: Sequence[float], regressor: Sequence[float]) -> list[float]:
    """Returns ``values`` minus their least-squares fit on ``regressor``, a line through the origin."""
    slope = _dot_product(values, regressor) / (_dot_product(regressor, regressor) or 1.0)
    return [value - slope * predictor for value, predictor in zip(values, regressor, strict=True)]
