"""Activity and stack dumps of real processes, with the real py-spy."""

import os
import signal
import subprocess
import sys

import pytest

from kvtierd.observe.hangs import processes as engine_processes
from kvtierd.observe.hangs.processes import MAX_DUMPS, EngineProcesses
from kvtierd.plan.model import UnitSpec

SPEC = UnitSpec(id="kvtier-engine-e", kind="engine", name="e", argv=("engine",))
PROGRAM = "def stuck_here():\n print(flush=True); input(); print(flush=True)\n while True: pass\nstuck_here()"


@pytest.fixture
def child():
    command = [sys.executable, "-c", PROGRAM, "word-on-the-command-line"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        process.stdout.readline()
        yield process
        process.kill()


def test_idle_busy_and_stopped(child):
    processes = EngineProcesses(SPEC, child.pid)
    assert any(not processes.activity().busy for _ in range(1000))
    child.stdin.write(b"\n")
    child.stdout.readline()
    assert processes.activity().busy
    assert not processes.activity().stopped
    child.send_signal(signal.SIGSTOP)
    os.waitpid(child.pid, os.WUNTRACED)
    assert str(child.pid) in processes.activity().stopped


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may read any process and become another user")
def test_py_spy_runs_as_the_units_user(child, tmp_path):
    text = EngineProcesses(SPEC, child.pid).dump_stacks(tmp_path, "why").read_text()
    assert "stuck_here (" in text
    assert "word-on-the-command-line" not in text
    other = SPEC.model_copy(update={"user": "nobody"})
    assert "no Python stacks" in EngineProcesses(other, child.pid).dump_stacks(tmp_path, "why").read_text()


def test_without_py_spy_threads_are_listed_and_old_dumps_go(child, tmp_path, monkeypatch):
    monkeypatch.setattr(engine_processes.shutil, "which", lambda *_, **__: None)
    directory = tmp_path / "stacks" / SPEC.id
    directory.mkdir(parents=True)
    old = [directory / f"200{year}Z.txt" for year in range(9)]
    for path in old:
        path.touch()
    new = EngineProcesses(SPEC, child.pid).dump_stacks(tmp_path, "why")
    assert f"thread {child.pid}" in new.read_text()
    assert "[stacks]" in new.read_text()
    assert sorted(directory.iterdir()) == [*old, new][-MAX_DUMPS:]
