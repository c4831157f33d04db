"""PURE: compares a node's traffic after a change with its traffic before. ``None`` is unknown, and never passes."""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Mapping, Sequence
from typing import Final

from kvtierd.engines.hangs.probe_filter import MAX_PROBE_TOKENS
from kvtierd.observe.quantiles import quantile
from kvtierd.observe.snapshot import sum_known
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.gateway import GatewayObservation
from kvtierd.traffic.counts import REFUSALS, SERVED, Responses, count_in_classes
from kvtierd.traffic.outage import Rates, find_failure

CLIENTS_CHECK: Final = "clients"  # the name of the check
MIN_FAILURES: Final = 3  # above the number expected from the rate before
MIN_P95_REQUESTS: Final = 200  # ten above the quantile
# A rise of the TTFT up to this always passes, whatever its ratio.
TTFT_NOISE_SECONDS: Final = 0.02
# ``_why_cold`` takes hit rates that differ by no more than this as equal.
HIT_RATE_NOISE: Final = 0.02
PROBE_SECONDS: Final = 10.0  # short prompts that are this rare count as idle probes


class RolloutVerdict(enum.StrEnum):
    """What ``apply --wait`` concludes about a change."""

    GOOD = "good"
    BAD = "bad"
    UNPROVEN = "unproven"
    READY = "ready"
    UNCHANGED = "unchanged"


class RolloutResult(enum.StrEnum):
    """The result of one criterion."""

    PASS = "pass"  # noqa: S105 - not a password
    FAIL = "fail"
    UNKNOWN = "unknown"


@dataclasses.dataclass(frozen=True, slots=True)
class Thresholds:
    """The options of ``apply --wait``. Rates are 0 to 1, and their changes are differences."""

    timeout_seconds: float
    window_seconds: float
    warmup_seconds: float
    min_requests: int
    max_failure_increase: float
    max_ttft_ratio: float
    max_hit_rate_drop: float
    timeout_follows_starts: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class WindowTraffic:
    """The requests of one window. ``served`` got a first token; ``hit_tokens`` is over all tiers."""

    served: int = 0
    failed: int | None = None
    ttft_buckets: Mapping[float, int] = dataclasses.field(default_factory=dict)
    query_tokens: int | None = None
    hit_tokens: int | None = None

    @property
    def requests(self) -> int:
        return self.served + (self.failed or 0)

    @property
    def failure_rate(self) -> float | None:
        return self.failed / self.requests if self.failed is not None and self.requests else None

    @property
    def hit_rate(self) -> float | None:
        """The share of queried tokens that were hits; 0 without lookups, and ``None`` if lookups are not reported."""
        if self.query_tokens is None:
            return None
        # An engine whose prefix cache is off counts no lookups.
        return min(1.0, (self.hit_tokens or 0) / self.query_tokens) if self.query_tokens else 0.0


@dataclasses.dataclass(frozen=True, slots=True)
class RolloutCheck:
    """One criterion and its result. ``name`` is stable, ``detail`` is for people."""

    name: str
    result: RolloutResult
    detail: str
    before: float | None = None
    after: float | None = None
    limit: float | None = None


def traffic_between(first: EngineObservation, last: EngineObservation, seconds: float) -> WindowTraffic:
    """Returns an engine's traffic between two scrapes, as counts.

    Counts only failures if the engine has restarted, or if kvtierd's idle probes may be all the traffic. ``seconds``,
    the time between the scrapes, serves only to recognise the probes.
    """

    def counter_increase(name: str) -> int | None:
        value: int | None = getattr(last, name)
        return None if value is None else max(0, value - (getattr(first, name) or 0))

    buckets = {b: n - (first.ttft_buckets or {}).get(b, 0) for b, n in (last.ttft_buckets or {}).items()}
    served = max(buckets.values(), default=0)  # buckets are cumulative: the largest counts every request
    queries = [
        n for tier in ("l1", "l2", "l3") if (n := counter_increase(f"{tier}_query_tokens")) is not None
    ]
    as_rare_as_probes = served <= seconds / PROBE_SECONDS + 1
    as_short_as_probes = max(queries, default=0) <= served * MAX_PROBE_TOKENS
    restarted = any(count < 0 for count in buckets.values())
    if restarted or (as_rare_as_probes and as_short_as_probes):
        return WindowTraffic(failed=counter_increase("failed_requests"))
    hits = sum_known(counter_increase(f"{tier}_hit_tokens") for tier in ("l1", "l2", "l3"))
    # The first tier in use is asked for every token.
    return WindowTraffic(
        served, counter_increase("failed_requests"), buckets, max(queries, default=None), hits
    )


def gateway_traffic(first: GatewayObservation, last: GatewayObservation) -> WindowTraffic:
    """Returns a gateway's traffic between two scrapes; rejected requests count as failed."""
    requests = max(0, (last.requests or 0) - (first.requests or 0))
    old = sum_known((first.failed, first.rejected))
    new = sum_known((last.failed, last.rejected))
    failed = None if new is None else min(requests, max(0, new - (old or 0)))
    return WindowTraffic(requests - (failed or 0), failed)


def find_rejection_status(before: Responses, after: Responses, seconds: float) -> str:
    """Returns the commonest status if clients were served before a change and nearly all fail since; else ""."""
    if before[SERVED] < MIN_FAILURES:
        return ""
    usual = Rates(served=before[SERVED] / seconds, refused=count_in_classes(before, REFUSALS) / seconds)
    return find_failure(after, seconds, usual, is_after_change=True, min_failures=MIN_FAILURES)


