"""From the counters of engines and gateways to the traffic of a window."""

import math

import pytest

from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.gateway import GatewayObservation
from kvtierd.rollout.verdict.window_traffic import (
    WindowTraffic,
    engine_traffic,
    gateway_traffic,
    sum_traffic,
    traffic_between,
)


def scrape(requests, tokens, **more):
    return EngineObservation(ttft_buckets={math.inf: requests}, l1_query_tokens=tokens, **more)


def test_hits_of_all_tiers_count_within_the_window():
    last = scrape(50, 1500, l1_hit_tokens=600, l3_query_tokens=900, l3_hit_tokens=700, failed_requests=7)
    traffic = traffic_between(scrape(10, 500, l1_hit_tokens=500, failed_requests=5), last, 60)
    assert (traffic.served, traffic.failed, traffic.hit_rate) == (40, 2, 0.8)


@pytest.mark.parametrize(("last", "served"), [(scrape(13, 521), 0), (scrape(13, 5000), 3), (scrape(2, 9), 0)])
def test_idle_probes_and_reset_counters_are_not_traffic(last, served):
    assert traffic_between(scrape(10, 500), last, 60).served == served


def test_histograms_are_summed_over_common_bounds():
    one = WindowTraffic(100, 0, {0.1: 100, 1.0: 100, math.inf: 100})
    other = WindowTraffic(5, 0, {0.5: 1, 1.0: 4, math.inf: 5})
    assert sum_traffic([one, other, WindowTraffic()]).ttft_buckets == {1.0: 104, math.inf: 105}


def test_a_gateways_rejections_are_failures():
    first, last = (
        GatewayObservation(requests=5, failed=1),
        GatewayObservation(requests=15, failed=2, rejected=3),
    )
    assert gateway_traffic(first, last).failure_rate == 0.4


def test_a_batch_sums_the_engines_and_a_failed_scrape_loses_no_request_of_the_window():
    scrapes = [
        {unit: scrape(count, 1000 * count) for unit in ("a", "b", "late", "other")} for count in (0, 1, 3, 7)
    ]
    del scrapes[1]["b"], scrapes[0]["late"]
    traffic = engine_traffic(scrapes, ["a", "b", "late"], 60)
    assert (traffic.served, [batch.served for batch in traffic.batches]) == (14, [1, 2, 8])
