"""Asks docker or podman about containers and images on behalf of the daemon and kvtierctl. Blocking: use a thread."""

import asyncio
import contextlib
import re
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil

from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import HostError
from kvtierd.host.docker_client import ContainerState, DockerClient
from kvtierd.host.sandbox import run_outside
from kvtierd.host.view import HostView
from kvtierd.plan.runner.homes import homes_directory

# The first process of each container that was seen running, so that probes go on while docker's daemon is away.
_first_processes: dict[tuple[str, str], psutil.Process] = {}


def docker_client(program: str, user: str | None = None, view: HostView | None = None) -> DockerClient:
    """Returns a client that runs as a unit's does: as ``user``, and outside the daemon's sandbox, which breaks podman."""

    def run_outside_sandbox(argv: Sequence[str], seconds: float) -> subprocess.CompletedProcess[str]:
        command = run_outside(view or HostView(), argv, timeout_seconds=seconds, user=user)
        with ThreadPoolExecutor(1) as thread:  # the caller's own thread may run an event loop
            result = thread.submit(asyncio.run, command).result()
        if result.timed_out:
            raise subprocess.TimeoutExpired(argv, seconds)
        if result.code is None:
            raise OSError(result.error)
        return subprocess.CompletedProcess(argv, result.code, result.stdout, result.stderr)

    return DockerClient(program, run_outside_sandbox, f"user {user}" if user else "this user")


def inspect_container(name: str, docker: str, user: str | None = None) -> ContainerState | None:
    """Returns the container's state, or ``None`` if there is no such container, and caches its first process.

    Raises ``HostError`` if docker gives no answer.
    """
    state = docker_client(docker, user).container(name)
    remember_pid(name, docker, state.pid if state else 0)
    return state


def remember_pid(name: str, docker: str, pid: int) -> None:
    """Caches the first process of a container; a pid of 0, or of an ended process, clears the entry."""
    with contextlib.suppress(psutil.Error):
        if pid:
            _first_processes[name, docker] = psutil.Process(pid)
            return
    _first_processes.pop((name, docker), None)


def remembered_pid(name: str, docker: str) -> int | None:
    """Returns the cached pid of a container's first process if that still lives, else ``None``. Does not block."""
    process = _first_processes.get((name, docker))
    with contextlib.suppress(psutil.Error):
        if process is not None and process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
            return process.pid
    return None


def container_pid(name: str, docker: str = "docker") -> int | None:
    """Returns and caches the pid of a running container's first process; ``None`` if none can be found.

    That process is no child of its unit. The pid comes from the cache, else from docker, or from /proc if docker fails.
    """
    if remembered_pid(name, docker) is None:
        answered = False
        with suppress_and_log(f"asking {docker} about the container {name}", HostError):
            inspect_container(name, docker)
            answered = True
        if not answered:
            remember_pid(name, docker, _first_process_with_home(name))
    return remembered_pid(name, docker)


def _first_process_with_home(name: str) -> int:
    """Searches /proc for process 1 of a container of root with this unit's home mounted; returns its pid, or 0."""
    view = HostView()
    home = f"{homes_directory('')}/{name}"
    for pid in filter(str.isdigit, view.names("/proc")):
        status = view.text(f"/proc/{pid}/status") or ""
        # "NSpid: 4242 1": it has several pids, and the one in the innermost namespace is 1.
        is_first_in_container = re.search(r"^NSpid:\s+\d+\s.*\b1$", status, re.MULTILINE)
        runs_as_root = "\nUid:\t0\t" in status
        if is_first_in_container and runs_as_root:
            mounts = (view.text(f"/proc/{pid}/mountinfo") or "").splitlines()
            # The fifth field of a line of mountinfo is the mount point.
            if any(line.split()[4].endswith(home) for line in mounts):
                return int(pid)
    return 0


def container_hosts_file(name: str, docker: str = "docker") -> Path | None:
    """Returns the file on this host that a container sees as its /etc/hosts; ``None`` if docker names none.

    Docker copies the host's when it makes the container, also with the host's network; later changes of the host's do not
    reach it. It is mounted as a file: whoever changes it must write in place.
    """
    with suppress_and_log(f"finding the hosts file of the container {name}", HostError):
        state = inspect_container(name, docker)
        if state is not None and state.hosts_file.startswith("/"):
            return Path(state.hosts_file)
    return None


def image_id(image: str, docker: str = "docker", user: str | None = None) -> str:
    """Returns the id of an image on this host. Raises ``HostError`` if it is missing or docker gives no answer."""
    return docker_client(docker, user).image(image)[0]
