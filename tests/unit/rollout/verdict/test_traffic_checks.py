"""The checks of apply --wait that compare traffic: on given windows, and on seeded random traffic."""

import collections
import dataclasses
import math

import pytest

from bench import simulated_traffic
from bench.simulated_traffic import DEFAULT_LIMITS, Traffic, simulate_changes, simulate_models
from kvtierd.rollout.verdict.checks import Thresholds, verdict_of
from kvtierd.rollout.verdict.traffic_checks import judge_failures, judge_traffic
from kvtierd.rollout.verdict.window_traffic import WindowTraffic, sum_traffic

LIMITS = Thresholds(1800, 60, 120, 30, 0.01, 1.5, 0.1)  # the third window is the first after the warm-up


def batch(served=10, slow=0, hits=80, tokens=100):
    return WindowTraffic(served, 0, {0.1: served - slow, 1.0: served, math.inf: served}, tokens, hits)


def window_of(batches, failed=0):
    return dataclasses.replace(sum_traffic(batches), failed=failed, batches=tuple(batches))


def window(failed=0, **each_batch):
    """Returns twelve equal batches; by default 120 requests."""
    return window_of([batch(**each_batch)] * 12, failed)


def judged(before, windows, blocks_lost=False, limits=LIMITS):
    checks, final = judge_traffic(before, windows, limits, blocks_lost=blocks_lost)
    return verdict_of(checks) if final else "waits"


USUAL, SLOW, COLD, QUIET = window(), window(slow=10), window(slow=10, hits=10), window(served=2)
ONE_LONG_MISS = window_of([batch()] * 11 + [batch(hits=0, tokens=100_000)])
A_THIRD_MISSES = window_of([batch()] * 8 + [batch(hits=0)] * 4)
CASES = {
    "the same": (USUAL, [USUAL], "good"),
    "cold during the warm-up": (USUAL, [COLD, COLD], "waits"),
    "warm again": (USUAL, [COLD, USUAL], "good"),
    "never warm": (USUAL, [COLD] * 3, "bad"),
    "still warming": (USUAL, [COLD, COLD, window(slow=10, hits=40)], "unproven"),
    "warming, with a dip": (USUAL, [window(hits=hits) for hits in (5, 15, 25, 35, 45, 44)], "unproven"),
    "warm soon, but worse": (USUAL, [COLD] + [window(hits=40)] * 5, "bad"),
    "warm but slow": (USUAL, [COLD, COLD, SLOW], "bad"),
    "slow tail": (window(served=20), [window(served=20, slow=4)] * 3, "bad"),
    "too few for a tail": (USUAL, [window(slow=2)], "good"),
    "one slow burst": (USUAL, [window_of([batch()] * 11 + [batch(200, slow=200)])], "good"),
    "only bursts": (USUAL, [window_of([batch(60, slow=60)] * 2)] * 3, "unproven"),
    "hit rate within its limit": (USUAL, [window(hits=71)], "good"),
    "hit rate below its limit": (USUAL, [window(hits=69)] * 3, "bad"),
    "one long prompt misses": (USUAL, [ONE_LONG_MISS], "good"),
    "suspicious misses": (USUAL, [A_THIRD_MISSES], "waits"),
    "misses that stay only suspicious": (USUAL, [A_THIRD_MISSES] * 3, "good"),
    "cache switched off": (USUAL, [window(tokens=0, hits=0)] * 3, "bad"),
    "hit rate not reported": (USUAL, [window(tokens=None, hits=None)], "unproven"),
    "two failures": (USUAL, [window(failed=2)], "good"),
    "suspicious failures": (USUAL, [window(failed=10)], "waits"),
    "failures add up": (USUAL, [window(failed=10)] * 2, "bad"),
    "failures that stay only suspicious": (USUAL, [window(failed=4)] * 4, "good"),
    "failures have no warm-up": (USUAL, [window(failed=20)], "bad"),
    "a sure rise within the limit": (window(served=1000), [window(served=1000, failed=100)], "good"),
    "about as many failures as before": (window(failed=10), [window(failed=15)], "good"),
    "only failures": (WindowTraffic(), [WindowTraffic(failed=10)], "bad"),
    "too few failures for an outage": (WindowTraffic(), [WindowTraffic(failed=9)], "unproven"),
    "some failures without a baseline": (WindowTraffic(), [window(failed=10)], "unproven"),
    "failures not reported": (USUAL, [window(failed=None)], "unproven"),
    "idle before": (QUIET, [USUAL], "unproven"),
    "traffic may return": (USUAL, [QUIET], "waits"),
    "two quiet windows are enough": (USUAL, [QUIET] * 2, "good"),
    "one of the two is in the warm-up": (USUAL, [window(served=2, slow=2)] * 3, "waits"),
    "both are past the warm-up": (USUAL, [window(served=2, slow=2)] * 4, "bad"),
    "traffic did not return": (USUAL, [window(served=1)] * 4, "unproven"),
}


