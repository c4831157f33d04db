"""The table of the metrics that kvtierd exports: name, help text, labels and value. No I/O.

Names follow Prometheus' rules: base units, ``_total`` for counters, ratios from 0 to 1. What is unknown is not exported;
zero means zero. Label values come from the plan and the pool, never from keys, requests or error texts.
docs/metrics.md is generated from this table.
"""

import collections
import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from kvtierd.base.events import Event
from kvtierd.base.problems import Problem, distinct_lines
from kvtierd.cluster.membership import ClusterState
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.gateway.relay.metric_names import MISS_REASONS, name_miss_count
from kvtierd.node.stores.hit_proofs import ProofVerdict
from kvtierd.observe.benefit import VERDICTS
from kvtierd.observe.snapshot import (
    DiskSnapshot,
    EngineSnapshot,
    GatewaySnapshot,
    HostSnapshot,
    ModelWorkers,
    NpuSnapshot,
    NumaSnapshot,
    PoolSnapshot,
    SegmentSnapshot,
    Snapshot,
    Tier,
    TierWindow,
)
from kvtierd.plan.unit_memory import UnitMemory
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.state_machine import NO_POOL, PoolView
from kvtierd.traffic.counts import FAILURES
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

WINDOW_NAMES: Final[Mapping[int, str]] = {60: "1m", 300: "5m", 3600: "1h"}
TIER_STATES: Final = ("down", "meta_up", "pool_ready", "joinable")

Labels = tuple[str, ...]
type Items[T] = Sequence[tuple[Labels, T]]
Value = float | Mapping[Any, float | None] | None
"""A number, or one for each value (or tuple of values) of the metric's own labels. ``None`` is unknown."""


@dataclasses.dataclass(frozen=True, slots=True)
class ExporterState:
    """The input of the metrics and the status page.

    Attributes:
        now_seconds: On the snapshot's clock.
        snapshot: ``None`` before the first one.
        problems: As listed by ``kvtierctl status``.
        events: The latest events, newest last; only for the status page.
        actions: Number of policy actions and advice since kvtierd started, by rule and outcome.
        status: Builds the status of the same moment; only for the status page, so a scrape does not pay for it.
        emulated: ``None`` without a plan.
        endpoint: ``None`` without one, or while it does not answer.
    """

    now_seconds: float
    now_unix_seconds: float
    version: str = ""
    snapshot: Snapshot | None = None
    units: Sequence[UnitView] = ()
    tier: PoolView = dataclasses.field(default_factory=PoolView)
    cluster: ClusterState = dataclasses.field(default_factory=ClusterState)
    problems: Sequence[Problem] = ()
    events: Sequence[Event] = ()
    actions: Mapping[tuple[str, str], int] = dataclasses.field(default_factory=dict)
    status: Callable[[], pb.StatusReply] = pb.StatusReply
    emulated: bool | None = None
    endpoint: EndpointStatus | None = None
    copies_fail: bool = False
    models: Sequence[pb.ModelTraffic] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class Metric[T]:
    """One metric. ``labels`` are those that it has beyond its group's."""

    name: str
    meaning: str
    value: Callable[[T], Value]
    labels: Labels = ()

    @property
    def kind(self) -> str:
        """The Prometheus type: "counter" if the name ends in ``_total``, else "gauge"."""
        return "counter" if self.name.endswith("_total") else "gauge"


class AgeMetric[T](Metric[T]):
    """A metric that exports how long ago ``value`` was."""


@dataclasses.dataclass(frozen=True, slots=True)
class MetricGroup[T]:
    """The metrics of one kind of thing, such as engines. ``items`` lists those with the values of their ``labels``."""

    labels: Labels
    items: Callable[[ExporterState], Items[T]]
    metrics: Sequence[Metric[T]]
    max_items: int | None = None


def _single_item[T](item: T | None) -> Items[T]:
    """Returns a list with the item and no label values; an empty list for ``None``."""
    return [] if item is None else [((), item)]


def _pool_snapshot(state: ExporterState) -> PoolSnapshot | None:
    return state.snapshot.pool if state.snapshot else None


def _host_snapshot(state: ExporterState) -> HostSnapshot | None:
    return state.snapshot.host if state.snapshot else None


