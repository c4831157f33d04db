"""PURE: the snapshot of a node, which the rules, the exporter, the status page and ``kvtierctl status`` read.

``None`` means unknown. Times are CLOCK_BOOTTIME seconds, so an age is ``now_seconds - at_seconds``. Totals count from
kvtierd's first sample and continue across restarts of their source. Field names are the keys of recorded snapshots, a
stored format: do not rename them.
"""

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Literal

from kvtierd.observe.benefit import Benefit
from kvtierd.observe.curve import PoolCurve
from kvtierd.plan.shares import EngineShare
from kvtierd.plan.unit_memory import UnitMemory

Tier = Literal["L1", "L2", "L3"]
"""L1: device memory of the engine; L2: host memory of the engine; L3: the pool."""
TIERS: tuple[Tier, ...] = ("L1", "L2", "L3")
HandoverState = Literal["unknown", "working", "failing"]


@dataclasses.dataclass(frozen=True, slots=True)
class TierWindow:
    """One tier over one window, from token counters. Of all engines, or of one."""

    query_tokens: int | None = None
    hit_tokens: int | None = None

    @property
    def hit_rate(self) -> float | None:
        """Hits over queries, 0 to 1; unknown without queries."""
        if not self.query_tokens or self.hit_tokens is None:
            return None
        return self.hit_tokens / self.query_tokens


def sum_known(values: Iterable[int | None]) -> int | None:
    """Returns the sum of the values that are not ``None``; ``None`` if there are none."""
    known = [value for value in values if value is not None]
    return sum(known) if known else None


def sum_engines(counts: Iterable[TierWindow | None]) -> TierWindow | None:
    """Returns the sum of several engines' token counts for one tier; ``None`` if no engine has both counts.

    An engine that reports only lookups or only hits would skew the rate and is skipped.
    """
    both = [c for c in counts if c is not None and c.query_tokens is not None and c.hit_tokens is not None]
    if not both:
        return None
    return TierWindow(sum_known(c.query_tokens for c in both), sum_known(c.hit_tokens for c in both))


