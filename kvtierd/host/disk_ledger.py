"""Records which disks an operator has given to the SSD tier, by identity and never by path."""

import contextlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from kvtierd.base.files import try_lock
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import DISKS
from kvtierd.errors import HostError, StateError

Entries = dict[str, dict[str, Any]]  # identity -> {"name": what it was prepared as}


class DiskLedger:
    """The ledger of prepared disks in a state directory. A damaged file counts as empty, and ``warn`` is called."""

    def __init__(self, state_dir: str, warn: Callable[[str], object] = lambda _: None) -> None:
        self._path = Path(state_dir, DISKS.name)
        self._file = StateFile(self._path, DISKS)
        self._warn = warn

    def read(self) -> Entries:
        """Returns the entries by disk identity; none for a missing or damaged file.

        Raises ``StateError`` if unreadable.
        """
        try:
            return self._file.read(_parse_entries) or {}
        except StateError as error:
            if error.stable_code != "state.damaged":
                raise
            self._warn(f"{error.message_with_reason()}: {DISKS.when_lost}")
            return {}

    def write(self, entries: Entries) -> None:
        """Replaces the ledger's entries on disk. Call this inside ``locked()``."""
        self._file.write({"disks": entries})

    @contextlib.contextmanager
    def locked(self) -> Iterator[Entries]:
        """Holds the lock file during the block and yields the entries. Raises ``HostError`` at once if it is taken."""
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            handle = try_lock(self._path.with_suffix(".lock"))
        except OSError as error:
            raise StateError(
                f"{self._path} cannot be written",
                why=str(error),
                hint="run this as root, and check [paths] state",
                code="state.not-writable",
            ) from error
        if handle < 0:
            raise HostError("another kvtierctl ssd is running", hint="wait for it to end", code="ssd.busy")
        try:
            yield self.read()
        finally:
            os.close(handle)


def _parse_entries(content: dict[str, Any]) -> Entries:
    return {identity: {**entry, "name": str(entry["name"])} for identity, entry in content["disks"].items()}