def _cluster_items(state: ExporterState) -> Items[ClusterState]:
    """Returns the cluster's state as the only item; no item if the node has no role."""
    return _single_item(state.cluster if state.cluster.role else None)


def _unit_items(state: ExporterState) -> Items[UnitView]:
    return [((unit.id, unit.kind), unit) for unit in state.units]


def _unit_memory_items(state: ExporterState) -> Items[UnitMemory]:
    host = _host_snapshot(state)
    memories = {memory.unit: memory for memory in host.units} if host else {}
    exported_units = _unit_items(state)[: _UNITS.max_items]
    return [(labels, memories[unit.id]) for labels, unit in exported_units if unit.id in memories]


def _engine_items(state: ExporterState) -> Items[EngineSnapshot]:
    return [((engine.unit,), engine) for engine in state.snapshot.engines] if state.snapshot else []


def _segment_items(state: ExporterState) -> Items[SegmentSnapshot]:
    pool = _pool_snapshot(state)
    return [((s.name, s.medium, s.node), s) for s in pool.segments] if pool else []


def _disk_items(state: ExporterState) -> Items[DiskSnapshot]:
    return [((disk.name,), disk) for disk in state.snapshot.disks] if state.snapshot else []


def _gateway_items(state: ExporterState) -> Items[GatewaySnapshot]:
    gateway = state.snapshot.gateway if state.snapshot else None
    return [((gateway.unit,), gateway)] if gateway else []


def _gateway_model_items(state: ExporterState) -> Items[ModelWorkers]:
    return [((g.unit, m.model, m.role), m) for _, g in _gateway_items(state) for m in g.models]


def _team_items(state: ExporterState) -> Items[Mapping[str, float]]:
    return [row for _, gateway in _gateway_items(state) for row in gateway.team_counts.items()]


def _team_metric(count: str, meaning: str) -> Metric[Mapping[str, float]]:
    return Metric(f"kvtierd_team_{count}_total", meaning, lambda counts: counts.get(count, 0))


def _miss_counts(counts: Mapping[str, float]) -> Value:
    return {reason: counts.get(name_miss_count(reason), 0) for reason in MISS_REASONS}


def _served_model_items(state: ExporterState) -> Items[pb.ModelTraffic]:
    return [((row.model, row.gateway), row) for row in state.models]


def _field_or_none(row: pb.ModelTraffic, field: str) -> float | None:
    return getattr(row, field) if row.HasField(field) else None


def _failure_counts(row: pb.ModelTraffic) -> Value:
    """Returns the failed requests by status, zeros included; ``None`` if the requests are not counted."""
    counts = {failures.status: failures.requests for failures in row.failures}
    return dict.fromkeys(FAILURES, 0) | counts if row.HasField("requests") else None


def _hugepage_items(state: ExporterState) -> Items[NumaSnapshot]:
    host = _host_snapshot(state)
    return [((str(pages.numa),), pages) for pages in host.hugepages] if host else []


def _npu_items(state: ExporterState) -> Items[NpuSnapshot]:
    host = _host_snapshot(state)
    return [((str(npu.device), str(npu.card)), npu) for npu in host.npus] if host else []


def _peer_items(state: ExporterState) -> Items[HostSnapshot]:
    return [((peer.node,), peer) for peer in state.snapshot.peers] if state.snapshot else []


def _percent_to_ratio(percent: float | None) -> float | None:
    return None if percent is None else percent / 100


def _hit_ratios(windows: Mapping[int, Mapping[Tier, TierWindow]]) -> Value:
    """Returns the hit rates by tier and window name."""
    return {
        (tier, WINDOW_NAMES[seconds]): window.hit_rate
        for seconds, tiers in windows.items()
        for tier, window in tiers.items()
    }


def _predicted_hit_ratios(state: ExporterState) -> Value:
    """Returns the predicted hit rates by multiple of the pool's size, such as "2x"; ``None`` without a curve."""
    curve = state.snapshot.curve if state.snapshot else None
    return {f"{factor:g}x": rate for factor, rate in curve.by_factor.items()} if curve else None


def _pool_state_flags(state: ExporterState) -> Value:
    """Returns for each state whether the pool is in it; ``None`` without a pool, so that no alert fires."""
    return None if state.tier == NO_POOL else {name: state.tier.state == name for name in TIER_STATES}


