"""A model of MemCache's placement and eviction. ``tests/e2e/test_pool_model_real.py`` holds it to the real pool.

A value goes to its writer's rank if it fits there, otherwise to a random rank that has room, and it fails if none has.
A write that finds the whole pool above ``evict_high`` starts an eviction, which comes too late for that write; so does
a periodic check. The eviction removes a number of keys, not of bytes, the least recently used of all ranks first. A rank
that leaves takes its values along. Leases, fragmentation and the evictions that cure fragmentation are not modelled.
"""

import collections
import dataclasses

COUNTERS = ("evicted_keys", "evicted_bytes", "failed", "allocations", "queries", "hits")


@dataclasses.dataclass(slots=True, eq=False)
class Segment:
    node: str
    unit: str
    total_bytes: int
    used_bytes: int = 0
    rank: int = 0


class Pool:
    """Keys in one LRU order over all segments."""

    def __init__(self, high, low, *, rng):
        self.high, self.low = high, low
        self.segments = []
        self.keys = collections.OrderedDict()  # key -> (segment, bytes)
        self.counts = dict.fromkeys(COUNTERS, 0)
        self.rng = rng
        self.ranks = 0

    @property
    def capacity_bytes(self):
        return sum(s.total_bytes for s in self.segments)

    @property
    def used_bytes(self):
        return sum(s.used_bytes for s in self.segments)

    def join(self, node, unit, size):
        self.segments.append(Segment(node, unit, size, rank=self.ranks))
        self.ranks += 1

    def leave(self, node, unit):
        gone = [s for s in self.segments if (s.node, s.unit) == (node, unit)]
        self.segments = [s for s in self.segments if s not in gone]
        for key in [k for k, (s, _) in self.keys.items() if s in gone]:
            del self.keys[key]

    def purge(self):
        self.keys.clear()
        for segment in self.segments:
            segment.used_bytes = 0

    def look_up(self, key):
        self.counts["queries"] += 1
        if key not in self.keys:
            return False
        self.keys.move_to_end(key)
        self.counts["hits"] += 1
        return True

    def put(self, key, size, writer_rank=None):
        """Whether the value was stored. ``writer_rank`` is ``None`` for a writer that brings no memory."""
        self.counts["allocations"] += 1
        used_before = self.used_bytes
        segment = self._place(size, writer_rank)
        if segment is None:
            self.counts["failed"] += 1
        else:
            segment.used_bytes += size
            self.keys[key] = (segment, size)
        self._evict_at(used_before)
        return segment is not None

    def check(self):
        """What the MetaService does every five seconds."""
        self._evict_at(self.used_bytes)

    def _place(self, size, writer_rank):
        with_room = [s for s in self.segments if s.total_bytes - s.used_bytes >= size]
        own = [s for s in with_room if s.rank == writer_rank]
        return self.rng.choice(own or with_room) if with_room else None

    def _evict_at(self, used_bytes):
        capacity = self.capacity_bytes
        if 100 * used_bytes <= self.high * capacity:
            return
        count = len(self.keys) * (100 * used_bytes // capacity - self.low) // self.high
        for _ in range(min(max(count, 1), len(self.keys))):
            _, (segment, size) = self.keys.popitem(last=False)
            segment.used_bytes -= size
            self.counts["evicted_keys"] += 1
            self.counts["evicted_bytes"] += size
