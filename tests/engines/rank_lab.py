"""Real engines with data-parallel ranks and their own prefix caches, behind the real gateway.

vLLM gets a model with experts, since only then can each rank have a port.
"""

import asyncio

from kvtierd.base.http import fetch_text
from kvtierd.engines.scraper import fetch_metrics
from kvtierd.plan.engine import EngineObservation
from kvtierd.plugins import load_plugins
from kvtierd.workload.demo import free_ports
from tests.engines.connector_lab import ConnectorLab, EngineClient, Wanted
from tests.support.gateway_lab import wait_for_workers
from tests.support.nodes import SettingsData, merge

MODEL_NAME = "tiny"
_NAMED = {"args": {"served-model-name": MODEL_NAME}}
_VLLM = merge(_NAMED, {"args": {"enable-prefix-caching": True}})


def want_engine(name: str, connector: str, data_ranks: int, settings: SettingsData | None = None) -> Wanted:
    if connector == "sglang":
        return Wanted(name, connector, data_ranks=data_ranks, settings=merge(_NAMED, settings or {}))
    supervisor_port, rpc_port = free_ports(2)
    ports = {"data-parallel-supervisor-port": supervisor_port, "data-parallel-rpc-port": rpc_port}
    own = merge(_VLLM, {"args": ports if data_ranks > 1 else {}})
    return Wanted(name, connector, kind="experts", data_ranks=data_ranks, settings=merge(own, settings or {}))


class RankLab(ConnectorLab):
    """``gateway`` is asked like an engine."""

    def __init__(self, wanted: list[Wanted], *settings: SettingsData, route_to_ranks: bool = True) -> None:
        [port] = free_ports(1)
        super().__init__(wanted, {"gateway": {"port": port, "route_to_ranks": route_to_ranks}}, *settings)
        self.url = f"http://127.0.0.1:{port}"
        self.gateway_metrics_url = (
            f"http://127.0.0.1:{self.node.read_settings()['gateway']['metrics_port']}/metrics"
        )
        first = self[wanted[0].name]
        self.gateway = EngineClient(
            "gateway", first.connector, first.model, port, fields={"model": MODEL_NAME}
        )

    def wait_ready(self, *, tolerated_problems: tuple[str, ...] = ()) -> None:
        super().wait_ready(tolerated_problems=tolerated_problems)
        wait_for_workers(self.node, len(self.engines))

    def observe(self, name: str) -> EngineObservation:
        """Returns what the engine's metrics say now, on all its ports."""
        spec = self[name].planned
        text = asyncio.run(fetch_metrics(spec.metrics_urls, fetch_text))
        return load_plugins().driver(spec.plugin).observe(text)
