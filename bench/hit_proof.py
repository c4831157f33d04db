"""``python -m bench.hit_proof``: how long after it is ready an engine's clients get the pool, beside its start."""

from __future__ import annotations

import statistics
import tomllib
from pathlib import Path

from bench.engine_pair import POOL_GIB, PROTOCOL, START_SECONDS
from bench.environments import SGLANG, VLLM_ASCEND
from bench.report import Row, report_and_exit
from kvtierd.cli.workload.demo import CPU_SETTINGS, HUB_MODEL
from tests.support.environments import hub_model
from tests.support.nodes import RealNode, merge

STARTS = 3
ENGINES = {"vllm-ascend": (VLLM_ASCEND, {"args": {"max-model-len": 4096}}), "SGLang": (SGLANG, {})}


def time_last_start(node: RealNode) -> tuple[float, float]:
    """Returns the seconds from the engine's start until it was ready, and from then until the end of its proof."""
    (unit,) = (unit for unit in node.status().units if unit.kind == "engine")
    if unit.hit_proof.verdict != "right":
        raise RuntimeError(f"the proof is {unit.hit_proof.verdict}: {unit.hit_proof.detail}")
    moments = {event.kind: event.at for event in node.client.events() if event.unit == unit.id}
    return moments["ready"] - moments["started"], unit.hit_proof.at - moments["ready"]


def measure(title: str, environment: Path, settings: dict[str, dict[str, int]]) -> Row:
    engine = merge(tomllib.loads((environment / CPU_SETTINGS).read_text()), settings)
    pool = {"dram": f"{POOL_GIB}GiB", "protocol": PROTOCOL}
    engines = {"ref": None, "bench": engine | {"model": hub_model(HUB_MODEL)}}
    with RealNode({"pool": pool, "engine": engines}, ready_seconds=START_SECONDS) as node:
        times = [time_last_start(node)]
        while len(times) < STARTS:
            node.restart_engine()
            node.wait_ready()
            times.append(time_last_start(node))
    start_seconds, proof_seconds = map(statistics.median, zip(*times, strict=True))
    what = f"{title}: from ready to proved, after a start of {start_seconds:.0f} s"
    return Row(what, f"{proof_seconds:.1f} s, {proof_seconds / start_seconds:.2f} x")


def main() -> None:
    report_and_exit([measure(title, *engine) for title, engine in ENGINES.items()])


if __name__ == "__main__":
    main()
