"""PURE: parses the metrics that kvtierd needs from a MetaService's /metrics.

As measured on memcache_hybrid 1.3.0 (recorded in tests/fixtures/memcache): ``alloc_*`` and ``exist_key_*`` count keys,
including those in batches, while ``batch_*`` count calls; ``evict_operations_total`` counts keys;
``query_hit_keys_total`` excludes what ``exist_key`` found.
"""

import dataclasses
import math
from collections.abc import Iterable, Mapping
from typing import Final

from kvtierd.errors import MemcacheError
from kvtierd.observe.snapshot import SsdSnapshot
from kvtierd.plan.samples import only_samples, parse_sample

PREFIX: Final = "memcache_"
MAX_MEDIA: Final = 16
MAX_CHARS: Final = 2 * 1024**2
_MAX_PROBLEMS: Final = 8
_SHOWN_CHARS: Final = 120

# Ours -> MemCache's: a counter of ours is the sum of these.
_COUNTERS: Final[Mapping[str, tuple[str, ...]]] = {
    "evicted_keys": ("evict_operations_total",),
    "allocations": ("alloc_requests_total",),
    "failed_allocations": ("alloc_failures_total",),
    "looked_up_keys": ("exist_key_requests_total", "query_requests_total"),
    "found_keys": ("exist_key_successes_total", "query_hit_keys_total"),
    "get_keys": ("get_requests_total",),
    "missed_get_keys": ("get_not_found_total",),
    "failed_get_keys": ("get_failures_total",),
    "ssd_hits": ("get_hits_ssd_total",),
    "rewarmed_bytes": ("rewarm_bytes_total",),
    "flushed_bytes": ("flush_bytes_total",),
    "flushed_keys": ("flush_blobs_total",),
    "dram_hits": ("get_hits_dram_total",),
}
COUNTERS: Final = tuple(_COUNTERS)
_MEDIUM: Final[Mapping[str, str]] = {
    f"{PREFIX}total_capacity_bytes": "capacity_bytes",
    f"{PREFIX}allocated_bytes": "allocated_bytes",
}
_STORED: Final = f"{PREFIX}stored_keys"
# By rank. The totals of the medium "ssd" go on counting a disk that has failed.
_DISKS: Final = tuple(
    f"{PREFIX}ubs_io_{name}" for name in ("disk_capacity_bytes", "disk_used_bytes", "fault_disk_num")
)
_NAMES: Final = frozenset(
    {
        _STORED,
        *_MEDIUM,
        *(f"{PREFIX}{name}" for names in _COUNTERS.values() for name in names),
    }
)


@dataclasses.dataclass(slots=True)
class MemoryUsage:
    """Capacity and usage of a medium; ``None`` is unknown."""

    capacity_bytes: int | None = None
    allocated_bytes: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class MetaMetrics:
    """The result of one scrape.

    Attributes:
        counters: The raw values of ``COUNTERS``; ``Counters.record_sample`` validates them.
        media: By MemCache's name: ``dram``, ``hbm``.
        problems: Up to 8 invalid values, which are treated as unknown.
        ssd: Without rates; ``None`` if the pool has no SSD.
    """

    counters: Mapping[str, float]
    stored_keys: int | None = None
    media: Mapping[str, MemoryUsage] = dataclasses.field(default_factory=dict)
    problems: tuple[str, ...] = ()
    ssd: SsdSnapshot | None = None


