"""Resolves the target of a run: a URL, or an engine managed by the local daemon."""

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from kvtierd.base.wording import unit_name
from kvtierd.control.client import ControlClient
from kvtierd.errors import UnitError, WorkloadError
from kvtierd.plan.model import list_metrics_urls
from kvtierd.tools.load.counters import EngineCounters, driver_for
from kvtierd.tools.load.evictions import EvictionCounter
from kvtierd.tools.load.origin import parse_origin


class LoadTarget(NamedTuple):
    """Where to send requests, and where the engine's counters are read, if they can be.

    ``emulated`` is ``None`` if that is not known. ``rank_urls`` are as in ``EngineTalk``.
    """

    url: str
    counters: EngineCounters | None
    engine: str = ""
    emulated: bool | None = None
    rank_urls: Mapping[str, str] = {}
    evictions: EvictionCounter | None = None


def address_target(url: str, metrics_url: str | None, kind: str | None) -> LoadTarget:
    """Returns the load target at a URL, with hit counters if the engine kind is given.

    ``metrics_url`` defaults to /metrics of ``url`` without /v1.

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
    # The reference engine computes on a CPU wherever it runs.
    emulated = True if kind == "refengine" else None
    return LoadTarget(url, EngineCounters([where], driver_for(kind)), emulated=emulated)


def engine_target(client: ControlClient, name: str) -> LoadTarget:
    """Returns the load target of the named engine of this host, from the daemon's plan.

    Raises:
        UnitError: there is no such engine, or it serves no HTTP.
        DaemonUnreachableError: there is no daemon to ask.
    """
    unit = fetch_engine_unit(client, name)
    talk = unit.get("talk") or {}
    base_url = talk.get("base_url")
    if not base_url:
        raise UnitError(f"the engine {name!r} serves no HTTP here", code="unit.no-http")
    rank_urls = talk.get("rank_urls", {})
    metrics_urls = list_metrics_urls(unit.get("metrics_url"), base_url, rank_urls)
    plugin = unit.get("plugin")
    counters = EngineCounters(metrics_urls, driver_for(plugin)) if metrics_urls and plugin else None
    evictions = EvictionCounter(client) if unit.get("uses_pool") else None
    return LoadTarget(base_url, counters, name, _fetch_plan(client).get("emulated"), rank_urls, evictions)


def with_node_facts(target: LoadTarget, client: ControlClient, *, is_node_named: bool) -> LoadTarget:
    """Returns the target at a URL with what a node can add: whether it is emulated, and its pool's evictions.

    Both hold for the node's own gateway and engines. The operator who names a node means its pool at any URL, such as
    that of a load balancer.
    """
    plan = _fetch_plan(client)
    urls = [(unit.get("talk") or {}).get("base_url") for unit in plan.get("units", [])]
    urls.append((plan.get("gateway") or {}).get("url"))
    is_its_own = _host_and_port(target.url) in map(_host_and_port, filter(None, urls))
    if is_its_own and target.emulated is None:
        target = target._replace(emulated=plan.get("emulated"))
    if is_its_own or is_node_named:
        target = target._replace(evictions=EvictionCounter(client))
    return target


def _host_and_port(url: str) -> tuple[str, int]:
    """Returns the URL's host and port, with localhost as 127.0.0.1."""
    origin = parse_origin(url)
    host = "127.0.0.1" if origin.host == "localhost" else origin.host
    return host, origin.port


def _fetch_plan(client: ControlClient) -> dict[str, Any]:
    return dict(json.loads(client.get_plan().plan_json))


def count_providing_ranks(client: ControlClient, unit_id: str) -> int:
    """Returns how many ranks of the engine give memory to the pool; 0 if pool holders hold it."""
    shares = _fetch_plan(client).get("pool", {}).get("shares", [])
    return sum(share["ranks"] for share in shares if share["unit"] == unit_id)


def fetch_engine_unit(client: ControlClient, name: str) -> dict[str, Any]:
    """Returns the named engine's unit from the daemon's plan.

    Raises:
        UnitError: there is no such engine.
    """
    units = [u for u in _fetch_plan(client).get("units", []) if u.get("kind") == "engine"]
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
