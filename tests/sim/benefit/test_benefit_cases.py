"""A selection of the scripted cases; ``make search`` and ``python -m tests.sim.benefit.run`` run them all."""

import dataclasses

import pytest

from tests.sim.benefit.engine import Traffic, benefits, between, mean_ttft_seconds
from tests.sim.benefit.run import CASES, ENGINES, outcome


@pytest.mark.parametrize(
    ("case", "engine"),
    [
        ("fast pool", "sglang-unstreamed"),
        ("slow pool", "vllm"),
        ("as fast as computing", "vllm-sync"),
        ("hits are long", "vllm"),
        ("hits are short", "vllm-sync"),
        ("hits in the rush", "sglang"),
        ("hits on a slow host", "vllm"),
        ("some loads stall", "vllm"),
        ("slow lookups", "vllm"),
        ("slow lookups, many hits", "vllm-sync"),
        ("busy, fast pool", "vllm"),
        ("busy, slow pool", "sglang"),
        ("busy, slow lookups", "sglang"),
        ("busy, hits on a slow host", "sglang"),
        ("busy, slow loads relieve", "vllm-sync"),
        ("overloaded", "sglang"),
    ],
)
def test_the_verdict_needs_no_trial(case, engine):
    assert outcome(case, engine, 0) == "right"


@pytest.mark.parametrize(
    "case", ["hits in bursts", "no like lengths", "trial, only hits", "busy, slow loads relieve"]
)
def test_the_advised_trial_decides(case):
    assert outcome(case, "vllm", 0) == "right with L3 off"


@pytest.mark.search
@pytest.mark.parametrize("case", CASES)
def test_no_verdict_is_wrong_on_a_fresh_seed(case, fresh_seed):
    outcomes = {engine: outcome(case, engine, fresh_seed) for engine in ENGINES}
    assert not any(each.startswith("WRONG") for each in outcomes.values()), outcomes


def test_slow_loads_that_shorten_the_queue_are_no_harm():
    assert not outcome("misses in the rush", "vllm", 0).startswith("WRONG")


def test_a_trial_outlasts_a_quiet_phase():
    assert not outcome("busy, hits on a slow host", "sglang-unstreamed", 2).startswith("WRONG")


def last(traffic, engine):
    return list(benefits(traffic, engine, 0))[-1]


def test_the_saving_is_what_the_same_requests_lose_without_the_pool():
    traffic = Traffic(0.1, rate=lambda at: 0.1)
    found = last(traffic, "vllm")
    without = mean_ttft_seconds(dataclasses.replace(traffic, detach_at=0), "vllm", 0)
    saved = without - mean_ttft_seconds(traffic, "vllm", 0)
    assert found.hit_saving_seconds * found.hit_share == pytest.approx(saved, rel=0.2)


def test_the_advised_minimum_length_shortens_the_ttft():
    traffic = Traffic(0.05, lambda c: 0.3, length=lambda c, hit: between(c, 300, 9000))
    followed = dataclasses.replace(traffic, min_load_tokens=last(traffic, "sglang").min_load_tokens)
    assert followed.min_load_tokens == 2048
    assert mean_ttft_seconds(followed, "sglang", 0) < 0.95 * mean_ttft_seconds(traffic, "sglang", 0)
    after = last(followed, "sglang")
    assert (after.verdict, after.min_load_tokens) == ("pays", None)