def _count_omitted_items(state: ExporterState) -> int:
    """Returns how many items of all groups are not exported because of ``max_items``."""
    return sum(max(0, len(group.items(state)) - group.max_items) for group in GROUPS if group.max_items)


_NODE: Final[MetricGroup[ExporterState]] = MetricGroup((), _single_item, (
    Metric("kvtierd_build_info", "Always 1: the version of kvtierd and the name of the node.",
           lambda n: {(n.version, n.cluster.node or (n.snapshot.node if n.snapshot else "")): 1}, ("version", "node")),
    Metric("kvtierd_emulated", "1 if this node runs in emulation, so that no figure comes from an NPU.",
           lambda n: n.emulated),
    Metric("kvtierd_problems", "Number of problems that kvtierctl status lists.",
           lambda n: len(distinct_lines(n.problems))),
    Metric("kvtierd_problem", "Number of present problems with this code (see problems.md), by the unit that they concern.",
           lambda n: collections.Counter((each.code, each.unit) for each in n.problems), ("code", "unit")),
    Metric("kvtierd_paused", "1 while an operator has paused this node.", lambda n: n.cluster.paused),
    AgeMetric("kvtierd_picture_age_seconds", "Age of the latest snapshot.",
        lambda n: n.snapshot.now_seconds if n.snapshot else None),
    Metric("kvtierd_policy_actions_total", "Policy actions since kvtierd started, by rule and outcome: done, failed, undone,"
           " half done, dry run, or said for advice.", lambda n: n.actions, ("rule", "state")),
    Metric("kvtierd_tier_state", "1 for the state the pool (L3) is in as a tier, 0 for the others.",
           _pool_state_flags, ("state",)),
    Metric("kvtierd_tier_wrong_blocks", "1 while the caches may hold wrong blocks and have yet to be emptied.",
           lambda n: n.snapshot.healing is not None if n.snapshot else None),
    Metric("kvtierd_tier_copies_failing", "1 while the saves or loads of a client of this node keep failing.",
           lambda n: None if n.tier == NO_POOL else n.copies_fail),
    Metric("kvtierd_tier_hit_ratio", "Hit tokens over looked-up tokens of all engines of the node, in a window.",
           lambda n: _hit_ratios(n.snapshot.tiers) if n.snapshot else None, ("tier", "window")),
    Metric("kvtierd_saved_tokens_total", "Prompt tokens served from cache instead of being computed.",
           lambda n: n.snapshot.saved_tokens if n.snapshot else None),
    Metric("kvtierd_pool_predicted_hit_ratio", "Predicted hit rate of a pool with this multiple of the DRAM.",
           _predicted_hit_ratios, ("size",)),
))  # fmt: skip

_UNITS: Final[MetricGroup[UnitView]] = MetricGroup(("unit", "kind"), _unit_items, (
    Metric("kvtierd_unit_state", "1 for the state a unit is in, 0 for the others.",
           lambda u: {state.value: u.state == state for state in UnitState}, ("state",)),
    Metric("kvtierd_unit_restarts_total", "Restarts of a unit that were not asked for.",
           lambda u: u.automatic_restarts),
), max_items=128)  # fmt: skip

_UNIT_MEMORY: Final[MetricGroup[UnitMemory]] = MetricGroup(("unit", "kind"), _unit_memory_items, (
    Metric("kvtierd_unit_memory_bytes", "Resident anonymous memory of a unit's processes, without the pool's.",
           lambda m: m.memory_bytes),
    Metric("kvtierd_unit_ready_memory_bytes", "The same at the time when the unit became ready.", lambda m: m.ready_bytes),
))  # fmt: skip

_ENDPOINT: Final[MetricGroup[EndpointStatus]] = MetricGroup((), lambda state: _single_item(state.endpoint), (
    Metric("kvtierd_tier_draining_seconds", "For how long drains have made all lookups miss; 0 without one.",
           lambda e: e.draining_seconds),
    Metric("kvtierd_tier_gate_on", "1 while the reuse gate is on.", lambda e: e.gate.on),
    Metric("kvtierd_tier_gate_failed", "1 while the reuse gate has turned itself off.",
           lambda e: bool(e.gate.off_reason)),
    Metric("kvtierd_tier_gate_load_ratio", "Share of the last 5 s in which the reuse gate's thread was busy.",
           lambda e: e.gate.load),
    Metric("kvtierd_tier_refused_saves_total", "Calls to save that the reuse gate refused.",
           lambda e: e.gate.refused_saves),
    Metric("kvtierd_tier_ended_saves_total", "Keys that this node's clients have tried to copy into the pool.",
           lambda e: e.ended_writes),
    Metric("kvtierd_tier_failed_saves_total", "Of those, the keys whose copy has failed.", lambda e: e.failed_writes),
))  # fmt: skip

