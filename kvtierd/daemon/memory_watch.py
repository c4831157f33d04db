"""Samples the host memory of the units, and remembers what each run had when it became ready."""

import asyncio
from pathlib import Path
from typing import Final

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import READY_MEMORY
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import StateError
from kvtierd.node.state import Node
from kvtierd.plan.record import Record
from kvtierd.plan.unit_memory import UnitMemory
from kvtierd.units.memory import UnitMemoryReader, UnitRoot
from kvtierd.units.ownership.processes import known_root_pid
from kvtierd.units.views import UnitView

SAMPLE_SECONDS: Final = (
    20.0  # below the default of [policy] short_hold, so that a shortage is judged by a sample from within it
)


class _ReadyMemory(Record):
    instance: str | None = None
    memory_bytes: int


class _StoredReadyMemory(Record):
    units: dict[str, _ReadyMemory] = {}  # noqa: RUF012 - by unit


class MemoryWatch:
    """Has the last sample of each unit that runs. The sizes at readiness are stored, since a leak outlasts a daemon."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._reader = UnitMemoryReader()
        path = Path(node.settings.paths.runtime, READY_MEMORY.name)
        self._file = StateFile(path, READY_MEMORY, node.events.report_damaged_file)
        self._ready = dict(self._file.load(_StoredReadyMemory.from_stored, _StoredReadyMemory()).units)
        self._samples: dict[tuple[str, str | None], UnitMemory] = {}  # by unit and instance
        self._sampled_ready_runs: set[tuple[str, str | None]] = set()
        self._next_sample_seconds = 0.0

    def is_sample_due(self) -> bool:
        """Returns whether the last sample is old, or a unit has become ready since."""
        is_old = monotonic_seconds() >= self._next_sample_seconds
        return is_old or not self._find_ready_runs() <= self._sampled_ready_runs

    async def sample(self) -> None:
        """Reads the memory of all units that run, and stores that of those which have become ready."""
        self._next_sample_seconds = monotonic_seconds() + SAMPLE_SECONDS
        self._sampled_ready_runs = self._find_ready_runs()
        views = self._node.supervisor.views()
        roots = [UnitRoot(view.id, pid) for view in views if (pid := self._find_root_pid(view))]
        unit_bytes = await asyncio.to_thread(self._reader.read_units, roots)
        self._record_ready_sizes(views, unit_bytes)
        self._samples = {}
        for view in views:
            if view.id in unit_bytes:
                ready = self._ready.get(view.id)
                is_of_this_run = ready is not None and ready.instance == view.instance
                ready_bytes = ready.memory_bytes if ready and is_of_this_run else None
                self._samples[view.id, view.instance] = UnitMemory(view.id, unit_bytes[view.id], ready_bytes)

    def units(self) -> tuple[UnitMemory, ...]:
        """Returns the last samples of the runs that go on."""
        running = {(view.id, view.instance) for view in self._node.supervisor.views() if view.pid is not None}
        return tuple(sample for run, sample in self._samples.items() if run in running)

    def _find_ready_runs(self) -> set[tuple[str, str | None]]:
        return {(view.id, view.instance) for view in self._node.supervisor.views() if view.started}

    def _find_root_pid(self, view: UnitView) -> int | None:
        """Returns the process that runs the unit's program; ``None`` if there is none, or the unit is not planned."""
        planned = self._node.plan.unit(view.id) if self._node.plan else None
        if planned is None or view.pid is None:
            return None
        return known_root_pid(self._node.supervisor.running_spec(planned).argv, view.pid)

    def _record_ready_sizes(self, views: tuple[UnitView, ...], unit_bytes: dict[str, int]) -> None:
        """Stores the size of each run that is ready for the first time, and then drops the units that are gone."""
        recorded_runs = {(unit_id, ready.instance) for unit_id, ready in self._ready.items()}
        new_sizes = {
            view.id: _ReadyMemory(instance=view.instance, memory_bytes=unit_bytes[view.id])
            for view in views
            if view.started and view.id in unit_bytes and (view.id, view.instance) not in recorded_runs
        }
        if not new_sizes:
            return
        self._ready = {view.id: self._ready[view.id] for view in views if view.id in self._ready} | new_sizes
        with suppress_and_log("save the units' memory", StateError):  # the status reports a full directory
            self._file.write(_StoredReadyMemory(units=self._ready).model_dump())
