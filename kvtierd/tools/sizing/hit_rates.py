"""Converts a hit curve to hit rate by pool size in bytes, with its knee and sampling error."""

import bisect
import dataclasses
from typing import TYPE_CHECKING, Final

from kvtierd.errors import WorkloadError

if TYPE_CHECKING:
    from kvtierd.tools.sizing.curve import HitCurve

KNEE_SHARE: Final = 0.9
_POINTS: Final = 160


@dataclasses.dataclass(frozen=True, slots=True)
class HitRatePoint:
    """The share of all prompt tokens that hit in a pool with ``pool_bytes`` of KV cache."""

    pool_bytes: int
    hit_rate: float


@dataclasses.dataclass(frozen=True, slots=True)
class HitRates:
    """Hit rates by pool size. ``knee`` is the smallest pool with 90 % of an unbounded pool's hits.

    ``max_hit_rate`` is that of the unbounded pool, reached at ``all_bytes``. ``error`` (of the hit rate, about 95 % sure) is
    ``None`` when the trace was not sampled.
    """

    points: tuple[HitRatePoint, ...]
    knee: HitRatePoint
    max_hit_rate: float
    all_bytes: int
    requests: int
    blocks: int
    distinct_blocks: int
    prompt_tokens: int
    rate: float
    error: float | None


def compute_hit_rates(curve: HitCurve, *, block_tokens: int, bytes_per_token: float) -> HitRates:
    """Converts a curve in blocks to pool sizes in bytes and hit rates as shares of the prompt tokens.

    Raises:
        WorkloadError: ``sizing.no-blocks``, when no prompt fills a block or all are empty.
    """
    if not curve.references or not curve.prompt_tokens:
        raise WorkloadError(
            f"no prompt fills a block of {block_tokens} tokens",
            why=f"{curve.requests:,} requests have {curve.prompt_tokens:,} tokens together",
            hint="only whole blocks are cached: such requests gain nothing from a pool;"
            " if the engine has smaller blocks, give --block-size",
            code="sizing.no-blocks",
        )
    block_bytes = block_tokens * bytes_per_token
    # What one hit block adds to the hit rate.
    share = block_tokens / curve.prompt_tokens

    def point_for_pool_size(blocks: float) -> HitRatePoint:
        rate = min(1.0, float(curve.hits(blocks)) * share)
        return HitRatePoint(round(blocks * block_bytes), rate)

    sizes = _sizes_to_plot(curve.saturation_blocks)
    most = min(1.0, curve.max_hits * share)
    return HitRates(
        points=tuple(point_for_pool_size(blocks) for blocks in sizes),
        knee=point_for_pool_size(blocks_for_hit_share(curve, KNEE_SHARE)),
        max_hit_rate=most,
        all_bytes=round(curve.saturation_blocks * block_bytes),
        requests=curve.requests,
        blocks=curve.references,
        distinct_blocks=curve.distinct_blocks,
        prompt_tokens=curve.prompt_tokens,
        rate=curve.rate,
        error=None if curve.error is None else curve.error * share,
    )


def blocks_for_hit_share(curve: HitCurve, share_of_max: float) -> int:
    """Returns the size in blocks of the smallest pool with this share (0 to 1) of an unbounded pool's hits."""
    # The last factor keeps a rounding error from putting the goal just above the size that meets it. The search relies on
    # hits never falling with size. Its index is the size, and is ``saturation_blocks`` if no smaller one suffices.
    hits = share_of_max * curve.max_hits * (1 - 1e-12)
    return bisect.bisect_left(
        range(curve.saturation_blocks), hits, lo=1, key=lambda size: float(curve.hits(size))
    )


def _sizes_to_plot(max_blocks: int) -> list[int]:
    """Returns sorted sizes from 1 to ``max_blocks``: half spaced linearly, half logarithmically."""
    import numpy as np  # optional; read_trace has checked that it is installed

    even = np.linspace(1, max_blocks, _POINTS // 2)
    logarithmic = np.geomspace(1, max_blocks, _POINTS // 2)
    return sorted({round(float(size)) for size in (*even, *logarithmic)})
