"""PURE: compares a node's traffic after a change with its traffic before. ``None`` is unknown, and never passes.

A check fails if its figure is beyond the operator's limit, and chance does not explain the difference from before.
Failures are tested request by request. For TTFT and hit rate that is not possible: one long prompt can outweigh all
other tokens and delay the requests behind it, and the counters do not show single requests. So these are tested by
the ranks of a window's batches, in which such a prompt counts once.
"""

import bisect
import collections
import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Final

from kvtierd.observe.quantiles import quantile
from kvtierd.rollout.verdict.checks import RolloutCheck, RolloutResult, Thresholds
from kvtierd.rollout.verdict.window_traffic import WindowTraffic, sum_traffic
from kvtierd.traffic.outage import MIN_FAILURES

# For each of the five checks that compare figures, so that together they fail at most 1 harmless change in 100.
# Checks of the same figure for several models, which are called peers, share it.
MAX_P_VALUE: Final = 0.002
SUSPICIOUS_P_VALUE: Final = 0.1  # up to this, a figure beyond its limit is worth another window
BATCHES_PER_WINDOW: Final = 12
# A window with too few requests is joined with its neighbour, since the count of a single one is partly chance.
MAX_JOINED_WINDOWS: Final = 2
MIN_P95_REQUESTS: Final = 200  # ten above the quantile
# A rise of the TTFT up to this always passes, whatever its ratio.
TTFT_NOISE_SECONDS: Final = 0.02
# ``_why_cold`` takes hit rates that differ by no more than this as equal.
HIT_RATE_NOISE: Final = 0.02

_Cost = Callable[[WindowTraffic], float | None]
"""Returns a figure of some traffic that is higher when the traffic is served worse."""


def judge_failures(
    name: str,
    before: WindowTraffic,
    after: WindowTraffic,
    window_count: int,
    limits: Thresholds,
    *,
    peers: int = 1,
) -> tuple[RolloutCheck, bool]:
    """Returns the check of the failure rate, and whether it is final. ``after`` is the sum of all windows so far.

    FAIL needs a rate over the limit, and either a significant rise or nothing but failures where there were none. So
    it is possible on few requests and without a baseline. Otherwise the result is UNKNOWN without a rate, without a
    served request, or over the limit on too few requests; else PASS.
    """
    if after.failure_rate is None:
        why = "not in the metrics" if after.requests else "no requests"
        return RolloutCheck(name, RolloutResult.UNKNOWN, why), True
    failed_before = before.failed or 0
    failed_after = after.failed or 0
    limit = (before.failure_rate or 0.0) + limits.max_failure_increase
    detail = f"{failed_before} of {before.requests} -> {failed_after} of {after.requests} (limit {limit:.1%})"
    check = RolloutCheck(name, RolloutResult.PASS, detail, before.failure_rate, after.failure_rate, limit)
    if after.failure_rate <= limit:
        return check if after.served else _amend(check, RolloutResult.UNKNOWN, "no request was served"), True
    p_value = fisher_p_value(failed_before, before.requests, failed_after, after.requests)
    max_windows = _count_warmup_windows(limits) + MAX_JOINED_WINDOWS
    is_significant = p_value <= MAX_P_VALUE / peers / max_windows  # each window is another chance to be wrong
    serves_nobody = not after.served and not failed_before and failed_after >= MIN_FAILURES
    if is_significant or serves_nobody:
        return dataclasses.replace(check, result=RolloutResult.FAIL), True
    could_be_settled = (
        p_value <= SUSPICIOUS_P_VALUE or after.requests < limits.min_requests <= before.requests
    )
    final = not could_be_settled or window_count >= max_windows
    if not after.served:
        return _amend(check, RolloutResult.UNKNOWN, "no request was served"), final
    if min(before.requests, after.requests) < limits.min_requests:
        return _amend(check, RolloutResult.UNKNOWN, "too few requests to tell"), final
    return _amend(check, RolloutResult.PASS, "this may be chance"), final


