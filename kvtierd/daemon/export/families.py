"""PURE: converts a node's state to Prometheus metric families.

Only metrics in ``DECLARED`` are exported. Label values come from the plan and the pool (units, engines, segments, NUMA
nodes, dies, peers), never from keys, requests or error texts. Their cardinality is limited, and omissions are counted.
"""

from __future__ import annotations

import dataclasses
import math
import types
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

from prometheus_client import Metric, exposition
from prometheus_client.openmetrics import exposition as openmetrics_exposition

from kvtierd.base.events import Event
from kvtierd.cluster.membership import ClusterState
from kvtierd.daemon.export.declared import DECLARED, WINDOW_NAMES
from kvtierd.observe.benefit import VERDICTS
from kvtierd.observe.snapshot import (
    DiskSnapshot,
    EngineSnapshot,
    GatewaySnapshot,
    HostSnapshot,
    PoolSnapshot,
    Snapshot,
    Tier,
    TierWindow,
)
from kvtierd.pool.machine import NO_POOL, TierView
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

MAX_ITEMS: Final[Mapping[str, int]] = {
    "units": 128, "engines": 64, "segments": 1024, "peers": 256, "npus": 128, "numa": 64,
}  # fmt: skip
MAX_LABEL_CHARS: Final = 128
_Item = TypeVar("_Item")
TIER_STATES: Final = ("down", "meta_up", "pool_ready", "joinable")


@dataclasses.dataclass(frozen=True, slots=True)
class ExporterState:
    """The input of the metrics and the status page.

    Attributes:
        now_seconds: On the snapshot's clock.
        snapshot: ``None`` before the first one.
        problems: As listed by ``kvtierctl status``.
        events: The latest events, newest last; only for the status page.
        actions: Number of policy actions and advice since kvtierd started, by rule and outcome.
    """

    now_seconds: float
    now_unix_seconds: float
    version: str = ""
    snapshot: Snapshot | None = None
    units: Sequence[UnitView] = ()
    tier: TierView = dataclasses.field(default_factory=TierView)
    cluster: ClusterState = dataclasses.field(default_factory=ClusterState)
    problems: Sequence[str] = ()
    events: Sequence[Event] = ()
    actions: Mapping[tuple[str, str], int] = dataclasses.field(default_factory=dict)


class _Series(NamedTuple):
    name: str
    value: float | None
    labels: tuple[str, ...] = ()


@dataclasses.dataclass(slots=True)
class _CardinalityLimit:
    """Truncates lists to ``MAX_ITEMS`` and counts the omitted items."""

    omitted: int = 0

    def first(self, what: str, items: Sequence[_Item]) -> Sequence[_Item]:
        max_items = MAX_ITEMS[what]
        self.omitted += max(0, len(items) - max_items)
        return items[:max_items]


def metric_families(state: ExporterState) -> list[Metric]:
    """The families that have a value now, in the order of ``DECLARED``."""
    found: dict[str, list[_Series]] = {}
    limit = _CardinalityLimit()
    for sample in _samples(state, limit):
        if sample.value is not None and math.isfinite(sample.value):
            found.setdefault(sample.name, []).append(sample)
    found["kvtierd_exporter_left_out"] = [_Series("kvtierd_exporter_left_out", float(limit.omitted))]
    families: list[Metric] = []
    for name, declared in DECLARED.items():
        if name not in found:
            continue
        stem = name.removesuffix("_total") if declared.kind == "counter" else name
        family = Metric(stem, declared.meaning, declared.kind)
        seen: set[tuple[str, ...]] = set()
        for sample in found[name]:
            labels = tuple(_label(text) for text in sample.labels)
            if labels not in seen and sample.value is not None:  # a series twice would fail the whole scrape
                seen.add(labels)
                named = dict(zip(declared.labels, labels, strict=False))
                family.add_sample(name, named, float(sample.value))
        families.append(family)
    return families


def encode(families: list[Metric], *, openmetrics: bool) -> bytes:
    """The body of a scrape, in the text format of Prometheus or of OpenMetrics."""
    collector = types.SimpleNamespace(collect=lambda: families)
    return (openmetrics_exposition if openmetrics else exposition).generate_latest(collector)  # type: ignore[no-any-return]


