"""Decides whether cached answers are right, by their log-probabilities. Pure.

Nobody knows how an NPU rounds, so no distance is wrong in itself. A hit is *off* if it is far beyond what the engine's
right answers differ by, and it takes off hits of several new prompts to convict. docs/design/hit-proof.md gives the
reasons for the numbers.
"""

import dataclasses
import enum
import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from kvtierd.engines.verify.answers import Generated, distance, first_token_distance

OFF_HITS_TO_CONVICT: Final = 5
OFF_HITS_TO_BLAME_L1: Final = 2
MAX_ROUNDS: Final = 8
NOISE_FACTOR: Final = 3.0
MIN_DISTANCE: Final = 0.02
UNMEASURED_ROUNDING_SHARE: Final = 0.15  # of the distance to another prompt's answer
_MAX_QUOTED_CHARS: Final = 40


class Hit(NamedTuple):
    """An answer, and how many of its prompt's tokens were cached. ``is_cut``: the rest was computed in short chunks."""

    answer: Generated
    tokens: int
    is_cut: bool = False


@dataclasses.dataclass(eq=False, slots=True)
class PromptSample:
    """The answers to one prompt.

    Attributes:
        computed: Without any cache, each in other chunks.
        controls: Without the pool, from before its hits: from L1, or computed where that has missed.
        repeats: Like the controls, but later, when L1 may hold what the pool has given. They show only the noise.
        decoded: An answer in one request, where each token in ``computed`` is the first of a request of its own.
    """

    prompt: str
    computed: list[Generated] = dataclasses.field(default_factory=list)
    controls: list[Hit] = dataclasses.field(default_factory=list)
    from_pool: list[Hit] = dataclasses.field(default_factory=list)
    repeats: list[Hit] = dataclasses.field(default_factory=list)
    decoded: Generated | None = None

    @property
    def right_answers(self) -> list[Generated]:
        """Those that owe nothing to the pool."""
        return [*self.computed, *(hit.answer for hit in self.controls)]


Round = Sequence[PromptSample]
"""Samples whose blocks no other round has. Only one of its hits counts as off, since they may share a cause."""


class Scale(NamedTuple):
    """What the engine's right answers differ by.

    Attributes:
        noise: Between answers that went the same way.
        rounding: Between answers that were computed in different chunks; 0 if that is not known.
        other: Between the answers to different prompts.
    """

    noise: float
    rounding: float
    other: float

    @property
    def noise_limit(self) -> float:
        """For a hit of the same length as a control: both compute the same tokens, and so round alike."""
        return max(MIN_DISTANCE, NOISE_FACTOR * self.noise)

    @property
    def measured_limit(self) -> float:
        return max(self.noise_limit, NOISE_FACTOR * self.rounding)

    @property
    def wide_limit(self) -> float:
        """Allows for rounding that has not been measured."""
        return max(self.measured_limit, UNMEASURED_ROUNDING_SHARE * self.other)

    @property
    def limit(self) -> float:
        return self.measured_limit if self.rounding else self.wide_limit


class HitOutcome(enum.Enum):
    """What the rounds show. If L1 is wrong, so is what the engine saves."""

    RIGHT = enum.auto()
    TOO_NOISY = enum.auto()
    TOO_FEW_HITS = enum.auto()
    SOME_ARE_OFF = enum.auto()
    POOL_IS_WRONG = enum.auto()
    L1_IS_WRONG = enum.auto()

    @property
    def wants_more_rounds(self) -> bool:
        return self in {HitOutcome.TOO_FEW_HITS, HitOutcome.SOME_ARE_OFF}


class Judgement(NamedTuple):
    """``evidence`` is a clause with the distances."""

    outcome: HitOutcome
    evidence: str
    off_hits: int = 0


class _Deviation(NamedTuple):
    """How far an answer is from the nearest right one."""

    distance: float
    answer: Generated
    nearest: Generated
    cached_tokens: int

    def exceeds(self, limit: float) -> bool:
        return self.distance > limit or math.isinf(self.distance)


def measure_scale(rounds: Iterable[Round]) -> Scale:
    """Returns the largest distances among the right answers of these rounds."""
    samples = list(itertools.chain(*rounds))
    groups = [hits for sample in samples for hits in (sample.controls, sample.repeats)]
    noises = [noise for hits in groups for noise in _list_noises(hits)]
    if not noises:
        # Every repetition has come from the pool, so only the closest two are taken to be right.
        noises = sorted(noise for sample in samples for noise in _list_noises(sample.from_pool))[:1]
    roundings = (distance(each.computed[0], answer) for each in samples for answer in each.computed[1:])
    firsts = [answer for sample in samples for answer in sample.right_answers[:1]]
    others = itertools.starmap(distance, itertools.pairwise(firsts))
    return Scale(max(noises, default=0.0), max(roundings, default=0.0), max(others, default=0.0))


def _list_noises(hits: Iterable[Hit]) -> Iterator[float]:
    """Yields each hit's distance to the last one of its length."""
    last_by_length: dict[int, Generated] = {}
    for hit in hits:
        if hit.tokens in last_by_length:
            yield distance(hit.answer, last_by_length[hit.tokens])
        last_by_length[hit.tokens] = hit.answer


def _deviate(hit: Hit, references: Iterable[Generated]) -> _Deviation:
    nearest = min(references, key=lambda reference: distance(hit.answer, reference))
    return _Deviation(distance(hit.answer, nearest), hit.answer, nearest, hit.tokens)