def judge_traffic(
    before: WindowTraffic,
    windows: Sequence[WindowTraffic],
    limits: Thresholds,
    *,
    blocks_lost: bool,
    peers: int = 1,
) -> tuple[list[RolloutCheck], bool]:
    """Returns the checks after one or more consecutive windows, and whether the checks are final.

    Failures count over all windows. TTFT and hit rate are those of the last one, or of the last two if it has too few
    requests. Caches are cold after a restart, so these may pass at any time, but fail only in windows that began after
    the warm-up. Even then they are UNKNOWN instead if a lowered hit rate is still rising or ``blocks_lost`` explains
    it. With too few requests, neither is compared.
    """
    failures, are_failures_final = judge_failures(
        "failed_requests", before, sum_traffic(windows), len(windows), limits, peers=peers
    )
    joined = 1 if windows[-1].served >= limits.min_requests else MAX_JOINED_WINDOWS
    after = sum_traffic(windows[-joined:])
    is_warmed_up = len(windows) - joined >= _count_warmup_windows(limits)
    served = min(before.served, after.served)
    detail = f"{before.served} -> {after.served} served (at least {limits.min_requests})"
    traffic = RolloutCheck(
        "requests", RolloutResult.PASS, detail, before.served, after.served, limits.min_requests
    )
    if served < limits.min_requests:
        checks = [_amend(traffic, RolloutResult.UNKNOWN, "too few to compare TTFT and hit rate"), failures]
        # Further windows cannot make up for too few requests before the change.
        could_improve = before.served >= limits.min_requests
    else:
        cold = _why_cold(before, after, windows, blocks_lost=blocks_lost)
        cache = [
            _weigh_evidence(
                check,
                _batch_costs(before, cost),
                _batch_costs(after, cost),
                cold,
                is_warmed_up=is_warmed_up,
                peers=peers,
            )
            for check, cost in _check_limits(before, after, limits)
        ]
        checks = [traffic, failures, *cache]
        # A figure that is not in the metrics will not be there in the next window either.
        could_improve = any(
            check.result == RolloutResult.UNKNOWN and check.after is not None for check in cache
        )
    has_failed = any(check.result == RolloutResult.FAIL for check in checks)
    return checks, has_failed or (are_failures_final and (is_warmed_up or not could_improve))


def _count_warmup_windows(limits: Thresholds) -> int:
    """Returns how many windows begin during the warm-up."""
    return math.ceil(limits.warmup_seconds / limits.window_seconds)


def _check_limits(
    before: WindowTraffic, after: WindowTraffic, limits: Thresholds
) -> list[tuple[RolloutCheck, _Cost]]:
    """Returns the checks of TTFT and hit rate by their limits alone, each with the figure that it compares."""
    checks: list[tuple[RolloutCheck, _Cost]] = [(_check_ttft(50, before, after, limits), _ttft_cost(50))]
    if min(before.served, after.served) >= MIN_P95_REQUESTS:
        checks.append((_check_ttft(95, before, after, limits), _ttft_cost(95)))
    return [*checks, (_check_hit_rate(before, after, limits), _miss_rate)]


def _ttft_cost(percentile: int) -> _Cost:
    return lambda traffic: quantile(traffic.ttft_buckets, percentile / 100)


def _miss_rate(traffic: WindowTraffic) -> float | None:
    return None if traffic.hit_rate is None else 1 - traffic.hit_rate


def _batch_costs(traffic: WindowTraffic, cost: _Cost) -> list[float]:
    return [value for value in map(cost, traffic.batches) if value is not None]


def _weigh_evidence(
    check: RolloutCheck,
    old_costs: Sequence[float],
    new_costs: Sequence[float],
    cold: str,
    *,
    is_warmed_up: bool,
    peers: int,
) -> RolloutCheck:
    """Returns a failed check as PASS if chance explains it, and as UNKNOWN if too few batches or cold caches do.

    During the warm-up, a window that is not even suspicious passes and so ends the wait. A queue can make all batches
    of one window slow by chance, but rarely those of every window.
    """
    if check.result != RolloutResult.FAIL:
        return check
    if lowest_rank_sum_p_value(len(old_costs), len(new_costs)) > MAX_P_VALUE / peers:
        return _amend(check, RolloutResult.UNKNOWN, "requests came too seldom to tell; use a longer --window")
    # With a queue, the false alarms are kept rare by the warm-up's windows, so the peers share that level too.
    if rank_sum_p_value(old_costs, new_costs) > (MAX_P_VALUE if is_warmed_up else SUSPICIOUS_P_VALUE) / peers:
        return _amend(check, RolloutResult.PASS, "this may be chance")
    if not is_warmed_up:
        return _amend(check, RolloutResult.UNKNOWN, "caches are warming up")
    return _amend(check, RolloutResult.UNKNOWN, cold) if cold else check


