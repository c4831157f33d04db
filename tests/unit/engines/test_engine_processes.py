"""Activity and stack dumps of real processes, with the real py-spy."""

import os
import signal
import subprocess
import sys

import pytest

from kvtierd.engines.hangs import processes as engine_processes
from kvtierd.engines.hangs.processes import MAX_DUMPS, EngineProcesses
from kvtierd.plan.model import UnitSpec

pytestmark = pytest.mark.slow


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
    assert any(not processes.sample_activity().busy for _ in range(1000))
    child.stdin.write(b"\n")
    child.stdout.readline()
    assert processes.sample_activity().busy
    assert not processes.sample_activity().stopped
    child.send_signal(signal.SIGSTOP)
    os.waitpid(child.pid, os.WUNTRACED)
    assert str(child.pid) in processes.sample_activity().stopped


# As torch.compile does: it takes a lock in the cache that all engines share, and runs the compiler as a child.
COMPILING = """
import fcntl, subprocess, sys
with open(sys.argv[1], "w") as lock:
    print(flush=True), input()
    fcntl.flock(lock, fcntl.LOCK_EX), print(flush=True), input()
    compiler = subprocess.Popen([sys.executable, "-c", "while True: pass"], start_new_session=True)
    print(flush=True), sys.stdin.readline()
print(flush=True), sys.stdin.readline()
compiler.kill()
"""


def test_an_engine_is_busy_while_it_or_another_compiles_under_a_lock(child, tmp_path):
    command = [sys.executable, "-c", COMPILING, tmp_path / "cache.lock"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as other:
        waiting, compiling = EngineProcesses(SPEC, child.pid), EngineProcesses(SPEC, other.pid)
        engines = [(SPEC.id, child.pid), ("kvtier-engine-other", other.pid)]

        def goes_idle(processes, engines, samples):
            return any(not processes.sample_activity(engines).busy for _ in range(samples))

        def step():
            other.stdin.write(b"\n")
            other.stdout.readline()

        other.stdout.readline()
        step()
        assert goes_idle(waiting, engines, 1000), "the lock is held, but nothing is done"
        step()
        assert not goes_idle(compiling, [], 20)
        assert not goes_idle(waiting, engines, 20)
        assert goes_idle(waiting, engines[:1], 1000), "other programs do not count"
        step()
        assert goes_idle(waiting, engines, 1000), "the other engine works without a lock"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root may read any process and become another user")
def test_py_spy_runs_as_the_units_user(child, tmp_path):
    sibling = subprocess.run(["head", "--bytes=0", f"/proc/{child.pid}/mem"], capture_output=True)
    if sibling.returncode:
        pytest.skip("needs CAP_SYS_PTRACE: here a process may not read another's memory")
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