def _samples(state: ExporterState, limit: _CardinalityLimit) -> Iterator[_Series]:
    snapshot = state.snapshot
    node = snapshot.node if snapshot is not None else ""
    yield _Series("kvtierd_build_info", 1.0, (state.version, node))
    yield _Series("kvtierd_problems", float(len(state.problems)))
    for (rule, outcome), count in state.actions.items():
        yield _Series("kvtierd_policy_actions_total", float(count), (rule, outcome))
    yield from _units(limit.first("units", state.units))
    for name in TIER_STATES if state.tier != NO_POOL else ():  # no series, so no alert
        yield _Series("kvtierd_tier_state", float(state.tier.state == name), (name,))
    yield from _cluster(state.cluster)
    if snapshot is None:
        return
    now = state.now_seconds
    yield _Series("kvtierd_picture_age_seconds", max(0.0, now - snapshot.now_seconds))
    yield _Series("kvtierd_saved_tokens_total", snapshot.saved_tokens)
    for window, tiers in snapshot.tiers.items():
        for tier, figures in tiers.items():
            labels = (tier, WINDOW_NAMES[window])
            yield _Series("kvtierd_tier_hit_ratio", figures.hit_rate, labels)
    for engine in limit.first("engines", snapshot.engines):
        yield from _engine(engine, now)
    if snapshot.pool is not None:
        yield from _pool(snapshot.pool, now, limit)
    for factor, rate in snapshot.curve.by_factor.items() if snapshot.curve is not None else ():
        yield _Series("kvtierd_pool_predicted_hit_ratio", rate, (f"{factor:g}x",))
    if snapshot.gateway is not None:
        yield from _gateway(snapshot.gateway)
    if snapshot.host is not None:
        yield from _host(snapshot.host, now, limit)
    for disk in snapshot.disks:
        yield from _disk(disk)
    for peer in limit.first("peers", snapshot.peers):
        yield _Series("kvtierd_peer_memory_available_bytes", peer.available_bytes, (peer.node,))
        yield _Series("kvtierd_peer_room_bytes", peer.room_bytes, (peer.node,))
        yield _Series("kvtierd_peer_age_seconds", max(0.0, now - peer.at_seconds), (peer.node,))


def _units(units: Sequence[UnitView]) -> Iterator[_Series]:
    for unit in units:
        labels = (unit.id, unit.kind)
        for state in UnitState:
            yield _Series("kvtierd_unit_state", float(unit.state == state), (*labels, state.value))
        yield _Series("kvtierd_unit_restarts_total", unit.automatic_restarts, labels)


def _cluster(cluster: ClusterState) -> Iterator[_Series]:
    yield _Series("kvtierd_paused", float(cluster.paused))
    if not cluster.role:
        return
    yield _Series("kvtierd_cluster_master_known", float(bool(cluster.master)))
    yield _Series("kvtierd_cluster_is_master", float(cluster.role == "master"))
    yield _Series("kvtierd_cluster_epoch", cluster.epoch)
    yield _Series("kvtierd_cluster_view_age_seconds", cluster.view_age_seconds)
    yield _Series("kvtierd_cluster_relay_processes", cluster.relay_processes)
    yield _Series("kvtierd_cluster_relay_failures_total", cluster.relay_failures)


