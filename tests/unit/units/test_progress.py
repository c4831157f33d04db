"""Which line tells something, and what counts as progress."""

import asyncio
import os
import subprocess
import sys
from unittest import mock

import pytest

from kvtierd.base.processes import read_stat
from kvtierd.host import containers
from kvtierd.plan.model import UnitSpec
from kvtierd.units import procfs
from kvtierd.units.backend import UnitBackend, UnitProcess
from kvtierd.units.output.progress import GROWN_BYTES, SharedProcessTable, StartProgress, informative_line
from kvtierd.units.reconcile.container_watch import ContainerWatch
from kvtierd.units.reconcile.managed_unit import ManagedUnit
from kvtierd.units.reconcile.problems import UnitProblems
from kvtierd.units.reconcile.sampler import UnitSampler
from kvtierd.units.unit_state import UnitState, UnitStatus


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
    progress = StartProgress()
    progress.record_output("run-1", ["loading"], 10.0)
    progress.record_output("run-1", ["loading", "----"], 20.0)
    assert (progress.line, progress.at) == ("loading", 10.0)
    progress.record_output("run-2", [], 30.0)
    assert progress.line == ""


async def test_processor_time_and_memory_are_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    used = iter([(1.0, 0), (1.1, 0), (3.1, 0), (3.1, GROWN_BYTES), (3.1, GROWN_BYTES)])
    monkeypatch.setattr(procfs, "read_tree_usage", lambda pid, table: next(used))
    progress = StartProgress()
    progress.record_output("run-1", [], 0.0)
    seen = []
    for now in (4.0, 10.0, 20.0, 30.0, 40.0, 50.0):
        await progress.sample_usage(1, now, SharedProcessTable())
        seen.append(progress.at)
    never = float("-inf")
    assert seen == [never, never, never, 30.0, 40.0, 40.0]


@pytest.mark.slow
def test_usage_counts_what_runs_below_a_process() -> None:
    child = "kept = b'x' * (1 << 26); print(flush=True); input()"
    code = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {child!r}])"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as parent:
        assert parent.stdout is not None
        parent.stdout.readline()
        seconds, memory_bytes = procfs.read_tree_usage(parent.pid)
        alone = read_stat(parent.pid)
        parent.communicate(b"\n")
    assert alone is not None
    assert seconds > 0
    assert memory_bytes > alone.memory_pages * os.sysconf("SC_PAGE_SIZE")


async def test_waiting_for_a_processor_is_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    queued_seconds = iter([0.0, 0.0, 9.0])
    monkeypatch.setattr(procfs, "queued_seconds", lambda pid: next(queued_seconds))
    progress = StartProgress()
    seen = []
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as starved:
        for now in (10.0, 20.0, 30.0):
            await progress.sample_usage(starved.pid, now, SharedProcessTable())
            seen.append(progress.at)
    assert seen == [float("-inf"), float("-inf"), 30.0]


@pytest.mark.slow
@pytest.mark.parametrize("is_container_known", [True, False])
async def test_the_work_of_a_silent_container_is_progress(monkeypatch, is_container_known):
    """The unit's own process is docker's client, which only waits."""
    monkeypatch.setattr(containers, "_first_processes", {})
    grows = "import sys; input(); kept = b'x' * (1 << 27); print(flush=True); sys.stdin.read()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    spec = UnitSpec(id="kvtier-engine-a", kind="engine", name="a", argv=("engine",))
    managed = ManagedUnit(spec, planned=True, status=UnitStatus(state=UnitState.STARTING))
    managed.container = ContainerWatch(spec, "run-1", on_change=lambda: None)
    backend = mock.create_autospec(UnitBackend, instance=True, spec_set=True)
    backend.tail.return_value = []
    now_seconds = 0.0
    sampler = UnitSampler(
        backend=backend,
        problems=mock.create_autospec(UnitProblems, instance=True, spec_set=True),
        clock=lambda: now_seconds,
        wake=asyncio.Event(),
        should_run=lambda _: True,
        running_units=dict,
        explain_crash=None,
        expected=lambda spec: spec,
    )
    with (
        subprocess.Popen(["cat"], **pipes) as client,
        subprocess.Popen([sys.executable, "-c", grows], **pipes) as engine,
    ):
        backend.find.return_value = UnitProcess(spec.id, "run-1", client.pid, 0.0, "")
        containers.remember_pid("", "", engine.pid if is_container_known else 0)
        await sampler.sample(managed)
        now_seconds = 100.0
        await sampler.sample(managed)
        engine.stdin.write(b"\n")
        engine.stdout.readline()
        now_seconds = 200.0
        await sampler.sample(managed)
    assert managed.progress.at == (200.0 if is_container_known else float("-inf"))


async def test_units_that_start_together_share_one_look_at_the_processes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    process_table = mock.Mock(return_value={})
    monkeypatch.setattr(procfs, "process_table", process_table)
    processes = SharedProcessTable()
    units = [StartProgress() for _ in range(8)]
    for now in (10.0, 20.0):
        await asyncio.gather(*(unit.sample_usage(1, now, processes) for unit in units))
    assert process_table.call_count == 2
