"""``python -m bench.hangs``: how soon a hung real vLLM is found, and that a busy one is left alone.

Default settings of kvtierd; vLLM on one thread, at low priority under load, with a model of random weights. Prefills are
not cut into chunks, so no metric moves during one. Takes about an hour; with the argument ``prefills`` only those
and the restart are measured.
"""

import concurrent.futures
import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil

from bench.environments import PYTHON, SOURCE
from bench.report import Row, report_and_exit
from kvtierd.control.v1 import control_pb2 as pb
from tests.support.demo_node import kvtierctl
from tests.support.nodes import RealNode

SATURATED_SECONDS = 1800
PREFILL_SECONDS = 120
PREFILLS = 2
CLIENTS = 16
CONTEXT_TOKENS = 32768
ENGINE = {
    "plugin": "vllm-cpu",
    "python": PYTHON,
    "env": {
        "OMP_NUM_THREADS": "1",
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
        "VLLM_CPU_KVCACHE_SPACE": "2",
        "VLLM_EXECUTE_MODEL_TIMEOUT_SECONDS": "1800",  # vLLM itself gives a step up after 300 s
    },
    "args": {
        "l3": "off",
        "dtype": "float32",
        "enforce-eager": True,
        "max-num-seqs": 4,
        "max-model-len": CONTEXT_TOKENS,
        "max-num-batched-tokens": CONTEXT_TOKENS,
    },
}


def engine(node: RealNode) -> pb.Unit:
    return next(unit for unit in node.status().units if unit.kind == "engine")


def core(node: RealNode) -> psutil.Process:
    return next(
        p for p in psutil.Process(engine(node).pid).children(recursive=True) if "EngineCor" in p.name()
    )


def hangs(node: RealNode) -> int:
    return sum(event.kind == "engine.hung" for event in node.client.events())


def seconds_until(condition: Callable[[], bool]) -> float:
    started = time.monotonic()
    while not condition():
        if time.monotonic() - started > 900:
            raise TimeoutError("not within 15 minutes")
        time.sleep(0.5)
    return time.monotonic() - started


def complete(node: RealNode, prompt_tokens: int, max_tokens: int) -> float:
    """Seconds that a prompt takes which is in no cache."""
    body = {
        "prompt": random.choices(range(32, 127), k=prompt_tokens),
        "max_tokens": max_tokens,
        "ignore_eos": True,
    }
    url = f"http://127.0.0.1:{node.engine_port}/v1/completions"
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    started = time.monotonic()
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=1800) as answer:
        answer.read()
    return time.monotonic() - started


@contextlib.contextmanager
def load(node: RealNode, clients: int) -> Iterator[list[float]]:
    """Clients that ask without a break; gives the seconds of each request. One that fails raises at the end."""
    stop, seconds = threading.Event(), []

    def client() -> None:
        while not stop.is_set():
            seconds.append(complete(node, 200, 16))

    with concurrent.futures.ThreadPoolExecutor(clients) as pool:
        running = [pool.submit(client) for _ in range(clients)]
        try:
            yield seconds
        finally:
            stop.set()
    for future in running:
        future.result()


def detection(node: RealNode, what: str) -> Row:
    stopped, before = core(node), hangs(node)
    stopped.suspend()
    try:
        seconds = seconds_until(lambda: "hung:" in engine(node).reason)
        seconds_until(lambda: hangs(node) > before)
    finally:
        stopped.resume()
    seconds_until(lambda: engine(node).state == "ready")
    return Row(f"EngineCore stopped {what}: found after", f"{seconds:.0f} s", "<= 60 s", seconds <= 60)


def detections(node: RealNode) -> Iterator[Row]:
    print(kvtierctl(node, "pause"), file=sys.stderr)  # hangs are found, and the engine is not restarted
    complete(node, 8, 1)
    yield detection(node, "when idle, just after a request")
    with load(node, 2):
        time.sleep(5)
        yield detection(node, "under load")
    print(kvtierctl(node, "resume"), file=sys.stderr)


def measure(node: RealNode, *, whole: bool) -> Iterator[Row]:
    if whole:
        yield from detections(node)
    for process in psutil.Process(engine(node).pid).children(recursive=True):
        for thread in process.threads():
            os.setpriority(os.PRIO_PROCESS, thread.id, 10 if whole else 0)
    pid, before = engine(node).pid, hangs(node)

    def false_alarms(what: str, *, valid: bool = True) -> Row:
        count = hangs(node) - before + (engine(node).pid != pid)
        return Row(f"false hangs or restarts, {what}", str(count), "0", valid and count == 0)

    if whole:
        with load(node, CLIENTS) as requests:
            time.sleep(SATURATED_SECONDS)
        yield false_alarms(
            f"{SATURATED_SECONDS // 60} min saturated ({len(requests)} requests, longest {max(requests):.0f} s)"
        )
    tokens, long = 2000, []
    for _ in range(12):
        seconds = complete(node, tokens, 1)
        if seconds >= PREFILL_SECONDS:
            long.append(f"{seconds:.0f} s")
        else:
            tokens = min(CONTEXT_TOKENS - 1, int(tokens * (1.2 * PREFILL_SECONDS / seconds) ** 0.6))
        if len(long) == PREFILLS:
            break
    yield false_alarms(f"prefills of {', '.join(long) or 'too short a time'}", valid=bool(long))

    core(node).suspend()
    seconds = seconds_until(lambda: (unit := engine(node)).pid != pid and unit.state == "ready")
    yield Row("EngineCore stopped: restarted and ready after", f"{seconds:.0f} s")


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # cleans up as Ctrl-C does
    rows = []
    with tempfile.TemporaryDirectory() as directory:
        model = Path(directory) / "model"
        subprocess.run(
            [PYTHON, "-m", "kvtierd_vllm.tiny_model", model, "--size", "100m"],
            env={**os.environ, "PYTHONPATH": str(SOURCE)}, check=True, timeout=600,
        )  # fmt: skip
        config = model / "config.json"
        config.write_text(
            json.dumps(json.loads(config.read_text()) | {"max_position_embeddings": CONTEXT_TOKENS})
        )
        settings = {"pool": {"dram": "512MiB"}, "engine": {"ref": {**ENGINE, "model": model}}}
        with RealNode(settings, orderly=True, ready_seconds=900) as node:
            try:
                for row in measure(node, whole=sys.argv[1:] != ["prefills"]):
                    print(f"{row.what}: {row.measured}", file=sys.stderr)
                    rows.append(row)
            finally:
                print(kvtierctl(node, "events"), file=sys.stderr)
    report_and_exit(rows)


if __name__ == "__main__":
    main()
