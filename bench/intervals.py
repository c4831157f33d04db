"""95 % confidence intervals of paired measurements, and what they say about a target."""

import math
import statistics
from collections.abc import Sequence
from typing import NamedTuple

_STUDENT_95 = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262, 2.228)  # by degrees of freedom


class Estimate(NamedTuple):
    """A value and its interval. One measurement gives an interval without ends."""

    value: float
    low: float
    high: float

    def at_most(self, limit: float) -> bool | None:
        """``None`` if the interval lies on both sides of the limit."""
        return True if self.high <= limit else False if self.low > limit else None

    def at_least(self, limit: float) -> bool | None:
        """``None`` if the interval lies on both sides of the limit."""
        return True if self.low >= limit else False if self.high < limit else None


def mean_of(values: Sequence[float], *, trim: float = 0.0) -> Estimate:
    """The mean without the share ``trim`` of the values at each end (Tukey and McLaughlin's interval)."""
    ordered, cut = sorted(values), int(trim * len(values))
    kept = ordered[cut : len(ordered) - cut]
    mean, freedom = statistics.fmean(kept), len(kept) - 1
    if not freedom:
        return Estimate(mean, -math.inf, math.inf)
    winsorized = [kept[0]] * cut + kept + [kept[-1]] * cut
    error = math.sqrt(statistics.variance(winsorized) * (len(ordered) - 1) / (len(kept) * freedom))
    half = _student_95(freedom) * error
    return Estimate(mean, mean - half, mean + half)


def ratio_of(pairs: Sequence[tuple[float, float]], *, trim: float = 0.0) -> Estimate:
    """The geometric mean of first / second."""
    logarithms = [math.log(first / second) for first, second in pairs]
    return Estimate(*map(math.exp, mean_of(logarithms, trim=trim)))


def _student_95(freedom: int) -> float:
    if freedom <= len(_STUDENT_95):
        return _STUDENT_95[freedom - 1]
    return 1.96 + 2.37 / freedom + 3.1 / freedom**2
