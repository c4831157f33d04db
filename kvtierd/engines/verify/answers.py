"""Reads an engine's answer, and measures how far two answers are apart. Pure."""

import dataclasses
import itertools
import json
import math
from collections.abc import Mapping
from typing import Final, NamedTuple

CANDIDATES: Final = 5
_LOWEST_LOGPROB: Final = -30.0  # engines write an impossible token's as they like


class TokenChoice(NamedTuple):
    """A generated token, and the log-probabilities of the best candidates for its place."""

    token: str
    logprobs: Mapping[str, float]


@dataclasses.dataclass(frozen=True, slots=True)
class Generated:
    """What an engine has generated. ``is_broken``: it has given an error or no numbers instead, as NaN makes it do."""

    text: str
    positions: tuple[TokenChoice, ...] = ()
    is_broken: bool = False


def read_answer(body: bytes, text: str) -> Generated:
    """Returns the answer in a completion of the OpenAI API. One without log-probabilities has only its text."""
    try:
        logprobs = json.loads(body)["choices"][0]["logprobs"]
        pairs = list(zip(logprobs["tokens"], logprobs["top_logprobs"], strict=True))
        values = [value for _, candidates in pairs for value in candidates.values()]
    except ValueError, LookupError, TypeError, AttributeError:
        return Generated(text)
    if not all(isinstance(value, int | float) and not math.isnan(value) for value in values):
        return Generated(text, is_broken=True)
    positions = (
        TokenChoice(str(token), {name: max(value, _LOWEST_LOGPROB) for name, value in candidates.items()})
        for token, candidates in pairs
        if candidates
    )
    return Generated(text, tuple(positions))


def distance(first: Generated, second: Generated) -> float:
    """Returns the largest difference of a log-probability, up to the first place at which the tokens differ.

    Later tokens follow other texts, so a near tie costs nothing. Without log-probabilities, texts that part at their
    n-th character have the distance 1/n.
    """
    if first.is_broken or second.is_broken:
        return 0.0 if first.is_broken == second.is_broken else math.inf
    if not (first.positions and second.positions):
        characters = enumerate(itertools.zip_longest(first.text, second.text), start=1)
        return next((1 / number for number, (one, other) in characters if one != other), 0.0)
    largest = 0.0
    for one, other in zip(first.positions, second.positions, strict=False):
        largest = max(largest, _excess(one.logprobs, other.logprobs), _excess(other.logprobs, one.logprobs))
        if one.token != other.token:
            break
    return largest


def first_token_distance(first: Generated, second: Generated) -> float:
    """Returns the distance of the first tokens; 0 without log-probabilities."""
    return distance(Generated("", first.positions[:1]), Generated("", second.positions[:1]))


def _excess(logprobs: Mapping[str, float], others: Mapping[str, float]) -> float:
    """Returns by how much a candidate is likelier than in ``others``. One that is not there is at most as its last."""
    lowest = min(others.values())
    return max(value - others.get(token, lowest) for token, value in logprobs.items())
