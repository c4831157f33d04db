"""A real daemon with the real SMG in front of its engines."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

import psutil

from kvtierd.errors import KvtierError
from kvtierd.workload.demo import ENGINE, DemoNode, free_ports
from tests.support.waiting import wait_until

GATEWAY = "kvtier-gateway-main"
TINY = 'plugin = "refengine"\nargs = { preset = "tiny" }\n'


def kvtierctl(node: DemoNode, *arguments: str) -> str:
    """Runs a verb that must succeed."""
    argv = [sys.executable, "-m", "kvtierd.cli", "--settings", str(node.settings), *arguments]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def edit_settings(node: DemoNode, old: str, new: str) -> None:
    text = node.settings.read_text()
    assert old in text
    node.settings.write_text(text.replace(old, new))


def unused_ports(count: int, *nodes: DemoNode) -> list[int]:
    """Free ports that these nodes will not take when they start."""
    settings = "".join(node.settings.read_text() for node in nodes)
    return [port for port in free_ports(count + 10) if str(port) not in settings][:count]


def wait_for_workers(node: DemoNode, count: int, seconds: float = 60) -> None:
    """Until this node's gateway routes to exactly that many engines."""

    def reached() -> bool:
        try:
            return sum(worker.state == "in" for worker in node.status().gateway.workers) == count
        except KvtierError:  # the daemon is starting
            return False

    wait_until(reached, seconds, f"the gateway routes to {count} engines")


def print_gateway_log(node: DemoNode) -> None:
    """Pytest shows it if the test has failed."""
    for log in node.directory.glob(f"logs/units/{GATEWAY}*"):
        print(log.read_text(errors="replace")[-8000:])


def smg_process(node: DemoNode) -> psutil.Process:
    """The unit's own process is the launcher; SMG is its newest child."""
    launcher = next(unit.pid for unit in node.status().units if unit.id == GATEWAY)
    return max(psutil.Process(launcher).children(), key=psutil.Process.create_time)


def replace_gateway(node: DemoNode) -> None:
    old = smg_process(node)
    kvtierctl(node, "restart", GATEWAY)
    assert smg_process(node) != old


class GatewayNode(DemoNode):
    """One node with equal engines ``ref``, ``ref2``, ...; ``gateway`` holds further lines of ``[gateway]``."""

    def __init__(
        self, engine: str = TINY, *, count: int = 2, gateway: str = "", pool: str = "64MiB", **more: Any
    ) -> None:
        super().__init__(lambda _: None, engine=engine, pool=pool, orderly=False, **more)
        port, metrics_port, *ports = unused_ports(count + 1, self)
        others = {f"{ENGINE}{number}": own for number, own in enumerate(ports, start=2)}
        with self.settings.open("a") as settings:
            for name, own in others.items():
                settings.write(f'\n[[engine]]\nname = "{name}"\n{engine}port = {own}\n')
            settings.write(f"\n[gateway]\nport = {port}\nmetrics_port = {metrics_port}\n{gateway}\n")
        self.url = f"http://127.0.0.1:{port}"
        self.engines = {
            name: f"http://127.0.0.1:{own}" for name, own in {ENGINE: self.engine_port, **others}.items()
        }

    def wait_ready(self) -> None:
        try:
            super().wait_ready()
            wait_for_workers(self, len(self.engines))
        except BaseException:
            print_gateway_log(self)
            raise

    def __exit__(self, kind: Any, *rest: Any) -> None:
        if kind is not None:
            print_gateway_log(self)
        super().__exit__(kind, *rest)

    def pid(self, unit_id: str) -> int:
        return next(unit.pid for unit in self.status().units if unit.id == unit_id)
