import json
import math
import random

import pytest

from kvtierd.engines.verify.comparison import (
    Comparison,
    ProbeAnswer,
    PromptSample,
    TokenChoice,
    distance,
    judge,
    read_answer,
)

BEST = {"a": -0.2, "b": -2.0, "c": -3.0, "d": -4.0, "e": -5.0}


def answer(logprobs=BEST, *, shift=0.0):
    shifted = {token: value + shift for token, value in logprobs.items()}
    token = max(shifted, key=shifted.get)
    return ProbeAnswer(token, (TokenChoice(token, shifted),))


RIGHT = answer()
OTHER = answer({token.upper(): value for token, value in BEST.items()})
GARBAGE = answer({"!": -0.1, "a": -9.0})


def sample(*, l1=RIGHT, pool=RIGHT, other=OTHER, is_same_work=True):
    return PromptSample(RIGHT, other, (l1, l1), (l1,), (pool,), is_same_work)


def final_outcome(make_sample):
    samples = [make_sample()]
    while (outcome := judge(samples).outcome) is Comparison.NEEDS_ANOTHER_PROMPT:
        samples.append(make_sample())
    return outcome


@pytest.mark.parametrize(
    ("one", "expected"),
    [
        (sample(), Comparison.RIGHT),
        (
            sample(l1=answer(shift=-0.5), pool=answer(shift=-0.5)),
            Comparison.RIGHT,
        ),  # a cache rounds otherwise
        (sample(l1=answer(shift=-0.5)), Comparison.RIGHT),
        (sample(pool=answer(shift=-0.6)), Comparison.POOL_IS_WRONG),  # although the text is the same
        (sample(pool=answer(shift=-0.6), is_same_work=False), Comparison.RIGHT),
        (sample(pool=GARBAGE), Comparison.POOL_IS_WRONG),
        (sample(pool=ProbeAnswer("HTTP 500", is_broken=True)), Comparison.POOL_IS_WRONG),
        (sample(l1=GARBAGE, pool=GARBAGE), Comparison.L1_IS_WRONG),
        (sample(other=RIGHT), Comparison.UNDECIDED),  # it would answer so with any blocks
    ],
)
def test_outcomes(one, expected):
    assert final_outcome(lambda: one) is expected


def test_a_right_engine_needs_one_prompt_and_one_outlier_convicts_nobody():
    assert judge([sample()]).outcome is Comparison.RIGHT
    assert judge([sample(pool=GARBAGE), sample(pool=GARBAGE), sample()]).outcome is Comparison.UNDECIDED


def test_a_near_tie_costs_nothing_although_the_texts_part():
    first = ProbeAnswer(
        "ax", (TokenChoice("a", {"a": -0.900, "b": -0.902}), TokenChoice("x", {"x": -0.1, "y": -7.0}))
    )
    second = ProbeAnswer(
        "bz", (TokenChoice("b", {"b": -0.898, "a": -0.900}), TokenChoice("z", {"z": -0.1, "y": -2.0}))
    )
    assert distance(first, second) == pytest.approx(0.004)


def test_without_log_probabilities_texts_are_the_farther_the_earlier_they_part():
    assert [distance(ProbeAnswer("abcd"), ProbeAnswer(text)) for text in ("abcd", "abcx", "xbcd")] == [
        0,
        0.25,
        1,
    ]


@pytest.mark.parametrize("is_one_offset", [False, True])
def test_noise_convicts_no_right_engine_and_hides_no_garbage(is_one_offset):
    dice = random.Random(1)

    def noisy(source):
        offset = dice.uniform(-0.3, 0.3)
        logprobs = source.positions[0].logprobs
        return answer(
            {t: v + (offset if is_one_offset else dice.uniform(-0.3, 0.3)) for t, v in logprobs.items()}
        )

    def make_sample(pool):
        from_l1 = tuple(noisy(RIGHT) for _ in range(3))
        return PromptSample(noisy(RIGHT), noisy(OTHER), from_l1, from_l1, (noisy(pool),), is_same_work=True)

    assert {final_outcome(lambda: make_sample(RIGHT)) for _ in range(2000)} <= {
        Comparison.RIGHT,
        Comparison.UNDECIDED,
    }
    assert {final_outcome(lambda: make_sample(GARBAGE)) for _ in range(100)} == {Comparison.POOL_IS_WRONG}


def completion(logprobs):
    return json.dumps({"choices": [{"logprobs": logprobs}]}).encode()


@pytest.mark.parametrize(
    ("logprobs", "expected"),
    [
        (
            {"tokens": ["a"], "top_logprobs": [{"a": -1, "b": -9999.0}]},
            ProbeAnswer("t", (TokenChoice("a", {"a": -1, "b": -30}),)),
        ),
        ({"tokens": ["a"], "top_logprobs": [{"a": math.nan}]}, ProbeAnswer("t", is_broken=True)),
        ({"tokens": ["a"], "top_logprobs": [{"a": None}]}, ProbeAnswer("t", is_broken=True)),
        ({"tokens": ["a"], "top_logprobs": [None]}, ProbeAnswer("t")),
        (None, ProbeAnswer("t")),
    ],
)
def test_reading(logprobs, expected):
    assert read_answer(completion(logprobs), "t") == expected
