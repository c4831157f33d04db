"""The exact tests, beside a count of all cases."""

import itertools
import statistics

import pytest

from kvtierd.rollout.verdict.traffic_checks import fisher_p_value, lowest_rank_sum_p_value, rank_sum_p_value


@pytest.mark.parametrize("counts", [(0, 6, 4, 7), (2, 5, 5, 6), (3, 4, 1, 8), (0, 0, 3, 5), (4, 6, 3, 3)])
def test_fisher(counts):
    failed_before, total_before, failed_after, total_after = counts
    cases = itertools.combinations(range(total_before + total_after), failed_before + failed_after)
    expected = statistics.fmean(sum(i < total_before for i in failed) <= failed_before for failed in cases)
    assert fisher_p_value(*counts) == pytest.approx(expected)


def test_fisher_takes_an_hour_of_heavy_traffic():
    assert fisher_p_value(18_000, 180_000, 18_000, 180_000) == pytest.approx(0.5, abs=0.01)
    assert fisher_p_value(18_000, 180_000, 36_000, 180_000) < 1e-100


@pytest.mark.parametrize(
    ("low", "high"),
    [([1, 2, 5], [3, 4, 6, 7]), ([0, 0, 1, 1], [0, 1, 1, 1, 9]), ([5, 6], [1, 2]), ([1, 1], [1]), ([], [1])],
)
def test_rank_sum(low, high):
    values = low + high

    def wins(chosen):
        return sum((own > other) + (own == other) / 2 for own in chosen for other in values)

    expected = statistics.fmean(
        wins(chosen) <= wins(low) for chosen in itertools.combinations(values, len(low))
    )
    assert rank_sum_p_value(low, high) == pytest.approx(expected)


def test_separate_samples_have_the_lowest_p_value():
    assert rank_sum_p_value(range(12), range(12, 16)) == lowest_rank_sum_p_value(12, 4) == 1 / 1820