@dataclasses.dataclass(frozen=True, slots=True)
class SegmentSnapshot:
    """The memory that one rank contributes to the pool. ``node`` and ``unit`` name its owner, if known."""

    name: str
    medium: str
    rank: int | None
    total_bytes: int
    used_bytes: int
    node: str = ""
    unit: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class PoolWindow:
    """Pool activity in one window, from the MetaService's counters.

    Attributes:
        evicted_keys_per_second: Keys that left the pool; one that is still on an SSD has not.
        evicted_bytes_per_second: Estimated with the mean value size.
        turnovers_per_hour: Bytes evicted per hour, divided by capacity.
        failed_allocations: Allocations that failed for lack of space.
        allocations: Allocation requests.
        query_keys, hit_keys: Keys looked up, and keys found.
    """

    evicted_keys_per_second: float | None = None
    evicted_bytes_per_second: float | None = None
    turnovers_per_hour: float | None = None
    failed_allocations: int | None = None
    allocations: int | None = None
    query_keys: int | None = None
    hit_keys: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class SsdSnapshot:
    """The SSDs of the whole pool (L4). Engines count their hits as part of L3's.

    Attributes:
        capacity_bytes, used_bytes: Of the working disks, overhead included; holders report them every 30 s.
        failed_disks: Rank -> number of its disks that MemCache has stopped using.
        hit_rate, hit_rates: Of the keys that DRAM lacked: since the MetaService started, and by window.
        read_share: Of all keys read from the pool since then.
    """

    capacity_bytes: int | None = None
    used_bytes: int | None = None
    failed_disks: Mapping[int, int] = dataclasses.field(default_factory=dict)
    hit_rate: float | None = None
    hit_rates: Mapping[int, float] = dataclasses.field(default_factory=dict)
    read_share: float | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class DiskSnapshot:
    """A disk of this node's ``[pool] ssd``; the message ``SsdDevice`` in control.proto describes most fields.

    Attributes:
        smart_up: The last SMART reading worked; ``None`` if none has since kvtierd started.
        temperature_ok: It is within the limits that the disk itself sets.
        media_errors: Since it was made; NVMe only.
        complaints: Everything that the disk reports as wrong, or "".
    """

    name: str
    unit: str = ""
    size_bytes: int = 0
    off: str = ""
    written_bytes: int | None = None
    written_bytes_per_day: float | None = None
    measured_seconds: float = 0.0
    healthy: bool | None = None
    wear_used_percent: int | None = None
    life_left_days: float | None = None
    health_problem: str = ""
    smart_up: bool | None = None
    temperature_ok: bool | None = None
    media_errors: int | None = None
    complaints: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class PoolSnapshot:
    """The pool as its MetaService reports it; only on the master.

    Attributes:
        at_seconds: Time of the last response.
        instance: The MetaService's instance id.
        capacity_bytes, used_bytes: DRAM of all segments.
        segments: Sorted by name.
        mean_value_bytes: Used bytes per stored key.
        evict_high_percent, evict_low_percent: Configured usage at which eviction starts and stops.
        windows: By length in seconds; a window is absent until it is full.
        hung_seconds: How long it has been running without responding; 0 while it responds.
        totals: By the names in ``meta_metrics.COUNTERS``.
        log_errors: Error lines by ``meta_log.ERROR_KINDS``; empty if the log is not followed.
        log_evictions: Eviction lines; ``None`` if the log is not followed.
        evicted_at_seconds: Time of the last scrape at which the count of evicted keys had risen.
        told_thresholds: High and low threshold of the last hot reload that it logged.
        metrics_at_seconds: Time of this instance's last scrape.
        problem: Why the scrape fails, or "".
        flagged: Number of implausible values that were dropped.
    """

    at_seconds: float
    instance: str
    capacity_bytes: int | None = None
    used_bytes: int | None = None
    segments: tuple[SegmentSnapshot, ...] = ()
    stored_keys: int | None = None
    mean_value_bytes: float | None = None
    evict_high_percent: int | None = None
    evict_low_percent: int | None = None
    windows: Mapping[int, PoolWindow] = dataclasses.field(default_factory=dict)
    hung_seconds: float = 0.0
    totals: Mapping[str, int] = dataclasses.field(default_factory=dict)
    log_errors: Mapping[str, int] = dataclasses.field(default_factory=dict)
    log_evictions: int | None = None
    told_thresholds: tuple[int, int] | None = None
    metrics_at_seconds: float | None = None
    problem: str = ""
    flagged: int = 0
    ssd: SsdSnapshot | None = None
    evicted_at_seconds: float | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class EngineSnapshot:
    """One engine's state, and the values derived from its metrics.

    Attributes:
        group: Engines of a group can take each other's load; "" for none.
        instance: Its instance id; ``None`` if it is not running.
        at_seconds: Time of this instance's last scrape.
        problem: Why the scrape fails, or "".
        uses_pool: It is configured to use L3.
        registered: It is connected to the MetaService, according to the endpoint.
        has_stopped_dialling: It reaches the endpoint and could reconnect, but has not tried for a while.
        can_switch_l3: L3 can be attached and detached at run time.
        l3_detached: An operator or the policy detached L3.
        pool_lost: Its guard or its proof keeps it from the pool, or its guard is not loaded.
        proof_verdict, proof_unix_seconds: Of the last proof of its hits.
        hash_seed: Its PYTHONHASHSEED, where relevant; "" if known to be unset.
        windows: Token counts by window length in seconds and tier.
        failed_loads, failed_loads_windows: Failed KV loads from L3, in total and by window.
        ttft_p50_seconds, ttft_p95_seconds: Time to first token in the last 5 minutes.
        l3_load_p95_seconds: Duration of a load from L3 in the last 5 minutes.
        l3_load_keys: Total of keys requested from L3.
        l3_saving_requests, l3_saving_blocks: Finished requests, and the L1 blocks they hold until L3 has stored them.
        since_hit_seconds: Time since each tier's last hit; absent if it had none.
        l2_capacity_bytes: According to the plan.
        waiting, running: Numbers of requests.
        totals: Token counts since kvtierd's first sample, across engine restarts.
        flagged: Number of implausible values that were dropped.
        hung: Why it is considered hung, or "".
        since_start: Token counts since this instance started, which may be before kvtierd did.
        benefit: Whether the pool shortens its TTFT; ``None`` without recent requests.
        has_metrics: It has an address to scrape. The followers of a multi-host engine have none.
        ignores_failed_loads: It computes on with blocks that it could not load.
        discards_failed_loads: It is known not to, so a failed load leaves no wrong blocks.
        handovers: For a decode engine: whether KV from prefill engines reaches this instance.
        accepted_draft_share: Of its latest draft tokens; it stays while the engine is idle.
    """

    unit: str
    group: str = ""
    instance: str | None = None
    ready: bool = False
    at_seconds: float | None = None
    problem: str = ""
    uses_pool: bool = True
    registered: bool | None = None
    has_stopped_dialling: bool = dataclasses.field(default=False, kw_only=True)
    can_switch_l3: bool = False
    l3_detached: bool = False
    hash_seed: str | None = None
    windows: Mapping[int, Mapping[Tier, TierWindow]] = dataclasses.field(default_factory=dict)
    failed_loads: int | None = None
    failed_loads_windows: Mapping[int, int] = dataclasses.field(default_factory=dict)
    ttft_p50_seconds: float | None = None
    ttft_p95_seconds: float | None = None
    l3_load_p95_seconds: float | None = None
    l3_load_keys: int | None = None
    l3_saving_requests: int | None = None
    l3_saving_blocks: int | None = None
    since_hit_seconds: Mapping[Tier, float] = dataclasses.field(default_factory=dict)
    l2_capacity_bytes: int | None = None
    waiting: int | None = None
    running: int | None = None
    l1_used_ratio: float | None = None
    l1_capacity_tokens: int | None = None
    totals: Mapping[Tier, TierWindow] = dataclasses.field(default_factory=dict)
    flagged: int = 0
    hung: str = ""
    l2_capacity_tokens: int | None = None
    since_start: Mapping[Tier, TierWindow] = dataclasses.field(default_factory=dict)
    benefit: Benefit | None = None
    has_metrics: bool = True
    ignores_failed_loads: bool = False
    handovers: HandoverState = "unknown"
    discards_failed_loads: bool = False
    pool_lost: bool = False
    proof_verdict: str = ""
    proof_unix_seconds: float | None = None
    accepted_draft_share: float | None = None

    @property
    def has_l3(self) -> bool:
        """Whether it is meant to load from the pool and save to it now."""
        return self.uses_pool and not self.l3_detached and not self.pool_lost


