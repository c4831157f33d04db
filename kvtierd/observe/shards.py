"""PURE: from the LRU stack depths of sampled references to hits by cache size, for ``size --trace`` and the live curve.

SHARDS (Waldspurger et al., FAST 2015) keeps the keys whose hash is below a threshold, and scales depths and counts up.
What the sample has too many or too few references is credited to depth zero, as its authors propose (SHARDS-adj).
"""

import bisect
import dataclasses
from collections.abc import Iterable, Sequence
from typing import Final

GROUPS: Final = 16  # disjoint parts of a sample, from which its error is estimated
_T_95: Final = 2.13  # Student's t for 95 % with 15 degrees of freedom


@dataclasses.dataclass(frozen=True, slots=True)
class DepthDistribution:
    """The cumulative distribution of references over LRU stack depths.

    ``within[i]`` references lie no deeper than ``depths[i]``, evenly spread in between. Both begin with 0.

    ``missing``: references that the sample has too few. ``rate``: by which all three are still to be scaled up.
    """

    depths: Sequence[float]
    within: Sequence[float]
    missing: float = 0.0
    rate: float = 1.0

    def hits(self, size: float) -> float:
        """Returns how many references of the whole traffic hit in a cache of this size."""
        depth = size * self.rate
        index = bisect.bisect_right(self.depths, depth, lo=1) - 1
        hit_count = self.within[index]
        if index + 1 < len(self.depths):
            slope = (self.within[index + 1] - hit_count) / (self.depths[index + 1] - self.depths[index])
            hit_count += slope * (depth - self.depths[index])
        return max(float(hit_count) + self.missing, 0.0) / self.rate


def sampling_error(curves: Iterable[Sequence[float]]) -> float:
    """Returns the largest 95 % error of a sample's curve, from the curves of its ``GROUPS`` parts at the same sizes."""
    variances = []
    for values in zip(*curves, strict=True):
        mean = sum(values) / GROUPS
        variances.append(sum((value - mean) ** 2 for value in values) / (GROUPS - 1))
    return float(_T_95 * (max(variances) / GROUPS) ** 0.5)
