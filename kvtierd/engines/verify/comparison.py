"""Decides whether cached answers are right, by their log-probabilities. Pure.

Nobody knows how an NPU rounds, so no distance is wrong in itself. One counts only if it is far above the *noise*, which
is the distance between answers that went the same way, and not negligible beside the distance to another prompt's
answer. It must also show with most of several prompts. docs/design/hit-proof.md gives the reasons for the numbers.
"""

from __future__ import annotations

import dataclasses
import enum
import itertools
import json
import math
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

CANDIDATES: Final = 5
PROMPTS_TO_CONVICT: Final = 3
MAX_PROMPTS: Final = 5
NOISE_FACTOR: Final = 4.0
MIN_DISTANCE: Final = 0.05
# Shares of the other prompt's distance. Two hits of one length compute the same tokens, and so round alike.
SAME_WORK_SHARE: Final = 0.05
OTHER_WORK_SHARE: Final = 0.15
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


@dataclasses.dataclass(frozen=True, slots=True)
class PromptSample:
    """The answers to one prompt.

    Attributes:
        other: The computed answer to another prompt.
        repeats: Answers that went the same way, for the noise.
        is_same_work: The hits from L1 and from the pool had the same length.
    """

    computed: Generated
    other: Generated
    repeats: tuple[Generated, ...]
    from_l1: tuple[Generated, ...] = ()
    from_pool: tuple[Generated, ...] = ()
    is_same_work: bool = False


class HitOutcome(enum.Enum):
    """What the samples show. If L1 is wrong, so is what the engine saves."""

    RIGHT = enum.auto()
    NEEDS_ANOTHER_PROMPT = enum.auto()
    POOL_IS_WRONG = enum.auto()
    L1_IS_WRONG = enum.auto()
    UNDECIDED = enum.auto()


class Judgement(NamedTuple):
    """``evidence`` is a clause with the distances."""

    outcome: HitOutcome
    evidence: str


def read_answer(body: bytes, text: str) -> Generated:
    """Returns the answer in a completion of the OpenAI API. One without log-probabilities has only its text."""
    try:
        logprobs = json.loads(body)["choices"][0]["logprobs"]
        pairs = list(zip(logprobs["tokens"], logprobs["top_logprobs"], strict=True))
        values = [value for _, candidates in pairs for value in candidates.values()]
    except (ValueError, LookupError, TypeError, AttributeError):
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


def _excess(logprobs: Mapping[str, float], others: Mapping[str, float]) -> float:
    """Returns by how much a candidate is likelier than in ``others``. One that is not there is at most as its last."""
    lowest = min(others.values())
    return max(value - others.get(token, lowest) for token, value in logprobs.items())


def judge(samples: Sequence[PromptSample]) -> Judgement:
    """Returns what these samples show. Call it again with one more prompt while it asks for that."""
    pairs = (pair for sample in samples for pair in itertools.combinations(sample.repeats, 2))
    noise = max(itertools.starmap(distance, pairs), default=0.0)
    other = max(distance(sample.computed, sample.other) for sample in samples)
    scale = f"the noise is {noise:.2f}, and another prompt's answer differs by {other:.2f}"
    least_limit = max(MIN_DISTANCE, NOISE_FACTOR * noise)

    def exceeds(value: float, *, is_same_work: bool = False) -> bool:
        share = SAME_WORK_SHARE if is_same_work else OTHER_WORK_SHARE
        return value > max(least_limit, share * other)

    of_l1 = [_l1_distance(sample) for sample in samples]
    of_pool = [_pool_distance(sample) for sample in samples]
    is_l1_off = [exceeds(value) for value in of_l1]
    is_pool_off = [
        exceeds(value, is_same_work=sample.is_same_work)
        for value, sample in zip(of_pool, samples, strict=True)
    ]
    if sum(is_l1_off) >= PROMPTS_TO_CONVICT:
        evidence = f"hits from L1 differ from the computed answers by {_list_distances(of_l1)}; {scale}"
        return Judgement(HitOutcome.L1_IS_WRONG, evidence)
    if sum(is_pool_off) >= PROMPTS_TO_CONVICT:
        evidence = f"hits from the pool differ from the right answers by {_list_distances(of_pool)}; {scale}"
        return Judgement(HitOutcome.POOL_IS_WRONG, evidence)
    worst = list(map(max, of_l1, of_pool))
    is_any_off = any(is_l1_off + is_pool_off)
    has_all_prompts = len(samples) >= (MAX_PROMPTS if is_any_off else PROMPTS_TO_CONVICT)
    would_see_wrong_blocks = other > least_limit
    # Between the noise and the limit, one prompt may be a wrong hit that happens to change little.
    is_within_noise = max(worst) <= least_limit
    if would_see_wrong_blocks and not is_any_off and (is_within_noise or has_all_prompts):
        return Judgement(HitOutcome.RIGHT, f"hits differ by at most {max(worst):.2f}; {scale}")
    if not has_all_prompts:
        return Judgement(HitOutcome.NEEDS_ANOTHER_PROMPT, "")
    return Judgement(HitOutcome.UNDECIDED, f"hits differ by {_list_distances(worst)}; {scale}")


def _l1_distance(sample: PromptSample) -> float:
    return min((distance(answer, sample.computed) for answer in sample.from_l1), default=0.0)


def _pool_distance(sample: PromptSample) -> float:
    """Returns how far the worst hit from the pool is from the nearest answer that did not come from there."""
    references = (sample.computed, *sample.from_l1)
    distances = (min(distance(answer, each) for each in references) for answer in sample.from_pool)
    return max(distances, default=0.0)


def _list_distances(distances: Sequence[float]) -> str:
    return ", ".join("an error" if math.isinf(value) else f"{value:.2f}" for value in distances)
