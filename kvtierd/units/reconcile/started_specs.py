"""Stores the specification that each unit was started with, since the next daemon's plan may differ.

The file also names the release that has started the unit, for ``kvtierd.daemon.unit_releases``.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from kvtierd import __version__
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import STARTED_SPEC
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import StateError
from kvtierd.plan.model import UnitSpec


class StartedSpecs:
    """One file per unit in ``directory`` (``None``: nothing is stored). Errors go to ``warn`` and are never raised."""

    def __init__(self, directory: Path | None, warn: Callable[[str], object]) -> None:
        self._directory = directory
        self._warn = warn
        self._releases: dict[str, str | None] = {}  # by unit

    def load(self, unit_id: str) -> UnitSpec | None:
        """Returns the unit's saved specification; ``None`` if the file is missing or damaged."""

        def parse(stored: dict[str, Any]) -> UnitSpec:
            self._releases[unit_id] = stored.get("release")
            return UnitSpec.from_stored(stored)

        file = self._state_file(unit_id)
        return file.load(parse, None) if file is not None else None

    def save_start(self, spec: UnitSpec) -> None:
        """Saves the specification of a process that this release is about to start."""
        self._releases[spec.id] = __version__
        self.save_change(spec)

    def save_change(self, spec: UnitSpec) -> None:
        """Replaces the saved specification of a process that goes on, and so keeps its release."""
        content = spec.model_dump(mode="json")
        if release := self._releases.get(spec.id):
            content["release"] = release
        if (file := self._state_file(spec.id)) is not None:
            try:
                file.write(content)
            except StateError as error:
                self._warn(f"{error.message}; after a restart of kvtierd {STARTED_SPEC.when_lost}")

    def remove(self, unit_id: str) -> None:
        """Deletes the unit's saved specification. An error is ignored, and does not go to ``warn``."""
        self._releases.pop(unit_id, None)
        if (file := self._state_file(unit_id)) is not None:
            with suppress_and_log(f"removing the started specification of {unit_id}", StateError):
                file.remove()

    def _state_file(self, unit_id: str) -> StateFile | None:
        if self._directory is None:
            return None
        return StateFile(self._directory / STARTED_SPEC.name.replace("*", unit_id), STARTED_SPEC, self._warn)