_ENGINES: Final[MetricGroup[EngineSnapshot]] = MetricGroup(("engine",), _engine_items, (
    Metric("kvtierd_engine_up", "1 while an engine's metrics can be read; absent for a part that serves none.",
           lambda e: e.at_seconds is not None and not e.problem if e.has_metrics else None),
    Metric("kvtierd_engine_ready", "1 while an engine is ready.", lambda e: e.ready),
    AgeMetric("kvtierd_engine_metrics_age_seconds", "Age of an engine's newest figures.", lambda e: e.at_seconds),
    Metric("kvtierd_engine_uses_pool", "1 when the plan has the engine use the pool (L3).", lambda e: e.uses_pool),
    Metric("kvtierd_engine_registered", "1 while the engine is connected to the MetaService.",
           lambda e: e.registered),
    Metric("kvtierd_engine_l3_detached", "1 while L3 is detached from the engine.", lambda e: e.l3_detached),
    Metric("kvtierd_engine_pool_lost", "1 while its guard or its proof keeps the engine from the pool.",
           lambda e: e.pool_lost),
    Metric("kvtierd_engine_hit_proof", "1 for the verdict of the last proof of the engine's hits, 0 for the others.",
           lambda e: {v.value: e.proof_verdict == v for v in ProofVerdict} if e.proof_verdict else None, ("verdict",)),
    Metric("kvtierd_engine_hit_proof_timestamp_seconds", "When that proof ended, in Unix time.",
           lambda e: e.proof_unix_seconds),
    Metric("kvtierd_engine_query_tokens_total", "Prompt tokens looked up in a tier.",
           lambda e: {tier: total.query_tokens for tier, total in e.totals.items()}, ("tier",)),
    Metric("kvtierd_engine_hit_tokens_total", "Prompt tokens found in a tier.",
           lambda e: {tier: total.hit_tokens for tier, total in e.totals.items()}, ("tier",)),
    Metric("kvtierd_engine_hit_ratio", "Hit tokens over looked-up tokens of an engine, in a window.",
           lambda e: _hit_ratios(e.windows), ("tier", "window")),
    Metric("kvtierd_engine_since_hit_seconds", "Time since a tier had its last hit.",
           lambda e: e.since_hit_seconds, ("tier",)),
    Metric("kvtierd_engine_failed_loads_total", "Loads of KV from a tier that failed.", lambda e: e.failed_loads),
    Metric("kvtierd_engine_l3_verdict", "1 for the verdict on whether the pool pays, 0 for the others.",
           lambda e: {v: e.benefit.verdict == v for v in VERDICTS} if e.benefit else None, ("verdict",)),
    Metric("kvtierd_engine_l3_hit_saving_seconds", "TTFT that a hit saves against a like miss; negative for a loss.",
           lambda e: e.benefit.hit_saving_seconds if e.benefit else None),
    Metric("kvtierd_engine_l3_net_saving_seconds",
           "TTFT that the mean request saves; in a saturated engine, engine time.",
           lambda e: e.benefit.net_saving_seconds if e.benefit else None),
    Metric("kvtierd_engine_l3_miss_cost_seconds", "TTFT that a miss loses to the pool.",
           lambda e: e.benefit.miss_cost_seconds if e.benefit else None),
    Metric("kvtierd_engine_l3_saved_ratio", "Seconds of TTFT that the pool saves per second.",
           lambda e: e.benefit.saved_ratio if e.benefit else None),
    Metric("kvtierd_engine_ttft_p50_seconds", "Time to first token, median of the last 5 minutes.",
           lambda e: e.ttft_p50_seconds),
    Metric("kvtierd_engine_ttft_p95_seconds", "Time to first token, 95th percentile of the last 5 minutes.",
           lambda e: e.ttft_p95_seconds),
    Metric("kvtierd_engine_l3_load_p95_seconds", "Time of one load from L3, 95th percentile of the last 5 minutes.",
           lambda e: e.l3_load_p95_seconds),
    Metric("kvtierd_engine_l3_load_keys_total", "Keys asked for by loads from L3.", lambda e: e.l3_load_keys),
    Metric("kvtierd_engine_l3_saving_requests",
           "Ended requests that keep device memory until L3 has taken their blocks.",
           lambda e: e.l3_saving_requests),
    Metric("kvtierd_engine_l3_saving_blocks", "Blocks that finished requests hold until L3 has stored them.",
           lambda e: e.l3_saving_blocks),
    Metric("kvtierd_engine_accepted_draft_ratio",
           "Accepted share of the latest draft tokens, at least 3,000; the mean of the data-parallel ranks.",
           lambda e: e.accepted_draft_share),
    Metric("kvtierd_engine_waiting_requests", "Requests in the engine's queue.", lambda e: e.waiting),
    Metric("kvtierd_engine_running_requests", "Requests that the engine works on.", lambda e: e.running),
    Metric("kvtierd_engine_l1_used_ratio", "Share of the engine's device cache in use.", lambda e: e.l1_used_ratio),
    Metric("kvtierd_engine_l1_capacity_tokens", "Capacity of the engine's device cache.",
           lambda e: e.l1_capacity_tokens),
    Metric("kvtierd_engine_l2_capacity_bytes", "Host memory of the engine's own second tier.",
           lambda e: e.l2_capacity_bytes),
    Metric("kvtierd_engine_flagged_values_total", "Values in an engine's metrics that were dropped as implausible.",
           lambda e: e.flagged),
), max_items=64)  # fmt: skip

