"""When a share of accepted draft tokens is a problem, and when it is none."""

import pytest

from kvtierd.engines.drafts import DraftWatch
from kvtierd.engines.scraper import TimedObservation
from kvtierd.plan.engine import EngineObservation
from tests.support.mentions import InOrder, Mentions

ENGINE = "kvtier-engine-e"


class DraftingEngine:
    """Is scraped every five seconds. It reports two counters like vLLM, or a counter and a gauge like SGLang."""

    def __init__(self, *, has_gauge):
        self.has_gauge = has_gauge
        self.instance = "1"
        self.now_seconds = 0.0
        self.drafted, self.accepted = {}, {}
        self.restart_daemon()

    def restart_daemon(self):
        self.watch = DraftWatch(lambda _: self.instance)

    def run(self, seconds, *shares, tokens_per_second=1000):
        """Drafts with one share for each rank, and returns all problems that were seen meanwhile."""
        seen = []
        gauges = {str(rank): share for rank, share in enumerate(shares)}
        for _ in range(seconds // 5):
            self.now_seconds += 5
            for rank, share in gauges.items():
                self.drafted[rank] = self.drafted.get(rank, 0) + 5 * tokens_per_second
                self.accepted[rank] = self.accepted.get(rank, 0) + round(5 * tokens_per_second * share)
            figures = (
                {"accepted_draft_shares": gauges}
                if self.has_gauge
                else {"accepted_draft_tokens": self.accepted}
            )
            observation = EngineObservation(draft_tokens=self.drafted, **figures)
            self.watch.run_round()
            self.watch.record_sample(ENGINE, TimedObservation(observation, self.now_seconds, self.instance))
            seen += self.problems
        return seen

    @property
    def problems(self):
        return list(self.watch.problems())

    @property
    def share(self):
        return self.watch.share_of(ENGINE, self.instance)


@pytest.fixture(params=[False, True], ids=["counters", "gauge"])
def engine(request):
    return DraftingEngine(has_gauge=request.param)


def test_a_collapse_is_a_problem_until_the_share_recovers(engine):
    assert engine.share is None
    assert not engine.run(300, 0.8)
    assert engine.share == pytest.approx(0.8)
    engine.run(100, 0.0)
    (problem,) = engine.problems
    assert (problem.code, problem.unit) == ("engine.drafts-rejected", ENGINE)
    assert problem.text == InOrder(
        ENGINE, "0% of its draft tokens, down from 80%", "kvtierctl restart engine-e"
    )
    assert engine.share == 0
    engine.run(7200, 0.0)
    assert [each.message for each in engine.problems] == [Mentions("down from 80%")]
    engine.run(100, 0.42)
    assert engine.problems, "just above the limit is no recovery"
    engine.run(50, 0.7)
    assert not engine.problems


@pytest.mark.parametrize(
    "phases",
    [
        pytest.param([(3600, 0.0)], id="never accepted"),
        pytest.param([(3600, 0.15)], id="steady and low"),
        pytest.param([(600, 0.06), (600, 0.01)], id="too low to be missed"),
        pytest.param([(600, 0.8), (600, 0.45)], id="harder prompts"),
        pytest.param([(600, 0.8), (40, 0.0)] * 5, id="short dips"),
        pytest.param([(1200, 0.3), (200, 1.0), (1200, 0.3)], id="a burst of easy prompts"),
    ],
)
def test_healthy_engines_have_no_problem(engine, phases):
    assert not [problem for seconds, share in phases for problem in engine.run(seconds, share)]


def test_a_slow_fall_does_not_lower_the_reference(engine):
    for percent in range(80, 30, -1):
        engine.run(300, percent / 100)
    assert [problem.message for problem in engine.problems] == [Mentions("31%", "down from 80%")]


def test_a_few_drafts_decide_nothing(engine):
    engine.run(300, 0.8)
    assert not engine.run(3600, 0.0, tokens_per_second=1)


def test_a_few_early_drafts_are_no_reference(engine):
    engine.run(400, 1.0, tokens_per_second=10)
    assert not engine.run(600, 0.3)


def test_an_idle_engine_keeps_its_verdict_whatever_its_gauge_says(engine):
    engine.run(300, 0.8)
    assert not engine.run(3600, 0.0, tokens_per_second=0)
    engine.run(100, 0.0)
    engine.run(3600, 0.8, tokens_per_second=0)
    assert engine.problems


def test_one_rank_is_found_among_healthy_ones(engine):
    engine.run(300, 0.8, 0.8, 0.8, 0.8)
    engine.run(100, 0.8, 0.8, 0.0, 0.8)
    assert [problem.message for problem in engine.problems] == [Mentions("0% of its draft tokens on rank 2,")]
    assert engine.share == pytest.approx(0.6)


def test_a_new_run_has_its_own_reference(engine):
    engine.run(300, 0.8)
    assert engine.run(100, 0.1)
    engine.instance, engine.drafted, engine.accepted = "2", {}, {}
    assert not engine.run(600, 0.1)


def test_counters_that_begin_again_are_no_fall(engine):
    engine.run(300, 0.8)
    engine.drafted, engine.accepted = {}, {}
    assert not engine.run(300, 0.8)
    assert engine.share == pytest.approx(0.8)


def test_a_new_daemon_takes_the_reference_from_the_counters():
    engine = DraftingEngine(has_gauge=False)
    engine.run(900, 0.8)
    engine.run(100, 0.0)
    engine.restart_daemon()
    engine.run(100, 0.0)
    assert [problem.message for problem in engine.problems] == [Mentions("down from 72%")]