def _why_cold(
    before: WindowTraffic, after: WindowTraffic, windows: Sequence[WindowTraffic], *, blocks_lost: bool
) -> str:
    """Returns why cold caches may explain ``after``, the end of ``windows``, even past the warm-up; else ""."""
    old_misses = _batch_costs(before, _miss_rate)
    new_misses = _batch_costs(after, _miss_rate)
    if (
        not _has_fewer_misses(old_misses, new_misses)
        or rank_sum_p_value(old_misses, new_misses) > SUSPICIOUS_P_VALUE
    ):
        return ""
    if blocks_lost:
        return "the change dropped cached blocks, and the pool may need a longer --warmup"
    # Two neighbouring windows differ mostly by chance. In the first quarter, the hit rate rises after any restart.
    middle = (len(windows) + 1) // 2
    second_quarter = _batch_costs(sum_traffic(windows[middle // 2 : middle]), _miss_rate)
    second_half = _batch_costs(sum_traffic(windows[middle:]), _miss_rate)
    if _has_fewer_misses(second_half, second_quarter):
        return "the hit rate is still rising, so the caches need a longer --warmup"
    return ""


def _has_fewer_misses(miss_rates: Sequence[float], other_rates: Sequence[float]) -> bool:
    """Returns whether both have a mean, and the first is lower by more than ``HIT_RATE_NOISE``."""
    if not miss_rates or not other_rates:
        return False
    return sum(other_rates) / len(other_rates) - sum(miss_rates) / len(miss_rates) > HIT_RATE_NOISE


def _check_ttft(
    percentile: int, before: WindowTraffic, after: WindowTraffic, limits: Thresholds
) -> RolloutCheck:
    """Returns FAIL if the TTFT rose beyond both the allowed ratio and the noise, UNKNOWN without data, else PASS."""
    name = f"ttft_p{percentile}_seconds"
    old = quantile(before.ttft_buckets, percentile / 100)
    new = quantile(after.ttft_buckets, percentile / 100)
    if old is None or new is None:
        return RolloutCheck(name, RolloutResult.UNKNOWN, "not in the metrics")
    limit = max(old * limits.max_ttft_ratio, old + TTFT_NOISE_SECONDS)
    detail = f"{old:.3f} -> {new:.3f} (limit {limit:.3f})"
    return RolloutCheck(
        name, RolloutResult.FAIL if new > limit else RolloutResult.PASS, detail, old, new, limit
    )


def _check_hit_rate(before: WindowTraffic, after: WindowTraffic, limits: Thresholds) -> RolloutCheck:
    """Returns FAIL if the hit rate fell by more than allowed, UNKNOWN if either rate is missing, else PASS."""
    old = before.hit_rate
    new = after.hit_rate
    if old is None or new is None:
        return RolloutCheck("hit_rate", RolloutResult.UNKNOWN, "not in the metrics")
    limit = max(0.0, old - limits.max_hit_rate_drop)
    detail = f"{old:.1%} -> {new:.1%} (at least {limit:.1%})"
    return RolloutCheck(
        "hit_rate", RolloutResult.FAIL if new < limit else RolloutResult.PASS, detail, old, new, limit
    )


def _amend(check: RolloutCheck, result: RolloutResult, why: str) -> RolloutCheck:
    """Returns a copy of the check with this result, and with ``why`` appended to the detail."""
    return dataclasses.replace(check, result=result, detail=f"{check.detail}: {why}")


# -- Exact one-sided tests of whether a rise may be chance. Neither assumes a distribution.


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
