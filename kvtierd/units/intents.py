"""Stores which units the operator stopped. Survives a daemon restart, but not a reboot if the directory is in /run."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import STOPPED
from kvtierd.errors import StateError


class StopIntents:
    """A small set of unit ids in a file.

    Args:
        directory: Where the file lives; ``None`` keeps the set in memory only.
    """

    def __init__(self, directory: Path | None) -> None:
        self._file = None if directory is None else StateFile(directory / STOPPED.name, STOPPED)
        self._stopped: set[str] = set()
        if self._file is not None:
            self._stopped = self._file.load(_stopped_units, self._stopped)
        self.problem = self._file.problem if self._file is not None else ""

    def __contains__(self, unit_id: str) -> bool:
        return unit_id in self._stopped

    def add(self, unit_id: str) -> None:
        """Records that the operator stopped this unit."""
        if unit_id not in self._stopped:
            self._stopped.add(unit_id)
            self._save()

    def discard(self, unit_id: str) -> None:
        """Records that this unit may run again."""
        if unit_id in self._stopped:
            self._stopped.discard(unit_id)
            self._save()

    def _save(self) -> None:
        if self._file is None:
            return
        try:
            self._file.write({"stopped": sorted(self._stopped)})
            self.problem = ""
        except StateError as error:
            why = error.why or error.message
            self.problem = (
                f"{self._file.path} cannot be written; a restarted daemon will not know of it: {why}"
            )


def _stopped_units(stored: dict[str, Any]) -> set[str]:
    return {unit_id for unit_id in stored["stopped"] if isinstance(unit_id, str)}
