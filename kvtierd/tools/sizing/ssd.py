"""Simulates a trace on DRAM with SSDs of several sizes. No I/O.

As measured on MemCache 1.3.0: a new value is written to both media, and a read from the SSD copies it to DRAM. DRAM
evicts the least recently used value, but the SSD the oldest, so the LRU curve does not apply. The disk's overhead does
not depend on the size of the values.
"""

import collections
import dataclasses
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from kvtierd.plan.pool.ssd import DISK_EVICT_PERCENT, MIN_DISK_BYTES, RESERVED_DISK_BYTES
from kvtierd.quantities import GIB

if TYPE_CHECKING:
    from kvtierd.tools.sizing.curve import BlockTrace

MAX_REFERENCES: Final = 500_000
_DISK_SIZE_COUNT: Final = 10


@dataclasses.dataclass(frozen=True, slots=True)
class SsdPoint:
    """The simulated result for one disk size.

    ``ssd_bytes`` is one host's disk; ``pool_bytes`` (KV stored) and ``written_bytes`` are of all hosts.

    ``ssd_hit_rate`` is the part of ``hit_rate`` that is read from an SSD.
    """

    ssd_bytes: int
    pool_bytes: int
    hit_rate: float
    ssd_hit_rate: float
    written_bytes: int


@dataclasses.dataclass(frozen=True, slots=True)
class SsdCurve:
    """Hit rates by disk size, beginning with no SSD.

    ``chosen`` is the given disk, or else the smallest with the wanted share of all hits.
    """

    dram_bytes: int
    curve: tuple[SsdPoint, ...]
    chosen: SsdPoint
    sample_rate: float


@dataclasses.dataclass(frozen=True, slots=True)
class SsdSetup:
    """Equal hosts with one disk each. The fills are the mean usage of DRAM, without an SSD and with one."""

    dram_bytes: int
    ssd_bytes: int | None
    nodes: int
    share: float
    fill_alone: float
    fill_with_ssd: float


def simulate_ssd_curve(
    trace: BlockTrace, setup: SsdSetup, *, block_tokens: int, bytes_per_token: float
) -> SsdCurve:
    """Replays a sample of the trace on DRAM with SSDs of several sizes, and returns the hit rates.

    Call this before ``trace.consume_into_curve``, which empties the trace.
    """
    requests, rate = trace.sample(MAX_REFERENCES)
    block_bytes = block_tokens * bytes_per_token
    token_share = block_tokens / max(1, trace.prompt_tokens)

    def simulate_disk_size(ssd_bytes: int) -> SsdPoint:
        dram = setup.nodes * setup.dram_bytes * (setup.fill_with_ssd if ssd_bytes else setup.fill_alone)
        ssd = setup.nodes * max(0, ssd_bytes * DISK_EVICT_PERCENT // 100 - RESERVED_DISK_BYTES)
        # The sample has ``rate`` of the blocks, so both media shrink by that factor, and the counts are scaled back.
        misses, ssd_hits, writes = _replay(requests, dram * rate / block_bytes, ssd * rate / block_bytes)
        # From the misses, since the hits depend on whether the sample has the few hottest blocks.
        hit_rate = min(1.0, max(0.0, trace.countable_references - misses / rate) * token_share)
        return SsdPoint(
            ssd_bytes=ssd_bytes,
            # Not their sum, since a value is written to both.
            pool_bytes=round(max(dram, ssd)),
            hit_rate=hit_rate,
            ssd_hit_rate=min(hit_rate, ssd_hits / rate * token_share),
            written_bytes=round(writes / rate * block_bytes) if ssd else 0,
        )

    all_bytes = len({block for blocks, _ in requests for block in blocks}) / rate * block_bytes
    sizes = _disk_sizes(setup.dram_bytes, all_bytes / setup.nodes)
    points = {size: simulate_disk_size(size) for size in sorted({0, setup.ssd_bytes or 0, *sizes})}
    wanted = setup.share * max(point.hit_rate for point in points.values())
    # The points are in ascending size. --share is at most 1, so the best point always qualifies.
    chosen = setup.ssd_bytes or next(size for size, point in points.items() if point.hit_rate >= wanted)
    return SsdCurve(setup.dram_bytes, tuple(points.values()), points[chosen], rate)


def _disk_sizes(dram_bytes: int, all_bytes: float) -> set[int]:
    """Returns disk sizes in bytes, whole GiB in equal ratios, from the DRAM's size to a disk for ``all_bytes``."""
    first = max(MIN_DISK_BYTES, dram_bytes)
    last = max(first, (all_bytes + RESERVED_DISK_BYTES) * 100 / DISK_EVICT_PERCENT)
    return {
        math.ceil(first * (last / first) ** (n / (_DISK_SIZE_COUNT - 1)) / GIB) * GIB
        for n in range(_DISK_SIZE_COUNT)
    }


def _replay(
    requests: Sequence[tuple[list[int], int]], dram_blocks: float, ssd_blocks: float
) -> tuple[int, int, int]:
    """Simulates an LRU DRAM with a FIFO SSD, and returns the blocks missed, read from the SSD, and written.

    A request hits up to its first missing block.
    """
    dram: collections.OrderedDict[int, None] = collections.OrderedDict()
    ssd: collections.OrderedDict[int, None] = collections.OrderedDict()
    misses = ssd_hits = writes = 0
    # ``countable`` is how many of a request's blocks, from the first on, could be hits.
    for blocks, countable in requests:
        hitting = True
        for position, block in enumerate(blocks):
            hitting = hitting and position < countable
            if block in dram:
                dram.move_to_end(block)
            elif block not in ssd:
                dram[block] = ssd[block] = None
                writes += 1
                hitting = False
            elif hitting:
                dram[block] = None
                ssd_hits += 1
            if position < countable and not hitting:
                misses += 1
        for medium, size in ((dram, dram_blocks), (ssd, ssd_blocks)):
            while len(medium) > size:
                medium.popitem(last=False)
    return misses, ssd_hits, writes
