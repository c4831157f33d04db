"""``python -m bench.hit_proof``: how long after it is ready an engine's clients get the pool, and what ``verify`` takes.

The model has 269 MB, so a guarded engine's first start does not wait for their hash.
With ``--engines COUNT`` it measures instead what the proofs of so many reference engines cost the daemon.
"""

import argparse
import statistics
import time
import tomllib
from pathlib import Path

from bench.cpu import cpu_seconds
from bench.engine_pair import POOL_GIB, PROTOCOL, START_SECONDS
from bench.environments import SGLANG, VLLM_ASCEND
from bench.report import Row, report_and_exit
from kvtierd.cli.workload.demo import CPU_SETTINGS, HUB_MODEL
from kvtierd.control.v1 import control_pb2 as pb
from tests.support.demo_node import kvtierctl
from tests.support.environments import hub_model
from tests.support.gateway_lab import TINY
from tests.support.nodes import RealNode, merge
from tests.support.waiting import wait_until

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


def measure_many(count: int) -> list[Row]:
    """Starts the engines together, so that all their proofs are due at about the same time."""
    engines = {"ref": None} | {f"e{number}": {"plugin": "refengine", **TINY} for number in range(count)}

    def list_ended_proofs() -> list[pb.HitProof]:
        proofs = [unit.hit_proof for unit in node.status().units if unit.kind == "engine"]
        return [proof for proof in proofs if proof.verdict not in {"", "running"}]

    with RealNode({"pool": {"dram": "1GiB"}, "engine": engines}, wait=False, call_seconds=60) as node:
        wait_until(
            lambda: len(list_ended_proofs()) == count, START_SECONDS, node.describe, max_poll_seconds=5
        )
        daemon_seconds = cpu_seconds(node.daemon_pid)
        proofs = list_ended_proofs()
        last_ready = max(event.at for event in node.client.events() if event.kind == "ready")
    right = sum(proof.verdict == "right" for proof in proofs)
    return [
        Row(f"proofs of {count} engines that are right", str(right), str(count), right == count),
        Row(
            "from the last engine's readiness to the last proof",
            f"{max(p.at for p in proofs) - last_ready:.1f} s",
        ),
        Row("the daemon's CPU from its start until then", f"{daemon_seconds:.1f} s"),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.hit_proof", description=__doc__)
    parser.add_argument("--engines", type=int, metavar="COUNT")
    if count := parser.parse_args().engines:
        report_and_exit(measure_many(count))
    report_and_exit([row for title, engine in ENGINES.items() for row in measure(title, *engine)])


if __name__ == "__main__":
    main()