# Only on the node that runs the MetaService.
_POOL: Final[MetricGroup[PoolSnapshot]] = MetricGroup((), lambda state: _single_item(_pool_snapshot(state)), (
    AgeMetric("kvtierd_pool_age_seconds", "Age of the MetaService's newest answer.", lambda p: p.at_seconds),
    Metric("kvtierd_pool_hung_seconds", "How long the MetaService has run without answering.",
           lambda p: p.hung_seconds),
    Metric("kvtierd_pool_metrics_up", "1 while the MetaService's metrics can be read.",
           lambda p: p.metrics_at_seconds is not None and not p.problem),
    Metric("kvtierd_pool_capacity_bytes", "DRAM of all segments.", lambda p: p.capacity_bytes),
    Metric("kvtierd_pool_used_bytes", "DRAM in use.", lambda p: p.used_bytes),
    Metric("kvtierd_pool_stored_keys", "Keys at present.", lambda p: p.stored_keys),
    Metric("kvtierd_pool_mean_value_bytes", "Bytes in use for each key.", lambda p: p.mean_value_bytes),
    Metric("kvtierd_pool_evict_threshold_ratio", "Use at which eviction begins (high) and ends (low).",
           lambda p: {"high": _percent_to_ratio(p.evict_high_percent), "low": _percent_to_ratio(p.evict_low_percent)},
           ("bound",)),
    Metric("kvtierd_pool_evicted_keys_total", "Keys evicted from DRAM.", lambda p: p.totals.get("evicted_keys")),
    Metric("kvtierd_pool_allocations_total", "Allocations asked for, one a key.",
           lambda p: p.totals.get("allocations")),
    Metric("kvtierd_pool_failed_allocations_total", "Allocations that failed for lack of space.",
           lambda p: p.totals.get("failed_allocations")),
    Metric("kvtierd_pool_looked_up_keys_total", "Keys looked up.", lambda p: p.totals.get("looked_up_keys")),
    Metric("kvtierd_pool_found_keys_total", "Keys looked up and found.", lambda p: p.totals.get("found_keys")),
    Metric("kvtierd_pool_get_keys_total", "Keys asked for with their values.", lambda p: p.totals.get("get_keys")),
    Metric("kvtierd_pool_missed_get_keys_total", "Keys that a get did not find.",
           lambda p: p.totals.get("missed_get_keys")),
    Metric("kvtierd_pool_failed_get_keys_total", "Keys for which a get failed.",
           lambda p: p.totals.get("failed_get_keys")),
    Metric("kvtierd_pool_ssd_hits_total", "Keys served from SSD.", lambda p: p.totals.get("ssd_hits")),
    Metric("kvtierd_pool_rewarmed_bytes_total", "Bytes brought back from SSD to DRAM.",
           lambda p: p.totals.get("rewarmed_bytes")),
    Metric("kvtierd_pool_flushed_bytes_total", "Bytes written to SSD.", lambda p: p.totals.get("flushed_bytes")),
    Metric("kvtierd_pool_flushed_keys_total", "Keys written to SSD.", lambda p: p.totals.get("flushed_keys")),
    Metric("kvtierd_pool_dram_hits_total", "Keys served from DRAM.", lambda p: p.totals.get("dram_hits")),
    Metric("kvtierd_pool_evicted_keys_per_second", "Keys evicted in a window, each second.",
           lambda p: {WINDOW_NAMES[seconds]: w.evicted_keys_per_second for seconds, w in p.windows.items()}, ("window",)),
    Metric("kvtierd_pool_evicted_bytes_per_second",
           "Bytes evicted per second, estimated from the mean size of a value.",
           lambda p: {WINDOW_NAMES[seconds]: w.evicted_bytes_per_second for seconds, w in p.windows.items()}, ("window",)),
    Metric("kvtierd_pool_turnovers_per_hour", "How often an hour the pool's whole content is evicted.",
           lambda p: {WINDOW_NAMES[seconds]: w.turnovers_per_hour for seconds, w in p.windows.items()}, ("window",)),
    Metric("kvtierd_pool_log_errors_total", "Error lines in the MetaService's log, by kind: miss, no-room, duplicate,"
           " heartbeat, link or other.", lambda p: p.log_errors, ("kind",)),
    Metric("kvtierd_pool_log_evictions_total", "Lines in the MetaService's log that report an eviction.",
           lambda p: p.log_evictions),
    Metric("kvtierd_pool_flagged_values_total", "Values in the MetaService's metrics that were dropped as implausible.",
           lambda p: p.flagged),
    Metric("kvtierd_pool_ssd_capacity_bytes", "Size of the pool's working SSDs (L4).",
           lambda p: p.ssd.capacity_bytes if p.ssd else None),
    Metric("kvtierd_pool_ssd_used_bytes", "SSD space in use, overhead included.",
           lambda p: p.ssd.used_bytes if p.ssd else None),
    Metric("kvtierd_pool_ssd_hit_ratio", "Keys served from SSD over keys that DRAM lacked.",
           lambda p: {WINDOW_NAMES[s]: rate for s, rate in p.ssd.hit_rates.items()} if p.ssd else None, ("window",)),
    Metric("kvtierd_pool_ssd_failed_disks", "Disks that MemCache stopped using after I/O errors.",
           lambda p: sum(p.ssd.failed_disks.values()) if p.ssd else None),
))  # fmt: skip

