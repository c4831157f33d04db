"""PURE: derives snapshots from a series of samples, keeping the earlier ones that rates need. Reads no clock.

Hit rates come from token counters, not from the rates that engines log. An implausible value, such as more hits than
lookups, becomes unknown and is listed in ``Snapshot.problems``.
"""

import dataclasses
import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from kvtierd.memcache.health import PoolState
from kvtierd.observe.counters import MAX_COUNT, CounterIncrease, Counters
from kvtierd.observe.curve import PoolCurve
from kvtierd.observe.logs.meta_log import MetaLogCounts
from kvtierd.observe.meta_metrics import COUNTERS, MetaMetrics
from kvtierd.observe.quantiles import quantile
from kvtierd.observe.snapshot import (
    TIERS,
    WINDOWS_SECONDS,
    DiskSnapshot,
    EngineIdentity,
    EngineSnapshot,
    GatewaySnapshot,
    HealingSnapshot,
    HostSnapshot,
    PoolSnapshot,
    PoolWindow,
    SegmentSnapshot,
    Snapshot,
    Tier,
    TierWindow,
    sum_engines,
)
from kvtierd.observe.ssd import SsdSamples, bytes_of_keys
from kvtierd.plan.engine import EngineObservation

TTFT_WINDOW_SECONDS: Final = 300
MAX_BUCKETS: Final = 64
MAX_PROBLEMS: Final = 32
MAX_HITS_PER_LOOKUP: Final = 1.1
"""Hits and lookups are not counted at the same moment: hits may exceed lookups by this factor."""
_FAILED_LOADS: Final = "failed_loads"
_LOAD_KEYS: Final = "l3_load_keys"
_TTFT: Final = "ttft:"
_LOAD: Final = "l3_load:"
_LOG_EVICTED: Final = "log_evicted_keys"


@dataclasses.dataclass(frozen=True, slots=True)
class EngineSample:
    """An engine without derived values, and the observation made at ``engine.at_seconds``, which may be repeated."""

    engine: EngineSnapshot
    observation: EngineObservation | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class PoolSample:
    """This node's MetaService. The observer fills in ``state_at_seconds``, the metrics and ``log``.

    Attributes:
        instance: Its instance id; ``None`` if it is not running.
        state, state_at_seconds: Its latest REST response and when that was first seen; ``None`` if the request failed.
        metrics, metrics_at_seconds: This instance's latest scrape and its time.
        metrics_problem: Why the scrape fails, or "".
        log: Counts from its log since kvtierd started.
        evict_high_percent, evict_low_percent: The configured thresholds.
        owners: Rank -> node and unit, where known.
        metrics_base_url: ``http://HOST:PORT`` to scrape, if any.
        log_file: The mmc-meta.log to follow, if any.
        ignored_handshakes_seconds: For how long it has answered no new client; 0 while it does.
    """

    instance: str | None
    state: PoolState | None = None
    state_at_seconds: float | None = None
    metrics: MetaMetrics | None = None
    metrics_at_seconds: float | None = None
    metrics_problem: str = ""
    log: MetaLogCounts | None = None
    evict_high_percent: int | None = None
    evict_low_percent: int | None = None
    owners: Mapping[int, tuple[str, str]] = dataclasses.field(default_factory=dict)
    metrics_base_url: str | None = None
    log_file: str | None = None
    ignored_handshakes_seconds: float = 0.0


@dataclasses.dataclass(frozen=True, slots=True)
class NodeSample:
    """The input for one snapshot. ``pool`` is ``None`` if another node runs the MetaService."""

    now_seconds: float
    node: str
    master: str = ""
    is_master: bool = False
    engines: tuple[EngineSample, ...] = ()
    pool: PoolSample | None = None
    host: HostSnapshot | None = None
    peers: tuple[HostSnapshot, ...] = ()
    engines_elsewhere: tuple[EngineIdentity, ...] = ()
    gateway: GatewaySnapshot | None = None
    disks: tuple[DiskSnapshot, ...] = ()
    curve: PoolCurve | None = None
    healing: HealingSnapshot | None = None


