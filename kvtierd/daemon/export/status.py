"""The status page's data as JSON: the node's status, more figures, and an hour of history for the charts. No I/O."""

from __future__ import annotations

import collections
import dataclasses
import json
from collections.abc import Sequence
from typing import Any, Final

from kvtierd.base.readable import readable
from kvtierd.base.wording import with_unit_names
from kvtierd.control.messages import message_dict
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.export.declared import WINDOW_NAMES, ExporterState
from kvtierd.daemon.report import TIER_LOCATIONS
from kvtierd.observe.snapshot import TIERS, EngineSnapshot, GatewaySnapshot, PoolSnapshot, Snapshot

HISTORY_SECONDS: Final = 3600.0
HISTORY_POINTS: Final = 240
MAX_EVENTS: Final = 50
MAX_SHOWN: Final = 128
MAX_TEXT_CHARS: Final = 500
MAX_REASONS: Final = 8


@dataclasses.dataclass(frozen=True, slots=True)
class Surroundings:
    """What the page shows of other nodes, and the metrics do not need.

    Attributes:
        cluster: ``None`` until the nodes have been asked.
        awaited: The nodes that are being asked meanwhile. One that is down delays all answers by seconds.
    """

    cluster: pb.ClusterStatusReply | None = None
    awaited: Sequence[pb.Peer] = ()


class History:
    """One point every 15 s, for an hour: hit rates of the last minute by tier, and evicted keys a second."""

    def __init__(self) -> None:
        self._points: collections.deque[tuple[float, dict[str, float | None]]] = collections.deque(
            maxlen=HISTORY_POINTS
        )

    def add(self, snapshot: Snapshot) -> None:
        """Adds a point if one is due."""
        if self._points:
            since = snapshot.now_seconds - self._points[-1][0]
            if 0 <= since < HISTORY_SECONDS / HISTORY_POINTS:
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
        """Parallel lists of ages in seconds and values, oldest first."""
        points = [(at, figures) for at, figures in self._points if now_seconds - at <= HISTORY_SECONDS]
        columns: dict[str, list[float | None]] = {
            "age_seconds": [round(now_seconds - at, 1) for at, _ in points]
        }
        for name in (*TIERS, "L4", "evicted"):
            columns[name] = [_rounded(figures.get(name)) for _, figures in points]
        return columns


def status_json(state: ExporterState, history: History, around: Surroundings | None = None) -> bytes:
    """The status as JSON; ``null`` is unknown."""
    document = _from_status(state.status()) | _details(state, history)
    around = around or Surroundings()
    document["cluster_status"] = _nodes(around.cluster) if around.cluster else None
    document["awaited_nodes"] = [_awaited_node(peer) for peer in around.awaited[:MAX_SHOWN]]
    return json.dumps(document, separators=(",", ":"), allow_nan=False).encode()


def _from_status(status: pb.StatusReply) -> dict[str, Any]:
    """What the page has in common with ``kvtierctl status``, under the page's keys."""
    document: dict[str, Any] = {
        "tier": {"state": status.tier_state, "reasons": _texts(status.tier_reasons[:MAX_REASONS])},
        "models": [message_dict(row) for row in status.models[:MAX_SHOWN]],
        "units": [_unit(unit) for unit in status.units[:MAX_SHOWN]],
        "problems": _texts(status.problems),
        "notes": _texts(status.notes),
        "ignored_figures": _texts(status.ignored_figures),
        "curve": message_dict(status.curve) if status.HasField("curve") else None,
        "benefits": [message_dict(benefit) for benefit in status.benefits[:MAX_SHOWN]],
        "routing": _routing(status.gateway) if status.HasField("gateway") else None,
    }
    for tier in status.tiers:
        if tier.name == "L3" and tier.state == "unknown":
            document["tier"]["why_unknown"] = _text(tier.reason)
        if tier.name == "L4":
            document["ssd"] = message_dict(tier)
    return document


def _unit(unit: pb.Unit) -> dict[str, Any]:
    fields = message_dict(unit)
    del fields["last_lines"]  # an engine's output can contain prompts
    fields["reason"] = _text(unit.reason)
    fields["remark"] = _text(unit.remark)
    for part in fields["other_parts"]:
        part["reason"] = _text(part["reason"])
    return fields


def _routing(gateway: pb.Gateway) -> dict[str, Any]:
    """A long list of workers is cut, so those in trouble come first."""
    routing = message_dict(gateway)
    workers = sorted(routing["workers"], key=lambda worker: worker["state"] == "in")
    routing["workers"] = [worker | {"reason": _text(worker["reason"])} for worker in workers[:MAX_SHOWN]]
    routing["more_workers"] = len(workers[MAX_SHOWN:])
    return routing


