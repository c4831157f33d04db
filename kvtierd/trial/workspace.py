"""Records what a trial makes before it is made, and removes it. The same code cleans up after a killed trial."""

import asyncio
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from kvtierd.base.openat import make_directory, remove_tree
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import TRIAL
from kvtierd.base.tasks import suppress_and_log
from kvtierd.emulator.memory import cleanup as remove_emulated_memory
from kvtierd.errors import HugepageError, KvtierError, StateError
from kvtierd.host.containers import docker_client
from kvtierd.host.hugepages.files import HugepageFiles
from kvtierd.host.view import HostView
from kvtierd.memcache.run_meta import LOCK as META_LOCK
from kvtierd.plan.docker import container_of
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.record import Record
from kvtierd.plan.units import HUGEPAGE_FILES, SHARED_MEMORY, STOP_SECONDS
from kvtierd.quantities import format_size
from kvtierd.settings.model import PathsSettings
from kvtierd.trial.hugepages import TrialHugepages
from kvtierd.trial.live_host import find_pool_processes
from kvtierd.trial.planning import derive_paths
from kvtierd.units.backend import UnitBackend
from kvtierd.units.backend_choice import BackendSetting, choose_backend

FREEING_SECONDS: Final = 60.0  # the driver frees a rank's memory in the background


class TrialContainer(Record):
    """A container, with the client and the user that have made it."""

    name: str
    client: str
    user: str | None = None


class TrialRecord(Record):
    """What a trial makes outside its directories.

    ``earlier_files`` are MemCache's host-wide files from before the trial; ``None`` if the trial makes no such files.
    """

    backend: BackendSetting = "auto"
    containers: tuple[TrialContainer, ...] = ()
    earlier_files: tuple[str, ...] | None = None


class Workspace:
    """The directories, units and hugepages of a trial on the node with these paths. The caller holds the trial's locks."""

    def __init__(self, node_paths: PathsSettings) -> None:
        self._node_paths = node_paths
        self._paths = derive_paths(node_paths)
        self._directories = (self._paths.runtime, self._paths.state)
        self._file = StateFile(Path(node_paths.state) / TRIAL.name, TRIAL)

    def exists(self) -> bool:
        return any(Path(directory).exists() for directory in self._directories)

    def create(self, units: Iterable[UnitSpec], backend: BackendSetting, *, emulated: bool) -> None:
        """Makes the directories, and records what these units will make."""
        containers = []
        for unit in units:
            if container := container_of(unit.argv):
                name, client = container
                containers.append(TrialContainer(name=name, client=client, user=unit.user))
        earlier_files = None if emulated else _list_host_wide_files()
        record = TrialRecord(backend=backend, containers=tuple(containers), earlier_files=earlier_files)
        for directory in self._directories:
            make_directory(directory, mode=0o755)
        self._file.write(record.model_dump(mode="json"))

    async def open_backend(self) -> UnitBackend:
        choice = await choose_backend(
            self._read_record().backend, Path(self._paths.runtime), Path(self._paths.logs)
        )
        return choice.backend

    async def remove_pool(self) -> None:
        """Stops the units, and removes their containers, shared memory and host-wide files.

        All units and containers are tried even if one fails. The first error is raised then, and the files stay.
        """
        record = self._read_record()
        errors = await self._stop_units()
        for container in record.containers:
            try:
                await asyncio.to_thread(self._remove_container, container)
            except KvtierError as error:
                errors.append(error)
        if errors:
            raise errors[0]
        remove_emulated_memory(Path(self._paths.runtime) / "emulation")
        if record.earlier_files is not None:
            await asyncio.to_thread(self._remove_host_wide_files, record.earlier_files)

    async def remove(self) -> None:
        """Removes the trial's units, hugepages and directories.

        After a ``KvtierError`` the record stays, and the next trial goes on from there.
        """
        try:
            await self.remove_pool()
        finally:
            await self._release_hugepages()
        for directory in self._directories:
            remove_tree(directory)
        if self.exists():
            raise StateError(
                f"{' or '.join(self._directories)} cannot be removed",
                hint="remove it as root",
                code="trial.directory",
            )

    def _read_record(self) -> TrialRecord:
        """Returns the stored record; an empty one if the file is missing or damaged."""
        return self._file.load(TrialRecord.from_stored, TrialRecord())

    async def _stop_units(self) -> list[KvtierError]:
        """Stops and forgets all of the trial's units, the newest first, and returns the errors."""
        errors = []
        backend = await self.open_backend()
        try:
            # The newest first: a rank needs the MetaService to leave the pool.
            for process in sorted(await backend.list(), key=lambda p: p.started_unix_seconds, reverse=True):
                try:
                    await backend.stop(process.unit_id, timeout_seconds=STOP_SECONDS)
                    await backend.forget(process.unit_id)
                except KvtierError as error:
                    errors.append(error)
        finally:
            await backend.close()
        return errors

    def _remove_container(self, container: TrialContainer) -> None:
        """Removes a container that has outlived its unit, if the container belongs to this trial."""
        docker = docker_client(container.client, container.user)
        state = docker.container(container.name)
        if state is not None and state.owner == self._paths.runtime:
            docker.remove(state.id)

    def _remove_host_wide_files(self, earlier_files: Iterable[str]) -> None:
        """Deletes MemCache's host-wide files that are not among ``earlier_files``, unless another pool runs."""
        new_files = set(_list_host_wide_files()).difference(earlier_files)
        # A pool that has started since uses the same names.
        if not new_files or find_pool_processes(HostView(), self._node_paths.state, emulated=False):
            return
        for file in new_files:
            with suppress_and_log(f"removing {file}", OSError):
                Path(file).unlink()

    async def _release_hugepages(self) -> None:
        """Gives back the trial's hugepages. Raises ``HugepageError`` if some stay in use for ``FREEING_SECONDS``."""
        hugepages = TrialHugepages(self._node_paths, HugepageFiles())
        deadline = time.monotonic() + FREEING_SECONDS
        while in_use_bytes := await asyncio.to_thread(hugepages.release):
            if time.monotonic() > deadline:
                raise HugepageError(
                    f"{format_size(in_use_bytes)} of the hugepages that the trial added are still in use",
                    hint="when kvtierctl hugepages shows them as free, run the trial again: it gives them back",
                    code="trial.hugepages-in-use",
                )
            await asyncio.sleep(0.5)


def _list_host_wide_files() -> tuple[str, ...]:
    """Lists MemCache's lock, and the files in which ranks over host_shm keep their memory."""
    files = [META_LOCK] if META_LOCK.exists() else []
    for directory in (SHARED_MEMORY, HUGEPAGE_FILES):
        files += Path(directory).glob("memfabric_hybrid_*")
    return tuple(map(str, files))
