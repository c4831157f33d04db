"""Identifies the change that one ``apply --wait --rollback`` makes, so that the command takes back no other."""

from __future__ import annotations

from pathlib import Path

from kvtierd.cli.rollback.steps import OTHERS, Rollback
from kvtierd.cli.rollback.store import HistoryStore, open_history
from kvtierd.errors import SettingsError
from kvtierd.settings.copies import present_contents


class OwnChange:
    """Call ``begin`` just before the settings are applied, and ``applied`` just after.

    The arguments are kvtierctl's options.
    """

    def __init__(self, settings: Path | None, socket: Path | None) -> None:
        self._settings = settings
        self._socket = socket
        self._main_file = Path()
        self._contents: dict[Path, bytes | None] = {}
        self._earlier_id: int | None = None
        self._number: int | None = None
        self._were_files_edited = False
        self._is_withheld = False

    def begin(self) -> None:
        """Notes the settings that the change replaces, and the files that it is made of."""
        with open_history(self._settings, self._socket) as store:
            self._main_file = store.main_file
            self._contents = present_contents(store.main_file)
            last_applied = store.history.last_applied
            self._earlier_id = last_applied.id if last_applied else None

    def withhold(self) -> None:
        """Takes the place of ``begin`` and ``applied`` for a change that is only in the files, and is to leave them."""
        self.begin()
        self._is_withheld = True
        with open_history(self._settings, self._socket) as store:
            self._number = store.change_in_force()

    def applied(self, number: int | None) -> None:
        """Takes the daemon's number for the settings in force, or ``None`` if the daemon could not say."""
        self._number = number
        # Another apply may have come between this one and the question for the number. It needs other files.
        self._were_files_edited = present_contents(self._main_file) != self._contents

    @property
    def rollback_command(self) -> str:
        """The command with which an operator takes this change back, and no earlier one."""
        return f"kvtierctl rollback --to {self._earlier_id}" if self._earlier_id else "kvtierctl rollback"

    def way_back(self, store: HistoryStore) -> Rollback:
        """Returns the rollback of this change. Raises ``KvtierError`` if there is none, or it would take back another."""
        history = store.history
        if not history.recent:  # a daemon before 0.5 keeps only the settings that proved good
            return Rollback(store, last_good=True)
        self.check_still_in_force(store)
        earlier = history.entry(self._earlier_id or 0)
        if earlier is None:
            raise SettingsError(
                "nothing was rolled back: the settings from before this command are not kept",
                hint=OTHERS,
                code="rollback.no-earlier",
            )
        if earlier.digest == history.in_force and not self._is_withheld:
            raise SettingsError(
                "nothing was rolled back: these settings had been applied before this command",
                hint="kvtierctl rollback takes the last change back",
                code="rollback.no-own-change",
            )
        return Rollback(store, to=earlier.id)

    def check_still_in_force(self, store: HistoryStore) -> None:
        """Raises ``SettingsError`` unless the settings in force are known to be those that this command applied."""
        if not store.history.recent:
            return
        if self._number is None:
            why = "the daemon did not say which change this command made"
        elif store.change_in_force() != self._number:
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
