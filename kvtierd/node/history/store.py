"""Keeps ``history.json``: the entries, the cluster's revisions, and what each unit has served and failed with."""

import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

from kvtierd.base.state_file import StateFile, as_stored
from kvtierd.base.state_formats import HISTORY
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import StateError
from kvtierd.node.history.entries import EntryOutcome, SettingsHistory
from kvtierd.node.history.migration import EARLIER_FILES, add_earlier_files, drop_outdated_values

type Part = Literal["settings", "revisions", "units"]


class HistoryStore:
    """Only the holder of the state directory's lock may make one. A damaged part costs no other.

    Attributes:
        settings: Assign to it; the daemon's next round saves it.
    """

    def __init__(self, state_dir: Path, settings_file: Path, warn: Callable[[str], object]) -> None:
        self._file = StateFile(state_dir / HISTORY.name, HISTORY, warn)
        self._parts: dict[str, Any] = self._file.load(as_stored, {})
        self._write_lock = threading.Lock()  # or an older content could be written last
        self.settings = self.load("settings", SettingsHistory.from_stored, SettingsHistory())
        self._saved = (self.settings, self._parts)
        self._warn = warn
        self._earlier_files = {
            kind: StateFile(path, kind, warn)
            for kind in EARLIER_FILES
            if (path := state_dir / kind.name).exists()
        }
        if self._earlier_files:
            self.settings, parts = add_earlier_files(
                self.settings, state_dir, settings_file, self._read_earlier_file
            )
            self._parts = self._parts | parts
            with suppress_and_log("convert the history", StateError):  # the next round tries again
                self.save()
        self.settings = drop_outdated_values(self.settings, state_dir)

    def _read_earlier_file[T](self, file: StateFile, parse: Callable[[dict[str, Any]], T]) -> T | None:
        return self._earlier_files.get(file.kind, StateFile(file.path, file.kind, self._warn)).load(
            parse, None
        )

    @property
    def is_saved(self) -> bool:
        """It goes by identity, and so is cheap enough for every round."""
        settings, parts = self._saved
        return settings is self.settings and parts is self._parts

    def load[T](self, part: Part, parse: Callable[[dict[str, Any]], T], default: T) -> T:
        """Returns the part as converted by ``parse``; ``default`` if it is missing or damaged."""
        parsed = self._file.parse_part(self._parts[part], parse) if part in self._parts else None
        if parsed is None:
            self._parts.pop(part, None)
        return default if parsed is None else parsed

    def put(self, part: Part, content: dict[str, Any]) -> None:
        """Replaces a part in memory."""
        self._parts = self._parts | {part: content}

    def save(self) -> None:
        """Writes the file if anything has changed. Any thread may call it. Raises ``StateError``."""
        with self._write_lock:
            settings = self.settings
            parts = self._parts
            if self._saved != (settings, parts):
                self._file.write(
                    parts | {"settings": settings.model_dump(mode="json", exclude_defaults=True)}
                )
            self._saved = (settings, parts)
            while self._earlier_files:
                self._earlier_files.popitem()[1].remove()

    def forget_other_node(self) -> None:
        """Drops from memory what could bring back the settings of the node whose file was just set aside."""
        emptied = self.settings.with_in_force(files=(), outcome=EntryOutcome.UNAPPLIED)
        self.settings = SettingsHistory(entries=emptied.entries[-1:], last_id=emptied.last_id)
        self.put("units", {})
