import pytest

from kvtierd.engines.verify.verdict import (
    RestoreContext,
    VerifyStep,
    is_enough_restored,
    judge_again,
    judge_cold,
    judge_restored,
    judge_warm,
    shows_l3,
)
from kvtierd.plan.engine import TierTokens


def step(l1=0, l2=None, l3=0, text="t", prompt=1000):
    return VerifyStep("cold", TierTokens(prompt=prompt, l1=l1, l2=l2, l3=l3), text, 0.1)


WARM = step(l1=960)


def code(fault):
    return None if fault is None else fault.code


@pytest.mark.parametrize(
    ("cold", "expected"),
    [
        (step(), None),
        (step(l1=100), None),  # a block at the head that every prompt shares
        (step(l1=101), "not-cold"),
        (step(l3=900), "not-cold"),
        (step(l1=50, l2=50, l3=50), "not-cold"),
        (step(l1=None, l3=None), "details-off"),
    ],
)
def test_cold(cold, expected):
    assert code(judge_cold(cold)) == expected


@pytest.mark.parametrize(
    ("warm", "expected"),
    [
        (WARM, None),
        (step(l1=960, l2=0), None),
        (step(), "no-l1-hit"),
        (step(l1=832, l3=128), None),  # with drafts
        (step(l1=460, l2=500), "l1-incomplete"),
        (step(l1=460, l3=500), "l1-incomplete"),
        (step(l1=None), "details-off"),
    ],
)
def test_warm(warm, expected):
    assert code(judge_warm(warm)) == expected


ALL_WRITTEN = RestoreContext(written_tokens=960, has_l3=True)


@pytest.mark.parametrize(
    ("restored", "stored", "expected"),
    [
        (step(l3=960), ALL_WRITTEN, None),
        (step(l3=864), ALL_WRITTEN, None),
        (step(l3=863), ALL_WRITTEN, "partly-restored"),
        (step(l3=500), RestoreContext(960, True, l2_capacity_tokens=512), "host-too-small"),
        (step(l3=500), RestoreContext(960, True, l2_capacity_tokens=5000), "partly-restored"),
        (step(l3=0), ALL_WRITTEN, "not-prefetched"),
        (step(l3=0), RestoreContext(written_tokens=0, has_l3=True), "not-persisted"),
        (step(l3=500), RestoreContext(written_tokens=500, has_l3=True), "not-persisted"),
        (step(l3=0), RestoreContext(written_tokens=None, has_l3=True), "not-restored"),
        (step(l3=0), RestoreContext(written_tokens=None, has_l3=None), "not-restored"),
        (step(l3=0), RestoreContext(has_l3=False), "no-l3"),
        (step(l3=0), RestoreContext(960, True, after_restart=True), "hash-seed"),
        (step(l3=0), RestoreContext(960, True, after_restart=True, hash_seed="random"), "hash-seed"),
        (step(l3=0), RestoreContext(960, True, after_restart=True, hash_seed="0"), "not-prefetched"),
        (step(l1=960), ALL_WRITTEN, "flush-no-effect"),
        (step(l2=960), ALL_WRITTEN, "flush-no-effect"),
        (step(l1=None, l3=None), ALL_WRITTEN, "details-off"),
    ],
)
def test_restored(restored, stored, expected):
    fault = judge_restored(WARM.tokens.l1, restored, stored)
    assert code(fault) == expected
    assert fault is None or fault.hint
    assert is_enough_restored(WARM.tokens.l1, restored) == (expected is None)


def test_again():
    assert judge_again(step(l1=900)) is None
    assert code(judge_again(step(l1=0))) == "not-in-l1-again"


@pytest.mark.parametrize(
    ("answered", "counted", "expected"), [(0, 0, False), (0, 900, True), (0, None, True), (None, None, False)]
)
def test_l3_shows_in_the_counter_or_else_in_the_answer(answered, counted, expected):
    assert shows_l3(step(l1=960, l3=answered), counted) is expected


def test_a_decode_engine_is_not_told_to_wait_longer():
    fault = judge_restored(WARM.tokens.l1, step(l3=0), RestoreContext(has_l3=True, is_decode=True))
    assert (fault.code, "verify --handover" in fault.hint) == ("not-restored", True)
