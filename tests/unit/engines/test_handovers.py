import math

import pytest

from kvtierd.engines.handovers import FORGET_SECONDS, HandoverDetector, LateHandovers
from kvtierd.plan.engine import EngineObservation


def judge(scrapes, seconds_between=10):
    """Each word is what has happened before a scrape: s a success, f a counted failure, a an abort."""
    detector = HandoverDetector()
    past = ""
    for number, word in enumerate(scrapes.split()):
        past += word
        observation = EngineObservation(
            ttft_buckets={math.inf: past.count("s")},
            failed_handovers=past.count("f") or None,
            aborted_requests=past.count("a") or None,
        )
        detector.record_scrape(observation, number * seconds_between)
    return detector.state


@pytest.mark.parametrize(
    ("scrapes", "state"),
    [
        ("s - -", "unknown"),  # the token of the readiness check proves no handover
        ("- s", "working"),
        ("- f f f", "failing"),
        ("- s f - f - f", "failing"),
        ("- f f f s", "working"),
        ("- f f fs f f", "working"),  # another prefill engine reaches it
        ("- s ffffffff - - -", "working"),  # a prefill engine has died
        ("- s af af a f a f aaff", "working"),
        ("- saaaa f f f", "failing"),
        ("ffff - - -", "unknown"),  # before this daemon
    ],
)
def test_the_verdict(scrapes, state):
    assert judge(scrapes) == state


@pytest.mark.parametrize(("tokens_each", "state"), [(0, "failing"), (500, "working")])
def test_received_tokens_decide_where_a_failed_request_has_a_first_token_too(tokens_each, state):
    detector = HandoverDetector()
    for count in range(4):
        observation = EngineObservation(
            ttft_buckets={math.inf: count}, failed_handovers=count, handed_over_tokens=count * tokens_each
        )
        detector.record_scrape(observation, count * 10)
    assert detector.state == state


def test_failures_must_last():
    assert judge("- f f f f f", seconds_between=1) == "unknown"


def test_an_engine_that_gets_no_requests_is_given_another_chance():
    assert judge("- f f f -", seconds_between=FORGET_SECONDS) == "unknown"


def test_late_handovers_are_reported_once_a_minute_and_are_no_lasting_fault():
    detector = HandoverDetector()
    late = LateHandovers(5)  # these were before this daemon
    reported = []
    for scrape in range(9):
        count = 5 + scrape
        reported.append(late.take_unreported(count, scrape * 10))
        observation = EngineObservation(failed_handovers=count, handed_over_tokens=0)
        detector.record_scrape(observation, scrape * 10, late.count)
    assert (detector.state, reported) == ("unknown", [0, 1, 0, 0, 0, 0, 0, 6, 0])
