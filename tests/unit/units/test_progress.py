"""Which line tells something, and what counts as progress."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from kvtierd.units import procfs
from kvtierd.units.backend import UnitProcess
from kvtierd.units.progress import GROWN_BYTES, Progress, informative_line


@pytest.mark.parametrize(
    ("lines", "told"),
    [
        ([], ""),
        (["Loading safetensors checkpoint shards:  40% Completed | 2/5", "", "=======", "   ~~~^^^ "],
         "Loading safetensors checkpoint shards:  40% Completed | 2/5"),
        (["compiling", 'INFO:     127.0.0.1:5123 - "GET /health HTTP/1.1" 503 Service Unavailable'], "compiling"),
        (["shards:  0%|   | 0/5\rshards: 20%|#  | 1/5\r"], "shards: 20%|#  | 1/5"),
        (["\x1b[32mINFO\x1b[0m ready soon"], "INFO ready soon"),
        (["x" * 500], "x" * 200),
    ],
)  # fmt: skip
def test_the_newest_line_that_tells_something(lines: list[str], told: str) -> None:
    assert informative_line(lines) == told


def test_only_new_words_are_progress_and_a_new_run_begins_anew() -> None:
    progress = Progress()
    progress.read("run-1", ["loading"], 10.0)
    progress.read("run-1", ["loading", "----"], 20.0)
    assert (progress.line, progress.at) == ("loading", 10.0)
    progress.read("run-2", [], 30.0)
    assert progress.line == ""


async def test_processor_time_and_memory_are_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    used = iter([(1.0, 0), (1.1, 0), (3.1, 0), (3.1, GROWN_BYTES), (3.1, GROWN_BYTES)])
    monkeypatch.setattr(procfs, "usage", lambda pid: next(used))
    progress, process = Progress(), UnitProcess("u", "run-1", 1, 0.0, "")
    progress.read("run-1", [], 0.0)
    seen = []
    for now in (4.0, 10.0, 20.0, 30.0, 40.0, 50.0):
        await progress.sample(process, now)
        seen.append(progress.at)
    never = float("-inf")
    assert seen == [never, never, never, 30.0, 40.0, 40.0]


def test_usage_counts_what_runs_below_a_process() -> None:
    child = "kept = b'x' * (1 << 26); print(flush=True); input()"
    code = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}])"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as parent:
        assert parent.stdout is not None
        parent.stdout.readline()
        seconds, memory_bytes = procfs.usage(parent.pid)
        alone = procfs.read_stat(parent.pid)
        parent.communicate(b"\n")
    assert alone is not None
    assert seconds > 0
    assert memory_bytes > alone.memory_pages * os.sysconf("SC_PAGE_SIZE")


async def test_waiting_for_a_processor_is_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    queued_seconds = iter([0.0, 0.0, 9.0])
    monkeypatch.setattr(procfs, "queued_seconds", lambda pid: next(queued_seconds))
    progress = Progress()
    seen = []
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as starved:
        for now in (10.0, 20.0, 30.0):
            await progress.sample(UnitProcess("u", "run-1", starved.pid, 0.0, ""), now)
            seen.append(progress.at)
    assert seen == [float("-inf"), float("-inf"), 30.0]
