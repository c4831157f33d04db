"""Processor time of kvtierctl's quick verbs, beside that of the libraries they need."""

from __future__ import annotations

import os
import resource
import statistics
import subprocess
import sys

from bench.report import Row, print_table
from kvtierd.workload.demo import DemoNode

RUNS = 5
MAX_SECONDS = 0.6
_TYPER = "import typer\ndef verb(flag: bool = False): pass\ntyper.run(verb)"
FLOORS = {
    "Python importing typer": "import typer",
    "an empty typer program with one flag": _TYPER,
    "the same with grpc, protobuf and rich": f"import grpc, google.protobuf.empty_pb2, rich.console\n{_TYPER}",
}


def processor_seconds(*arguments: str) -> float:
    """Median user and system time of a Python process, after one run that caches its bytecode."""
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}
    taken = []
    for _ in range(RUNS + 1):
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        subprocess.run(
            [sys.executable, *arguments], env=environment, check=True, stdout=subprocess.DEVNULL, timeout=60
        )
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        taken.append(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)
    return statistics.median(taken[1:])


def rows() -> list[Row]:
    found = []
    with DemoNode(lambda _: None, pool="256MiB", orderly=False) as node:
        file = str(node.settings)
        for words in (["--help"], ["version"], ["status"], ["conf", "check", file]):
            seconds = processor_seconds("-m", "kvtierd.cli", "--settings", file, *words)
            what = f"kvtierctl {' '.join(words[:2])}, processor time, median of {RUNS}"
            found.append(Row(what, f"{seconds:.2f} s", f"<= {MAX_SECONDS} s", seconds <= MAX_SECONDS))
    for what, code in FLOORS.items():
        found.append(Row(f"  {what}", f"{processor_seconds('-c', code):.2f} s", "-", holds=True))
    return found


if __name__ == "__main__":
    print_table(rows())
