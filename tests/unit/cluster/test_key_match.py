"""Gateways learn whether their keys are the same, and nothing else."""

import secrets

import pytest

from kvtierd.cluster.peers.facts import KeyFacts, NodeFacts
from kvtierd.cluster.peers.key_match import (
    ANSWER_AGAIN_SECONDS,
    EXPONENT_BITS,
    OFFER_BYTES,
    PRIME,
    KeyMatch,
)
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire


def side(node, secret):
    return KeyMatch(node, secret, secrets.randbits(EXPONENT_BITS))


def sent(match):
    facts = NodeFacts("any", gateway_keys=KeyFacts("main", match.offer, match.answers()))
    return facts_from_wire(facts_to_wire(facts)).gateway_keys


def exchange(a, b, now_seconds=0.0):
    a.answer_offers({"b": b.offer}, now_seconds)
    b.answer_offers({"a": a.offer}, now_seconds)
    return a.is_same("b", sent(b)), b.is_same("a", sent(a))


@pytest.mark.parametrize(("other", "is_same"), [("key", True), ("other", False), ("", False)])
def test_both_sides_learn_whether_the_secrets_are_equal(other, is_same):
    assert exchange(side("a", "key"), side("b", other)) == (is_same, is_same)


def test_the_right_guess_does_not_reproduce_what_was_sent():
    """Also a wrong guess, in a finished exchange, cannot be followed by others."""
    a = side("a", "weak")
    exchange(a, side("b", "wrong"))
    assert side("a", "weak").offer != a.offer
    guess = side("b", "weak")
    guess.answer_offers({"a": a.offer}, 0.0)
    assert guess.is_same("a", sent(a)) is None


def test_a_new_offer_is_answered_only_after_a_pause_and_is_no_difference_meanwhile():
    a = side("a", "key")
    exchange(a, side("b", "old"))
    restarted = side("b", "key")
    assert exchange(a, restarted, ANSWER_AGAIN_SECONDS - 1) == (None, None)
    assert exchange(a, restarted, ANSWER_AGAIN_SECONDS) == (True, True)


@pytest.mark.parametrize("number", [0, 1, PRIME - 1, PRIME], ids=["0", "1", "p-1", "p"])
def test_an_offer_with_known_powers_gets_no_answer(number):
    a = side("a", "key")
    assert a.answer_offers({"b": number.to_bytes(OFFER_BYTES)}, 0.0) == []
    assert a.answers() == {}
