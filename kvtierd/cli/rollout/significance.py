"""PURE: exact one-sided tests of whether a rise may be chance. Neither assumes a distribution."""

from __future__ import annotations

import bisect
import collections
import math
from collections.abc import Sequence


def fisher_p_value(failed_before: int, total_before: int, failed_after: int, total_after: int) -> float:
    """Returns the probability that so few of all failures come before by chance (Fisher's exact test)."""
    failed = failed_before + failed_after
    log_ways = _log_binomial(total_before + total_after, failed)
    return sum(
        math.exp(_log_binomial(total_before, count) + _log_binomial(total_after, failed - count) - log_ways)
        for count in range(max(0, failed - total_after), failed_before + 1)
    )


def rank_sum_p_value(low: Sequence[float], high: Sequence[float]) -> float:
    """Returns the probability that ``low`` ranks so far below ``high`` by chance (Wilcoxon's exact rank-sum test).

    Only the order of the values counts, so an outlier weighs no more than any other. Meant for some dozens of values.
    """
    values = sorted([*low, *high])
    # Equal values share their mean rank. Doubling it keeps it whole.
    ranks = {
        value: bisect.bisect_left(values, value) + bisect.bisect_right(values, value) for value in values
    }
    observed = sum(ranks[value] for value in low)
    # ``ways[size][total]`` counts the choices of ``size`` values whose ranks add up to ``total``.
    ways = [collections.Counter[int]() for _ in range(len(low) + 1)]
    ways[0][0] = 1
    for rank in map(ranks.__getitem__, values):
        for size in reversed(range(len(low))):
            highest_total = observed - rank * (len(low) - size)  # the ranks still to come are no lower
            for total, count in ways[size].items():
                if total <= highest_total:
                    ways[size + 1][total + rank] += count
    return ways[-1].total() / math.comb(len(values), len(low))


def lowest_rank_sum_p_value(low_count: int, high_count: int) -> float:
    """Returns the lowest result that ``rank_sum_p_value`` can have for samples of these sizes."""
    return 1 / math.comb(low_count + high_count, low_count)


def _log_binomial(total: int, chosen: int) -> float:
    return math.lgamma(total + 1) - math.lgamma(chosen + 1) - math.lgamma(total - chosen + 1)
