"""Converts a hit curve to hit rate by pool size in bytes, with its knee and sampling error."""

from __future__ import annotations

import bisect
import dataclasses
from typing import TYPE_CHECKING, Final

from kvtierd.errors import WorkloadError

if TYPE_CHECKING:
    from kvtierd.workload.sizing.curve import HitCurve

KNEE_SHARE: Final = 0.9
_POINTS: Final = 160


@dataclasses.dataclass(frozen=True, slots=True)
class Point:
    """``hit_rate``: prompt tokens found in a pool that holds ``pool_bytes`` of KV cache, of all prompt tokens."""

    pool_bytes: int
    hit_rate: float


@dataclasses.dataclass(frozen=True, slots=True)
class HitRates:
    """``points`` by size. ``knee``: the smallest pool with 90 % of the hits that an unbounded one would have.

    ``max_hit_rate`` is that of the unbounded pool, reached at ``all_bytes``. ``error`` (of the hit rate, about 95 % sure) is
    ``None`` when the trace was not sampled.
    """

    points: tuple[Point, ...]
    knee: Point
    max_hit_rate: float
    all_bytes: int
    requests: int
    blocks: int
    distinct_blocks: int
    prompt_tokens: int
    rate: float
    error: float | None


def hit_rates(curve: HitCurve, *, block_tokens: int, bytes_per_token: float) -> HitRates:
    """The curve in bytes and shares of the prompts' tokens.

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

    def at(blocks: float) -> Point:
        rate = min(1.0, float(curve.hits(blocks)) * share)
        return Point(round(blocks * block_bytes), rate)

    sizes = _sizes(curve.saturation_blocks)
    most = min(1.0, curve.max_hits * share)
    return HitRates(
        points=tuple(at(blocks) for blocks in sizes),
        knee=at(size_for(curve, KNEE_SHARE)),
        max_hit_rate=most,
        all_bytes=round(curve.saturation_blocks * block_bytes),
        requests=curve.requests,
        blocks=curve.references,
        distinct_blocks=curve.distinct,
        prompt_tokens=curve.prompt_tokens,
        rate=curve.rate,
        error=None if curve.error is None else curve.error * share,
    )


def size_for(curve: HitCurve, share_of_max: float) -> int:
    """Blocks of the smallest pool with this share (0 to 1) of an unbounded pool's hits."""
    # The last factor keeps a rounding error from putting the goal just above the size that meets it. The search relies on
    # hits never falling with size. Its index is the size, and is ``saturation_blocks`` if no smaller one suffices.
    hits = share_of_max * curve.max_hits * (1 - 1e-12)
    return bisect.bisect_left(
        range(curve.saturation_blocks), hits, lo=1, key=lambda size: float(curve.hits(size))
    )


def _sizes(most: int) -> list[int]:
    """The sizes to plot: half spaced linearly, half logarithmically."""
    import numpy as np  # optional; read_trace has checked that it is installed

    even = np.linspace(1, most, _POINTS // 2)
    logarithmic = np.geomspace(1, most, _POINTS // 2)
    return sorted({round(float(size)) for size in (*even, *logarithmic)})
