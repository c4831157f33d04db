"""Stores stop requests and exits of services in small files, since systemd keeps nothing about an unloaded unit.

``RUNTIME/systemd/<unit id>.json`` exists from the moment a stop is asked for or an end is seen until the next start:
``{version, instance, requested}`` and, once it has ended, ``{..., process: {...}}``.
``RUNTIME/systemd/<unit id>.lock`` is held (flock) by whoever starts or unloads the unit, or records its exit.
``RUNTIME/systemd/<unit id>.env`` has the environment of the unit's last start, and only root can read it. systemd reads
it for each command of the service, also at a stop or a ``systemctl restart``, so it stays until the unit is forgotten.
"""

import asyncio
import contextlib
import dataclasses
import os
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from kvtierd.base.files import try_lock, write_even_if_full
from kvtierd.base.state_file import StateFile, from_stored
from kvtierd.base.state_formats import SYSTEMD_RECORD
from kvtierd.errors import StateError, UnitError
from kvtierd.host.environment_file import ENVIRONMENT_FILE_MODE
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
        """Returns the sorted ids of all units that have a record."""
        try:
            return sorted(path.stem for path in self._directory.iterdir() if path.suffix == ".json")
        except OSError:
            return []

    def read(self, unit_id: str) -> dict[str, Any] | None:
        """Returns the unit's record; ``None`` if it is missing or invalid."""
        return self._state_file(unit_id).load(_validate_record, None)

    def is_stop_requested(self, unit_id: str, instance: str) -> bool:
        record = self.read(unit_id)
        return record is not None and record["instance"] == instance and bool(record.get("requested"))

    def read_ended_run(self, unit_id: str, instance: str | None = None) -> UnitProcess | None:
        """Returns the run whose exit is recorded; ``None`` if there is none, or ``instance`` names another run."""
        record = self.read(unit_id)
        if record is None or (instance is not None and record["instance"] != instance):
            return None
        with contextlib.suppress(KeyError, TypeError):
            fields = record["process"]
            return from_stored(UnitProcess, fields | {"exit": from_stored(ProcessExit, fields["exit"])})
        return None

    def record_stop_request(self, unit_id: str, instance: str) -> None:
        """Records that a stop of this run was requested, unless its exit is recorded. Raises ``StateError``."""
        if self.read_ended_run(unit_id, instance) is None:
            self._state_file(unit_id).write({"instance": instance, "requested": True})

    def record_exit(self, process: UnitProcess) -> None:
        """Records the exit of this run. Raises ``StateError``."""
        assert process.exit is not None
        record = {"instance": process.instance, "requested": process.exit.requested}
        self._state_file(process.unit_id).write(record | {"process": dataclasses.asdict(process)})

    def remove(self, unit_id: str) -> None:
        """Deletes the unit's record, but not the lock file. Errors are ignored."""
        with contextlib.suppress(OSError):
            (self._directory / f"{unit_id}.json").unlink(missing_ok=True)

    def environment_file(self, unit_id: str) -> Path:
        return self._directory / f"{unit_id}.env"

    def write_environment(self, unit_id: str, content: bytes) -> None:
        """Replaces the unit's environment file. Raises ``UnitError`` (``unit.runtime-dir``)."""
        try:
            write_even_if_full(self.environment_file(unit_id), content, mode=ENVIRONMENT_FILE_MODE)
        except StateError as error:
            raise UnitError(error.message, why=error.why, hint=error.hint, code="unit.runtime-dir") from error

    def remove_environment(self, unit_id: str) -> None:
        """Deletes the unit's environment file. Errors are ignored."""
        with contextlib.suppress(OSError):
            self.environment_file(unit_id).unlink(missing_ok=True)

    @contextlib.asynccontextmanager
    async def lock_unit(self, unit_id: str, limit_seconds: float) -> AsyncIterator[None]:
        """Locks the unit against changes by other daemons.

        Raises:
            UnitError: ``unit.busy`` if the lock is not free within the limit; ``unit.runtime-dir``.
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

    def _state_file(self, unit_id: str) -> StateFile:
        return StateFile(self._directory / f"{unit_id}.json", SYSTEMD_RECORD)


def _validate_record(record: dict[str, Any]) -> dict[str, Any]:
    """Returns the record. Raises ``KeyError`` or ``TypeError`` unless ``instance`` is a string."""
    if not isinstance(record["instance"], str):
        raise TypeError("instance is no text")
    return record
