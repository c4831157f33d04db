"""PURE: what the pool has evicted, and the note about that in the status."""

from typing import NamedTuple

from kvtierd.base.wording import pluralize
from kvtierd.observe.snapshot import Snapshot
from kvtierd.quantities import HOUR_SECONDS, format_duration

NOTE_SECONDS = HOUR_SECONDS


class PoolEvictions(NamedTuple):
    """The keys that the pool has evicted from DRAM since this kvtierd started.

    Attributes:
        age_seconds: Since the MetaService was last asked.
        last_seconds_ago: Since the count last rose; ``None`` if it never has.
        has_ssd: An evicted key may still be on an SSD.
    """

    keys: int
    age_seconds: float
    last_seconds_ago: float | None
    has_ssd: bool


def pool_evictions(snapshot: Snapshot) -> PoolEvictions | None:
    """Returns the pool's evictions; ``None`` on a follower, or if the MetaService does not count them."""
    pool = snapshot.pool
    if pool is None or pool.metrics_at_seconds is None or "evicted_keys" not in pool.totals:
        return None
    now = snapshot.now_seconds
    return PoolEvictions(
        keys=pool.totals["evicted_keys"],
        age_seconds=max(0.0, now - pool.metrics_at_seconds),
        last_seconds_ago=None if pool.evicted_at_seconds is None else max(0.0, now - pool.evicted_at_seconds),
        has_ssd=pool.ssd is not None,
    )


def eviction_notes(evictions: PoolEvictions | None) -> list[str]:
    """Returns a note if the pool has evicted within the last hour."""
    if evictions is None or evictions.last_seconds_ago is None or evictions.last_seconds_ago > NOTE_SECONDS:
        return []
    keys = pluralize(evictions.keys, "key")
    ago = format_duration(evictions.last_seconds_ago)
    effect = "its SSD may still have them" if evictions.has_ssd else "a larger [pool] dram would keep more"
    return [f"the pool has evicted {keys} from DRAM, the last {ago} ago; {effect}"]