_SEGMENTS: Final[MetricGroup[SegmentSnapshot]] = MetricGroup(("segment", "medium", "node"), _segment_items, (
    Metric("kvtierd_pool_segment_capacity_bytes", "Memory that a rank contributes to the pool.",
           lambda s: s.total_bytes),
    Metric("kvtierd_pool_segment_used_bytes", "Used memory of a segment.", lambda s: s.used_bytes),
), max_items=1024)  # fmt: skip

_DISKS: Final[MetricGroup[DiskSnapshot]] = MetricGroup(("device",), _disk_items, (
    Metric("kvtierd_ssd_on", "1 while a disk of this node is in use, 0 while it is off.", lambda d: not d.off),
    Metric("kvtierd_ssd_size_bytes", "Size of the disk.", lambda d: d.size_bytes or None),
    Metric("kvtierd_ssd_written_bytes_total", "Bytes that the kernel has written to the disk.",
           lambda d: d.written_bytes),
    Metric("kvtierd_ssd_healthy", "1 when the disk passes its SMART check, apart from its temperature.",
           lambda d: d.healthy),
    Metric("kvtierd_ssd_temperature_ok", "1 while the disk is within its own temperature limits.",
           lambda d: d.temperature_ok),
    Metric("kvtierd_ssd_smart_up", "1 when the last SMART reading worked; absent until one has.",
           lambda d: d.smart_up),
    Metric("kvtierd_ssd_media_errors_total", "Unrecovered data errors of an NVMe disk since it was made.",
           lambda d: d.media_errors),
    Metric("kvtierd_ssd_wear_ratio", "Used share of the disk's rated endurance.",
           lambda d: _percent_to_ratio(d.wear_used_percent)),
    Metric("kvtierd_ssd_life_left_seconds", "Time until the disk wears out, at the last day's rate of writes.",
           lambda d: None if d.life_left_days is None else d.life_left_days * 86400),
))  # fmt: skip

