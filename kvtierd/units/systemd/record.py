"""Stores stop requests and exits of services in small files, since systemd keeps nothing about an unloaded unit.

``RUNTIME/systemd/<unit id>.json`` exists from the moment a stop is asked for or an end is seen until the next start:
``{version, instance, requested}`` and, once it has ended, ``{..., process: {...}}``.
``RUNTIME/systemd/<unit id>.lock`` is held (flock) by whoever starts or unloads the unit, or records its exit.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from kvtierd.base.files import try_lock
from kvtierd.base.state_file import StateFile, from_stored
from kvtierd.base.state_formats import SYSTEMD_RECORD
from kvtierd.errors import UnitError
from kvtierd.units.backend import ProcessExit, UnitProcess

LOCK_POLL_SECONDS = 0.02


class UnitRecords:
    """The records of one daemon's units.

    Args:
        directory: Where they are; created when needed. Best on a tmpfs such as /run: no record outlives a boot.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def ids(self) -> list[str]:
        """All units that have a record."""
        try:
            return sorted(path.stem for path in self._directory.iterdir() if path.suffix == ".json")
        except OSError:
            return []

    def read(self, unit_id: str) -> dict[str, Any] | None:
        """The record; ``None`` if it is missing or invalid."""
        return self._file(unit_id).load(_validated, None)

    def is_requested(self, unit_id: str, instance: str) -> bool:
        """Whether we asked this run to end."""
        record = self.read(unit_id)
        return record is not None and record["instance"] == instance and bool(record.get("requested"))

    def ended(self, unit_id: str, instance: str | None = None) -> UnitProcess | None:
        """The recorded end: of this run, or of whichever was last."""
        record = self.read(unit_id)
        if record is None or (instance is not None and record["instance"] != instance):
            return None
        with contextlib.suppress(KeyError, TypeError):
            fields = record["process"]
            return from_stored(UnitProcess, fields | {"exit": from_stored(ProcessExit, fields["exit"])})
        return None

    def write_request(self, unit_id: str, instance: str) -> None:
        """Records that a stop of this run was requested. Raises ``StateError``."""
        if self.ended(unit_id, instance) is None:
            self._file(unit_id).write({"instance": instance, "requested": True})

    def write_end(self, process: UnitProcess) -> None:
        """Records the exit of this run. Raises ``StateError``."""
        assert process.exit is not None
        record = {"instance": process.instance, "requested": process.exit.requested}
        self._file(process.unit_id).write(record | {"process": dataclasses.asdict(process)})

    def remove(self, unit_id: str) -> None:
        with contextlib.suppress(OSError):
            (self._directory / f"{unit_id}.json").unlink(missing_ok=True)

    @contextlib.asynccontextmanager
    async def exclusive(self, unit_id: str, limit_seconds: float) -> AsyncIterator[None]:
        """Locks the unit against changes by other daemons.

        Raises:
            UnitError: ``unit.busy`` when somebody else does so all the time, ``unit.runtime-dir``.
        """
        path = self._directory / f"{unit_id}.lock"
        lock = -1
        deadline = time.monotonic() + limit_seconds
        try:
            self._directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            while (lock := try_lock(path)) < 0:
                if time.monotonic() > deadline:
                    raise UnitError(
                        f"{unit_id} is being started or stopped by somebody else", code="unit.busy"
                    )
                await asyncio.sleep(LOCK_POLL_SECONDS)
        except OSError as error:
            raise UnitError(
                f"the directory {self._directory} cannot be used: {error.strerror}", code="unit.runtime-dir"
            ) from error
        try:
            yield
        finally:
            os.close(lock)

    def _file(self, unit_id: str) -> StateFile:
        return StateFile(self._directory / f"{unit_id}.json", SYSTEMD_RECORD)


def _validated(record: dict[str, Any]) -> dict[str, Any]:
    if not isinstance(record["instance"], str):
        raise TypeError("instance is no text")
    return record
