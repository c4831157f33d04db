"""The processor time of other processes, and the core on which they spend it."""

import contextlib
import os
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil


def cpu_seconds(pid: int) -> float:
    """From the process's CPU clock: exact, and with the threads that have ended."""
    return time.clock_gettime(~pid << 3 | 2)  # what clock_getcpuclockid(3) returns


def tree_cpu_seconds(*pids: int) -> float:
    """Of these processes and their running descendants."""
    total = sum(map(cpu_seconds, pids))
    for task in (task for pid in pids for task in Path(f"/proc/{pid}/task").iterdir()):
        with contextlib.suppress(OSError):  # it has just ended
            total += tree_cpu_seconds(*map(int, (task / "children").read_text().split()))
    return total


def ended_children_cpu_seconds() -> float:
    """Of all subprocesses that this process has waited for."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def python_cpu_seconds(*arguments: str) -> float:
    """Of a new Python process, which may cache its bytecode."""
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}
    before = ended_children_cpu_seconds()
    subprocess.run(
        [sys.executable, *arguments], env=environment, check=True, stdout=subprocess.DEVNULL, timeout=60
    )
    return ended_children_cpu_seconds() - before


@contextlib.contextmanager
def on_one_core() -> Iterator[None]:
    """Keeps this process and its descendants on one core, so that no time depends on where the scheduler puts them."""
    cores = os.sched_getaffinity(0)
    _move_to({max(cores)})
    try:
        yield
    finally:
        _move_to(cores)


def _move_to(cores: set[int]) -> None:
    this = psutil.Process()
    for process in (this, *this.children(recursive=True)):
        for task in Path(f"/proc/{process.pid}/task").glob("*"):
            with contextlib.suppress(ProcessLookupError):  # it has just ended
                os.sched_setaffinity(int(task.name), cores)
