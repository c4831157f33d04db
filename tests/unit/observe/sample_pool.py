"""The state of a pool, as its MetaService reports it."""

from kvtierd.memcache.health import PoolState
from kvtierd.memcache.rest_replies import Capacity, ClusterStatus, MediumUsage, Segment


def pool_state(total=1000, used=400, ranks=(0,)):
    usage = MediumUsage(total_bytes=total, used_bytes=used, free_bytes=total - used)
    none = MediumUsage(total_bytes=0, used_bytes=0, free_bytes=0)
    segments = tuple(
        Segment(
            segment_name=f"rank-{rank}-dram", medium="dram", total_bytes=total, used_bytes=used,
            remaining_bytes=total - used,
        )
        for rank in ranks
    )  # fmt: skip
    return PoolState(Capacity(cpu=usage, npu=none), segments, ClusterStatus())
