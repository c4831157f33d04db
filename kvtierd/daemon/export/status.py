"""The status page's data as JSON: the node's status, more figures, and an hour of chart samples. No I/O."""

import collections
import dataclasses
import json
from collections.abc import Sequence
from typing import Any, Final

from kvtierd.base.sanitize import sanitize
from kvtierd.base.wording import with_unit_names
from kvtierd.control.messages import message_dict
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.export.metric_table import WINDOW_NAMES, ExporterState
from kvtierd.daemon.report import TIER_LOCATIONS
from kvtierd.observe.snapshot import TIERS, EngineSnapshot, GatewaySnapshot, PoolSnapshot, Snapshot

CHART_SECONDS: Final = 3600.0
CHART_POINTS: Final = 240
MAX_EVENTS: Final = 50
MAX_SHOWN: Final = 128
MAX_TEXT_CHARS: Final = 500
MAX_REASONS: Final = 8


@dataclasses.dataclass(frozen=True, slots=True)
class ClusterOverview:
    """What the page shows of other nodes, and the metrics do not need.

    Attributes:
        cluster: ``None`` until the nodes have been asked.
        awaited: The nodes that are being asked meanwhile. One that is down delays all answers by seconds.
    """

    cluster: pb.ClusterStatusReply | None = None
    awaited: Sequence[pb.Peer] = ()


class ChartSamples:
    """One point every 15 s, for an hour: hit rates of the last minute by tier, and evicted keys a second."""

    def __init__(self) -> None:
        self._points: collections.deque[tuple[float, dict[str, float | None]]] = collections.deque(
            maxlen=CHART_POINTS
        )

    def add(self, snapshot: Snapshot) -> None:
        """Adds a point from the snapshot if 15 s have passed. A clock that went back clears the earlier points."""
        if self._points:
            since = snapshot.now_seconds - self._points[-1][0]
            if 0 <= since < CHART_SECONDS / CHART_POINTS:
                return
            if since < 0:
                self._points.clear()
        # Windows are looked up by their length in seconds, which must be in ``observe.snapshot.WINDOWS_SECONDS``.
        figures: dict[str, float | None] = {tier: snapshot.hit_rate(tier, 60) for tier in TIERS}
        window = snapshot.pool.windows.get(60) if snapshot.pool is not None else None
        figures["evicted"] = window.evicted_keys_per_second if window is not None else None
        if snapshot.pool is not None and snapshot.pool.ssd is not None:
            figures["L4"] = snapshot.pool.ssd.hit_rates.get(60)
        self._points.append((snapshot.now_seconds, figures))

    def as_dict(self, now_seconds: float) -> dict[str, list[float | None]]:
        """Returns the last hour as parallel lists of ages in seconds and of each figure's values, oldest first."""
        points = [(at, figures) for at, figures in self._points if now_seconds - at <= CHART_SECONDS]
        columns: dict[str, list[float | None]] = {
            "age_seconds": [round(now_seconds - at, 1) for at, _ in points]
        }
        for name in (*TIERS, "L4", "evicted"):
            columns[name] = [_round_figure(figures.get(name)) for _, figures in points]
        return columns


def status_json(
    state: ExporterState, samples: ChartSamples, overview: ClusterOverview | None = None
) -> bytes:
    """Returns the body of /status.json, in which ``null`` means unknown."""
    document = _status_fields(state.status()) | _detail_fields(state, samples)
    overview = overview or ClusterOverview()
    document["cluster_status"] = _cluster_fields(overview.cluster) if overview.cluster else None
    document["awaited_nodes"] = [_awaited_node_fields(peer) for peer in overview.awaited[:MAX_SHOWN]]
    return json.dumps(document, separators=(",", ":"), allow_nan=False).encode()