def _engine(engine: EngineSnapshot, now: float) -> Iterator[_Series]:
    name = (engine.unit,)
    read = engine.at_seconds is not None
    yield _Series("kvtierd_engine_up", float(read and not engine.problem), name)
    if engine.at_seconds is not None:
        yield _Series("kvtierd_engine_metrics_age_seconds", max(0.0, now - engine.at_seconds), name)
    yield _Series("kvtierd_engine_ready", float(engine.ready), name)
    yield _Series("kvtierd_engine_uses_pool", float(engine.uses_pool), name)
    if engine.registered is not None:
        yield _Series("kvtierd_engine_registered", float(engine.registered), name)
    yield _Series("kvtierd_engine_l3_detached", float(engine.l3_detached), name)
    for tier, total in engine.totals.items():
        yield _Series("kvtierd_engine_query_tokens_total", total.query_tokens, (*name, tier))
        yield _Series("kvtierd_engine_hit_tokens_total", total.hit_tokens, (*name, tier))
    yield from _hit_ratios(engine.unit, engine.windows)
    for tier, since in engine.since_hit_seconds.items():
        yield _Series("kvtierd_engine_since_hit_seconds", since, (*name, tier))
    yield _Series("kvtierd_engine_failed_loads_total", engine.failed_loads, name)
    if (benefit := engine.benefit) is not None:
        for verdict in VERDICTS:
            yield _Series("kvtierd_engine_l3_verdict", float(benefit.verdict == verdict), (*name, verdict))
        yield _Series("kvtierd_engine_l3_hit_saving_seconds", benefit.hit_saving_seconds, name)
        yield _Series("kvtierd_engine_l3_net_saving_seconds", benefit.net_saving_seconds, name)
        yield _Series("kvtierd_engine_l3_miss_cost_seconds", benefit.miss_cost_seconds, name)
        yield _Series("kvtierd_engine_l3_saved_ratio", benefit.saved_ratio, name)
    yield _Series("kvtierd_engine_ttft_p50_seconds", engine.ttft_p50_seconds, name)
    yield _Series("kvtierd_engine_ttft_p95_seconds", engine.ttft_p95_seconds, name)
    yield _Series("kvtierd_engine_l3_load_p95_seconds", engine.l3_load_p95_seconds, name)
    yield _Series("kvtierd_engine_l3_load_keys_total", engine.l3_load_keys, name)
    yield _Series("kvtierd_engine_l3_saving_requests", engine.l3_saving_requests, name)
    yield _Series("kvtierd_engine_l3_saving_blocks", engine.l3_saving_blocks, name)
    yield _Series("kvtierd_engine_waiting_requests", engine.waiting, name)
    yield _Series("kvtierd_engine_running_requests", engine.running, name)
    yield _Series("kvtierd_engine_l1_used_ratio", engine.l1_used_ratio, name)
    yield _Series("kvtierd_engine_l1_capacity_tokens", engine.l1_capacity_tokens, name)
    yield _Series("kvtierd_engine_l2_capacity_bytes", engine.l2_capacity_bytes, name)
    yield _Series("kvtierd_engine_flagged_values_total", engine.flagged, name)


def _hit_ratios(unit: str, windows: Mapping[int, Mapping[Tier, TierWindow]]) -> Iterator[_Series]:
    for window, tiers in windows.items():
        for tier, figures in tiers.items():
            yield _Series("kvtierd_engine_hit_ratio", figures.hit_rate, (unit, tier, WINDOW_NAMES[window]))


def _pool(pool: PoolSnapshot, now: float, limit: _CardinalityLimit) -> Iterator[_Series]:
    yield _Series("kvtierd_pool_age_seconds", max(0.0, now - pool.at_seconds))
    yield _Series("kvtierd_pool_hung_seconds", pool.hung_seconds)
    yield _Series("kvtierd_pool_metrics_up", float(pool.metrics_at_seconds is not None and not pool.problem))
    yield _Series("kvtierd_pool_capacity_bytes", pool.capacity_bytes)
    yield _Series("kvtierd_pool_used_bytes", pool.used_bytes)
    yield _Series("kvtierd_pool_stored_keys", pool.stored_keys)
    yield _Series("kvtierd_pool_mean_value_bytes", pool.mean_value_bytes)
    for which, percent in (("high", pool.evict_high_percent), ("low", pool.evict_low_percent)):
        if percent is not None:
            yield _Series("kvtierd_pool_evict_threshold_ratio", percent / 100, (which,))
    for name, total in pool.totals.items():
        yield _Series(f"kvtierd_pool_{name}_total", total)
    for window, figures in pool.windows.items():
        label = (WINDOW_NAMES[window],)
        yield _Series("kvtierd_pool_evicted_keys_per_second", figures.evicted_keys_per_second, label)
        yield _Series("kvtierd_pool_evicted_bytes_per_second", figures.evicted_bytes_per_second, label)
        yield _Series("kvtierd_pool_turnovers_per_hour", figures.turnovers_per_hour, label)
    for kind, lines in pool.log_errors.items():
        yield _Series("kvtierd_pool_log_errors_total", lines, (kind,))
    yield _Series("kvtierd_pool_log_evictions_total", pool.log_evictions)
    yield _Series("kvtierd_pool_flagged_values_total", pool.flagged)
    if (ssd := pool.ssd) is not None:
        yield _Series("kvtierd_pool_ssd_capacity_bytes", ssd.capacity_bytes)
        yield _Series("kvtierd_pool_ssd_used_bytes", ssd.used_bytes)
        yield _Series("kvtierd_pool_ssd_failed_disks", sum(ssd.failed_disks.values()))
        for window, rate in ssd.hit_rates.items():
            yield _Series("kvtierd_pool_ssd_hit_ratio", rate, (WINDOW_NAMES[window],))
    for segment in limit.first("segments", pool.segments):
        labels = (segment.name, segment.medium, segment.node)
        yield _Series("kvtierd_pool_segment_capacity_bytes", segment.total_bytes, labels)
        yield _Series("kvtierd_pool_segment_used_bytes", segment.used_bytes, labels)


