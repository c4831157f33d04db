"""Resolves the target of a run: a URL, or an engine managed by the local daemon."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

from kvtierd.base.wording import unit_name
from kvtierd.control.client import ControlClient
from kvtierd.errors import UnitError, WorkloadError
from kvtierd.workload.load.counters import EngineCounters, driver_for


class LoadTarget(NamedTuple):
    """Where to send requests, and where the engine's counters are read, if they can be."""

    url: str
    counters: EngineCounters | None
    engine: str = ""


def address_target(url: str, metrics_url: str | None, kind: str | None) -> LoadTarget:
    """The target at a URL, with hit counters if the engine kind is given.

    Raises:
        WorkloadError: a metrics address without a kind.
        PluginError: no plugin reads that kind.
    """
    if metrics_url and not kind:
        raise WorkloadError(
            "--metrics-url needs --engine-kind",
            hint="--engine-kind vllm, sglang or refengine",
            code="load.kind",
        )
    if not kind:
        return LoadTarget(url, None)
    where = metrics_url or url.rstrip("/").removesuffix("/v1") + "/metrics"
    return LoadTarget(url, EngineCounters(where, driver_for(kind)))


def engine_target(client: ControlClient, name: str) -> LoadTarget:
    """An engine of this host by its name.

    Raises:
        UnitError: there is no such engine, or it serves no HTTP.
        DaemonUnreachableError: there is no daemon to ask.
    """
    unit = engine_unit(client, name)
    base_url = (unit.get("talk") or {}).get("base_url")
    if not base_url:
        raise UnitError(f"the engine {name!r} serves no HTTP here", code="unit.no-http")
    metrics = unit.get("metrics_url")
    plugin = unit.get("plugin")
    counters = EngineCounters(metrics, driver_for(plugin)) if metrics and plugin else None
    return LoadTarget(base_url, counters, name)


def engine_unit(client: ControlClient, name: str) -> dict[str, Any]:
    """The planned unit of an engine.

    Raises:
        UnitError: there is none.
    """
    units = [u for u in json.loads(client.get_plan().plan_json).get("units", []) if u.get("kind") == "engine"]
    for unit in units:
        if name in {
            unit["id"],
            unit_name(unit["id"]),
            unit["id"].removeprefix("kvtier-engine-"),
        }:
            return dict(unit)
    engine_names = ", ".join(unit_name(u["id"]) for u in units) or "none"
    raise UnitError(
        f"there is no engine named {name!r} here", hint=f"engines: {engine_names}", code="unit.unknown"
    )
