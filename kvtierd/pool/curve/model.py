"""PURE: predicts hit rates from sampled accesses, in bounded memory.

Lookups cannot be counted: ranks repeat them, and engines repeat them before they store, the more often the smaller the
pool. But a block that an engine needs is then either loaded or stored, whatever the pool's size. So a *reference* is the
first load or store of a key after a lookup, at the greatest depth that the lookups met. Every access refreshes the key,
as in MemCache. The blocks of a prefix are used together and lie at about one depth, so they hit or miss together.
"""

import bisect
import collections
import itertools
import math
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from kvtierd.observe.curve import FACTORS, POINTS_PER_POOL, PoolCurve
from kvtierd.observe.shards import GROUPS, DepthDistribution, sampling_error
from kvtierd.observe.snapshot import PoolSnapshot
from kvtierd.pool.curve.sample import MAX_LEVEL, AccessKind, KeyAccess, key_limit, thin_out

# A key's depth is the bytes from the top of the LRU stack down to it: the smallest pool that would still hold it. One
# key in ``2 ** level`` is sampled, so ``<< level`` scales a depth or a count up to the whole traffic.
MAX_KEYS: Final = 16_384
HALF_LIFE_SECONDS: Final = 900.0
MIN_REFERENCES: Final = 500  # sampled ones, after ageing
MAX_ERROR: Final = 0.05
MAX_UNSURE: Final = 0.02  # share of the references whose depth is not known
MIN_COVERAGE: Final = 0.9  # of the lookups that the MetaService counts
COVERAGE_SECONDS: Final = 300.0
# Keep this above ``FOLLOWER_SECONDS`` plus ``REPORT_SECONDS`` of ``feed``.
LATE_SECONDS: Final = 10.0  # by then every node has delivered an access
RESAMPLE_SECONDS: Final = 3600.0
_BUCKETS_PER_OCTAVE: Final = 32
_FILL_LEVELS: Final = 5  # between the eviction thresholds

_SLOTS_PER_SUM: Final = 128  # slots that share a sum


class _LookupCounts(NamedTuple):
    """Running totals of looked-up keys, as the MetaService counts them and as the nodes have delivered them."""

    at_seconds: float
    at_meta: int
    delivered: int


class _Tally:
    """Aged counts of one group of keys, scaled up to the whole traffic.

    Attributes:
        depths: References by the bucket of their depth.
        first: First references by the bucket of the stack's size then; a larger pool might have held their keys.
        counts: "references"; of them "hits" (loads), and "unexplained" (loads of keys stored before sampling began);
            "loads", with repeats; "sampled", the references unscaled.
    """

    def __init__(self) -> None:
        self.depths: dict[int, float] = collections.defaultdict(float)
        self.first: dict[int, float] = collections.defaultdict(float)
        self.counts: dict[str, float] = collections.defaultdict(float)

    def add(self, other: _Tally, weight: float = 1.0) -> _Tally:
        """Adds ``weight`` times the counts of ``other`` to this tally, and returns this tally."""
        # This takes every attribute, so each must be a defaultdict of counts.
        for name, mine in vars(self).items():
            for key, count in getattr(other, name).items():
                mine[key] += weight * count
        return self

    def hit_rates(self, missing: float, sizes: Sequence[Sequence[float]]) -> list[float]:
        """Returns the mean hit rate over each set of pool sizes.

        ``missing`` is the number of hits that the sample lacks.
        """
        hits = _depth_distribution(self.depths, missing).hits
        references = max(self.counts["references"] + missing, 1.0)
        return [min(1.0, sum(map(hits, size_set)) / len(size_set) / references) for size_set in sizes]