@pytest.mark.parametrize(("before", "windows", "expected"), CASES.values(), ids=CASES)
def test_traffic(before, windows, expected):
    assert judged(before, windows) == expected


@pytest.mark.parametrize(
    ("option", "after"),
    [
        ({"max_failure_increase": 0.2}, window(failed=20)),
        ({"max_ttft_ratio": 12}, SLOW),
        ({"max_hit_rate_drop": 0.5}, window(hits=40)),
    ],
)
def test_a_wider_limit_allows_a_sure_change(option, after):
    assert judged(USUAL, [after] * 3) == "bad"
    assert judged(USUAL, [after] * 3, limits=dataclasses.replace(LIMITS, **option)) == "good"


@pytest.mark.parametrize(
    ("before", "after", "result", "remark"),
    [
        (WindowTraffic(5, 0), WindowTraffic(0, 2), "unknown", "no request was served"),
        (WindowTraffic(0, 50), WindowTraffic(0, 50), "unknown", "no request was served"),
        (WindowTraffic(5, 0), WindowTraffic(3, 2), "unknown", "too few"),
        (USUAL, window(failed=2), "pass", "may be chance"),
        (WindowTraffic(5, 0), WindowTraffic(5, 0), "pass", "0 of 5 -> 0 of 5"),
    ],
)
def test_a_row_of_failures_agrees_with_its_figures(before, after, result, remark):
    check, _ = judge_failures("failed_requests", before, after, 1, LIMITS)
    assert (check.result, remark in check.detail) == (result, True)


def test_an_emptied_pool_excuses_only_what_a_low_hit_rate_explains():
    assert judged(USUAL, [COLD] * 3, blocks_lost=True) == "unproven"
    assert judged(USUAL, [SLOW] * 3, blocks_lost=True) == "bad"
    assert (
        judged(USUAL, [window_of([*SLOW.batches[1:], batch(slow=10, hits=0)])] * 3, blocks_lost=True) == "bad"
    )


def test_models_share_the_chance_of_a_false_alarm():
    def result(peers):
        return judge_failures("failed_requests", USUAL, window(failed=13), 1, LIMITS, peers=peers)[0].result

    assert (result(1), result(8)) == ("fail", "pass")
    few_batches = window_of([batch()] * 6)
    slow = [window_of([batch(slow=10)] * 6)] * 3
    verdicts = [
        verdict_of(judge_traffic(few_batches, slow, LIMITS, blocks_lost=False, peers=n)[0]) for n in (1, 8)
    ]
    assert verdicts == ["bad", "unproven"]


def count_verdicts(before, count, limits=DEFAULT_LIMITS, **change):
    outcomes = simulate_changes(before, dataclasses.replace(before, **change), count, 1, limits)
    return collections.Counter(outcome.verdict for outcome in outcomes)


@pytest.mark.parametrize(
    "traffic",
    [Traffic(30, "unequal", 0.1), Traffic(300, "documents", 0.05, load=0.5)],
    ids=["quiet", "queue"],
)
def test_noise_is_neither_bad_nor_unproven(traffic):
    assert count_verdicts(traffic, 60)["good"] >= 58


