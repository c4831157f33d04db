"""Notices that the settings file differs from the settings in force. It never applies anything."""

import asyncio

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.secrets.redact import redact
from kvtierd.base.tasks import Job, suppress_and_log
from kvtierd.errors import KvtierError
from kvtierd.node.state import Node
from kvtierd.settings import Settings, load_settings
from kvtierd.settings.load import InvalidSettingsError
from kvtierd.settings.runtime_dir import settings_fingerprint

NOT_IN_FORCE = ProblemKind(
    "settings.not-in-force", "The settings are not valid, so the node runs its last good ones."
)
VALID_AGAIN = ProblemKind(
    "settings.valid-again", "The settings are valid again, but the node still runs its last good ones."
)


class SettingsWatch:
    """Compares the settings on disk with those in force. It loads the files again only when they have changed."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._job = Job("read the settings")
        self._fingerprint = ""
        self._settings_on_disk: Settings | None = node.settings  # None: they are not valid
        self._mistake = node.fallback.mistake if node.fallback is not None else ""

    @property
    def problem(self) -> Problem | None:
        """The problem that the node runs its fallback settings, with the file's state and the ways out."""
        fallback = self._node.fallback
        if fallback is None:
            return None
        file = str(self._node.settings_file)
        running = f"since its boot this node runs {fallback.description}"
        if not self._mistake:
            message = f"{file} is valid again, but not in force; {running}"
            return VALID_AGAIN(message, hint="kvtierctl apply puts the file in force", subject=file)
        return NOT_IN_FORCE(
            "the settings are not valid",
            cause=f"{redact(self._mistake)}; {running}",
            hint=f"{fallback.command} restores the file; or correct it and run kvtierctl apply",
            subject=file,
        )

    @property
    def note(self) -> str:
        """A status note if the last ``refresh`` found edits that are not in force; else "".

        It is also "" while a plan problem or the fallback is shown.
        """
        if self._settings_on_disk == self._node.settings or self._node.plan_problem or self._node.fallback:
            return ""
        if self._settings_on_disk is None:
            return (
                f"the settings were edited and are not valid; kvtierctl conf check {self._node.settings_file}"
            )
        return (
            "the settings were edited, and the changes are not in force; kvtierctl apply --dry-run shows them"
        )

    def problems(self) -> list[Problem]:
        return [problem] if (problem := self.problem) else []

    def notes(self) -> list[str]:
        return [note] if (note := self.note) else []

    def change_notes(self) -> list[str]:
        return self.notes()

    async def refresh(self) -> None:
        """Rereads the settings files in the background, and waits only briefly, since a mount may hang.

        Clears the node's plan problem if a refused edit has been taken back.
        """
        await self._job.start_and_wait_briefly(self._update_from_disk)

    async def _read_if_changed(self) -> Settings | None:
        """Returns the settings on disk, loaded anew only if changed; ``None`` if invalid, with the mistake recorded."""
        fingerprint = await asyncio.to_thread(settings_fingerprint, self._node.settings_file)
        if fingerprint == self._fingerprint:
            return self._settings_on_disk
        self._fingerprint = fingerprint
        try:
            written = await asyncio.to_thread(load_settings, self._node.settings_file)
        except InvalidSettingsError as error:
            self._mistake = error.summary()
            return None
        self._mistake = ""
        return written

    async def _update_from_disk(self) -> None:
        """Records the settings on disk, and clears the plan problem if a refused edit has been taken back."""
        node = self._node
        before = self._settings_on_disk
        written = None
        with suppress_and_log("read the settings", KvtierError, OSError):
            written = await self._read_if_changed()
        self._settings_on_disk = written
        back_to_accepted = written != before and written == node.settings
        if node.plan_state.is_accepted and back_to_accepted:
            node.plan_problem = None  # the edit that was refused has been taken back