@dataclasses.dataclass(frozen=True, slots=True)
class EngineIdentity:
    """The group and hash seed of another node's engine; see ``EngineSnapshot``."""

    node: str
    unit: str
    group: str = ""
    hash_seed: str | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class NumaSnapshot:
    """Hugepages of one NUMA node, in bytes."""

    numa: int
    total_bytes: int
    free_bytes: int


@dataclasses.dataclass(frozen=True, slots=True)
class NpuSnapshot:
    """One die. ``health`` is as npu-smi prints it: "OK", "Warning", "Alarm", ..."""

    device: int
    card: int
    name: str = ""
    health: str | None = None
    hbm_total_bytes: int | None = None
    hbm_used_bytes: int | None = None


@dataclasses.dataclass(frozen=True, slots=True)
class HostSnapshot:
    """A host's memory and NPUs.

    Attributes:
        at_seconds: When it was sampled or, for a peer, received.
        available_bytes, total_bytes: ``MemAvailable`` and ``MemTotal``.
        headroom_bytes: Memory that the settings keep free.
        hugepages: By NUMA node; empty if none are reserved.
        shm_free_bytes: Free space in /dev/shm.
        holders: Unit ids of the pool holders added at run time.
        room_bytes: Memory available to one more pool holder, or to the engines if they hold the pool.
        shares: The engines that hold the pool.
        npus, npus_at_seconds: The dies that npu-smi listed last, and when.
        npu_problem: Why npu-smi failed last time, or "".
        units: The memory of its units that run; for a peer, only of those that have grown.
    """

    node: str
    at_seconds: float
    available_bytes: int | None = None
    total_bytes: int | None = None
    headroom_bytes: int = 0
    hugepages: tuple[NumaSnapshot, ...] = ()
    shm_free_bytes: int | None = None
    holders: tuple[str, ...] = ()
    room_bytes: int | None = None
    npus: tuple[NpuSnapshot, ...] = ()
    npus_at_seconds: float | None = None
    npu_problem: str = ""
    shares: tuple[EngineShare, ...] = ()
    units: tuple[UnitMemory, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class ModelWorkers:
    """How many engines of a model and role the gateway routes to. ``model`` is the name for clients."""

    model: str
    role: str
    routed: int


@dataclasses.dataclass(frozen=True, slots=True)
class GatewaySnapshot:
    """The gateway on this node.

    Attributes:
        url: The clients' API as seen from this host.
        up: It runs, and its last scrape succeeded.
        problem: Why the scrape fails, or "".
        requests, failed, rejected, retries: Totals; see ``GatewayObservation``.
        team_counts: As there, since the start of the gateway's server.
    """

    unit: str
    url: str = ""
    up: bool = False
    problem: str = ""
    healthy_workers: int | None = None
    in_flight: int | None = None
    requests: int | None = None
    failed: int | None = None
    rejected: int | None = None
    retries: int | None = None
    models: tuple[ModelWorkers, ...] = ()
    team_counts: Mapping[tuple[str, str], Mapping[str, float]] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True)
