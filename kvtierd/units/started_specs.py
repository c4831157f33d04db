"""The specification that each unit was started with, kept for the next daemon: the plan may have changed since."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path

from kvtierd.errors import StateError
from kvtierd.plan.model import UnitSpec
from kvtierd.state_file import StateFile
from kvtierd.state_formats import STARTED_SPEC


class StartedSpecs:
    """One file for each unit in ``directory`` (``None``: nothing is kept). Never raises: ``warn`` hears of faults."""

    def __init__(self, directory: Path | None, warn: Callable[[str], object]) -> None:
        self._directory = directory
        self._warn = warn

    def load(self, unit_id: str) -> UnitSpec | None:
        """What was saved for this unit."""
        file = self._file(unit_id)
        return file.load(UnitSpec.from_stored, None) if file is not None else None

    def save(self, spec: UnitSpec) -> None:
        """Replaces what was saved for this unit."""
        if (file := self._file(spec.id)) is not None:
            try:
                file.write(spec.model_dump(mode="json"))
            except StateError as error:
                self._warn(f"{error.message}; after a restart of kvtierd {STARTED_SPEC.when_lost}")

    def remove(self, unit_id: str) -> None:
        """The unit is gone."""
        if (file := self._file(unit_id)) is not None:
            with contextlib.suppress(StateError):
                file.remove()

    def _file(self, unit_id: str) -> StateFile | None:
        if self._directory is None:
            return None
        return StateFile(self._directory / STARTED_SPEC.name.replace("*", unit_id), STARTED_SPEC, self._warn)
