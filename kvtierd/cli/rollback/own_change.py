"""Identifies the change that one ``apply --wait --rollback`` makes, so that the command takes back no other."""

from __future__ import annotations

from pathlib import Path

from kvtierd.base.wording import join_names
from kvtierd.cli.rollback.steps import OTHER_SETTINGS_HINT, Rollback
from kvtierd.cli.rollback.store import SettingsHistoryAccess, open_settings_history
from kvtierd.errors import SettingsError
from kvtierd.settings.copies import read_settings_files
from kvtierd.settings.difference import replaced_gateway_keys


class OwnChangeTracker:
    """Tracks the change that this command applies, so that a rollback takes back no other.

    Call ``record_before_apply`` just before the settings are applied, and ``record_applied`` just after.

    The arguments are kvtierctl's options.
    """

    def __init__(self, settings: Path | None, socket: Path | None) -> None:
        self._settings = settings
        self._socket = socket
        self._main_file = Path()
        self._contents: dict[Path, bytes | None] = {}
        self._earlier_id: int | None = None
        self._change_number: int | None = None
        self._were_files_edited = False
        self._is_withheld = False

    def record_before_apply(self) -> None:
        """Remembers the id of the settings that the change replaces, and the present content of the files."""
        with open_settings_history(self._settings, self._socket) as store:
            self._main_file = store.main_file
            self._contents = read_settings_files(store.main_file)
            last_applied = store.history.last_applied
            self._earlier_id = last_applied.id if last_applied else None

    def record_withheld(self) -> None:
        """Remembers that the change is only in the files, and is to be taken back without being applied.

        Replaces the calls of ``record_before_apply`` and ``record_applied``.
        """
        self.record_before_apply()
        self._is_withheld = True
        with open_settings_history(self._settings, self._socket) as store:
            self._change_number = store.fetch_change_number()

    def record_applied(self, number: int | None) -> None:
        """Remembers the daemon's number for the change (``None``: unknown), and whether the files changed meanwhile."""
        self._change_number = number
        # Another apply may have come between this one and the question for the number. It needs other files.
        self._were_files_edited = read_settings_files(self._main_file) != self._contents

    @property
    def rollback_command(self) -> str:
        """The command with which an operator takes this change back, and no earlier one."""
        return f"kvtierctl rollback --to {self._earlier_id}" if self._earlier_id else "kvtierctl rollback"

    def plan_rollback(self, store: SettingsHistoryAccess) -> Rollback:
        """Returns the rollback of this change. Raises ``KvtierError`` if there is none, or it would take back another.

        Also raises if the rollback would give the gateway a key that was replaced, since whoever replaces one may be
        locking somebody out.
        """
        way_back = self._find_way_back(store)
        if keys := replaced_gateway_keys(way_back.preview.changed_settings):
            raise SettingsError(
                f"nothing was rolled back: that would bring back the earlier {join_names(keys)}",
                hint=f"correct the settings and apply; if the old key may be valid again, run {self.rollback_command}",
                code="rollback.old-key",
            )
        return way_back

    def _find_way_back(self, store: SettingsHistoryAccess) -> Rollback:
        history = store.history
        self.check_still_in_force(store)
        earlier = history.entry(self._earlier_id or 0)
        if earlier is None:
            raise SettingsError(
                "nothing was rolled back: the settings from before this command are not kept",
                hint=OTHER_SETTINGS_HINT,
                code="rollback.no-earlier",
            )
        if earlier.digest == history.in_force and not self._is_withheld:
            raise SettingsError(
                "nothing was rolled back: these settings had been applied before this command",
                hint="kvtierctl rollback takes the last change back",
                code="rollback.no-own-change",
            )
        return Rollback(store, to=earlier.id)

    def check_still_in_force(self, store: SettingsHistoryAccess) -> None:
        """Raises ``SettingsError`` unless the settings in force are known to be those that this command applied."""
        if self._change_number is None:
            why = "the daemon did not say which change this command made"
        elif store.fetch_change_number() != self._change_number:
            why = "other settings were applied meanwhile, and the verdict may be about those"
        elif self._were_files_edited:
            why = "the files were edited while this command applied them"
        else:
            return
        raise SettingsError(
            f"nothing was rolled back: {why}",
            hint=f"kvtierctl why lists the last changes; kvtierctl rollback --to {self._earlier_id or 'ID'} returns to"
            " the settings from before this command, and takes back all later changes",
            code="rollback.superseded",
        )