class HealingSnapshot:
    """What is left to do against wrong blocks.

    Attributes:
        cause: Says which engine on which node has made them, and how.
        suspects: This node's engines that may hold wrong blocks, each with why it cannot be emptied yet, or "".
        purge_waits: Why a purge would not remove the last of them now, or "".
        incident: Names the oldest open incident.
    """

    cause: str
    suspects: Mapping[str, str] = dataclasses.field(default_factory=dict)
    purge_waits: str = ""
    incident: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class Snapshot:
    """The state of a node at one moment.

    Attributes:
        master: The master's name; "" if unknown.
        pool: ``None`` unless this node runs the MetaService.
        peers: The memory that other nodes reported; only on the master.
        tiers: Token counts of all engines, by window length in seconds and tier. Each tier is queried for what the one
            above it missed, so their lookup counts differ.
        saved_tokens: Total of prompt tokens served from cache.
        engines_elsewhere: The engines of other nodes.
        problems: The latest implausible values, as ``source: description``.
        gateway: ``None`` unless this node runs one.
        curve: Predicted hit rates by pool size; ``None`` without a pool.
        healing: ``None`` unless caches may hold wrong blocks.
    """

    now_seconds: float
    node: str
    master: str = ""
    is_master: bool = False
    pool: PoolSnapshot | None = None
    engines: tuple[EngineSnapshot, ...] = ()
    host: HostSnapshot | None = None
    peers: tuple[HostSnapshot, ...] = ()
    tiers: Mapping[int, Mapping[Tier, TierWindow]] = dataclasses.field(default_factory=dict)
    saved_tokens: int | None = None
    engines_elsewhere: tuple[EngineIdentity, ...] = ()
    problems: tuple[str, ...] = ()
    gateway: GatewaySnapshot | None = None
    curve: PoolCurve | None = None
    disks: tuple[DiskSnapshot, ...] = ()
    healing: HealingSnapshot | None = None

    @property
    def has_ssd(self) -> bool:
        """Whether this node has disks, or is the master of a pool that has."""
        return bool(self.disks or (self.pool and self.pool.ssd))

    @property
    def present_tiers(self) -> tuple[Tier, ...]:
        """L1 and L3, and L2 if an engine reports one."""
        reported = (*self.tiers.values(), *(engine.since_start for engine in self.engines))
        return TIERS if any("L2" in tiers for tiers in reported) else ("L1", "L3")

    def hit_rate(self, tier: Tier, window_seconds: int) -> float | None:
        """Returns a tier's hit rate over all engines in one of ``WINDOWS_SECONDS``; ``None`` if unknown."""
        return self.tiers.get(window_seconds, {}).get(tier, TierWindow()).hit_rate

    def since_start(self, tier: Tier) -> TierWindow:
        """Returns a tier's token counts since the running engines started.

        If no engine reports both lookups and hits, the result has one count alone, and so no rate.
        """
        counts = [engine.since_start[tier] for engine in self.engines if tier in engine.since_start]
        if (total := sum_engines(counts)) is not None:
            return total
        if (hits := sum_known(c.hit_tokens for c in counts)) is not None:
            return TierWindow(hit_tokens=hits)
        return TierWindow(query_tokens=sum_known(c.query_tokens for c in counts))


WINDOWS_SECONDS = (60, 300, 3600)
"""The windows of rates: a minute to see what happens now, five to decide by, an hour to compare with."""
