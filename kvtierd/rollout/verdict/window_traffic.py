"""PURE: turns scrapes of engines and gateways into the traffic of a window. ``None`` is unknown."""

import dataclasses
import itertools
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from kvtierd.engines.hangs.probe_filter import MAX_PROBE_TOKENS
from kvtierd.observe.snapshot import sum_known
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.gateway import GatewayObservation
from kvtierd.traffic.counts import NO_MODEL, SERVER_FAILURES, count_in_classes, responses_by_model

PROBE_SECONDS: Final = 10.0  # short prompts that are this rare count as idle probes


class Scrape(NamedTuple):
    """The metrics of the engines and the gateway that have answered, and by unit why an engine has not."""

    engines: Mapping[str, EngineObservation]
    gateway: GatewayObservation | None = None
    problems: Mapping[str, str] = {}


@dataclasses.dataclass(frozen=True, slots=True)
class WindowTraffic:
    """The requests of one window.

    Attributes:
        served: The requests that got a first token.
        hit_tokens: The sum over all tiers.
        batches: The traffic from each scrape within the window to the next. It shows how much the figures scatter.
    """

    served: int = 0
    failed: int | None = None
    ttft_buckets: Mapping[float, int] = dataclasses.field(default_factory=dict)
    query_tokens: int | None = None
    hit_tokens: int | None = None
    batches: tuple[WindowTraffic, ...] = ()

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


def engine_traffic(
    scrapes: Sequence[Mapping[str, EngineObservation]], units: Collection[str], seconds: float
) -> WindowTraffic:
    """Returns the traffic of these engines together, from two or more scrapes that span a window of ``seconds``.

    An engine that is missing from a scrape is left out of the batches on both sides of that scrape. If that is the
    first or last scrape, the engine is left out altogether.
    """
    measured = [unit for unit in units if unit in scrapes[0] and unit in scrapes[-1]]
    batch_seconds = seconds / (len(scrapes) - 1)
    batches = tuple(
        sum_traffic(
            [traffic_between(old[u], new[u], batch_seconds) for u in measured if u in old and u in new]
        )
        for old, new in itertools.pairwise(scrapes)
    )
    total = sum_traffic([traffic_between(scrapes[0][u], scrapes[-1][u], seconds) for u in measured])
    return dataclasses.replace(total, batches=batches)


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


def gateway_traffic_by_model(first: GatewayObservation, last: GatewayObservation) -> dict[str, WindowTraffic]:
    """Returns ``gateway_traffic`` for each model that the gateway counts, and the total under ``NO_MODEL``."""
    by_model = {}
    for model, responses in responses_by_model(first, last, last.model_responses or ()).items():
        failed = count_in_classes(responses, SERVER_FAILURES)
        by_model[model] = WindowTraffic(responses.total() - failed, failed)
    return by_model | {NO_MODEL: gateway_traffic(first, last)}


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
        batches=tuple(batch for part in parts for batch in part.batches),
    )
