"""PURE: estimates a difference in TTFT from matched pairs of like length and load that are close in time."""

import collections
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from kvtierd.engines.benefit.names import BenefitVerdict

MIN_PAIRS: Final = 10
MIN_HARMLESS_PAIRS: Final = 30
"""Fewer may by chance hold none of the loads that stall."""
# At least 2: the variance of a band divides by one less than its number of pairs.
MIN_BAND_PAIRS: Final = 3
MIN_COVERAGE: Final = 0.8
"""The share of the tokens that must be of lengths for which there are pairs."""
MAX_GAP_SECONDS: Final = 1800.0
MIN_EFFECT: Final = 0.05
"""A smaller share of the TTFT is no difference."""


class Prefills(NamedTuple):
    """The requests that got their first token between two scrapes. Seconds and tokens are means per request.

    Attributes:
        tokens: Those that the engine's own tiers missed; ``loaded_tokens`` of them came from L3.
        running: How many requests ran when they arrived.
        queued: They waited for other requests.
    """

    # ``at_seconds`` must stay first, since ``_match_pairs`` sorts samples as tuples. The tracker fills the fields
    # by position. It makes ``requests``, ``tokens`` and ``prompt_tokens`` at least 1, which the logarithms and divisions
    # in this module need.
    at_seconds: float
    requests: int
    seconds: float
    tokens: float
    loaded_tokens: float
    prompt_tokens: float
    running: int
    queued: bool


class Saving(NamedTuple):
    """Mean seconds saved per request, with its uncertainty and the mean TTFT that it is compared with."""

    seconds: float
    error_seconds: float
    baseline_seconds: float
    pairs: int

    @property
    def verdict(self) -> BenefitVerdict:
        """The verdict that is true over the whole range of the error; ``UNKNOWN`` if there is none, or too few pairs."""
        # Harm is tested first, since it needs fewer pairs.
        margin = MIN_EFFECT * self.baseline_seconds
        if self.seconds + self.error_seconds < -margin:
            return BenefitVerdict.HARMS
        if self.pairs < MIN_HARMLESS_PAIRS:
            return BenefitVerdict.UNKNOWN
        if self.seconds - self.error_seconds > margin:
            return BenefitVerdict.PAYS
        return (
            BenefitVerdict.NEUTRAL
            if abs(self.seconds) + self.error_seconds < 2 * margin
            else BenefitVerdict.UNKNOWN
        )


class MatchedPairs:
    """Compares ``treated`` with ``controls``, in bands of ``length`` that double.

    Each band weighs as much as it does among all treated requests, paired or not, so that the lengths that happen to
    find partners do not decide. A band is named by its lower bound.
    """

    def __init__(
        self, treated: Sequence[Prefills], controls: Sequence[Prefills], length: Callable[[Prefills], float]
    ) -> None:
        # The treated requests are those that may have saved time (hits, or all with L3 on); the controls are misses, or
        # requests with L3 off. A pair is (treated, control), and is in the band of its treated request.
        def band_of(sample: Prefills) -> int:
            """Returns the sample's length, rounded down to a power of two."""
            return 1 << int(math.log2(max(1.0, length(sample))))

        self._requests: collections.Counter[int] = collections.Counter()
        for sample in treated:
            self._requests[band_of(sample)] += sample.requests
        self._pairs: dict[int, list[tuple[Prefills, Prefills]]] = {}
        for pair in _match_pairs(treated, controls):
            self._pairs.setdefault(band_of(pair[0]), []).append(pair)
        self.bands = sorted(b for b, pairs in self._pairs.items() if len(pairs) >= MIN_BAND_PAIRS)

    def estimate_saving(self, from_tokens: float = 0, below_tokens: float = math.inf) -> Saving | None:
        """Returns the mean saving of a treated request in this range of bands; ``None`` without enough pairs."""
        wanted = {b: count for b, count in self._requests.items() if from_tokens <= b < below_tokens}
        paired_bands = {b: count for b, count in wanted.items() if b in self.bands}
        count = sum(len(self._pairs[b]) for b in paired_bands)
        paired_tokens = math.fsum(band * requests for band, requests in paired_bands.items())
        all_tokens = math.fsum(band * requests for band, requests in wanted.items())
        if count < MIN_PAIRS or paired_tokens < MIN_COVERAGE * all_tokens:
            return None
        seconds = baseline = scaling = variance = 0.0
        for band, requests in paired_bands.items():
            pairs = self._pairs[band]
            weight = requests / sum(paired_bands.values())
            size = len(pairs)
            # The TTFT that each control would have had at its partner's length.
            scaled = [control.seconds * treated.tokens / control.tokens for treated, control in pairs]
            savings = [
                expected - treated.seconds for expected, (treated, _) in zip(scaled, pairs, strict=True)
            ]
            mean = sum(savings) / size
            seconds += weight * mean
            baseline += weight * sum(scaled) / size
            scaling += weight * (sum(scaled) - sum(control.seconds for _, control in pairs)) / size
            # Three standard errors, more for few pairs (like Student's t): the test is repeated all day.
            factor = weight * (3 + 10 / (size - 1))
            variance += factor**2 * sum((s - mean) ** 2 for s in savings) / (size - 1) / size
        # TTFT is between constant and quadratic in the length, so scaling linearly errs by up to its own amount.
        return Saving(seconds, math.sqrt(variance) + abs(scaling), baseline, count)


def _match_pairs(
    treated: Sequence[Prefills], controls: Sequence[Prefills]
) -> Iterator[tuple[Prefills, Prefills]]:
    """Yields (treated, control) pairs of similar size and load that are close in time.

    Each request that did not queue is paired with the latest unpaired request of the other group in the same class.
    """
    unpaired: dict[tuple[object, bool], list[Prefills]] = collections.defaultdict(list)
    for sample, is_treated in sorted([(t, True) for t in treated] + [(c, False) for c in controls]):
        if sample.queued:
            continue
        sizes = (sample.requests, sample.tokens, sample.prompt_tokens)
        size_classes = tuple(int(2 * math.log2(size)) for size in sizes)  # two for each doubling
        # The classes are 0-1, 2-3, 4-7, 8-15, ... running requests.
        load_class = (sample.running // 2).bit_length()
        sample_class = (size_classes, load_class)
        others = unpaired[sample_class, not is_treated]
        if others and sample.at_seconds - others[-1].at_seconds <= MAX_GAP_SECONDS:
            yield (sample, others.pop()) if is_treated else (others.pop(), sample)
        else:
            unpaired[sample_class, is_treated].append(sample)