def _list_l1_deviations(sample: PromptSample) -> list[_Deviation]:
    """Returns the nearest hit's only: if others are farther, that is noise."""
    if not sample.computed:
        return []
    deviations = [_deviate(hit, sample.computed) for hit in sample.controls if hit.tokens]
    return sorted(deviations, key=lambda each: each.distance)[:1]


def _list_pool_deviations(sample: PromptSample) -> list[_Deviation]:
    return [_deviate(hit, sample.right_answers) for hit in sample.from_pool]


def _distance_to_twins(hit: Hit, sample: PromptSample) -> float:
    """Returns how far a hit is from the nearest control of its length; 0 without one.

    Only the first token counts: with drafts, the steps that follow can have other shapes.
    """
    twins = [each.answer for each in sample.controls if each.tokens == hit.tokens and not hit.is_cut]
    return min((first_token_distance(hit.answer, twin) for twin in twins), default=0.0)


def list_unexplained_lengths(sample: PromptSample, scale: Scale) -> set[int]:
    """Returns the lengths of the hits that only more rounding than has been measured could explain."""
    doubtful = [hit for hit in sample.from_pool if _distance_to_twins(hit, sample) <= scale.noise_limit]
    deviations = _list_l1_deviations(sample) + [_deviate(hit, sample.right_answers) for hit in doubtful]
    return {each.cached_tokens for each in deviations if each.distance > scale.measured_limit}


def _find_off_in_l1(sample: PromptSample, scale: Scale) -> Iterator[_Deviation]:
    yield from (each for each in _list_l1_deviations(sample) if each.exceeds(scale.limit))
    if sample.decoded is not None:
        deviation = _deviate(Hit(sample.decoded, 0), sample.computed)
        if deviation.exceeds(scale.wide_limit):  # a decoding step has kernels of its own
            yield deviation


def _find_off_in_pool(sample: PromptSample, scale: Scale) -> Iterator[_Deviation]:
    for hit, deviation in zip(sample.from_pool, _list_pool_deviations(sample), strict=True):
        from_twins = _distance_to_twins(hit, sample)
        if deviation.exceeds(scale.limit) or from_twins > scale.noise_limit:
            yield deviation._replace(distance=max(deviation.distance, from_twins))


def has_off_hit(samples: Round, scale: Scale) -> bool:
    finders = (_find_off_in_l1, _find_off_in_pool)
    return any(any(find(sample, scale)) for find in finders for sample in samples)


def count_hits(samples: Iterable[PromptSample]) -> int:
    return sum(len(sample.from_pool) for sample in samples)


def judge(rounds: Sequence[Round], wanted_hits: int) -> Judgement:
    """Returns what these rounds show. They are right only with ``wanted_hits`` from the pool."""
    scale = measure_scale(rounds)
    samples = list(itertools.chain(*rounds))
    hits = count_hits(samples)
    of_scale = f"the noise is {scale.noise:.2f}, and another prompt's answer differs by {scale.other:.2f}"
    off_in_l1: list[_Deviation] = []
    off_in_pool: list[_Deviation] = []
    for each in rounds:
        if in_l1 := [off for sample in each for off in _find_off_in_l1(sample, scale)]:
            off_in_l1.append(in_l1[0])
        elif in_pool := [off for sample in each for off in _find_off_in_pool(sample, scale)]:
            off_in_pool.append(in_pool[0])
    if off := off_in_l1 + off_in_pool:
        is_l1_blamed = len(off_in_l1) >= OFF_HITS_TO_BLAME_L1 or not off_in_pool
        what = "answers without the pool" if is_l1_blamed else f"of {hits} hits from the pool"
        evidence = f"{len(off)} {what} are off, by {_list_distances(off)}; {of_scale}{_quote_texts(off[0])}"
        if len(off) < OFF_HITS_TO_CONVICT:
            return Judgement(HitOutcome.SOME_ARE_OFF, evidence, len(off))
        return Judgement(
            HitOutcome.L1_IS_WRONG if is_l1_blamed else HitOutcome.POOL_IS_WRONG, evidence, len(off)
        )
    if hits < wanted_hits:
        return Judgement(HitOutcome.TOO_FEW_HITS, f"the pool has given only {hits} of {wanted_hits} hits")
    deviations = (
        each for sample in samples for each in _list_l1_deviations(sample) + _list_pool_deviations(sample)
    )
    worst = max((each.distance for each in deviations), default=0.0)
    would_see_wrong_blocks = scale.other > scale.measured_limit
    outcome = HitOutcome.RIGHT if would_see_wrong_blocks else HitOutcome.TOO_NOISY
    return Judgement(outcome, f"hits differ by at most {worst:.2f}; {of_scale}")


def _list_distances(deviations: Iterable[_Deviation]) -> str:
    return ", ".join(
        "an error" if math.isinf(each.distance) else f"{each.distance:.2f}" for each in deviations
    )


def _quote_texts(deviation: _Deviation) -> str:
    """Returns both texts in parentheses, or "" if they are equal."""
    computed = deviation.nearest.text
    cached = deviation.answer.text
    if computed == cached:
        return ""
    return f" (computed {computed[:_MAX_QUOTED_CHARS]!r}, cached {cached[:_MAX_QUOTED_CHARS]!r})"
