"""Follows the container of a unit, which belongs to docker and can outlive the unit's own processes.

The wrapper removes its container unless it is killed. Then the daemon does, and the unit counts as running until that is
done: stopped means that the container is gone.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import CONTAINER_PROCESS
from kvtierd.base.tasks import spawn, suppressed, surviving
from kvtierd.errors import HostError, StateError
from kvtierd.host import containers
from kvtierd.host.docker_client import CHANGE_SECONDS, ContainerState
from kvtierd.plan.docker import container_of, wrapper_options
from kvtierd.plan.model import UnitSpec
from kvtierd.units import procfs
from kvtierd.units.backend import ProcessExit, UnitProcess

AGAIN_SECONDS = 2.0
QUICK_REMOVAL_SECONDS = 0.8  # a removal that is done by then never shows in the status
# The option of docker run, its field in HostConfig, and the setting behind it.
_LIMITS = (("--memory=", "Memory", "memory_max"), ("--cpuset-cpus=", "CpusetCpus", "cpus"))


class ContainerWatch:
    """The container of one run of a unit. Docker is asked in the background, so that a hung one delays nothing.

    Attributes:
        task: What is in progress.
        problem: Why the unit still counts as running although its main process has ended; else ``None``.
    """

    def __init__(self, spec: UnitSpec, instance: str, on_change: Callable[[], None]) -> None:
        self.instance = instance
        self.task: asyncio.Task[None] | None = None
        self.problem: str | None = None
        self._spec = spec
        self._on_change = on_change
        self._options = wrapper_options(spec.argv)
        # The container's name and the docker program. ``Sampler`` creates a watch only for a unit that has them.
        self._name, self._docker = container_of(spec.argv) or ("", "")
        self._note = ""
        self._ended = False
        pid = self._stored_pid()
        self._seen_running = bool(pid)
        containers.remember_pid(self._name, self._docker, pid)

    def first_pid(self) -> int | None:
        """Returns the container's first process; ``None`` until docker has named it, and after its end."""
        return containers.remembered_pid(self._name, self._docker)

    async def corrected(self, process: UnitProcess) -> UnitProcess:
        """The backend's run, but without its exit for as long as the container may still run."""
        if process.exit is None:
            if self.task is None:
                self._begin(self._await_container())
            return dataclasses.replace(process, note=process.note or self._note)
        if not self._ended:
            self._ended = True
            # The timeout does not cancel the removal. ``_remove`` keeps ``problem`` set until it is done.
            await asyncio.wait([self._begin(self._remove(process.exit))], timeout=QUICK_REMOVAL_SECONDS)
        return process if self.problem is None else dataclasses.replace(process, exit=None, note="")

    def _begin(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Replaces the task in progress. ``Supervisor.close`` cancels the last one, through ``Managed.tasks``."""
        if self.task is not None:
            self.task.cancel()
        self.task = spawn(f"container of {self._spec.id}", work)
        self.task.add_done_callback(lambda _: self._on_change())
        return self.task

    async def _await_container(self) -> None:
        while True:
            await asyncio.sleep(AGAIN_SECONDS)
            with (
                surviving(f"finding the container of {self._spec.id}"),
                suppressed("asking docker", HostError),
            ):
                state = await asyncio.to_thread(self._own_container)
                if state is not None and state.pid:
                    self._note = self._discarded_limits(state)
                    self._seen_running = True
                    self._store_pid(state.pid)
                    return

    async def _remove(self, end: ProcessExit) -> None:
        # A wrapper that ended by itself has seen its container end. That of 0.2.0 gave up on a hung docker.
        while end.code is None or self.first_pid():
            self.problem = self.problem or f"its wrapper has ended ({end.describe()}); stopping its container"
            with surviving(f"removing the container of {self._spec.id}"):
                if await self._try_removal(end):
                    break
            await asyncio.sleep(AGAIN_SECONDS)
        self.problem = None

    async def _try_removal(self, end: ProcessExit) -> bool:
        """Returns whether nothing is left to try; otherwise ``problem`` says why."""
        try:
            await asyncio.to_thread(self._stop_and_remove, drain=not end.requested)
        except HostError as error:
            ended = self._seen_running and not self.first_pid()
            if ended or error.stable_code == "docker.no-client":
                return True
            self.problem = f"its container may still run: {error.message}. {error.hint}".strip()
            self._on_change()
            return False
        return True

    def _stop_and_remove(self, *, drain: bool) -> None:
        if (state := self._own_container()) is None:
            return
        docker = containers.docker_client(self._docker, self._spec.user)
        if drain and state.pid:
            # ``kvtierd.plan.docker`` gives every wrapper this option.
            seconds = int(float(self._options["--stop-seconds"]))
            docker.call("stop", "-t", str(seconds), state.id, seconds=seconds + CHANGE_SECONDS)
        docker.remove(state.id)

    def _own_container(self) -> ContainerState | None:
        state = containers.inspect_container(self._name, self._docker, self._spec.user)
        return state if state is not None and state.belongs_to(self._options.get("--owner")) else None

    def _discarded_limits(self, state: ContainerState) -> str:
        lost = [
            setting
            for option, field, setting in _LIMITS
            if any(word.startswith(option) for word in self._spec.argv) and not state.host_config.get(field)
        ]
        if not lost:
            return ""
        return f"docker does not enforce {' and '.join(lost)}: the host lacks the cgroup controller"

    def _pid_file(self) -> StateFile | None:
        owner = self._options.get("--owner")
        name = CONTAINER_PROCESS.name.replace("*", self._spec.id)
        return StateFile(Path(owner, name), CONTAINER_PROCESS) if owner else None

    def _store_pid(self, pid: int) -> None:
        file = self._pid_file()
        stat = procfs.read_stat(pid)
        if file and stat:
            with suppressed("storing the pid of a container", StateError):
                file.write({"instance": self.instance, "pid": pid, "start_ticks": stat.start_ticks})

    def _stored_pid(self) -> int:
        """The first process that an earlier daemon found for this run, if it lives; else 0."""

        def living(stored: dict[str, Any]) -> int:
            process = procfs.find_process(stored["pid"], stored["start_ticks"])
            return process.pid if process and stored["instance"] == self.instance else 0

        file = self._pid_file()
        return file.load(living, 0) if file else 0
