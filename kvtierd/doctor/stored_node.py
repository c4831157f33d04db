"""Reads what a node keeps on disk, without its daemon and whether or not its settings are valid. Changes nothing."""

import contextlib
import dataclasses
from pathlib import Path
from typing import Literal, Self

from kvtierd.base.events import Event, read_stored_events
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import PLAN
from kvtierd.errors import KvtierError, StateError
from kvtierd.node.history.reading import (
    PATH_VARIABLES,
    find_path,
    is_history_of,
    read_history,
)
from kvtierd.node.stores.plan import restore_plan
from kvtierd.plan.model import NodePlan
from kvtierd.settings import Settings
from kvtierd.settings.copies import load_copies
from kvtierd.settings.sources import unreadable_drop_ins
from kvtierd.units.ownership.owned_pids import are_units_hidden, running_unit_ids
from kvtierd.units.reconcile.stop_intents import StopIntents
from kvtierd.units.stored_output import read_stored_output

StoredUnitState = Literal["running", "not running", "stopped by an operator"]


@dataclasses.dataclass(frozen=True, slots=True)
class StoredNode:
    """The directories of a node, and their content. What cannot be seen raises ``StateError`` with the reason."""

    settings_file: Path
    directories: dict[str, Path | None]  # by their key in [paths]

    @classmethod
    def find(cls, settings_file: Path, settings: Settings | None) -> Self:
        """Returns the node of the settings; without valid ``settings``, the node that their file intends."""
        main_file = settings_file.absolute()
        private = unreadable_drop_ins(main_file)
        return cls(
            main_file, {name: find_path(main_file, settings, name, private) for name in PATH_VARIABLES}
        )

    def directory(self, name: Literal["state", "runtime", "logs"]) -> Path:
        directory = self.directories[name]
        if directory is None:
            raise StateError(f"{self.settings_file} does not say where [paths] {name} is")
        return directory

    def plan(self) -> NodePlan | None:
        """Returns the plan that was last in force; ``None`` if there has been none."""
        return StateFile(self.directory("state") / PLAN.name, PLAN).read(restore_plan)

    def events(self) -> list[Event]:
        """Returns the stored events, oldest first."""
        try:
            return read_stored_events(self.directory("state"))
        except OSError as error:
            raise _unreadable_error(error) from None

    def unit_ids(self) -> list[str]:
        """Returns the ids of the planned units, and of those that the events name."""
        units = {event.unit for event in self.events() if event.unit}
        with contextlib.suppress(StateError):
            plan = self.plan()
            units |= {unit.id for unit in plan.units} if plan else set()
        return sorted(units)

    def unit_states(self) -> dict[str, StoredUnitState]:
        """Returns whether each planned unit has a process, by id. Only the daemon knows whether a unit works."""
        runtime = self._visible_runtime()
        plan = self.plan()
        running = running_unit_ids(runtime)
        stopped = StopIntents(runtime)
        states: dict[str, StoredUnitState] = {}
        for unit in plan.units if plan else ():
            if unit.id in running:
                states[unit.id] = "running"
            else:
                states[unit.id] = "stopped by an operator" if unit.id in stopped else "not running"
        return states

    async def output(self, unit_id: str, count: int) -> list[str]:
        """Returns the unit's last lines, unmasked."""
        runtime = self._visible_runtime()
        try:
            return await read_stored_output(unit_id, count, runtime=runtime, logs=self.directory("logs"))
        except OSError as error:
            raise _unreadable_error(error) from None

    def earlier_settings(self) -> list[Settings]:
        """Returns the settings that proved good or were applied, the last applied at the end; none if unreadable."""
        try:
            history = read_history(self.directory("state"), self.settings_file)
        except KvtierError:
            return []
        if not is_history_of(history, self.settings_file):
            return []
        settings = []
        for entry in history.applied:
            with contextlib.suppress(KvtierError):  # not valid for this version of kvtierd
                settings.append(load_copies(self.settings_file, entry.files))
        return settings

    def _visible_runtime(self) -> Path:
        runtime = self.directory("runtime")
        if are_units_hidden(runtime):
            raise StateError("this user may not see kvtierd's units; run this as root")
        return runtime


def _unreadable_error(error: OSError) -> StateError:
    return StateError(f"{error.filename} cannot be read", why=error.strerror or "", code="state.not-readable")