class SnapshotBuilder:
    """Turns successive samples into snapshots."""

    def __init__(self) -> None:
        self._engines: dict[str, _EngineSamples] = {}
        self._pool = _PoolSamples()
        self._saved_tokens: int | None = None

    def record_sample(self, sample: NodeSample) -> Snapshot:
        """Records the sample and returns the resulting snapshot. An engine that the sample lacks loses its history."""
        for gone in self._engines.keys() - {engine_sample.engine.unit for engine_sample in sample.engines}:
            del self._engines[gone]
        problems: list[str] = []
        engines = []
        for engine_sample in sample.engines:
            engine = self._engines.get(engine_sample.engine.unit)
            if engine is None:
                engine = self._engines[engine_sample.engine.unit] = _EngineSamples()
            saved = engine.record_sample(engine_sample)
            if saved is not None:
                self._saved_tokens = (self._saved_tokens or 0) + saved
            engines.append(engine.build_snapshot(engine_sample.engine, sample.now_seconds, problems))
        pool = (
            self._pool.record_sample(sample.pool, sample.now_seconds, problems)
            if sample.pool is not None
            else None
        )
        return Snapshot(
            now_seconds=sample.now_seconds,
            node=sample.node,
            master=sample.master,
            is_master=sample.is_master,
            pool=pool,
            engines=tuple(engines),
            host=sample.host,
            peers=sample.peers,
            engines_elsewhere=sample.engines_elsewhere,
            gateway=sample.gateway,
            disks=sample.disks,
            curve=sample.curve,
            healing=sample.healing,
            tiers=_sum_windows(engines),
            saved_tokens=self._saved_tokens,
            problems=tuple(problems[-MAX_PROBLEMS:]),
        )


class _EngineSamples:
    """One engine's counters and latest observation."""

    def __init__(self) -> None:
        self._counters = Counters()
        self._hit_at_seconds: dict[Tier, float] = {}
        self._scraped_instance: str | None = None  # the instance that was scraped last
        self._newest: EngineObservation | None = None

    def record_sample(self, sample: EngineSample) -> int | None:
        """Records a new observation, and returns the tokens hit since the last; ``None`` if unknown or not new."""
        observation = sample.observation
        at_seconds = sample.engine.at_seconds
        if observation is None or at_seconds is None or at_seconds == self._counters.at_seconds:
            return None
        values: dict[str, object] = {
            _FAILED_LOADS: observation.failed_loads,
            _LOAD_KEYS: observation.l3_load_keys,
            **_token_counters(observation),
        }
        for kind, buckets in ((_TTFT, observation.ttft_buckets), (_LOAD, observation.l3_load_buckets)):
            # Buckets are cumulative, so the highest are kept: they include the counts of those left out.
            for bound, count in sorted((buckets or {}).items())[-MAX_BUCKETS:]:
                values[_bucket_name(kind, bound)] = count
        increase = self._counters.record_sample(
            at_seconds, sample.engine.instance, values, lazy={_FAILED_LOADS}
        )
        self._scraped_instance = sample.engine.instance
        self._newest = observation
        hits = {tier: increase[f"{tier}_hit"] for tier in TIERS if f"{tier}_hit" in increase}
        for tier, tokens in hits.items():
            if tokens > 0:
                self._hit_at_seconds[tier] = at_seconds
        return round(sum(hits.values())) if hits else None

    def build_snapshot(
        self, engine: EngineSnapshot, now_seconds: float, problems: list[str]
    ) -> EngineSnapshot:
        """Returns ``engine`` with its derived figures filled in, and appends implausible values to ``problems``."""
        counters = self._counters
        problems += [f"{engine.unit}: {flag}" for flag in counters.flags]
        changes = {}
        tier_windows = {}
        failed_loads_windows = {}
        for seconds in WINDOWS_SECONDS:
            change = counters.increase_over(seconds, now_seconds)
            if change is None:
                continue
            changes[seconds] = change
            tiers = _tokens_by_tier(change, engine.unit, problems)
            if tiers:
                tier_windows[seconds] = tiers
            failed_loads = change.rounded_increase(_FAILED_LOADS)
            if failed_loads is not None:
                failed_loads_windows[seconds] = failed_loads
        ttft = _bucket_increases(changes.get(TTFT_WINDOW_SECONDS), _TTFT)
        fresh = engine.instance is not None and self._scraped_instance == engine.instance
        newest = (self._newest if fresh else None) or EngineObservation()
        return dataclasses.replace(
            engine,
            at_seconds=counters.at_seconds if fresh else None,
            since_start=_tokens_since_start(newest),
            windows=tier_windows,
            failed_loads=counters.total(_FAILED_LOADS),
            failed_loads_windows=failed_loads_windows,
            ttft_p50_seconds=quantile(ttft, 0.5),
            ttft_p95_seconds=quantile(ttft, 0.95),
            l3_load_p95_seconds=quantile(_bucket_increases(changes.get(TTFT_WINDOW_SECONDS), _LOAD), 0.95),
            l3_load_keys=counters.total(_LOAD_KEYS),
            l3_saving_requests=newest.l3_saving_requests,
            l3_saving_blocks=newest.l3_saving_blocks,
            since_hit_seconds={t: max(0.0, now_seconds - at) for t, at in self._hit_at_seconds.items()},
            l2_capacity_tokens=newest.l2_capacity_tokens,
            waiting=newest.waiting,
            running=newest.running,
            l1_used_ratio=_valid_ratio(newest.l1_used_ratio),
            l1_capacity_tokens=newest.l1_capacity_tokens or newest.kv_tokens,
            totals={
                tier: TierWindow(counters.total(f"{tier}_query"), counters.total(f"{tier}_hit"))
                for tier in TIERS
                if counters.total(f"{tier}_query") is not None or counters.total(f"{tier}_hit") is not None
            },
            flagged=counters.flagged,
        )


