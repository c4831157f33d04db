"""Follows the container of a unit, which belongs to docker and can outlive the unit's own processes.

The wrapper removes its container unless it is killed. Then the daemon does, and the unit counts as running until that is
done: stopped means that the container is gone.
"""

import asyncio
import dataclasses
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from kvtierd.base.processes import read_stat
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import CONTAINER_PROCESS
from kvtierd.base.tasks import spawn, suppress_and_log, survive_errors
from kvtierd.errors import HostError, StateError
from kvtierd.host import containers
from kvtierd.host.docker_client import CHANGE_SECONDS, ContainerState
from kvtierd.plan.docker import container_of, wrapper_options
from kvtierd.plan.model import UnitSpec
from kvtierd.units import procfs
from kvtierd.units.backend import ProcessExit, UnitProcess

RETRY_SECONDS = 2.0
QUICK_REMOVAL_SECONDS = 0.8  # a removal that is done by then never shows in the status
# The option of docker run, its field in HostConfig, and the setting behind it.
_LIMITS = (("--memory=", "Memory", "memory_max"), ("--cpuset-cpus=", "CpusetCpus", "cpus"))


class ContainerWatch:
    """The container of one run of a unit. Docker is asked in the background, so that a hung one delays nothing.

    Attributes:
        task: The search for the container, or the container's removal.
        problem: Why the unit still counts as running although its main process has ended; else ``None``.
    """

    def __init__(self, spec: UnitSpec, instance: str, on_change: Callable[[], None]) -> None:
        self.instance = instance
        self.task: asyncio.Task[None] | None = None
        self.problem: str | None = None
        self._spec = spec
        self._on_change = on_change
        self._options = wrapper_options(spec.argv)
        self._owner = self._options.get("--owner", "")
        self._pid_file = StateFile(
            Path(self._owner, CONTAINER_PROCESS.name.replace("*", spec.id)), CONTAINER_PROCESS
        )
        # The container's name and the docker program. ``UnitSampler`` creates a watch only for a unit that has them.
        self._name, self._docker = container_of(spec.argv) or ("", "")
        self._note = ""
        self._ended = False
        pid = self._load_pid()
        self._seen_running = bool(pid)
        containers.remember_pid(self._name, self._docker, pid)

    def first_pid(self) -> int | None:
        """Returns the container's first process; ``None`` until docker has named it, and after its end."""
        return containers.remembered_pid(self._name, self._docker)

    async def track_run(self, process: UnitProcess) -> UnitProcess:
        """Returns the backend's run, with the exit hidden for as long as the container may still run.

        The first call for a live run starts the search for the container. The first call for an ended run starts the
        container's removal, and waits briefly for that.
        """
        if process.exit is None:
            if self.task is None:
                self._replace_task(self._await_container())
            return dataclasses.replace(process, note=process.note or self._note)
        if not self._ended:
            self._ended = True
            # The timeout does not cancel the removal. ``_remove_until_gone`` keeps ``problem`` set until it is done.
            await asyncio.wait(
                [self._replace_task(self._remove_until_gone(process.exit))], timeout=QUICK_REMOVAL_SECONDS
            )
        return process if self.problem is None else dataclasses.replace(process, exit=None, note="")

    def _replace_task(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Cancels the task in progress and returns a new task for ``work``, which calls ``on_change`` when done.

        ``Supervisor.close`` cancels the last task, through ``ManagedUnit.tasks``.
        """
        if self.task is not None:
            self.task.cancel()
        self.task = spawn(f"container of {self._spec.id}", work)
        self.task.add_done_callback(lambda _: self._on_change())
        return self.task

    async def _await_container(self) -> None:
        """Polls docker until the container runs, then stores the pid and notes limits that docker ignores."""
        while True:
            await asyncio.sleep(RETRY_SECONDS)
            with (
                survive_errors(f"finding the container of {self._spec.id}"),
                suppress_and_log("asking docker", HostError),
            ):
                state = await asyncio.to_thread(self._inspect_own_container)
                if state is not None and state.pid:
                    self._note = self._describe_ignored_limits(state)
                    self._seen_running = True
                    self._store_pid(state.pid)
                    return

    async def _remove_until_gone(self, end: ProcessExit) -> None:
        """Removes a container that may have outlived its wrapper, with retries; ``problem`` is set meanwhile."""
        # A wrapper that ended by itself has seen its container end, unless an exception ended it.
        while end.code is None or self.first_pid():
            self.problem = self.problem or f"its wrapper has ended ({end.describe()}); stopping its container"
            with survive_errors(f"removing the container of {self._spec.id}"):
                if await self._try_removal(end):
                    break
            await asyncio.sleep(RETRY_SECONDS)
        self.problem = None

    async def _try_removal(self, end: ProcessExit) -> bool:
        """Removes the container. Returns False, and sets ``problem``, if another try is needed.

        A graceful stop comes first only if ``end`` was not requested.

        An error counts as success if the container is known to have ended, or there is no docker client.
        """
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
        """Removes the unit's container, if any; with ``drain``, after a graceful ``docker stop``. Blocking."""
        if (state := self._inspect_own_container()) is None:
            return
        docker = containers.docker_client(self._docker, self._spec.user)
        if drain and state.pid:
            # ``kvtierd.plan.docker`` gives every wrapper this option.
            seconds = int(float(self._options["--stop-seconds"]))
            docker.call("stop", "-t", str(seconds), state.id, seconds=seconds + CHANGE_SECONDS)
        docker.remove(state.id)

    def _inspect_own_container(self) -> ContainerState | None:
        """Asks docker for the container's state; ``None`` if the container is missing or has another owner."""
        state = containers.inspect_container(self._name, self._docker, self._spec.user)
        return state if state is not None and state.owner == self._owner else None

    def _describe_ignored_limits(self, state: ContainerState) -> str:
        """Returns a note on the memory and CPU limits that docker has not applied, or ""."""
        lost = [
            setting
            for option, field, setting in _LIMITS
            if any(word.startswith(option) for word in self._spec.argv) and not state.host_config.get(field)
        ]
        if not lost:
            return ""
        return f"docker does not enforce {' and '.join(lost)}: the host lacks the cgroup controller"

    def _store_pid(self, pid: int) -> None:
        """Writes the container's pid and start time to a file for a later daemon. Write errors are ignored."""
        if stat := read_stat(pid):
            with suppress_and_log("storing the pid of a container", StateError):
                self._pid_file.write({"instance": self.instance, "pid": pid, "start_ticks": stat.start_ticks})

    def _load_pid(self) -> int:
        """Returns the container's pid that an earlier daemon stored for this run, if still alive; else 0."""

        def live_pid_or_zero(stored: dict[str, Any]) -> int:
            process = procfs.find_process(stored["pid"], stored["start_ticks"])
            return process.pid if process and stored["instance"] == self.instance else 0

        return self._pid_file.load(live_pid_or_zero, 0)
