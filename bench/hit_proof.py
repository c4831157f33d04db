"""``python -m bench.hit_proof``: how long after it is ready an engine's clients get the pool, and what ``verify`` takes.

The model has 269 MB, so a guarded engine's first start does not wait for their hash.
"""

from __future__ import annotations

import statistics
import time
import tomllib
from pathlib import Path

from bench.engine_pair import POOL_GIB, PROTOCOL, START_SECONDS
from bench.environments import SGLANG, VLLM_ASCEND
from bench.report import Row, report_and_exit
from kvtierd.cli.workload.demo import CPU_SETTINGS, HUB_MODEL
from tests.support.demo_node import kvtierctl
from tests.support.environments import hub_model
from tests.support.nodes import RealNode, merge

LATER_STARTS = 2
VERIFY_LENGTHS = (1_500, 15_000)  # in characters
ENGINES = {"vllm-ascend": (VLLM_ASCEND, {"args": {"max-model-len": 4096}}), "SGLang": (SGLANG, {})}


def time_last_start(node: RealNode) -> tuple[float, float]:
    """Returns the seconds from the engine's start until it was ready, and from then until the end of its proof."""
    (unit,) = (unit for unit in node.status().units if unit.kind == "engine")
    if unit.hit_proof.verdict != "right":
        raise RuntimeError(f"the proof is {unit.hit_proof.verdict}: {unit.hit_proof.detail}")
    moments = {event.kind: event.at for event in node.client.events() if event.unit == unit.id}
    return moments["ready"] - moments["started"], unit.hit_proof.at - moments["ready"]


def time_verify(node: RealNode, length: int) -> float:
    began = time.monotonic()
    kvtierctl(node, "verify", "bench", "--yes", "--length", str(length))
    return time.monotonic() - began


def describe_starts(title: str, times: list[tuple[float, float]]) -> Row:
    start_seconds, proof_seconds = map(statistics.median, zip(*times, strict=True))
    what = f"{title}: from ready to proved, after a start of {start_seconds:.0f} s"
    return Row(what, f"{proof_seconds:.1f} s, {proof_seconds / start_seconds:.2f} x")


def measure(title: str, environment: Path, settings: dict[str, dict[str, int]]) -> list[Row]:
    engine = merge(tomllib.loads((environment / CPU_SETTINGS).read_text()), settings)
    pool = {"dram": f"{POOL_GIB}GiB", "protocol": PROTOCOL}
    engines = {"ref": None, "bench": engine | {"model": hub_model(HUB_MODEL)}}
    with RealNode({"pool": pool, "engine": engines}, ready_seconds=START_SECONDS) as node:
        first = time_last_start(node)
        later = []
        for _ in range(LATER_STARTS):
            node.restart_engine()
            node.wait_ready()
            later.append(time_last_start(node))
        verifies = {length: time_verify(node, length) for length in VERIFY_LENGTHS}
    return [
        describe_starts(f"{title}, first start", [first]),
        describe_starts(f"{title}, later", later),
        *(
            Row(f"{title}: verify, {length:,} characters", f"{took:.1f} s")
            for length, took in verifies.items()
        ),
    ]


def main() -> None:
    report_and_exit([row for title, engine in ENGINES.items() for row in measure(title, *engine)])


if __name__ == "__main__":
    main()
