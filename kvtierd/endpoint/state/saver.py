"""Saves and restores the endpoint's state file.

Epochs are saved before they take effect, other changes shortly afterwards. Only the epochs stay valid across a
reboot.
"""

import asyncio
import contextlib
import logging
import time
from pathlib import Path
from typing import Any

from kvtierd.base.clock import kernel_boot_id
from kvtierd.base.state_file import StateFile, as_stored
from kvtierd.base.state_formats import ENDPOINT
from kvtierd.base.tasks import write_in_thread
from kvtierd.endpoint.state.epochs import Epochs
from kvtierd.endpoint.state.machine import EndpointState
from kvtierd.endpoint.targets import AnyTarget, target_dict
from kvtierd.errors import EndpointError, StateError

_log = logging.getLogger(__name__)
SAVE_EVERY_SECONDS = 0.5


class StateSaver:
    """Saves and restores an ``EndpointState``. Writes never overtake each other."""

    def __init__(self, path: Path, state: EndpointState) -> None:
        self._file = StateFile(path, ENDPOINT, _log.warning)
        self._state = state
        self._lock = asyncio.Lock()
        self._last_fingerprint: object = None
        self._failing = False

    def restore(self) -> None:
        """Restores the saved state. From a damaged file or an earlier boot, only the epochs."""
        saved = self._file.load(as_stored, None)
        if saved is None:
            return
        if is_of_this_boot(saved):
            try:
                self._state.restore(saved, time.monotonic(), time.time())
            except (EndpointError, KeyError, ValueError, TypeError, AttributeError, IndexError) as error:
                _log.warning("%s cannot be used (%r): %s", self._file.path, error, ENDPOINT.when_lost)
            else:
                return
        self._state.restore_epochs(saved)

    async def run(self) -> None:
        """Saves a changed state every ``SAVE_EVERY_SECONDS``, until cancelled."""
        while True:
            await asyncio.sleep(SAVE_EVERY_SECONDS)
            await self.save()

    async def save(self) -> bool:
        """Writes the state if it has changed, and returns whether the file is up to date."""
        # Without the lock, a snapshot with the old epochs could be written after ``save_epochs`` has
        # written new ones, and a restart would go back to the old master.
        async with self._lock:
            value = self._take_snapshot()
            if value is not None:
                await write_in_thread(self._write_snapshot, value)
            return not self._failing

    def save_now(self) -> None:
        """Writes the state if it has changed, blocking the event loop. A failure is only logged."""
        # Without the lock: call this only while no other write can be under way, as at the start and at shutdown.
        value = self._take_snapshot()
        if value is not None:
            self._write_snapshot(value)

    async def save_epochs(self, epochs: Epochs, target: AnyTarget | None) -> None:
        """Writes the state with the new epochs and target, which may take effect only after this returns.

        Raises:
            EndpointError: (``endpoint.state-file``) it could not be written; nothing has changed.
        """
        async with self._lock:
            value = self._state.as_saved_dict() | {"epochs": epochs.as_saved_dict()}
            # The state does not have the target yet. As in ``EndpointState.set_target``, ``None`` keeps the old one and
            # suspends it.
            if target is not None:
                value |= {"target": target_dict(target), "suspended": False}
            elif self._state.target is not None:
                value |= {"suspended": True}
            await write_in_thread(save_state, self._file, value)

    def _take_snapshot(self) -> dict[str, Any] | None:
        """Returns the state to save and remembers its fingerprint; ``None`` if nothing has changed since the last.

        Taken on the loop, so that clients cannot change meanwhile.
        """
        fingerprint = self._fingerprint()
        if fingerprint == self._last_fingerprint:
            return None
        self._last_fingerprint = fingerprint
        return self._state.as_saved_dict()

    def _fingerprint(self) -> list[object]:
        """Returns the revision, and copies of the saved fields that the relay changes without raising the revision."""
        parts: list[object] = [self._state.revision]
        for client in self._state.clients:
            if not client.joined:
                continue
            parts += [client.traffic.layerwise, client.traffic.has_queried, client.list_statuses.copy()]
            for process in (client, *client.by_rank.values()):
                parts += [process.identity, process.provider, process.left, process.joins]
                parts += [process.rank_owners.copy(), tuple(process.carried)]
        return parts

    def _write_snapshot(self, value: dict[str, Any]) -> None:
        """Writes the snapshot to the file. A failure is logged once, and makes the next save try again."""
        try:
            save_state(self._file, value)
        except EndpointError as error:
            if not self._failing:
                _log.error("%s", error)
            self._failing = True
            self._last_fingerprint = None  # so that the write is repeated
        else:
            self._failing = False


def boot_id() -> str:
    """Returns the kernel's boot id; empty if that cannot be read.

    The id differs after every boot, so that process ids of an earlier boot are never believed.
    """
    with contextlib.suppress(OSError):
        return kernel_boot_id()
    return ""


def is_of_this_boot(saved: dict[str, Any]) -> bool:
    """Returns whether the state was saved during this boot, so that its processes can still be running."""
    return saved.get("boot_id") == boot_id()


def save_state(file: StateFile, value: dict[str, Any]) -> None:
    """Writes the value and the boot id atomically, with a sync. Raises ``EndpointError`` (``endpoint.state-file``)."""
    try:
        file.write(value | {"boot_id": boot_id()})
    except StateError as error:
        raise EndpointError(
            error.message,
            why=error.why,
            hint="free disk space or fix the directory; until then a restarted endpoint forgets its clients",
            code="endpoint.state-file",
        ) from error
