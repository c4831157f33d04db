"""Pools in states that the rules act on."""

from kvtierd.observe.snapshot import SegmentSnapshot
from tests.support.scenes import GIB, QUIET, host, pool


def idle_pool(**changes):
    values = {
        "used_bytes": 10 * GIB,
        "segments": (
            SegmentSnapshot("rank-0-dram", "cpu", 0, 32 * GIB, 8 * GIB, "a", "kvtier-pool-0"),
            SegmentSnapshot("rank-1-dram", "cpu", 1, 32 * GIB, 2 * GIB, "b", "kvtier-pool-9"),
        ),
    }
    return pool(QUIET, **{**values, **changes})


SHORT = host("b", available_bytes=15 * GIB, holders=("kvtier-pool-9",))
