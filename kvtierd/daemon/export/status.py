"""The status page's data as JSON, with an hour of history for its charts. No I/O."""

from __future__ import annotations

import collections
import dataclasses
import json
from typing import Any, Final

from kvtierd.base.readable import readable
from kvtierd.base.wording import with_unit_names
from kvtierd.control.messages import message_dict
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.export.declared import WINDOW_NAMES, ExporterState
from kvtierd.engines.benefit.report import benefit_reports
from kvtierd.observe.snapshot import TIERS, EngineSnapshot, GatewaySnapshot, PoolSnapshot, Snapshot
from kvtierd.pool.ssd.report import tier_report

HISTORY_SECONDS: Final = 3600.0
HISTORY_POINTS: Final = 240
MAX_EVENTS: Final = 50
MAX_SHOWN: Final = 128
MAX_TEXT_CHARS: Final = 500
_PLACES: Final = {"L1": "device memory", "L2": "host memory of the engine", "L3": "pool"}


@dataclasses.dataclass(frozen=True, slots=True)
class Surroundings:
    """What the page shows of other nodes, and the metrics do not need.

    Attributes:
        gateway: ``None`` without ``[gateway]``.
        cluster: ``None`` until the nodes have been asked.
    """

    gateway: pb.Gateway | None = None
    cluster: pb.ClusterStatusReply | None = None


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
        figures: dict[str, float | None] = {tier: snapshot.hit_rate(tier, 60) for tier in TIERS}
        window = snapshot.pool.windows.get(60) if snapshot.pool is not None else None
        figures["evicted"] = window.evicted_keys_per_second if window is not None else None
        if snapshot.pool is not None and snapshot.pool.ssd is not None:
            figures["L4"] = snapshot.pool.ssd.hit_rates.get(60)
        self._points.append((snapshot.now_seconds, figures))

    def as_dict(self, now_seconds: float) -> dict[str, list[float | None]]:
        """Parallel lists of ages in seconds and values, oldest first."""
        points = [(at, figures) for at, figures in self._points if now_seconds - at <= HISTORY_SECONDS]
        found: dict[str, list[float | None]] = {
            "age_seconds": [round(now_seconds - at, 1) for at, _ in points]
        }
        for name in (*TIERS, "L4", "evicted"):
            found[name] = [_rounded(figures.get(name)) for _, figures in points]
        return found


def status_json(state: ExporterState, history: History, around: Surroundings | None = None) -> bytes:
    """The status as JSON; ``null`` is unknown."""
    status = _status(state, history) | _surroundings(around or Surroundings())
    return json.dumps(status, separators=(",", ":"), allow_nan=False).encode()


def _surroundings(around: Surroundings) -> dict[str, Any]:
    """Long lists are cut, but what is in trouble comes first."""
    routing, cluster = (message and message_dict(message) for message in (around.gateway, around.cluster))
    if routing:
        workers = sorted(routing["workers"], key=lambda worker: worker["state"] == "in")
        routing["workers"] = [worker | {"reason": _text(worker["reason"])} for worker in workers[:MAX_SHOWN]]
        routing["more_workers"] = len(workers[MAX_SHOWN:])
    if cluster:
        nodes = sorted(cluster["nodes"], key=lambda node: (node["role"] != "master", node["state"] == "ok"))
        cluster["nodes"], cluster["more_nodes"] = nodes[:MAX_SHOWN], len(nodes[MAX_SHOWN:])
        for node in cluster["nodes"]:
            node["problems"] = [_text(problem) for problem in node["problems"]]
        cluster["nodes_with_problems"] = [node["name"] for node in nodes if node["problems"]]
    return {"routing": routing, "cluster_status": cluster}


def _status(state: ExporterState, history: History) -> dict[str, Any]:
    snapshot = state.snapshot
    return {
        "version": state.version,
        "node": snapshot.node if snapshot is not None else "",
        "at": state.now_unix_seconds,
        "age_seconds": state.now_seconds - snapshot.now_seconds if snapshot is not None else None,
        "cluster": {
            "role": state.cluster.role,
            "master": state.cluster.master,
            "epoch": state.cluster.epoch,
            "paused": state.cluster.paused,
        },
        "tier": {"state": state.tier.state, "reasons": [_text(r) for r in state.tier.reasons[:8]]},
        "tiers": _tiers(snapshot) if snapshot is not None else [],
        "saved_tokens": snapshot.saved_tokens if snapshot is not None else None,
        "pool": _pool(snapshot.pool) if snapshot is not None and snapshot.pool is not None else None,
        **({"gateway": _gateway(snapshot.gateway)} if snapshot is not None and snapshot.gateway else {}),
        **({"ssd": _ssd(snapshot)} if snapshot is not None and snapshot.has_ssd else {}),
        "units": [
            {
                "id": unit.id,
                "kind": unit.kind,
                "name": unit.name,
                "state": str(unit.state),
                "reason": _text(unit.reason or ""),
                "restarts": unit.restarts,
                "automatic_restarts": state.automatic_restarts.get(unit.id, 0),
                "since": unit.since_unix_seconds,
            }
            for unit in state.units[:MAX_SHOWN]
        ],
        "engines": [_engine(e) for e in snapshot.engines[:MAX_SHOWN]] if snapshot is not None else [],
        "curve": snapshot.curve.report() if snapshot is not None and snapshot.curve is not None else None,
        "benefits": benefit_reports(snapshot)[:MAX_SHOWN] if snapshot is not None else [],
        "problems": [
            _text(p) for p in (*state.problems, *(snapshot.problems if snapshot is not None else ()))
        ][:MAX_SHOWN],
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


def _tiers(snapshot: Snapshot) -> list[dict[str, Any]]:
    tiers: list[dict[str, Any]] = [
        {
            "name": tier,
            "where": _PLACES[tier],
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
                "where": "SSDs of the pool",
                "hit_rate": rates,
                "hit_rate_since_start": _rounded(ssd.hit_rate),
            }
        )
    return tiers


def _ssd(snapshot: Snapshot) -> dict[str, Any]:
    return tier_report(snapshot)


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


def _text(text: str) -> str:
    return with_unit_names(readable(text[:MAX_TEXT_CHARS]))[:MAX_TEXT_CHARS]