def _status_fields(status: pb.StatusReply) -> dict[str, Any]:
    """Returns what the page has in common with ``kvtierctl status``, under the page's field names.

    Long lists and texts are cut.
    """
    document: dict[str, Any] = {
        "tier": {"state": status.tier_state, "reasons": _sanitize_texts(status.tier_reasons[:MAX_REASONS])},
        "models": [message_dict(row) for row in status.models[:MAX_SHOWN]],
        "units": [_unit_fields(unit) for unit in status.units[:MAX_SHOWN]],
        "problems": _sanitize_texts(status.problems),
        "problem_records": [_sanitize_record(message_dict(r)) for r in status.problem_records[:MAX_SHOWN]],
        "notes": _sanitize_texts(status.notes),
        "ignored_figures": _sanitize_texts(status.ignored_figures),
        "curve": message_dict(status.curve) if status.HasField("curve") else None,
        "benefits": [message_dict(benefit) for benefit in status.benefits[:MAX_SHOWN]],
        "routing": _routing_fields(status.gateway) if status.HasField("gateway") else None,
    }
    for tier in status.tiers:
        if tier.name == "L3" and tier.state == "unknown":
            document["tier"]["why_unknown"] = _sanitize_text(tier.reason)
        if tier.name == "L4":
            document["ssd"] = message_dict(tier)
    return document


def _unit_fields(unit: pb.Unit) -> dict[str, Any]:
    """Returns a unit as JSON values, with its texts sanitised and without its last lines of output."""
    fields = message_dict(unit)
    del fields["last_lines"]  # an engine's output can contain prompts
    for name in ("reason", "cause", "remedy", "remark"):
        fields[name] = _sanitize_text(fields[name])
    for part in fields["other_parts"]:
        part["reason"] = _sanitize_text(part["reason"])
    return fields


def _routing_fields(gateway: pb.Gateway) -> dict[str, Any]:
    """Returns the gateway as JSON values. The list of workers is cut, so workers in trouble come first."""
    routing = message_dict(gateway)
    workers = sorted(routing["workers"], key=lambda worker: worker["state"] == "in")
    routing["workers"] = [
        worker | {"reason": _sanitize_text(worker["reason"])} for worker in workers[:MAX_SHOWN]
    ]
    routing["more_workers"] = len(workers[MAX_SHOWN:])
    return routing


def _cluster_fields(reply: pb.ClusterStatusReply) -> dict[str, Any]:
    """Returns the cluster's status as JSON values, with the names of the nodes that have notes or problems.

    A long list of nodes is cut, so the master and the nodes in trouble come first.
    """
    cluster = message_dict(reply)
    nodes = sorted(
        cluster["nodes"],
        key=lambda node: (node["role"] != "master", node["state"] == "ok", not node["notes"]),
    )
    cluster["nodes"] = nodes[:MAX_SHOWN]
    cluster["more_nodes"] = len(nodes[MAX_SHOWN:])
    for node in cluster["nodes"]:
        node["problems"] = _sanitize_texts(node["problems"])
        node["problem_records"] = list(map(_sanitize_record, node["problem_records"]))
        node["notes"] = _sanitize_texts(node["notes"])
    cluster["notes"] = _sanitize_texts(cluster["notes"])
    cluster["nodes_with_notes"] = [node["name"] for node in nodes if node["notes"]]
    cluster["nodes_with_problems"] = [node["name"] for node in nodes if node["problems"]]
    return cluster


def _awaited_node_fields(peer: pb.Peer) -> dict[str, Any]:
    return {name: getattr(peer, name) for name in ("name", "role", "voter", "witness", "this_node")}


def _detail_fields(state: ExporterState, samples: ChartSamples) -> dict[str, Any]:
    """Returns the page's heading, the figures that it shares with the metrics, the events and the charts."""
    snapshot = state.snapshot
    document: dict[str, Any] = {
        "version": state.version,
        "emulated": state.emulated,
        "node": snapshot.node if snapshot is not None else "",
        "at": state.now_unix_seconds,
        "age_seconds": state.now_seconds - snapshot.now_seconds if snapshot is not None else None,
        "cluster": {
            "role": state.cluster.role,
            "master": state.cluster.master,
            "epoch": state.cluster.epoch,
            "paused": state.cluster.paused,
        },
        "tiers": _tier_rows(snapshot) if snapshot is not None else [],
        "saved_tokens": snapshot.saved_tokens if snapshot is not None else None,
        "pool": _pool_fields(snapshot.pool) if snapshot is not None and snapshot.pool is not None else None,
        "engines": [_engine_fields(e) for e in snapshot.engines[:MAX_SHOWN]] if snapshot is not None else [],
        "events": [
            {
                "id": event.id,
                "at": event.at_unix_seconds,
                "severity": event.severity,
                "kind": event.kind,
                "unit": event.unit,
                "message": _sanitize_text(event.message),
            }
            for event in list(state.events)[-MAX_EVENTS:]
        ],
        "history": samples.as_dict(state.now_seconds),
    }
    if snapshot is not None and snapshot.gateway:
        document["gateway"] = _gateway_fields(snapshot.gateway)
    return document