@pytest.mark.parametrize(
    "change", [{"failure_rate": 0.2}, {"ttft_factor": 3}, {"hit_probability": 0}], ids=str
)
def test_harm_is_caught(change):
    assert count_verdicts(Traffic(100, failure_rate=0.01), 20, **change)["bad"] >= 18


def test_too_few_requests_and_caches_that_still_fill_are_unproven():
    assert count_verdicts(Traffic(8), 10) == {"unproven": 10}
    assert count_verdicts(Traffic(1000), 10, cache_fill_seconds=600) == {"unproven": 10}


LARGE, SMALL, IDLE = Traffic(5000, "similar"), Traffic(100, "similar"), Traffic(1e-9)


@pytest.mark.parametrize("restarted", ["engine", "pool", "gateway"])
@pytest.mark.parametrize(
    "harm", [{}, {"ttft_factor": 30}, {"failure_rate": 0.3}, {"hit_probability": 0}], ids=str
)
def test_a_large_model_does_not_hide_the_harm_to_a_small_one(restarted, harm):
    models = [(LARGE, LARGE), (SMALL, dataclasses.replace(SMALL, **harm))]
    (outcome,) = simulate_models(models, 1, 1, LIMITS, [restarted])
    failed = {check.model for check in outcome.checks if check.result == "fail"}
    assert (outcome.verdict, failed) == (("bad", {"m1"}) if harm else ("good", set()))


@pytest.mark.parametrize(
    ("other", "restarted", "expected"),
    [(SMALL, "engine", "unproven"), (SMALL, "pool", "good"), (IDLE, "pool", "unproven")],
)
def test_an_idle_model_lacks_proof_only_of_its_own_change(other, restarted, expected):
    (outcome,) = simulate_models([(other, other), (IDLE, IDLE)], 1, 1, LIMITS, [restarted])
    assert outcome.verdict == expected


@pytest.fixture
def only_the_gateway_counts_failures(monkeypatch):
    observe = simulated_traffic._Engine.observe

    def hide_engine_failures(engine, age_seconds):
        observation, gateway = observe(engine, age_seconds)
        return observation.model_copy(update={"failed_requests": 0}), gateway

    monkeypatch.setattr(simulated_traffic._Engine, "observe", hide_engine_failures)


@pytest.mark.usefixtures("only_the_gateway_counts_failures")
def test_a_gateway_that_fails_only_a_small_model_is_bad():
    (outcome,) = simulate_models([(LARGE, LARGE), (SMALL, Traffic(100, "similar", 0.3))], 1, 1)
    assert [(c.name, c.model) for c in outcome.checks if c.result == "fail"] == [("gateway_failures", "m1")]


@pytest.mark.usefixtures("only_the_gateway_counts_failures")
def test_a_gateways_suspicious_failures_get_further_windows():
    outcomes = simulate_changes(Traffic(200, "similar"), Traffic(200, "similar", 0.05), 20, 1)
    caught = [outcome for outcome in outcomes if outcome.verdict == "bad"]
    assert {c.name for outcome in caught for c in outcome.checks if c.result == "fail"} == {
        "gateway_failures"
    }
    assert sum(outcome.seconds > 60 for outcome in caught) >= 5


def test_slow_scrapes_do_not_prolong_a_window_by_more_than_two_of_them(monkeypatch):
    scrape = simulated_traffic._Node.scrape

    async def scrape_slowly(node):
        await node.sleep(10)
        return await scrape(node)

    monkeypatch.setattr(simulated_traffic._Node, "scrape", scrape_slowly)
    (outcome,) = simulate_changes(Traffic(1000, "similar"), Traffic(1000, "similar"), 1, 1)
    assert outcome.verdict == "good"
    assert outcome.seconds <= 10 + 60 + 2 * 10  # the first scrape comes before the window
