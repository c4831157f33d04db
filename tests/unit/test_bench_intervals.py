"""The confidence intervals that give the benchmarks' verdicts."""

import math
import random

import pytest

from bench.intervals import Estimate, mean_of, ratio_of


@pytest.mark.slow
@pytest.mark.parametrize(("count", "trim"), [(3, 0.0), (12, 0.0), (40, 0.1)])
def test_an_interval_has_the_true_value_in_95_of_100_runs(count, trim):
    noise = random.Random(1)
    estimates = [mean_of([noise.gauss(5, 2) for _ in range(count)], trim=trim) for _ in range(1500)]
    assert 0.93 < sum(each.low <= 5 <= each.high for each in estimates) / len(estimates) < 0.97


def test_a_ratio_is_of_pairs_and_trimming_drops_an_outlier():
    pairs = [(1.01 * seconds, seconds) for seconds in range(1, 10)] + [(50.0, 1.0)]
    assert ratio_of(pairs, trim=0.1) == pytest.approx((1.01, 1.01, 1.01))
    assert ratio_of(pairs).value > 1.4


def test_a_verdict_needs_the_whole_interval():
    estimate = Estimate(1.0, 0.98, 1.03)
    assert [estimate.at_most(limit) for limit in (1.03, 1.02, 0.97)] == [True, None, False]
    assert [estimate.at_least(limit) for limit in (0.98, 0.99, 1.04)] == [True, None, False]
    assert mean_of([1.0]) == (1.0, -math.inf, math.inf)