class CurveModel:
    """Predicts hit rates by pool size from the sampled accesses of all nodes.

    ``add`` queues accesses, and ``predict`` applies them. ``level`` is the sampling level that the nodes should use.
    """

    def __init__(self, now_seconds: float) -> None:
        self.level = 0
        self.queued: list[KeyAccess] = []
        self._lookups = 0
        self._coverage: collections.deque[_LookupCounts] = collections.deque()
        self._stack = LruStack()
        # The level at the last compaction. While it differs from ``level``, the stack may hold keys outside the
        # sample.
        self._stack_level = 0
        self._looked_up: dict[int, int] = {}  # depth in bytes by key, until its load or store
        self._aged_seconds = self._started_seconds = now_seconds
        self._clear_counts()

    def add(self, accesses: Sequence[KeyAccess], level: int) -> None:
        """Queues accesses for ``predict``, and raises the sampling level to ``level``.

        If too many accesses wait, the level rises further and some are dropped.
        """
        self._lookups += sum(access.amount for access in accesses if access.kind == AccessKind.ALL_LOOKUPS)
        self.queued += accesses
        self.level = thin_out(self.queued, max(self.level, level))

    def predict(self, pool: PoolSnapshot, now_seconds: float, *, delay_seconds: float = 0.0) -> PoolCurve:
        """Applies the queued accesses, and returns the hit rates by pool size, or an empty curve with a reason.

        Accesses stay queued for ``delay_seconds``, so that late ones are still applied in the order of their times.
        """
        if not pool.capacity_bytes:
            self.queued.clear()
            return PoolCurve("little-traffic")
        self.queued.sort(key=lambda access: access.at_seconds)
        count = bisect.bisect(self.queued, now_seconds - delay_seconds, key=lambda access: access.at_seconds)
        due = self.queued[:count]
        self.queued = self.queued[count:]
        self._age_counts(due, now_seconds)
        self._apply_accesses(due, pool)
        sparse = self.level and len(self._stack.slots) < MAX_KEYS // 16
        if sparse and now_seconds - self._started_seconds > RESAMPLE_SECONDS:
            # A burst or a larger pool has lowered the rate, and only a new sample can have a higher one.
            self.level = 0
            self._stack = LruStack()
            self._started_seconds = now_seconds
            self._clear_counts()
        if self._detect_partial_coverage(pool, now_seconds):
            self._clear_counts()
            return PoolCurve("partial")
        return self._build_curve(pool) or PoolCurve("little-traffic")

    def _clear_counts(self) -> None:
        self._groups = [_Tally() for _ in range(GROUPS)]
        self._all_loads = 0.0
        # Loads and stores so far, scaled up and never aged. It begins at 1 because ``_age_counts`` divides by it.
        self._uses = 1

    def _age_counts(self, due: Sequence[KeyAccess], now_seconds: float) -> None:
        """Lowers the weight of old accesses. A young sample ages faster, since every first reference to a key is a miss."""
        before = self._uses
        self._uses += sum(access.kind in {AccessKind.LOAD, AccessKind.STORE} for access in due) << self.level
        by_time = 0.5 ** ((now_seconds - self._aged_seconds) / HALF_LIFE_SECONDS)
        # With the cube, what was counted before the uses doubled keeps at most an eighth of its weight.
        weight = min(by_time, (before / self._uses) ** 3)
        self._aged_seconds = now_seconds
        self._groups = [_Tally().add(group, weight) for group in self._groups]
        self._all_loads *= weight

    def _apply_accesses(self, accesses: Sequence[KeyAccess], pool: PoolSnapshot) -> None:
        """Runs the accesses through the LRU stack and tallies them, compacting the stack when needed."""
        for _, kind, key, amount in accesses:
            # ``sizes`` grows with every use of a key, whereas ``slots`` has one entry a key. ``FACTORS`` ascends, so
            # the stack is cut at the largest pool that the curve shows.
            if self._stack_level != self.level or len(self._stack.sizes) > MAX_KEYS * 3 // 2:
                self._compact_stack(FACTORS[-1] * (pool.capacity_bytes or 0))
            if key >= key_limit(self.level):
                continue
            if kind == AccessKind.LOOKUP:
                if (depth := self._stack.touch(key)) is not None:
                    self._looked_up[key] = max(depth << self.level, self._looked_up.get(key, 0))
            elif kind in {AccessKind.LOAD, AccessKind.STORE}:
                self._record_load_or_store(key, amount, pool, loaded=kind == AccessKind.LOAD)
            elif kind == AccessKind.ALL_LOADS:
                self._all_loads += amount
            elif kind == AccessKind.PURGE:
                self._stack = LruStack()
                self._looked_up = {}

    def _record_load_or_store(self, key: int, size_bytes: int, pool: PoolSnapshot, *, loaded: bool) -> None:
        """Moves a key to the top of the stack, and tallies a reference if the key is new or was looked up.

        Any other load or store is another rank's repeat.
        """
        tally = self._groups[key % GROUPS]
        weight = 1 << self.level
        tally.counts["loads"] += loaded * weight
        if self._stack.touch(key, size_bytes) is None:
            self._stack.push(key, size_bytes or round(pool.mean_value_bytes or 0))
            depth = self._stack.total_bytes * weight
            if loaded and depth < (pool.capacity_bytes or 0):  # if deeper, it came from an SSD
                tally.counts["unexplained"] += weight
                tally.depths[_depth_bucket(depth)] += weight
            else:
                tally.first[_depth_bucket(depth)] += weight
        elif key in self._looked_up:
            tally.depths[_depth_bucket(self._looked_up.pop(key))] += weight
        else:
            return  # another rank's repeat
        tally.counts["references"] += weight
        tally.counts["hits"] += loaded * weight
        tally.counts["sampled"] += 1

    def _compact_stack(self, max_bytes: float) -> None:
        """Drops unsampled keys and keys deeper than ``max_bytes``, raising the level until ``MAX_KEYS`` fit."""
        while True:
            self._stack.compact(key_limit(self.level), max_bytes / (1 << self.level))
            if len(self._stack.slots) <= MAX_KEYS or self.level >= MAX_LEVEL:
                break
            self.level += 1
        self._stack_level = self.level
        self._looked_up = {key: depth for key, depth in self._looked_up.items() if key in self._stack.slots}

    def _detect_partial_coverage(self, pool: PoolSnapshot, now_seconds: float) -> bool:
        """Records the lookup counts, and returns whether the nodes lately delivered less than ``MIN_COVERAGE``.

        Returns false while the MetaService has counted too few lookups to tell.
        """
        samples = self._coverage
        if (counted := pool.totals.get("looked_up_keys")) is None:
            return False
        samples.append(_LookupCounts(now_seconds, counted, self._lookups))
        # The entry just added is never too old, so the deque cannot become empty.
        while samples[0].at_seconds < now_seconds - COVERAGE_SECONDS:
            samples.popleft()
        oldest = samples[0]
        # The MetaService's interval lies within ours, since both counts arrive late.
        from_seconds = oldest.at_seconds + LATE_SECONDS
        until_seconds = now_seconds - LATE_SECONDS
        inner = [counts.at_meta for counts in samples if from_seconds <= counts.at_seconds <= until_seconds]
        expected = inner[-1] - inner[0] if inner else 0
        delivered = self._lookups - oldest.delivered
        return expected >= MIN_REFERENCES and delivered < MIN_COVERAGE * expected

    def _build_curve(self, pool: PoolSnapshot) -> PoolCurve | None:
        """Returns the curve from the tallies, or ``None`` if the sample is too small or too uncertain."""
        whole = _Tally()
        for group in self._groups:
            whole.add(group)
        counts = whole.counts
        capacity_bytes = pool.capacity_bytes or 0
        rate = 0.5**self.level
        max_unsure = MAX_UNSURE * counts["references"]
        if counts["sampled"] < MIN_REFERENCES or counts["unexplained"] > max_unsure:
            return None
        # Eviction keeps the pool's use between its thresholds.
        low = (pool.evict_low_percent or 100) / 100
        high = (pool.evict_high_percent or 100) / 100
        fills = [low + (high - low) * (step + 0.5) / _FILL_LEVELS for step in range(_FILL_LEVELS)]
        factors = [point / POINTS_PER_POOL for point in range(1, int(FACTORS[-1] * POINTS_PER_POOL) + 1)]
        sizes = {factor: [factor * capacity_bytes * fill for fill in fills] for factor in factors}

        def missing_hits(tally: _Tally, share: float) -> float:
            """Returns the hits that a tally lacks, judged by its ``share`` of all loads; negative for a surplus."""
            hits_per_load = counts["hits"] / counts["loads"] if counts["loads"] else 1.0
            return (self._all_loads * share - tally.counts["loads"]) * hits_per_load if self.level else 0.0

        # Each of ``FACTORS`` must be a multiple of ``1 / POINTS_PER_POOL``, or it is no key of ``sizes``.
        shown = [sizes[factor] for factor in FACTORS]
        error = sampling_error(
            group.hit_rates(missing_hits(group, 1 / GROUPS), shown) for group in self._groups
        )
        # The finite population correction: a sample of all keys has no sampling error.
        error *= math.sqrt(1 - rate)
        if error > MAX_ERROR:
            return None
        # ``unsure(size)`` counts the first references made before the stack had grown to that size. They count as
        # misses, though such a pool might have held their keys. ``sizes[f][0]`` below is the lowest fill level.
        unsure = _depth_distribution(whole.first).hits
        adjustment = missing_hits(whole, 1)
        return PoolCurve(
            capacity_bytes=capacity_bytes,
            hit_rates=(0.0, *(round(r, 4) for r in whole.hit_rates(adjustment, list(sizes.values())))),
            settled_factor=max((f for f in factors if unsure(sizes[f][0]) <= max_unsure), default=0.0),
            measured_hit_rate=round(
                (counts["hits"] + adjustment) / max(counts["references"] + adjustment, 1), 4
            ),
            ssd=bool(pool.totals.get("flushed_bytes")),
            sampling_rate=rate,
            error=round(error, 4),
        )


