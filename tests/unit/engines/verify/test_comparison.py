import json
import math
import random

import pytest

from kvtierd.engines.verify.comparison import (
    Generated,
    HitOutcome,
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
    return Generated(token, (TokenChoice(token, shifted),))


RIGHT = answer()
OTHER = answer({token.upper(): value for token, value in BEST.items()})
GARBAGE = answer({"!": -0.1, "a": -9.0})


def sample(*, l1=RIGHT, pool=RIGHT, other=OTHER, is_same_work=True):
    return PromptSample(RIGHT, other, (l1, l1), (l1,), (pool,), is_same_work)


def final_outcome(make_sample):
    samples = [make_sample()]
    while (outcome := judge(samples).outcome) is HitOutcome.NEEDS_ANOTHER_PROMPT:
        samples.append(make_sample())
    return outcome


@pytest.mark.parametrize(
    ("one", "expected"),
    [
        (sample(), HitOutcome.RIGHT),
        (
            sample(l1=answer(shift=-0.5), pool=answer(shift=-0.5)),
            HitOutcome.RIGHT,
        ),  # a cache rounds otherwise
        (sample(l1=answer(shift=-0.5)), HitOutcome.RIGHT),
        (sample(pool=answer(shift=-0.6)), HitOutcome.POOL_IS_WRONG),  # although the text is the same
        (sample(pool=answer(shift=-0.6), is_same_work=False), HitOutcome.RIGHT),
        (sample(pool=GARBAGE), HitOutcome.POOL_IS_WRONG),
        (sample(pool=Generated("HTTP 500", is_broken=True)), HitOutcome.POOL_IS_WRONG),
        (sample(l1=GARBAGE, pool=GARBAGE), HitOutcome.L1_IS_WRONG),
        (sample(other=RIGHT), HitOutcome.UNDECIDED),  # it would answer so with any blocks
    ],
)
def test_outcomes(one, expected):
    assert final_outcome(lambda: one) is expected


@pytest.mark.parametrize(
    ("hits", "expected"),
    [
        ("r", HitOutcome.RIGHT),
        ("sss", HitOutcome.RIGHT),
        ("www", HitOutcome.POOL_IS_WRONG),
        ("wwrw", HitOutcome.POOL_IS_WRONG),
        ("swwrw", HitOutcome.POOL_IS_WRONG),
        ("wrrrr", HitOutcome.UNDECIDED),
        ("wwrrr", HitOutcome.UNDECIDED),
    ],
)
def test_so_many_prompts_decide(hits, expected):
    """Each letter is a prompt's hit: right, slightly off, or wrong."""
    answers = {"r": RIGHT, "s": answer(shift=-0.1), "w": GARBAGE}
    samples = [sample(pool=answers[letter]) for letter in hits]
    outcomes = [judge(samples[: count + 1]).outcome for count in range(len(samples))]
    assert outcomes == [HitOutcome.NEEDS_ANOTHER_PROMPT] * (len(hits) - 1) + [expected]


def test_a_near_tie_costs_nothing_although_the_texts_part():
    first = Generated(
        "ax", (TokenChoice("a", {"a": -0.900, "b": -0.902}), TokenChoice("x", {"x": -0.1, "y": -7.0}))
    )
    second = Generated(
        "bz", (TokenChoice("b", {"b": -0.898, "a": -0.900}), TokenChoice("z", {"z": -0.1, "y": -2.0}))
    )
    assert distance(first, second) == pytest.approx(0.004)


def test_without_log_probabilities_texts_are_the_farther_the_earlier_they_part():
    assert [distance(Generated("abcd"), Generated(text)) for text in ("abcd", "abcx", "xbcd")] == [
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
        HitOutcome.RIGHT,
        HitOutcome.UNDECIDED,
    }
    assert {final_outcome(lambda: make_sample(GARBAGE)) for _ in range(100)} == {HitOutcome.POOL_IS_WRONG}


def completion(logprobs):
    return json.dumps({"choices": [{"logprobs": logprobs}]}).encode()


@pytest.mark.parametrize(
    ("logprobs", "expected"),
    [
        (
            {"tokens": ["a"], "top_logprobs": [{"a": -1, "b": -9999.0}]},
            Generated("t", (TokenChoice("a", {"a": -1, "b": -30}),)),
        ),
        ({"tokens": ["a"], "top_logprobs": [{"a": math.nan}]}, Generated("t", is_broken=True)),
        ({"tokens": ["a"], "top_logprobs": [{"a": None}]}, Generated("t", is_broken=True)),
        ({"tokens": ["a"], "top_logprobs": [None]}, Generated("t")),
        (None, Generated("t")),
    ],
)
def test_reading(logprobs, expected):
    assert read_answer(completion(logprobs), "t") == expected
