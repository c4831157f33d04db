"""Stores which units the operator stopped. Survives a daemon restart, but not a reboot if the directory is in /run."""

from pathlib import Path
from typing import Any

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import STOPPED_BY_OPERATOR
from kvtierd.errors import StateError


class StopIntents:
    """The ids of the units that the operator has stopped. Each change is saved to a file.

    Args:
        directory: Where the file lives; ``None`` keeps the set in memory only.
    """

    def __init__(self, directory: Path | None) -> None:
        self._file = (
            None
            if directory is None
            else StateFile(directory / STOPPED_BY_OPERATOR.name, STOPPED_BY_OPERATOR)
        )
        self._stopped: set[str] = set()
        if self._file is not None:
            self._stopped = self._file.load(_parse_stopped_units, self._stopped)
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
        """Writes the set to the file, if there is a file. A failure sets ``problem`` and is not raised."""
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


def _parse_stopped_units(stored: dict[str, Any]) -> set[str]:
    """Returns the ids under ``stopped``, and drops entries that are not strings."""
    return {unit_id for unit_id in stored["stopped"] if isinstance(unit_id, str)}
