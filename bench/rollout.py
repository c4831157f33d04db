"""How long one change of many models takes on a node: ``python -m bench.rollout [MODELS REPLICAS]``.

A real daemon and the real gateway, with mock engines that take ``LOAD_SECONDS`` to load. Each model has one client.
"""

import os
import signal
import sys
import tempfile
import time
from pathlib import Path

from bench.report import Row, report_and_exit
from tests.gateway.faulty_plugin import PLUGIN, ModelsNode
from tests.support.demo_node import kvtierctl
from tests.support.gateway_clients import errors
from tests.support.real_tier import install_plugin

DEFAULT_SIZE = (8, 8)  # models, and replicas of each
LOAD_SECONDS = 2.0
LIMIT_SECONDS_PER_ENGINE = 30.0
POLL_SECONDS = 2.0
CALL_SECONDS = 60.0


def follow_change(node: ModelsNode) -> int:
    """Waits until all engines are ready with their settings, and returns the most that were seen to start at once."""
    deadline_seconds = time.monotonic() + LIMIT_SECONDS_PER_ENGINE * len(node.engines)
    most_starting = 0
    while time.monotonic() < deadline_seconds:
        engines = [unit for unit in node.status().units if unit.kind == "engine"]
        if all(unit.state == "ready" and not unit.stale for unit in engines):
            return most_starting
        most_starting = max(most_starting, sum(unit.state == "starting" for unit in engines))
        time.sleep(POLL_SECONDS)
    raise TimeoutError(f"the change has not ended:\n{node.describe()}")


def rows(models: int, replicas: int) -> list[Row]:
    """Applies one new variable to all engines."""
    names = [f"model{number}" for number in range(models)]
    with ModelsNode(names, replicas, call_seconds=CALL_SECONDS) as node, node.clients() as answers:
        node.write_env({"LOAD_SECONDS": str(LOAD_SECONDS)})
        began_seconds = time.monotonic()
        kvtierctl(node, "apply")
        most_starting = follow_change(node)
        seconds = time.monotonic() - began_seconds
    failed = len(errors(answers))
    return [
        Row(f"one change of {models} models with {replicas} replicas each", f"{seconds:.0f} s"),
        Row("  most engines that start at once", str(most_starting)),
        Row("  failed requests", f"{failed} of {len(answers):,}", "none", failed == 0),
    ]


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # cleans up
    models, replicas = map(int, sys.argv[1:] or DEFAULT_SIZE)
    with tempfile.TemporaryDirectory() as directory:
        install_plugin(Path(directory), "faulty", PLUGIN)
        os.environ["PYTHONPATH"] = directory
        report_and_exit(rows(models, replicas))


if __name__ == "__main__":
    main()