def parse_meta_metrics(text: str) -> MetaMetrics:
    """Parses the body of one scrape. MemCache 1.0 gives no counters and no count of stored keys.

    Args:
        text: The body, in Prometheus' text format.

    Raises:
        MemcacheError: (``memcache.metrics``) it has more than 2 Mi characters, or there is no metric of MemCache's: a web
            page, another service, an empty answer.
    """
    if len(text) > MAX_CHARS:
        raise _unreadable_metrics_error(f"they have {len(text)} characters; the limit is {MAX_CHARS}")
    lines = only_samples(text, _NAMES)
    if not lines:
        begin = " ".join(text[: 4 * _SHOWN_CHARS].split())[:_SHOWN_CHARS]
        kind = "a web page" if begin.lower().startswith(("<!doctype", "<html")) else "no metric of MemCache's"
        raise _unreadable_metrics_error(
            f"the answer is {kind}: it begins with {begin!r}" if begin else "the answer is empty"
        )
    problems: list[str] = []
    counts: dict[str, float] = {}
    media: dict[str, MemoryUsage] = {}
    stored_keys = None
    for name, labels, value in _parse_samples(lines, problems):
        if name in _MEDIUM:
            _set_usage(media, labels.get("medium"), name, _MEDIUM[name], value, problems)
        elif name == _STORED:
            stored_keys = _validate_count(name, value, problems)
        else:
            counts[name] = counts.get(name, 0.0) + value
    if f"\n{PREFIX}alloc_operations_total " in text:  # only in 1.0, where keys and evictions are always 0
        stored_keys = None
        counts = {}
    counters = {}
    for counter, metric_names in _COUNTERS.items():
        reported = [counts[PREFIX + metric] for metric in metric_names if PREFIX + metric in counts]
        if reported:
            counters[counter] = sum(reported)
    has_ssd = counters.get("flushed_keys") or media.get("ssd", MemoryUsage()).capacity_bytes
    ssd = _parse_ssd_metrics(text, problems) if has_ssd else None
    return MetaMetrics(counters, stored_keys, media, tuple(problems[:_MAX_PROBLEMS]), ssd)


def _parse_ssd_metrics(text: str, problems: list[str]) -> SsdSnapshot | None:
    """Returns the SSDs' total capacity and use, and the failed disks by rank; ``None`` if no disk is reported.

    Appends invalid values to ``problems``.
    """
    by_rank: dict[str, dict[int, int]] = {name: {} for name in _DISKS}
    for name, labels, value in _parse_samples(only_samples(text, _DISKS), problems):
        rank = labels.get("rank", "")[:9]
        # Zeros are left out too, so that ``failed`` names only the ranks that have a failed disk.
        if rank.isdecimal() and (count := _validate_count(name, value, problems)):
            by_rank[name][int(rank)] = count
    capacity, used, failed = by_rank.values()  # in the order of _DISKS
    return SsdSnapshot(sum(capacity.values()), sum(used.values()), failed) if capacity or failed else None


def _parse_samples(lines: str, problems: list[str]) -> Iterable[tuple[str, Mapping[str, str], float]]:
    """Yields the name, labels and value of each line. A malformed line is skipped and added to ``problems``."""
    for line in lines.splitlines():
        try:
            yield parse_sample(line)
        except ValueError:
            problems.append(f"not a sample: {line[:_SHOWN_CHARS]!r}")


def _set_usage(
    usages: dict[str, MemoryUsage],
    medium: str | None,
    name: str,
    field: str,
    value: float,
    problems: list[str],
) -> None:
    """Sets ``field`` of a medium's entry in ``usages`` to ``value``, or to ``None`` if that is no valid count.

    Nothing is set without a medium or beyond ``MAX_MEDIA`` media. Faults go to ``problems``; ``name`` only labels them.
    """
    if not medium:
        problems.append(f"{name} has no medium label")
        return
    if medium not in usages and len(usages) >= MAX_MEDIA:
        problems.append(f"more than {MAX_MEDIA} media: the rest is left out")
        return
    setattr(
        usages.setdefault(medium, MemoryUsage()),
        field,
        _validate_count(f"{name}{{{medium[:40]}}}", value, problems),
    )


def _validate_count(name: str, value: float, problems: list[str]) -> int | None:
    """Returns the value as an integer, or adds a problem and returns ``None`` if it is no valid count."""
    if not math.isfinite(value) or value < 0 or value >= 2**63:
        problems.append(f"{name} is {value:g}")
        return None
    return int(value)


def _unreadable_metrics_error(why: str) -> MemcacheError:
    return MemcacheError(
        "the MetaService's metrics cannot be read",
        why=why,
        hint="is something else listening on [meta] metrics_port?",
        code="memcache.metrics",
    )
