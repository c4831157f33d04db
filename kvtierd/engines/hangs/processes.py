"""Inspects the processes of a stalled engine: CPU activity and stack dumps. Blocking: call it in a thread."""

import contextlib
import os
import re
import shutil
import subprocess
import sysconfig
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from kvtierd.base.accounts import account_for_program
from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.extras import LOCAL_PLUGINS, install_hint, is_packaged
from kvtierd.base.files import write_atomic
from kvtierd.base.processes import Stat, parse_stat
from kvtierd.base.sanitize import sanitize, sanitize_lines
from kvtierd.base.secrets.redact import Redactor
from kvtierd.base.system_calls import system_call
from kvtierd.engines.hangs.detector import ProcessActivity
from kvtierd.errors import KvtierError
from kvtierd.plan.model import UnitSpec
from kvtierd.units import procfs
from kvtierd.units.output.progress import BUSY_SHARE
from kvtierd.units.ownership.processes import root_pid, unit_processes

DUMP_SECONDS: Final = 20.0  # for all processes together: the restart waits for it
PY_SPY_SECONDS: Final = 5.0
MAX_STACK_CHARS: Final = 256 * 1024
MAX_DUMPS: Final = 5  # of one engine
# Captures the pid in a line of /proc/locks. The line of a waiter has "->" after the colon, and does not match.
_FLOCK_HOLDER: Final = re.compile(r": FLOCK +ADVISORY +WRITE +(\d+) ")


class EngineProcesses:
    """The processes of one run of an engine, whose main process is ``pid``."""

    def __init__(self, spec: UnitSpec, pid: int) -> None:
        self._spec = spec
        self._main_pid = pid
        self._root: int | None = None
        self._usage = (0.0, 0.0)  # when, processor seconds

    def sample_activity(self, engines: Iterable[tuple[str, int]] = ()) -> ProcessActivity:
        """Returns whether the engine's processes have been busy since the last call, and which is stopped.

        Runnable threads, disk waits and processes that cannot be found all count as busy. So does the work of another
        engine (unit id, main process) under a file lock. Engines share the caches of their compilers, and one sleeps
        while another compiles what both need. It polls, so its waiting does not show.
        """
        table = procfs.process_table()
        processes = self._find_processes(table)
        locking = _flock_holder_pids()
        holders = [pid for engine in engines for pid in unit_processes(*engine, table) if pid in locking]
        awaited = [process for pid in holders for process in procfs.process_tree(pid, table)]
        now = monotonic_seconds()
        used = sum(p.cpu_ticks for p in processes) / os.sysconf("SC_CLK_TCK")
        then, used_then = self._usage
        self._usage = (now, used)
        # The kernel's states: T is stopped by a signal, R runnable, D in an uninterruptible wait, as for a disk.
        stopped = next((_format_name_and_pid(process) for process in processes if process.state == "T"), "")
        uses_cpu = used - used_then >= BUSY_SHARE * (now - then)
        if uses_cpu or not processes:
            return ProcessActivity(stopped=stopped, busy=True)
        threads = (thread for process in processes + awaited for thread, _ in _read_threads(process.pid))
        return ProcessActivity(stopped=stopped, busy=any(thread.state in "RD" for thread in threads))

    def dump_stacks(self, logs: Path, reason: str) -> Path:
        """Writes each thread's state and, with py-spy, the Python stacks into a new file below ``logs``.

        Returns the file's path. Only the engine's newest ``MAX_DUMPS`` files are kept.

        Raises:
            StateError, OSError: The file cannot be written.
        """
        deadline = monotonic_seconds() + DUMP_SECONDS
        lines = [f"{self._spec.id}: {reason}"]
        for process in self._find_processes(procfs.process_table()):
            lines += ["", f"== {_format_name_and_pid(process)}, state {process.state}"]
            lines.append(python_stacks(process.pid, self._spec.user, deadline - monotonic_seconds()))
            lines += [
                f"thread {t.pid} {t.comm}: {t.state} {wchan}" for t, wchan in _read_threads(process.pid)
            ]
        redact = Redactor(self._spec.masked_values)
        directory = logs / "stacks" / self._spec.id
        directory.mkdir(parents=True, exist_ok=True)
        path = directory / time.strftime("%Y%m%dT%H%M%SZ.txt", time.gmtime(unix_seconds()))
        write_atomic(path, f"{sanitize_lines(redact(os.linesep.join(lines)))}\n".encode(), mode=0o640)
        # The names sort by time. The new file is kept even if the clock was set back, and counts as one of the dumps.
        for old in sorted(set(directory.glob("*Z.txt")) - {path}, reverse=True)[MAX_DUMPS - 1 :]:
            old.unlink(missing_ok=True)
        return path

    def _find_processes(self, table: procfs.ProcessTable) -> list[Stat]:
        self._root = self._root or root_pid(self._spec.argv, self._main_pid)
        return list(unit_processes(self._spec.id, self._root, table).values())


@system_call
def python_stacks(pid: int, user: str | None, left_seconds: float) -> str:
    """Runs py-spy on a process and returns the stacks, or a line that says why there are none.

    Under root, py-spy runs as ``user`` if that is given. The process's command line is cut from the output.
    """
    beside = f"{LOCAL_PLUGINS}/bin" if is_packaged() else sysconfig.get_path("scripts")
    program = shutil.which("py-spy", path=beside) or shutil.which("py-spy")
    if program is None:
        return f"no Python stacks: py-spy is not installed; to add it: {install_hint('stacks')}"
    if left_seconds <= 0:
        return "no Python stacks: the time for the dump is up"
    try:
        account = account_for_program(program, user)
        # --nonblocking only reads memory: it does not attach, so it works on a stopped process and stops none.
        done = subprocess.run(
            [program, "dump", "--nonblocking", "--pid", str(pid)],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            env={},
            cwd="/",
            timeout=min(left_seconds, PY_SPY_SECONDS),
            check=False,
            **(account.popen_arguments if account else {}),
        )
    except (OSError, KvtierError, subprocess.TimeoutExpired) as error:
        return f"no Python stacks: {error}"
    if done.returncode:
        return f"no Python stacks: py-spy says: {done.stderr.strip()[:500]}"
    # It begins with the command line, which may hold a secret of settings that have changed since.
    stacks_at = max(done.stdout.find("\nPython v"), 0)
    return str(done.stdout[stacks_at : stacks_at + MAX_STACK_CHARS].strip())


def _format_name_and_pid(process: Stat) -> str:
    return f"{sanitize(process.comm)} (pid {process.pid})"


def _flock_holder_pids() -> set[int]:
    """Returns the pids that hold an exclusive ``flock``; empty if /proc/locks cannot be read."""
    try:
        return set(map(int, _FLOCK_HOLDER.findall(Path("/proc/locks").read_text(encoding="ascii"))))
    except OSError:
        return set()


def _read_threads(pid: int) -> Iterator[tuple[Stat, str]]:
    """Yields each thread's status, with the kernel function that it waits in ("" if that cannot be read)."""
    with contextlib.suppress(OSError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            wchan = ""
            with contextlib.suppress(OSError):
                wchan = (task / "wchan").read_text()
            with contextlib.suppress(OSError, ValueError):
                yield parse_stat((task / "stat").read_bytes()), wchan