@functools.lru_cache(maxsize=1024)
def _bucket_name(kind: str, bound: float) -> str:
    """Returns the counter name of a histogram bucket: ``kind`` followed by the bound.

    Cached, so that all stored samples share one string. ``_bucket_increases`` reads the bound back from the name.
    """
    return f"{kind}{bound!r}"


class _AllocationFailures:
    """Counts the allocations that failed for lack of space.

    MemCache's counter includes puts of keys that exist. So failures are counted in its log, while that can be read.
    """

    def __init__(self, log: MetaLogCounts | None) -> None:
        self._logged = log.failed_allocations if log else 0
        self._refused = self._failed = 0.0

    def correct_counters(
        self, counters: Mapping[str, float], log: MetaLogCounts | None
    ) -> Mapping[str, float]:
        """Updates the count of real failures, and returns a copy of the counters with it as ``failed_allocations``.

        MemCache's own count becomes ``refused_allocations``. Without that count, ``counters`` is returned unchanged.
        """
        refused = counters.get("failed_allocations", math.nan)
        if not math.isfinite(refused):
            return counters
        logged = log.failed_allocations if log else 0
        if log and log.readable:
            self._failed += logged - self._logged
        else:
            self._failed += refused - self._refused
        self._logged = logged
        self._refused = refused
        return {**counters, "failed_allocations": min(refused, self._failed), "refused_allocations": refused}