def _depth_bucket(depth_bytes: int) -> int:
    """Returns the index of the logarithmic bucket for a stack depth."""
    # The scale is logarithmic: bucket b ends at ``2 ** (b / _BUCKETS_PER_OCTAVE)`` bytes.
    return math.ceil(math.log2(depth_bytes or 1) * _BUCKETS_PER_OCTAVE)


def _depth_distribution(counts: Mapping[int, float], missing: float = 0.0) -> DepthDistribution:
    """Converts counts by depth bucket to a cumulative distribution over depths in bytes.

    ``missing`` is the number of hits that the sample lacks.
    """
    # Each bucket's lower edge is added, so that its count is not spread over the empty buckets below it.
    edges = sorted({*counts, *(bucket - 1 for bucket in counts)})
    return DepthDistribution(
        [0.0, *(2 ** (edge / _BUCKETS_PER_OCTAVE) for edge in edges)],
        [0.0, *itertools.accumulate(counts.get(edge, 0.0) for edge in edges)],
        missing,
    )


# -- An LRU stack that tells at what depth, in bytes, each key is found.


class LruStack:
    """Keys with sizes, in the order of their last use.

    Each use takes a new slot and empties the key's old slot; ``compact`` frees the empty slots.
    """

    def __init__(self) -> None:
        self.slots: dict[int, int] = {}  # by key, least recently used first
        self.sizes: list[int] = []  # by slot
        self.total_bytes = 0
        self._sums: list[int] = []

    def push(self, key: int, size_bytes: int) -> None:
        """Puts a key that is not in the stack on top."""
        self.slots[key] = slot = len(self.sizes)
        self.sizes.append(size_bytes)
        if slot % _SLOTS_PER_SUM == 0:
            self._sums.append(0)
        self._sums[-1] += size_bytes
        self.total_bytes += size_bytes

    def touch(self, key: int, size_bytes: int = 0) -> int | None:
        """Moves a key to the top, with a new size if given, and returns the key's former depth in bytes.

        The depth is the size of the smallest cache that held the key. An unknown key is not added, and gives ``None``.
        """
        slot = self.slots.pop(key, None)
        if slot is None:
            return None
        run = slot // _SLOTS_PER_SUM
        depth_bytes = sum(self.sizes[slot : (run + 1) * _SLOTS_PER_SUM]) + sum(self._sums[run + 1 :])
        old_bytes = self.sizes[slot]
        self.sizes[slot] = 0
        self._sums[run] -= old_bytes
        self.total_bytes -= old_bytes
        self.push(key, size_bytes or old_bytes)
        return depth_bytes

    def compact(self, key_limit: int, max_bytes: float) -> None:
        """Rebuilds the stack with only the keys below ``key_limit`` that begin within ``max_bytes`` of the top."""
        sampled = [(key, self.sizes[slot]) for key, slot in self.slots.items() if key < key_limit]
        self.slots = {}
        self.sizes = []
        self._sums = []
        self.total_bytes = 0
        above_bytes = sum(size for _, size in sampled)
        for key, size in sampled:
            above_bytes -= size
            if above_bytes < max_bytes:
                self.push(key, size)
