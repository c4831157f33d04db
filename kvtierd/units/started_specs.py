"""Stores the specification that each unit was started with, since the next daemon's plan may differ."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import STARTED_SPEC
from kvtierd.base.tasks import suppressed
from kvtierd.errors import StateError
from kvtierd.plan.model import UnitSpec


class StartedSpecs:
    """One file per unit in ``directory`` (``None``: nothing is stored). Errors go to ``warn`` and are never raised."""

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
        if (file := self._file(unit_id)) is not None:
            with suppressed(f"removing the started specification of {unit_id}", StateError):
                file.remove()

    def _file(self, unit_id: str) -> StateFile | None:
        if self._directory is None:
            return None
        return StateFile(self._directory / STARTED_SPEC.name.replace("*", unit_id), STARTED_SPEC, self._warn)
