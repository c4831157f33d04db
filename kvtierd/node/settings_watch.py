"""Notices that the settings file differs from the settings in force. It never applies anything."""

from __future__ import annotations

import asyncio
import contextlib

from kvtierd.base.secrets.redact import redact
from kvtierd.base.tasks import Job, suppressed
from kvtierd.errors import KvtierError
from kvtierd.node.state import Node
from kvtierd.settings import Settings, load_settings
from kvtierd.settings.load import InvalidSettingsError
from kvtierd.settings.runtime_dir import fingerprint_of

READ_SECONDS = 1.0


class SettingsWatch:
    """Reads the files again only when they have changed."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._job = Job("read the settings")
        self._fingerprint = ""
        self._written: Settings | None = node.settings  # None: they are not valid
        self._mistake = node.fallback.mistake if node.fallback is not None else ""

    def problems(self) -> list[str]:
        """Says that the node runs its fallback, what is wrong with the file now, and the ways out."""
        fallback = self._node.fallback
        if fallback is None:
            return []
        if not self._mistake:
            state = f"{self._node.settings_file} is valid again, but not in force"
            ways_out = "kvtierctl apply puts the file in force"
        else:
            state = f"the settings are not valid: {redact(self._mistake)}"
            ways_out = f"{fallback.command} restores the file; or correct it and run kvtierctl apply"
        return [f"{state}; since its boot this node runs {fallback.which}; {ways_out}"]

    @property
    def note(self) -> str:
        """What the operator has yet to do about the file as it was at the last ``refresh``, or ""."""
        if self._written == self._node.settings or self._node.plan_problem or self._node.fallback:
            return ""
        if self._written is None:
            return (
                f"the settings were edited and are not valid; kvtierctl conf check {self._node.settings_file}"
            )
        return (
            "the settings were edited, and the changes are not in force; kvtierctl apply --dry-run shows them"
        )

    async def refresh(self) -> None:
        """Looks at the files, but does not wait for a file system that hangs."""
        self._job.start(self._read)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(READ_SECONDS):
                await self._job.wait()

    async def _read_if_changed(self) -> Settings | None:
        fingerprint = await asyncio.to_thread(fingerprint_of, self._node.settings_file)
        if fingerprint == self._fingerprint:
            return self._written
        self._fingerprint = fingerprint
        try:
            written = await asyncio.to_thread(load_settings, self._node.settings_file)
        except InvalidSettingsError as error:
            self._mistake = error.summary()
            return None
        self._mistake = ""
        return written

    async def _read(self) -> None:
        node = self._node
        before = self._written
        written = None
        with suppressed("read the settings", KvtierError, OSError):
            written = await self._read_if_changed()
        self._written = written
        back_to_accepted = written != before and written == node.settings
        if node.plan_state.accepted and back_to_accepted:
            node.plan_problem = ""  # the edit that was refused has been taken back