class _PoolSamples:
    """The MetaService's counters and latest figures."""

    def __init__(self) -> None:
        self._counters = Counters()
        self._log_counters = Counters()
        self._instance: str | None = None
        self._answered_seconds = -math.inf  # until the instance answers: when it was first seen
        self._has_answered = False
        self._flagged = 0
        self._last_snapshot: PoolSnapshot | None = None
        self._ssd = SsdSamples()
        self._failures = _AllocationFailures(None)
        self._evicted_at_seconds: float | None = None

    def record_sample(
        self, sample: PoolSample, now_seconds: float, problems: list[str]
    ) -> PoolSnapshot | None:
        """Records a sample, and returns the pool's snapshot; ``None`` if no MetaService runs.

        Appends implausible values to ``problems``.
        """
        if sample.log is not None:
            self._log_counters.record_sample(now_seconds, "log", {_LOG_EVICTED: sample.log.evicted_keys})
        if sample.instance is None:
            return None
        # The counters outlive an instance: they add up across its restarts. Its other state does not.
        if sample.instance != self._instance:
            self._instance = sample.instance
            self._has_answered = False
            self._last_snapshot = None
            self._answered_seconds = now_seconds
            self._ssd = SsdSamples()
            self._failures = _AllocationFailures(sample.log)
        metrics = sample.metrics
        if metrics is not None and sample.metrics_at_seconds is not None:
            # Samples repeat the latest scrape, which must be counted only once.
            if sample.metrics_at_seconds != self._counters.at_seconds:
                self._flagged += len(metrics.problems)
                increase = self._counters.record_sample(
                    sample.metrics_at_seconds,
                    sample.instance,
                    self._failures.correct_counters(metrics.counters, sample.log),
                )
                if increase.get("evicted_keys", 0) > 0:
                    self._evicted_at_seconds = sample.metrics_at_seconds
            problems += [f"MetaService: {problem}" for problem in metrics.problems]
        problems += [f"MetaService: {flag}" for flag in self._counters.flags]
        answers = [a for a in (sample.state_at_seconds, sample.metrics_at_seconds) if a is not None]
        if sample.state is not None or metrics is not None:
            self._has_answered = True
            self._answered_seconds = max(self._answered_seconds, *answers) if answers else now_seconds
        pool = self._build_snapshot(sample, now_seconds)
        if metrics is None or metrics.ssd is None:
            return pool
        return self._ssd.add_ssd_figures(pool, metrics, self._counters, now_seconds)

    def _build_snapshot(self, sample: PoolSample, now_seconds: float) -> PoolSnapshot:
        """Returns the pool's snapshot without the SSD tier, and keeps it for when the MetaService does not answer."""
        state = sample.state
        metrics = sample.metrics
        last = self._last_snapshot
        dram = metrics.media.get("dram") if metrics is not None else None
        capacity = used = stored = mean = None
        segments: tuple[SegmentSnapshot, ...] = ()
        # Without a REST response, this instance's last figures stay. The metrics serve only if there are none yet.
        if state is not None:
            capacity = state.capacity.dram.total_bytes
            used = state.capacity.dram.used_bytes
            segments = tuple(_segment_snapshots(state, sample.owners))
        elif last is not None:
            capacity = last.capacity_bytes
            used = last.used_bytes
            segments = last.segments
        elif dram is not None:
            capacity = dram.capacity_bytes
            used = dram.allocated_bytes
        if metrics is not None:
            stored = metrics.stored_keys
            in_use = dram.allocated_bytes if dram is not None else None
            mean = in_use / stored if in_use is not None and stored else None
        silent = state is None and self._instance is not None
        silent_seconds = now_seconds - self._answered_seconds if silent else 0.0
        snapshot = PoolSnapshot(
            at_seconds=self._answered_seconds,
            instance=sample.instance or "",
            capacity_bytes=capacity,
            used_bytes=used,
            segments=segments,
            stored_keys=stored,
            mean_value_bytes=mean,
            evict_high_percent=sample.evict_high_percent,
            evict_low_percent=sample.evict_low_percent,
            windows=self._activity_by_window(now_seconds, capacity, mean),
            hung_seconds=max(silent_seconds, sample.ignored_handshakes_seconds),
            totals={n: total for n in COUNTERS if (total := self._counters.total(n)) is not None},
            log_errors=dict(sample.log.errors) if sample.log is not None else {},
            told_thresholds=sample.log.thresholds if sample.log is not None else None,
            log_evictions=sample.log.evictions if sample.log is not None else None,
            evicted_at_seconds=self._evicted_at_seconds,
            metrics_at_seconds=sample.metrics_at_seconds,
            problem=sample.metrics_problem,
            flagged=self._flagged + self._counters.flagged,
        )
        self._last_snapshot = snapshot if self._has_answered else None
        return snapshot

    def _activity_by_window(
        self, now_seconds: float, capacity_bytes: int | None, mean_value_bytes: float | None
    ) -> dict[int, PoolWindow]:
        """Returns the pool's evictions, allocations and lookups for each full window, by its length in seconds.

        Until the first scrape of metrics, the windows have only evictions, counted in the log.
        """
        windows = {}
        for window in WINDOWS_SECONDS:
            change = self._counters.increase_over(window, now_seconds)
            logged = self._log_counters.increase_over(window, now_seconds)
            if change is None:
                # The log counts planned evictions only, so it is the fallback when there are no metrics.
                if logged is None or self._counters.at_seconds is not None:
                    continue
                change = CounterIncrease(
                    logged.seconds, {"evicted_keys": logged.increase.get(_LOG_EVICTED, 0.0)}
                )
            keys = change.rate("evicted_keys")
            evicted = bytes_of_keys(keys, mean_value_bytes)
            windows[window] = PoolWindow(
                evicted_keys_per_second=keys,
                evicted_bytes_per_second=evicted,
                turnovers_per_hour=evicted * 3600 / capacity_bytes
                if evicted is not None and capacity_bytes
                else None,
                failed_allocations=change.rounded_increase("failed_allocations"),
                allocations=change.rounded_increase("allocations"),
                query_keys=change.rounded_increase("looked_up_keys"),
                hit_keys=change.rounded_increase("found_keys"),
            )
        return windows