def _tier_rows(snapshot: Snapshot) -> list[dict[str, Any]]:
    """Returns each present tier's name, location and hit rates, with L4 if the pool has SSDs."""
    tiers: list[dict[str, Any]] = [
        {
            "name": tier,
            "where": TIER_LOCATIONS[tier],
            "hit_rate": {name: _round_figure(snapshot.hit_rate(tier, w)) for w, name in WINDOW_NAMES.items()},
            "hit_rate_since_start": _round_figure(snapshot.since_start(tier).hit_rate),
        }
        for tier in snapshot.present_tiers
    ]
    if snapshot.pool is not None and (ssd := snapshot.pool.ssd) is not None:
        rates = {name: _round_figure(ssd.hit_rates.get(w)) for w, name in WINDOW_NAMES.items()}
        tiers.append(
            {
                "name": "L4",
                "where": TIER_LOCATIONS["L4"],
                "hit_rate": rates,
                "hit_rate_since_start": _round_figure(ssd.hit_rate),
            }
        )
    return tiers


def _pool_fields(pool: PoolSnapshot) -> dict[str, Any]:
    """Returns the pool's figures for the page. The rates and failed allocations are those of the last minute."""
    minute = pool.windows.get(60)
    return {
        "capacity_bytes": pool.capacity_bytes,
        "used_bytes": pool.used_bytes,
        "stored_keys": pool.stored_keys,
        "segments": len(pool.segments),
        "hung_seconds": round(pool.hung_seconds, 1),
        "evicted_keys_per_second": _round_figure(minute.evicted_keys_per_second)
        if minute is not None
        else None,
        "turnovers_per_hour": _round_figure(minute.turnovers_per_hour) if minute is not None else None,
        "failed_allocations": minute.failed_allocations if minute is not None else None,
    }


def _gateway_fields(gateway: GatewaySnapshot) -> dict[str, Any]:
    fields = dataclasses.asdict(dataclasses.replace(gateway, team_counts={}))
    del fields["team_counts"]  # the page does not show them
    return fields | {"problem": _sanitize_text(gateway.problem)}


def _engine_fields(engine: EngineSnapshot) -> dict[str, Any]:
    return {
        "unit": engine.unit,
        "ready": engine.ready,
        "problem": _sanitize_text(engine.problem),
        "registered": engine.registered,
        "l3_detached": engine.l3_detached,
        "waiting": engine.waiting,
        "running": engine.running,
        "ttft_p50_seconds": _round_figure(engine.ttft_p50_seconds),
        "ttft_p95_seconds": _round_figure(engine.ttft_p95_seconds),
        "failed_loads": engine.failed_loads,
        "l3_load_p95_seconds": _round_figure(engine.l3_load_p95_seconds),
        "l3_saving_requests": engine.l3_saving_requests,
    }


def _round_figure(value: float | None) -> float | None:
    """Rounds to four decimals, and passes ``None`` through."""
    return None if value is None else round(value, 4)


def _sanitize_record(record: dict[str, Any]) -> dict[str, Any]:
    texts = ("message", "cause", "hint", "subject", "text")
    return record | {name: _sanitize_text(record[name]) for name in texts}


def _sanitize_texts(texts: Sequence[str]) -> list[str]:
    """Returns the first ``MAX_SHOWN`` texts, each escaped and cut for the page."""
    return [_sanitize_text(text) for text in texts[:MAX_SHOWN]]


def _sanitize_text(text: str) -> str:
    """Returns the text escaped, with unit names in place of ids, and cut to ``MAX_TEXT_CHARS``."""
    # The first cut bounds the work. The second is needed because escaping can lengthen the text.
    return with_unit_names(sanitize(text[:MAX_TEXT_CHARS]))[:MAX_TEXT_CHARS]
