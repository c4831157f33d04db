"""A real daemon with the gateway in front of its engines."""

from typing import Any

import psutil

from kvtierd.workload.demo import ENGINE
from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode, SettingsData
from tests.support.waiting import wait_until

GATEWAY = "kvtier-gateway-main"
TINY = {"args": {"preset": "tiny"}}


def wait_for_workers(node: RealNode, count: int, idle_seconds: float = 60) -> None:
    """Waits until this node's gateway routes to exactly that many engines."""

    def is_reached() -> bool:
        return sum(worker.state == "in" for worker in node.status().gateway.workers) == count

    wait_until(is_reached, idle_seconds, f"the gateway routes to {count} engines")


def relay_process(node: RealNode) -> psutil.Process:
    """The unit's own process is the launcher; the relay is its newest child."""
    launcher = next(unit.pid for unit in node.status().units if unit.id == GATEWAY)
    return max(psutil.Process(launcher).children(), key=psutil.Process.create_time)


def replace_gateway(node: RealNode) -> None:
    old = relay_process(node)
    kvtierctl(node, "restart", GATEWAY)
    assert relay_process(node) != old


class GatewayNode(RealNode):
    """A node with a gateway and ``count`` engines ``ref``, ``ref2``, ..., each with the settings ``engine``."""

    def __init__(
        self, *settings: SettingsData, engine: SettingsData = TINY, count: int = 2, **options: Any
    ) -> None:
        names = [ENGINE, *(f"{ENGINE}{number}" for number in range(2, count + 1))]
        engines = {name: {"plugin": "refengine", **engine} for name in names}
        super().__init__({"engine": engines, "gateway": {}}, *settings, **options)
        self.url = f"http://127.0.0.1:{self.read_settings()['gateway']['port']}"
        self.engines = {name: f"http://127.0.0.1:{self.port_of(name)}" for name in names}

    def wait_ready(self) -> None:
        super().wait_ready()
        wait_for_workers(self, len(self.engines))
