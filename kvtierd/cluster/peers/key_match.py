"""Tells whether two nodes have the same secret, and nothing else about it. Pure: the caller draws the exponent.

A digest would not do, however salted or keyed: a peer that can compare it with its own can also compare it with guesses.
This is SPEKE (IEEE 1363.2), a Diffie-Hellman exchange whose generator is a hash of the secret. A recorded exchange
confirms no guess, and a peer that takes part tests one guess with each offer that is answered.
"""

from __future__ import annotations

import hashlib
from typing import Final, NamedTuple

from kvtierd.cluster.peers.facts import KeyFacts

# The safe prime of the group ffdhe2048 in RFC 7919.
PRIME: Final = int(
    "FFFFFFFFFFFFFFFFADF85458A2BB4A9AAFDC5620273D3CF1D8B9C583CE2D3695"
    "A9E13641146433FBCC939DCE249B3EF97D2FE363630C75D8F681B202AEC4617A"
    "D3DF1ED5D5FD65612433F51F5F066ED0856365553DED1AF3B557135E7F57C935"
    "984F0C70E0E68B77E2A689DAF3EFE8721DF158A136ADE73530ACCA4F483A797A"
    "BC0AB182B324FB61D108A94BB2C8E3FBB96ADAB760D7F4681D4F42A3DE394DF4"
    "AE56EDE76372BB190B07A7C8EE0A6D709E02FCE1CDF7E2ECC03404CD28342F61"
    "9172FE9CE98583FF8E4F1232EEF28183C3FE3B1B4C6FAD733BB5FCBC2EC22005"
    "C58EF1837D1683B2C6F34A26C1B2EFFA886B423861285C97FFFFFFFFFFFFFFFF",
    16,
)
OFFER_BYTES: Final = 256
EXPONENT_BITS: Final = 256
TAG_BYTES: Final = 16
ANSWER_AGAIN_SECONDS: Final = 10.0  # limits the guesses of each peer
MAX_ANSWERS_AT_ONCE: Final = 8  # each takes some milliseconds


class _Exchange(NamedTuple):
    """A peer's offer, the answer to it, and the answer that the peer gives if its secret is the same."""

    offer: bytes
    own_answer: bytes
    expected_answer: bytes
    at_seconds: float


class KeyMatch:
    """One node's side of the exchanges with all its peers, for one secret.

    Args:
        exponent: A random number of ``EXPONENT_BITS``. It must not leave this object.
    """

    def __init__(self, node: str, secret: str, exponent: int) -> None:
        self.secret = secret
        self._node = node
        # An even exponent keeps every result among the squares, so a crafted offer learns no bit of it.
        self._exponent = 2 * exponent
        generator = hashlib.shake_256(f"kvtierd gateway keys {secret}".encode()).digest(2 * OFFER_BYTES)
        self.offer = self._raise(generator)
        self._exchanges: dict[str, _Exchange] = {}

    def answer_offers(self, offers: dict[str, bytes], now_seconds: float) -> list[str]:
        """Takes the peers' offers by name, and returns the peers for which there is a new answer."""
        due = [peer for peer, offer in offers.items() if self._is_due(peer, offer, now_seconds)]
        due = due[:MAX_ANSWERS_AT_ONCE]
        for peer in due:
            self._exchanges[peer] = self._make_exchange(peer, offers[peer], now_seconds)
        return due

    def answers(self) -> dict[str, bytes]:
        return {peer: exchange.own_answer for peer, exchange in self._exchanges.items()}

    def is_same(self, peer: str, theirs: KeyFacts) -> bool | None:
        """Returns whether the peer has the same secret; ``None`` until each has answered the other's present offer."""
        exchange = self._exchanges.get(peer)
        answer = theirs.answers.get(self._node, b"")
        if exchange is None or answer[:TAG_BYTES] != exchange.expected_answer[:TAG_BYTES]:
            return None
        return answer == exchange.expected_answer

    def _make_exchange(self, peer: str, offer: bytes, now_seconds: float) -> _Exchange:
        """Returns both answers. Each is a tag of the two offers, and one of the shared value."""
        shared = self._raise(offer)
        # With the sender's name in the tag, a peer gains nothing by sending this node's own answer back.
        own_answer = _tag(self.offer, offer) + _tag(self._node.encode(), shared)
        expected_answer = _tag(offer, self.offer) + _tag(peer.encode(), shared)
        return _Exchange(offer, own_answer, expected_answer, now_seconds)

    def _is_due(self, peer: str, offer: bytes, now_seconds: float) -> bool:
        # The powers of 0, 1 and -1 are known without the exponent.
        if not 1 < int.from_bytes(offer) < PRIME - 1:
            return False
        last = self._exchanges.get(peer)
        return last is None or (last.offer != offer and now_seconds - last.at_seconds >= ANSWER_AGAIN_SECONDS)

    def _raise(self, base: bytes) -> bytes:
        return pow(int.from_bytes(base), self._exponent, PRIME).to_bytes(OFFER_BYTES)


def _tag(first: bytes, second: bytes) -> bytes:
    return hashlib.sha256(first + second).digest()[:TAG_BYTES]
