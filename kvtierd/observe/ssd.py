"""PURE: derives the SSD tier's figures from the MetaService's metrics, and corrects those of DRAM for it.

Every value is written through to an SSD. ``stored_keys`` then includes keys that are only there, and
``evict_operations_total`` includes keys that only left DRAM, again after each read from an SSD.
"""

import dataclasses
from collections.abc import Mapping

from kvtierd.observe.counters import MAX_COUNT, CounterIncrease, Counters
from kvtierd.observe.meta_metrics import MetaMetrics
from kvtierd.observe.snapshot import PoolSnapshot, PoolWindow
from kvtierd.quantities import HOUR_SECONDS


class SsdSamples:
    """The recent counts of stored keys of one MetaService instance, from which the SSD tier's losses are derived."""

    def __init__(self) -> None:
        self._stored_keys: int | None = None
        # The gauge ``stored_keys`` as two sums that only grow, since ``Counters`` does not count a fall.
        self._key_count_changes = {"up": 0, "down": 0}
        self._counters = Counters()

    def add_ssd_figures(
        self, pool: PoolSnapshot, metrics: MetaMetrics, counters: Counters, now_seconds: float
    ) -> PoolSnapshot:
        """Records the count of stored keys, and returns ``pool`` with its SSD tier.

        The result's windows count as evicted only what left both media, and the mean value size is that of SSD writes.
        """
        assert metrics.ssd is not None
        self._record_stored_keys(pool)
        totals = {name: count for name, count in metrics.counters.items() if 0 <= count <= MAX_COUNT}
        mean_bytes = _ratio(totals.get("flushed_bytes"), totals.get("flushed_keys"))
        capacity_bytes = max(pool.capacity_bytes or 0, metrics.ssd.capacity_bytes or 0)
        windows = {}
        hit_rates = {}
        for seconds, window in pool.windows.items():
            keys = None
            if (change := counters.increase_over(seconds, now_seconds)) is not None:
                keys = _lost_keys_per_second(change, self._counters.increase_over(seconds, now_seconds))
                if (rate := _ssd_hit_rate(change.increase)) is not None:
                    hit_rates[seconds] = rate
            windows[seconds] = _with_evictions(window, keys, mean_bytes, capacity_bytes)
        ssd = dataclasses.replace(
            metrics.ssd,
            hit_rate=_ssd_hit_rate(totals),
            hit_rates=hit_rates,
            read_share=_ratio(totals.get("ssd_hits"), totals.get("ssd_hits", 0) + totals.get("dram_hits", 0)),
        )
        return dataclasses.replace(pool, ssd=ssd, mean_value_bytes=mean_bytes, windows=windows)

    def _record_stored_keys(self, pool: PoolSnapshot) -> None:
        """Records the rise or fall of the count of stored keys, except for a fall by more than half."""
        if pool.stored_keys is None or pool.metrics_at_seconds is None:
            return
        before = self._stored_keys
        self._stored_keys = pool.stored_keys
        if before is not None and pool.stored_keys >= before / 2:  # a larger drop is a purge or a lost holder
            self._key_count_changes["up" if pool.stored_keys > before else "down"] += abs(
                pool.stored_keys - before
            )
        self._counters.record_sample(pool.metrics_at_seconds, pool.instance, self._key_count_changes)


def _lost_keys_per_second(change: CounterIncrease, moves: CounterIncrease | None) -> float | None:
    """Returns the rate of keys written, less the growth of the pool, but at least 0; ``None`` if either is unknown.

    ``change`` has the MetaService's counters, and ``moves`` the rises and falls of the count of stored keys.
    """
    allocations = change.rate("allocations")
    # Unlike "failed_allocations", this includes the puts of keys that exist, which write nothing either.
    failed = change.rate("refused_allocations")
    if moves is None or allocations is None or failed is None:
        return None
    growth = (moves.increase["up"] - moves.increase["down"]) / moves.seconds
    return max(0.0, round(allocations - failed - growth, 6))


def bytes_of_keys(keys: float | None, mean_bytes: float | None) -> float | None:
    """Returns ``keys`` times the mean size, or ``None`` if unknown. Zero keys have zero bytes even without a mean."""
    if keys == 0:
        return 0.0
    if keys is None or mean_bytes is None:
        return None
    return keys * mean_bytes


def _with_evictions(
    window: PoolWindow, keys_per_second: float | None, mean_bytes: float | None, capacity_bytes: int
) -> PoolWindow:
    """Returns the window with its eviction rates and turnovers computed from this rate of lost keys."""
    evicted = bytes_of_keys(keys_per_second, mean_bytes)
    return dataclasses.replace(
        window,
        evicted_keys_per_second=keys_per_second,
        evicted_bytes_per_second=evicted,
        turnovers_per_hour=_ratio(evicted, capacity_bytes / HOUR_SECONDS),
    )


def _ssd_hit_rate(counts: Mapping[str, float]) -> float | None:
    """Returns the share of the keys missing in DRAM that an SSD had; ``None`` if unknown."""
    not_found = max(0.0, counts.get("looked_up_keys", 0) - counts.get("found_keys", 0))
    misses = not_found + counts.get("missed_get_keys", 0)
    return _ratio(counts.get("ssd_hits"), counts.get("ssd_hits", 0) + misses)


def _ratio(part: float | None, whole: float | None) -> float | None:
    """Returns ``part / whole``; ``None`` if either is unknown or ``whole`` is 0."""
    return part / whole if part is not None and whole else None
