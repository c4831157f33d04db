"""What a unit backend costs: a start, and finding units again; and whether it loses last output.

``python -m bench.units`` alone prints it.
For systemd's figures inside a booted one: ``python tests/support/guest.py .venv/bin/python -m bench.units``.
"""

import asyncio
import logging
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import structlog

from bench.ratios import ratio_row
from bench.report import Row, report_and_exit
from kvtierd.plan.model import RestartPolicy, UnitSpec
from kvtierd.units.backend import UnitBackend
from kvtierd.units.backend_choice import probe_systemd
from kvtierd.units.shim.backend import ShimBackend
from kvtierd.units.supervisor import Supervisor
from kvtierd.units.systemd.backend import SystemdBackend

ROUNDS = 20
UNITS = 16
SHORT_RUNS = 100
SLEEP = ("/bin/sleep", "300")


def _spec(number: int) -> UnitSpec:
    return UnitSpec(id=f"kvtier-engine-bench{number}", kind="engine", name=f"bench{number}", argv=SLEEP)


def _empty_python_seconds() -> float:
    started = time.perf_counter()
    # With a timeout, the end would be polled for, and noticed late.
    subprocess.run([sys.executable, "-I", "-S", "-c", ""], check=True)
    return time.perf_counter() - started


async def _complete_reasons(backend: UnitBackend) -> int:
    """Of processes that end at once: how many fail with their own cause and all their output. Half run as nobody."""
    supervisor, complete, since = Supervisor(backend), 0, 0.0
    for number in range(SHORT_RUNS):
        lines = (f"start {number}", f"bad setting {number}.", "no newline")
        spec = _spec(0).model_copy(
            update={
                "argv": ("/bin/sh", "-c", 'echo "$1"; echo "$2" >&2; printf "$3"; exit 1', "sh", *lines),
                "restart": RestartPolicy(fatal_patterns=("bad setting",), limit=0),
                "user": "nobody" if number % 2 and os.geteuid() == 0 else None,
            }
        )
        async with asyncio.timeout(60):
            while True:
                await supervisor.step([spec])
                (view,) = supervisor.views()
                if view.state == "failed" and view.since_unix_seconds != since:
                    since = view.since_unix_seconds
                    break
                await supervisor.wait(0.1)
        complete += view.last_lines == lines and lines[1] in view.reason
    await supervisor.close()
    return complete


async def _measure(make: Callable[[Path], UnitBackend], base: Path) -> list[Row]:
    backend = make(base)
    name = backend.name
    starts = []
    for _ in range(ROUNDS):
        started = time.perf_counter()
        await backend.start(_spec(0))
        starts.append((time.perf_counter() - started, _empty_python_seconds()))
        await backend.stop(_spec(0).id, signal="SIGKILL", timeout_seconds=5)
    complete = await _complete_reasons(backend)
    for number in range(UNITS):
        await backend.start(_spec(number))
    await backend.close()
    successor = make(base)
    started = time.perf_counter()
    found = await successor.list()
    adopted = time.perf_counter() - started
    assert sum(process.running for process in found) == UNITS
    for process in found:
        await successor.stop(process.unit_id, signal="SIGKILL", timeout_seconds=5)
        await successor.forget(process.unit_id)
    await successor.close()
    return [
        ratio_row(f"{name}: a unit's start", starts, "empty Python"),
        Row(f"{name}: {UNITS} units found again by another daemon", f"{adopted:.2f} s"),
        Row(f"{name}: complete reasons, {SHORT_RUNS} starts of a process that ends at once", str(complete),
            str(SHORT_RUNS), complete == SHORT_RUNS),
    ]  # fmt: skip


async def _all(base: Path) -> list[Row]:
    rows = await _measure(lambda path: ShimBackend(path / "run", path / "log"), base / "shim")
    problem = await probe_systemd()
    if problem is not None:
        return [*rows, Row("systemd: unit start, adoption", f"not here: {problem}")]
    return [*rows, *await _measure(lambda path: SystemdBackend(path / "run"), base / "systemd")]


def rows() -> list[Row]:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    with tempfile.TemporaryDirectory(prefix="kvtierd-bench-") as directory:
        return asyncio.run(_all(Path(directory)))


if __name__ == "__main__":
    report_and_exit(rows())
