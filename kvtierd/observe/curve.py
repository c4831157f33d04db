"""PURE: the snapshot's record of the curve, and its forms for ``kvtierctl status`` and the status page."""

import dataclasses
from typing import Final

FACTORS: Final = (0.5, 1.0, 2.0, 4.0)  # of the pool's size, for the status line and the metrics
POINTS_PER_POOL: Final = 8
REASONS: Final = {
    "little-traffic": "not enough traffic yet",
    "partial": "a part of the traffic is not sampled: a direct client, or overload",
    "direct": 'traffic is not sampled with endpoint = "direct"',
    "not-master": "see the master's status",
}


@dataclasses.dataclass(frozen=True, slots=True)
class PoolCurve:
    """Hit rate by DRAM size: blocks loaded from the pool, of those loaded or stored.

    Attributes:
        reason: Why there is no prediction (a key of ``REASONS``), or "".
        hit_rates: For 0, 1/8, 2/8, ... up to 4 times ``capacity_bytes``.
        settled_factor: Above this multiple the rates are lower bounds: the traffic so far has not filled such a pool.
        measured_hit_rate: Of the real pool over the same traffic, with its SSD.
        ssd: There is an SSD tier, whose hits ``hit_rates`` leave out.
        error: The sampling error of the rates, 95 % sure.
    """

    reason: str = ""
    capacity_bytes: int = 0
    hit_rates: tuple[float, ...] = ()
    settled_factor: float = 0.0
    measured_hit_rate: float | None = None
    ssd: bool = False
    sampling_rate: float | None = None
    error: float | None = None

    def hit_rate_at(self, factor: float) -> float | None:
        """Returns the interpolated hit rate at a multiple of the pool's size; ``None`` outside the curve."""
        position = factor * POINTS_PER_POOL
        if not 0 <= position <= len(self.hit_rates) - 1:
            return None
        around = self.hit_rates[int(position) : int(position) + 2]
        return around[0] + (around[-1] - around[0]) * (position % 1)

    @property
    def by_factor(self) -> dict[float, float]:
        """The hit rate at each of ``FACTORS`` times the pool's size; empty without a prediction."""
        return {factor: rate for factor in FACTORS if (rate := self.hit_rate_at(factor)) is not None}

    @property
    def summary(self) -> str:
        """One line with the predicted and measured hit rates, or with the reason why there are none."""
        rates = ", ".join(
            f"{factor:g}x {'at least ' if factor > self.settled_factor else ''}{rate:.0%}"
            for factor, rate in self.by_factor.items()
        )
        if rates and self.ssd:
            return f"{rates} from DRAM; now {self.measured_hit_rate or 0:.0%} with the SSD"
        if rates and self.measured_hit_rate is not None:
            return f"{rates} of the blocks; measured {self.measured_hit_rate:.0%}"
        return rates or REASONS.get(self.reason, self.reason)