_GATEWAY: Final[MetricGroup[GatewaySnapshot]] = MetricGroup(("unit",), _gateway_items, (
    Metric("kvtierd_gateway_up", "1 while the gateway runs and its metrics can be read.", lambda g: g.up),
    Metric("kvtierd_gateway_healthy_workers", "Engines that the gateway considers healthy.",
           lambda g: g.healthy_workers),
    Metric("kvtierd_gateway_running_requests", "Requests in flight through the gateway.", lambda g: g.in_flight),
    Metric("kvtierd_gateway_requests_total", "Client requests that the gateway answered.", lambda g: g.requests),
    Metric("kvtierd_gateway_failed_requests_total", "Requests answered with a 5xx status.", lambda g: g.failed),
    Metric("kvtierd_gateway_rejected_requests_total", "Requests that did not get through the queue.", lambda g: g.rejected),
    Metric("kvtierd_gateway_retries_total", "Attempts that the gateway repeated.", lambda g: g.retries),
))  # fmt: skip

_MODELS: Final[MetricGroup[ModelWorkers]] = MetricGroup(("unit", "model", "role"), _gateway_model_items, (
    Metric("kvtierd_gateway_model_workers", "Engines of a model and role that the gateway routes to.", lambda m: m.routed),
))  # fmt: skip

_TEAMS: Final[MetricGroup[Mapping[str, float]]] = MetricGroup(("team", "model"), _team_items, (
    _team_metric("requests", "Requests for a known model at this node's gateway."),
    _team_metric("prompt_tokens", "Their prompts' tokens, as the engines have counted them."),
    _team_metric("cached_tokens", "Those of them that were found in a cache."),
    _team_metric("generated_tokens", "Their answers' tokens."),
    _team_metric("wait_seconds", "Time that they waited in the gateway."),
    _team_metric("first_tokens", "Streams that have had a first token."),
    _team_metric("ttft_seconds", "Time from their arrival to that token."),
    Metric("kvtierd_team_misses_total", "Requests with less than half of their prompt cached.", _miss_counts, ("reason",)),
))  # fmt: skip

_CLIENTS: Final[MetricGroup[pb.ModelTraffic]] = MetricGroup(("model", "gateway"), _served_model_items, (
    Metric("kvtierd_model_outage", "1 while nearly all clients of a model are turned away.", lambda m: m.outage),
    Metric("kvtierd_model_ready_engines", "Engines that serve a model.", lambda m: _field_or_none(m, "ready_engines")),
    Metric("kvtierd_model_recent_requests",
           "Requests answered in the last minute. With a gateway, all nodes have the same figure: take the maximum."
           " Only the row of requests without a served model has the label gateway.",
           lambda m: _field_or_none(m, "requests")),
    Metric("kvtierd_model_recent_failures", "Those of them that failed, by class of status.", _failure_counts, ("status",)),
    Metric("kvtierd_model_ttft_p50_seconds", "Median time to the first token at this node's engines, over the last minute.",
           lambda m: _field_or_none(m, "ttft_p50_seconds")),
    Metric("kvtierd_model_ttft_p95_seconds", "Its 95th percentile.", lambda m: _field_or_none(m, "ttft_p95_seconds")),
))  # fmt: skip

