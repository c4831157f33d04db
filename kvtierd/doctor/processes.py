"""Reads the processes of the checked host from its ``/proc``, and identifies engines and their workers.

Of an environment only the variables that are asked for are kept: the rest may hold secrets.
"""

import dataclasses
import functools
import os
import re
from collections.abc import Iterable, Mapping
from typing import Final

from kvtierd.base.processes import parse_stat
from kvtierd.checks import CannotTellError, CheckContext
from kvtierd.host.view import HostView
from kvtierd.plan.model import POOL_ARGS_VARIABLE

MAX_PROCESSES: Final = 50_000
SEED_VARIABLE: Final = "PYTHONHASHSEED"
CONF_VARIABLES: Final = {"MMC_META_CONFIG_PATH": "meta", "MMC_LOCAL_CONFIG_PATH": "local"}
KEPT_VARIABLES: Final = (SEED_VARIABLE, "ASCEND_HOME_PATH", POOL_ARGS_VARIABLE, *CONF_VARIABLES)

# What engines call their processes: setproctitle's names (with and without "VLLM::"), cut to 15 characters in comm.
WORKER_PATTERN: Final = re.compile(
    r"VLLM::?(EngineCore|Worker)|EngineCore(_DP\d+)?\b|VLLM_?Worker|VllmWorker|Worker(Proc)?(_[A-Z]+\d+)+|"
    r"sglang::(scheduler|detokenizer|data_parallel)"
)
# "/opt/bin/vllm serve", "python -m vllm.entrypoints.openai.api_server", "python -m sglang.launch_server"
SERVER_PATTERN: Final = re.compile(
    r"\bvllm(\s|\S*/vllm\s)+serve\b|/vllm\s+serve\b|vllm\.entrypoints|sglang\.launch_server|sglang\s+serve\b"
)
# In /proc/PID/cgroup: "0::/system.slice/docker-ID.scope", "/kubepods/burstable/POD/ID"
CONTAINER_ID: Final = re.compile(
    r"(?:docker|containerd|crio|libpod|kubepods)\S*?([0-9a-f]{12,64})", flags=re.IGNORECASE
)
REAPERS: Final = frozenset(
    {"systemd", "init", "containerd-shim", "conmon", "tini", "dumb-init", "docker-init"}
)


@dataclasses.dataclass(frozen=True, slots=True)
class Process:
    """One process. ``env`` is ``None`` where we may not read it, else the wanted variables that are set.

    ``container`` names the container it is in, "" for the host itself.
    """

    pid: int
    ppid: int
    name: str
    argv: tuple[str, ...]
    env: Mapping[str, str] | None
    container: str = ""

    @property
    def program(self) -> str:
        """The base name of ``argv[0]``; unlike ``name``, the kernel does not cut it to 15 characters."""
        return self.argv[0].rpartition("/")[2] if self.argv else self.name

    @property
    def command(self) -> str:
        """The command line, for matching only: it may contain secrets."""
        return " ".join(self.argv)

    @property
    def is_worker(self) -> bool:
        """Whether the process has the title of an engine's worker, which holds a card or computes for one."""
        return WORKER_PATTERN.match(self.command) is not None or WORKER_PATTERN.match(self.name) is not None

    @property
    def is_server(self) -> bool:
        """Whether the process is an engine's API server, which is what an operator starts."""
        # Not the shell, the sudo or the docker client that started it.
        ran = re.fullmatch(r"python[\d.]*|vllm|sglang", self.program) is not None
        return ran and not self.is_worker and SERVER_PATTERN.search(self.command) is not None

    @property
    def label(self) -> str:
        """Name and pid for messages, without the command line, which may contain secrets."""
        title = self.command.split(" ", 1)[0].rsplit("/", 1)[-1]
        return f"{title if self.is_worker and title else self.name} (pid {self.pid})"


def read_processes(view: HostView) -> dict[int, Process]:
    """Returns all live processes by pid. Can block on a process in uninterruptible sleep: call it in a thread.

    Raises:
        CannotTellError: There are too many.
    """
    pids = sorted(int(name) for name in view.names("/proc") if name.isascii() and name.isdigit())
    if len(pids) > MAX_PROCESSES:
        raise CannotTellError(f"/proc shows {len(pids)} processes: too many to look at")
    return {pid: process for pid in pids if (process := _read_process(view, pid)) is not None}