def _token_counters(observation: EngineObservation) -> dict[str, int | None]:
    """Returns the tokens looked up and hit in each tier, under names such as "L1_query" and "L1_hit"."""
    return {
        "L1_query": observation.l1_query_tokens,
        "L1_hit": observation.l1_hit_tokens,
        "L2_query": observation.l2_query_tokens,
        "L2_hit": observation.l2_hit_tokens,
        "L3_query": observation.l3_query_tokens,
        "L3_hit": observation.l3_hit_tokens,
    }


def _tokens_since_start(observation: EngineObservation) -> dict[Tier, TierWindow]:
    """Returns the engine's own token counters by tier, validated like a window.

    Only the windows report problems, to avoid duplicates.
    """
    counters = _token_counters(observation)
    valid = {name: count for name, count in counters.items() if count is not None and 0 <= count <= MAX_COUNT}
    return _tokens_by_tier(CounterIncrease(math.inf, valid), unit="", problems=[])


def _tokens_by_tier(change: CounterIncrease, unit: str, problems: list[str]) -> dict[Tier, TierWindow]:
    """Returns the token counts of the tiers that have any; implausible hits are dropped and added to ``problems``.

    Hits that exceed the lookups within ``MAX_HITS_PER_LOOKUP`` are cut to the lookups. ``unit`` only labels problems.
    """
    by_tier: dict[Tier, TierWindow] = {}
    for tier in TIERS:
        queries = change.rounded_increase(f"{tier}_query")
        hits = change.rounded_increase(f"{tier}_hit")
        if queries is None and hits is None:
            continue
        if queries is not None and hits is not None and hits > queries:
            if hits > queries * MAX_HITS_PER_LOOKUP + 1:
                problems.append(f"{unit}: {hits} tokens hit in {tier} of {queries} looked up: left out")
                hits = None
            else:
                hits = queries
        by_tier[tier] = TierWindow(queries, hits)
    return by_tier


def _sum_windows(engines: Sequence[EngineSnapshot]) -> dict[int, dict[Tier, TierWindow]]:
    """Returns the sums of the engines' token counts, by window length and tier.

    An engine counts for a tier only if it reports both lookups and hits.
    """
    sums: dict[int, dict[Tier, TierWindow]] = {}
    for window in WINDOWS_SECONDS:
        for tier in TIERS:
            if total := sum_engines(engine.windows.get(window, {}).get(tier) for engine in engines):
                sums.setdefault(window, {})[tier] = total
    return sums


def _segment_snapshots(state: PoolState, owners: Mapping[int, tuple[str, str]]) -> Iterable[SegmentSnapshot]:
    """Yields a snapshot of each segment, with the node and unit that own it if known."""
    for segment in state.segments:
        rank = segment.rank
        node, unit = owners.get(rank, ("", "")) if rank is not None else ("", "")
        yield SegmentSnapshot(
            segment.name, segment.medium, rank, segment.total_bytes, segment.used_bytes, node, unit
        )


def _bucket_increases(change: CounterIncrease | None, prefix: str) -> dict[float, float]:
    """Returns the increase of each bucket of the histogram ``prefix``, by upper bound; empty without ``change``."""
    if change is None:
        return {}
    return {
        float(name[len(prefix) :]): increase
        for name, increase in change.increase.items()
        if name.startswith(prefix)
    }


def _valid_ratio(value: float | None) -> float | None:
    """Returns the value if it is between 0 and 1, else ``None``."""
    return value if value is not None and 0 <= value <= 1 else None