_HOST: Final[MetricGroup[HostSnapshot]] = MetricGroup((), lambda state: _single_item(_host_snapshot(state)), (
    Metric("kvtierd_host_memory_available_bytes", "MemAvailable of the host.", lambda h: h.available_bytes),
    Metric("kvtierd_host_memory_capacity_bytes", "MemTotal of the host.", lambda h: h.total_bytes),
    Metric("kvtierd_host_headroom_bytes", "Memory that the settings keep free.", lambda h: h.headroom_bytes),
    Metric("kvtierd_host_room_bytes", "Memory by which the pool could grow on this host.", lambda h: h.room_bytes),
    Metric("kvtierd_host_shm_free_bytes", "Free space in /dev/shm.", lambda h: h.shm_free_bytes),
    Metric("kvtierd_host_added_holders", "Pool holders that were added at run time.", lambda h: len(h.holders)),
    Metric("kvtierd_npu_smi_up", "1 while npu-smi answers as it should.",
           lambda h: not h.npu_problem if h.npus_at_seconds is not None or h.npu_problem else None),
    AgeMetric("kvtierd_npu_age_seconds", "Age of the last npu-smi listing.", lambda h: h.npus_at_seconds),
))  # fmt: skip

_HUGEPAGES: Final[MetricGroup[NumaSnapshot]] = MetricGroup(("numa",), _hugepage_items, (
    Metric("kvtierd_host_hugepages_capacity_bytes", "Hugepages of a NUMA node.", lambda h: h.total_bytes),
    Metric("kvtierd_host_hugepages_free_bytes", "Free hugepages of a NUMA node.", lambda h: h.free_bytes),
), max_items=64)  # fmt: skip

_NPUS: Final[MetricGroup[NpuSnapshot]] = MetricGroup(("device", "card"), _npu_items, (
    Metric("kvtierd_npu_healthy", "1 when npu-smi calls the die OK.",
           lambda n: None if n.health is None else n.health.upper() == "OK"),
    Metric("kvtierd_npu_hbm_capacity_bytes", "Device memory of the die.", lambda n: n.hbm_total_bytes),
    Metric("kvtierd_npu_hbm_used_bytes", "Used device memory of the die.", lambda n: n.hbm_used_bytes),
), max_items=128)  # fmt: skip

_CLUSTER: Final[MetricGroup[ClusterState]] = MetricGroup((), _cluster_items, (
    Metric("kvtierd_cluster_master_known", "1 while this node knows who is the master.", lambda c: bool(c.master)),
    Metric("kvtierd_cluster_is_master", "1 on the master.", lambda c: c.role == "master"),
    Metric("kvtierd_cluster_epoch", "The term of the master.", lambda c: c.epoch),
    Metric("kvtierd_cluster_view_age_seconds", "Age of the master's last message.", lambda c: c.view_age_seconds),
    Metric("kvtierd_cluster_relay_processes", "Relay processes that run beside the endpoint.",
           lambda c: c.relay_processes),
    Metric("kvtierd_cluster_relay_failures_total", "Relay processes that died, hung or did not start.",
           lambda c: c.relay_failures),
    Metric("kvtierd_cluster_certificate_expiry_timestamp_seconds", "When this node's certificate or its CA expires.",
           lambda c: c.certificate_ends_unix_seconds),
    Metric("kvtierd_cluster_maintenance_timestamp_seconds", "Since when a host is out for maintenance; all nodes export it.",
           lambda c: {(mark.node, mark.by): mark.since_unix_seconds for mark in c.hosts_out}, ("node", "by")),
))  # fmt: skip

_PEERS: Final[MetricGroup[HostSnapshot]] = MetricGroup(("node",), _peer_items, (
    Metric("kvtierd_peer_memory_available_bytes", "MemAvailable of another node, on the master.",
           lambda p: p.available_bytes),
    Metric("kvtierd_peer_room_bytes", "Memory by which the pool could grow on another node.",
           lambda p: p.room_bytes),
    AgeMetric("kvtierd_peer_age_seconds", "Age of another node's last report.", lambda p: p.at_seconds),
), max_items=256)  # fmt: skip

_EXPORTER: Final[MetricGroup[ExporterState]] = MetricGroup((), _single_item, (
    Metric("kvtierd_exporter_left_out", "Units, segments and the like left out because there are too many.",
           _count_omitted_items),
))  # fmt: skip

GROUPS: Final[Sequence[MetricGroup[Any]]] = (
    _NODE, _CLIENTS, _UNITS, _UNIT_MEMORY, _ENDPOINT, _ENGINES, _POOL, _SEGMENTS, _DISKS, _GATEWAY, _MODELS, _TEAMS,
    _HOST, _HUGEPAGES, _NPUS, _CLUSTER, _PEERS, _EXPORTER,
)  # fmt: skip