def _disk(disk: DiskSnapshot) -> Iterator[_Series]:
    name = (disk.name,)
    yield _Series("kvtierd_ssd_on", float(not disk.off), name)
    yield _Series("kvtierd_ssd_size_bytes", disk.size_bytes or None, name)
    yield _Series("kvtierd_ssd_written_bytes_total", disk.written_bytes, name)
    yield _Series("kvtierd_ssd_healthy", disk.healthy, name)
    if disk.wear_used_percent is not None:
        yield _Series("kvtierd_ssd_wear_ratio", disk.wear_used_percent / 100, name)
    if disk.life_left_days is not None:
        yield _Series("kvtierd_ssd_life_left_seconds", disk.life_left_days * 86400, name)


def _gateway(gateway: GatewaySnapshot) -> Iterator[_Series]:
    name = (gateway.unit,)
    yield _Series("kvtierd_gateway_up", float(gateway.up), name)
    yield _Series("kvtierd_gateway_healthy_workers", gateway.healthy_workers, name)
    yield _Series("kvtierd_gateway_running_requests", gateway.in_flight, name)
    yield _Series("kvtierd_gateway_requests_total", gateway.requests, name)
    yield _Series("kvtierd_gateway_failed_requests_total", gateway.failed, name)
    yield _Series("kvtierd_gateway_rejected_requests_total", gateway.rejected, name)
    yield _Series("kvtierd_gateway_retries_total", gateway.retries, name)


def _host(host: HostSnapshot, now: float, limit: _CardinalityLimit) -> Iterator[_Series]:
    yield _Series("kvtierd_host_memory_available_bytes", host.available_bytes)
    yield _Series("kvtierd_host_memory_capacity_bytes", host.total_bytes)
    yield _Series("kvtierd_host_headroom_bytes", host.headroom_bytes)
    yield _Series("kvtierd_host_room_bytes", host.room_bytes)
    yield _Series("kvtierd_host_shm_free_bytes", host.shm_free_bytes)
    yield _Series("kvtierd_host_added_holders", len(host.holders))
    for numa in limit.first("numa", host.hugepages):
        yield _Series("kvtierd_host_hugepages_capacity_bytes", numa.total_bytes, (str(numa.numa),))
        yield _Series("kvtierd_host_hugepages_free_bytes", numa.free_bytes, (str(numa.numa),))
    if host.npus_at_seconds is not None or host.npu_problem:
        yield _Series("kvtierd_npu_smi_up", float(not host.npu_problem))
    if host.npus_at_seconds is not None:
        yield _Series("kvtierd_npu_age_seconds", max(0.0, now - host.npus_at_seconds))
    for npu in limit.first("npus", host.npus):
        labels = (str(npu.device), str(npu.card))
        if npu.health is not None:
            yield _Series("kvtierd_npu_healthy", float(npu.health.upper() == "OK"), labels)
        yield _Series("kvtierd_npu_hbm_capacity_bytes", npu.hbm_total_bytes, labels)
        yield _Series("kvtierd_npu_hbm_used_bytes", npu.hbm_used_bytes, labels)


def _label(text: str) -> str:
    """Truncates a label value and makes it valid UTF-8."""
    return text[:MAX_LABEL_CHARS].encode("utf-8", "replace").decode()