def _nodes(reply: pb.ClusterStatusReply) -> dict[str, Any]:
    """A long list of nodes is cut, so the master and those in trouble come first."""
    cluster = message_dict(reply)
    nodes = sorted(
        cluster["nodes"],
        key=lambda node: (node["role"] != "master", node["state"] == "ok", not node["notes"]),
    )
    cluster["nodes"] = nodes[:MAX_SHOWN]
    cluster["more_nodes"] = len(nodes[MAX_SHOWN:])
    for node in cluster["nodes"]:
        node["problems"] = _texts(node["problems"])
        node["notes"] = _texts(node["notes"])
    cluster["notes"] = _texts(cluster["notes"])
    cluster["nodes_with_notes"] = [node["name"] for node in nodes if node["notes"]]
    cluster["nodes_with_problems"] = [node["name"] for node in nodes if node["problems"]]
    return cluster


def _awaited_node(peer: pb.Peer) -> dict[str, Any]:
    return {name: getattr(peer, name) for name in ("name", "role", "voter", "witness", "this_node")}


def _details(state: ExporterState, history: History) -> dict[str, Any]:
    """The page's heading, the figures that it has in common with the metrics, and its events and history."""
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
        "tiers": _tiers(snapshot) if snapshot is not None else [],
        "saved_tokens": snapshot.saved_tokens if snapshot is not None else None,
        "pool": _pool(snapshot.pool) if snapshot is not None and snapshot.pool is not None else None,
        "engines": [_engine(e) for e in snapshot.engines[:MAX_SHOWN]] if snapshot is not None else [],
        "events": [
            {
                "id": event.id,
                "at": event.at_unix_seconds,
                "severity": event.severity,
                "kind": event.kind,
                "unit": event.unit,
                "message": _text(event.message),
            }
            for event in list(state.events)[-MAX_EVENTS:]
        ],
        "history": history.as_dict(state.now_seconds),
    }
    if snapshot is not None and snapshot.gateway:
        document["gateway"] = _gateway(snapshot.gateway)
    return document


def _tiers(snapshot: Snapshot) -> list[dict[str, Any]]:
    tiers: list[dict[str, Any]] = [
        {
            "name": tier,
            "where": TIER_LOCATIONS[tier],
            "hit_rate": {name: _rounded(snapshot.hit_rate(tier, w)) for w, name in WINDOW_NAMES.items()},
            "hit_rate_since_start": _rounded(snapshot.since_start(tier).hit_rate),
        }
        for tier in snapshot.present_tiers
    ]
    if snapshot.pool is not None and (ssd := snapshot.pool.ssd) is not None:
        rates = {name: _rounded(ssd.hit_rates.get(w)) for w, name in WINDOW_NAMES.items()}
        tiers.append(
            {
                "name": "L4",
                "where": TIER_LOCATIONS["L4"],
                "hit_rate": rates,
                "hit_rate_since_start": _rounded(ssd.hit_rate),
            }
        )
    return tiers


def _pool(pool: PoolSnapshot) -> dict[str, Any]:
    minute = pool.windows.get(60)
    return {
        "capacity_bytes": pool.capacity_bytes,
        "used_bytes": pool.used_bytes,
        "stored_keys": pool.stored_keys,
        "segments": len(pool.segments),
        "hung_seconds": round(pool.hung_seconds, 1),
        "evicted_keys_per_second": _rounded(minute.evicted_keys_per_second) if minute is not None else None,
        "turnovers_per_hour": _rounded(minute.turnovers_per_hour) if minute is not None else None,
        "failed_allocations": minute.failed_allocations if minute is not None else None,
    }


def _gateway(gateway: GatewaySnapshot) -> dict[str, Any]:
    return dataclasses.asdict(gateway) | {"problem": _text(gateway.problem)}


def _engine(engine: EngineSnapshot) -> dict[str, Any]:
    return {
        "unit": engine.unit,
        "ready": engine.ready,
        "problem": _text(engine.problem),
        "registered": engine.registered,
        "l3_detached": engine.l3_detached,
        "waiting": engine.waiting,
        "running": engine.running,
        "ttft_p50_seconds": _rounded(engine.ttft_p50_seconds),
        "ttft_p95_seconds": _rounded(engine.ttft_p95_seconds),
        "failed_loads": engine.failed_loads,
        "l3_load_p95_seconds": _rounded(engine.l3_load_p95_seconds),
        "l3_saving_requests": engine.l3_saving_requests,
    }


def _rounded(value: float | None) -> float | None:
    return None if value is None else round(value, 4)


def _texts(texts: Sequence[str]) -> list[str]:
    return [_text(text) for text in texts[:MAX_SHOWN]]


def _text(text: str) -> str:
    # The first cut bounds the work. The second is needed because escaping can lengthen the text.
    return with_unit_names(readable(text[:MAX_TEXT_CHARS]))[:MAX_TEXT_CHARS]