async def host_processes(context: CheckContext, *, required: bool = True) -> dict[int, Process]:
    """Returns the host's processes by pid, read once for all checks.

    Raises ``CannotTellError`` if they cannot be read, and with ``required`` also if there are none.
    """

    read = functools.partial(context.look, "/proc", lambda: read_processes(context.view))
    by_pid = await context.once("processes", read)
    if required and not by_pid:
        raise CannotTellError("/proc shows no processes")
    return by_pid


def user_processes(processes: Mapping[int, Process]) -> list[Process]:
    """Returns the processes that have a command line, which excludes kernel threads."""
    return [process for process in processes.values() if process.argv]


def engine_processes(processes: Mapping[int, Process]) -> tuple[Process, ...]:
    """Returns the engines' API servers and workers, sorted by pid."""
    return tuple(p for _, p in sorted(processes.items()) if p.is_server or p.is_worker)


def find_orphaned_workers(processes: Mapping[int, Process]) -> tuple[Process, ...]:
    """Returns the workers that have lost their parent engine, sorted by pid.

    A killed parent's children go to process 1 or to a subreaper (systemd --user, a container's shim). Process 1 of a
    container may be the API server itself, and a script that uses vLLM as a library is its workers' parent too.
    """
    return tuple(p for _, p in sorted(processes.items()) if p.is_worker and _is_orphan(p, processes))


def _is_orphan(process: Process, processes: Mapping[int, Process]) -> bool:
    """Returns whether the nearest non-worker ancestor is missing, or is pid 1 or a reaper but no API server."""
    top = next((a for a in ancestors(process, processes) if not a.is_worker), None)
    if top is None:
        return True
    return not top.is_server and (top.pid == 1 or top.name in REAPERS)


def group_by_server(processes: Mapping[int, Process]) -> dict[int, tuple[Process, ...]]:
    """Maps each API server's pid to the server itself and the engine processes that descend from it."""
    members = engine_processes(processes)
    groups = {process.pid: [process] for process in members if process.is_server}
    for process in members:
        for ancestor in ancestors(process, processes):
            if ancestor.pid in groups:
                groups[ancestor.pid].append(process)
    return {pid: tuple(group) for pid, group in groups.items()}


def ancestors(process: Process, processes: Mapping[int, Process]) -> Iterable[Process]:
    """Yields the process's parent, then the parent's parent, and so on."""
    visited_pids = {process.pid}
    while (parent := processes.get(process.ppid)) is not None and parent.pid not in visited_pids:
        visited_pids.add(parent.pid)
        yield parent
        process = parent


def _read_process(view: HostView, pid: int) -> Process | None:
    """Reads one process from /proc; ``None`` if it has ended or cannot be read.

    Only an engine's process gets its ``container``, and doctor's own process only the first word of its command.
    """
    command = (view.text(f"/proc/{pid}/cmdline") or "").strip("\0")
    argv = tuple(command.split("\0")) if command else ()
    if view.live and pid == os.getpid():
        argv = argv[:1]  # the engine command that doctor was asked to check is not a running engine
    try:
        stat = parse_stat(view.read(f"/proc/{pid}/stat").encode())
    except OSError, ValueError, IndexError:
        if view.live or not argv:
            return None
        # The host was recorded without stat files.
        ppid = 0
        name = argv[0].rpartition("/")[2]
    else:
        if stat.ended:
            return None
        ppid = stat.ppid
        name = stat.comm
    process = Process(pid, ppid, name, argv, _read_environment(view, pid) if argv else None)
    # Only engines are looked up: any other process has "" as its container, even if it is in one.
    if process.is_worker or process.is_server:
        return dataclasses.replace(process, container=container_id(view, pid))
    return process


def container_id(view: HostView, pid: int) -> str:
    """Returns the short id of the container that the process is in; "" on the host."""
    match = CONTAINER_ID.search(view.text(f"/proc/{pid}/cgroup") or "")
    return match[1][:12] if match else ""


def _read_environment(view: HostView, pid: int) -> dict[str, str] | None:
    """Returns the ``KEPT_VARIABLES`` that the process has set; ``None`` if its environment is unreadable."""
    try:
        text = view.read(f"/proc/{pid}/environ")
    except OSError:
        return None
    pairs = (entry.partition("=") for entry in text.split("\0"))
    return {name: value for name, equals, value in pairs if equals and name in KEPT_VARIABLES}