def sum_traffic(parts: Sequence[WindowTraffic]) -> WindowTraffic:
    """Sums the traffic of engines or windows. The histogram keeps only the bounds that all parts have."""
    histograms = [part.ttft_buckets for part in parts if part.ttft_buckets]
    bounds = set.intersection(*map(set, histograms)) if histograms else set()
    return WindowTraffic(
        served=sum(part.served for part in parts),
        failed=sum_known(part.failed for part in parts),
        ttft_buckets={bound: sum(histogram[bound] for histogram in histograms) for bound in bounds},
        query_tokens=sum_known(part.query_tokens for part in parts),
        hit_tokens=sum_known(part.hit_tokens for part in parts),
    )


def check_failures(
    name: str, before: WindowTraffic, after: WindowTraffic, limits: Thresholds
) -> RolloutCheck:
    """Returns a check of the rise in the failure rate, which can fail on few requests and without a baseline.

    FAIL needs a rate over the limit and ``MIN_FAILURES`` more failures than expected. Otherwise the result is UNKNOWN
    without a rate, without a served request, or over the limit on too few requests; else PASS.
    """
    if after.failure_rate is None:
        return RolloutCheck(
            name, RolloutResult.UNKNOWN, "not in the metrics" if after.requests else "no requests"
        )
    base = before.failure_rate or 0.0
    limit = base + limits.max_failure_increase
    detail = (
        f"{before.failed or 0} of {before.requests} -> {after.failed} of {after.requests} (limit {limit:.1%})"
    )
    check = RolloutCheck(name, RolloutResult.PASS, detail, before.failure_rate, after.failure_rate, limit)
    is_over_limit = after.failure_rate > limit
    if is_over_limit and (after.failed or 0) >= base * after.requests + MIN_FAILURES:
        return dataclasses.replace(check, result=RolloutResult.FAIL)
    if not after.served:
        return _with_unknown_result(check, "no request was served")
    if is_over_limit and after.requests < limits.min_requests:
        return _with_unknown_result(check, "too few requests to tell")
    if is_over_limit:
        return dataclasses.replace(
            check, detail=f"{detail}: a rise by fewer than {MIN_FAILURES} requests may be chance"
        )
    return check


def judge_traffic(
    before: WindowTraffic, windows: Sequence[WindowTraffic], limits: Thresholds, *, blocks_lost: bool
) -> tuple[list[RolloutCheck], bool]:
    """Returns the checks after these consecutive windows, and whether the checks are final.

    Failures count over all windows. TTFT and hit rate are those of the last one: caches are cold after a restart, so
    they may pass at any time, but fail only in a window that began after the warm-up. Even then they are UNKNOWN
    instead if a lowered hit rate is still rising or ``blocks_lost`` explains it. With too few requests, neither is
    compared.
    """
    # ``RolloutWatch._compare_traffic`` adds a window before each call, so there is at least one.
    after = windows[-1]
    failures = check_failures("failed_requests", before, sum_traffic(windows), limits)
    warmed_up = (len(windows) - 1) * limits.window_seconds >= limits.warmup_seconds
    final = failures.result == RolloutResult.FAIL or warmed_up
    served = min(before.served, after.served)
    detail = f"{before.served} -> {after.served} served in {limits.window_seconds:g} s (at least {limits.min_requests})"
    traffic = RolloutCheck(
        "requests", RolloutResult.PASS, detail, before.served, after.served, limits.min_requests
    )
    if served < limits.min_requests:
        checks = [_with_unknown_result(traffic, "too few to compare TTFT and hit rate"), failures]
        # Further windows cannot make up for too few requests before the change.
        return checks, final or before.served < limits.min_requests
    cache = [
        _check_ttft(p, before, after, limits) for p in ((50, 95) if served >= MIN_P95_REQUESTS else (50,))
    ]
    cache.append(_check_hit_rate(before, after, limits))
    # Decided before cold caches turn a failure into UNKNOWN below: during the warm-up, it must lead to another window.
    final = final or all(check.result != RolloutResult.FAIL for check in cache)
    if cold := _why_cold(before, windows, limits, blocks_lost=blocks_lost):
        cache = [
            _with_unknown_result(check, cold) if check.result == RolloutResult.FAIL else check
            for check in cache
        ]
    return [traffic, failures, *cache], final


def verdict_of(
    checks: Sequence[RolloutCheck], passed: RolloutVerdict = RolloutVerdict.GOOD
) -> RolloutVerdict:
    """Returns BAD if a check has failed, else UNPROVEN if a check is unknown, else ``passed``."""
    results = {check.result for check in checks}
    if RolloutResult.FAIL in results:
        return RolloutVerdict.BAD
    return RolloutVerdict.UNPROVEN if RolloutResult.UNKNOWN in results else passed


def _why_cold(
    before: WindowTraffic, windows: Sequence[WindowTraffic], limits: Thresholds, *, blocks_lost: bool
) -> str:
    """Returns why cold caches may explain the last window, or ""."""
    if (len(windows) - 1) * limits.window_seconds < limits.warmup_seconds:
        return "caches are warming up"
    rate = windows[-1].hit_rate
    if rate is None or before.hit_rate is None or rate >= before.hit_rate - HIT_RATE_NOISE:
        return ""
    if blocks_lost:
        return "the change dropped cached blocks, and the pool may need a longer --warmup"
    previous = windows[-2].hit_rate if len(windows) > 1 else None
    if previous is not None and rate > previous + HIT_RATE_NOISE:
        return "the hit rate is still rising, so the caches need a longer --warmup"
    return ""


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


def _with_unknown_result(check: RolloutCheck, why: str) -> RolloutCheck:
    """Returns a copy of the check that is UNKNOWN, with ``why`` appended to the detail."""
    return dataclasses.replace(check, result=RolloutResult.UNKNOWN, detail=f"{check.detail}: {why}")
