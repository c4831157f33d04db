"""One rollback up to the restored files: choosing the settings, checking them, and saying what will change."""

from __future__ import annotations

import dataclasses
import time
from typing import Any

from kvtierd.base.wording import listed
from kvtierd.cli.rollback.leftovers import (
    changed_engines,
    changed_voters,
    is_moved_back,
    refuse_wrong_weights_id,
)
from kvtierd.cli.rollback.restore import file_changes, restore
from kvtierd.cli.rollback.store import HistoryStore
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import DaemonUnreachableError, KvtierError, SettingsError
from kvtierd.rollout.good_settings import GoodSettings, RecentSettings
from kvtierd.rollout.history_file import BY_HAND
from kvtierd.settings import check_settings
from kvtierd.settings.copies import load_copies, present_contents
from kvtierd.settings.difference import difference_lines, differences
from kvtierd.settings.load import InvalidSettingsError

OTHERS = "kvtierctl rollback --list shows the settings that are kept, and --to ID returns to any of them"


class Rollback:
    """Making one changes nothing. It raises ``KvtierError`` if there are no such settings, or they cannot be applied.

    Attributes:
        preview: What applying them costs; empty if the daemon is down.
        leftovers: What it cannot take back.
    """

    def __init__(self, store: HistoryStore, *, to: int | None = None, last_good: bool = False) -> None:
        self._store = store
        self._is_chosen_by_id = to is not None
        self._entry = entry = _choose(store, to, last_good=last_good)
        self.leftovers = changed_engines(store.history, entry)
        try:
            settings = load_copies(store.main_file, entry.files)
            self.preview = (
                store.client.preview_rollback(entry.id) if store.client else pb.ReloadReply(dry_run=True)
            )
        except DaemonUnreachableError:
            raise
        except KvtierError as error:
            raise SettingsError(
                f"the settings {entry.id} of {_date(entry)} can no longer be applied; nothing was changed",
                why=error.one_line(),
                hint="; ".join([*self.leftovers, OTHERS]),
                code="rollback.refused",
            ) from None
        if entry.digest != store.history.in_force:
            refuse_wrong_weights_id(entry, settings)
        self.leftovers += changed_voters(store.history, settings)
        self._files = file_changes(store.main_file, entry.files)
        written, _ = check_settings(store.main_file)
        self._differences = None if written is None else differences(written, settings)

    @property
    def settings_id(self) -> int:
        """The id of the settings that the rollback returns to."""
        return self._entry.id

    @property
    def changes_settings(self) -> bool:
        """False if these settings are both in the files and in force."""
        return bool(self._files) or self._entry.digest != self._store.history.in_force

    @property
    def question(self) -> str:
        """What to ask on a terminal first, or ""."""
        if self.preview.cached_blocks == "lost":
            return "Empty the pool and roll back?"
        if names := self.preview.lost_names:
            return f"Clients use {listed(names)}. Take the last engine away and roll back?"
        in_force = self._store.history.entry_in_force
        if in_force is not None and in_force.digest != self._entry.digest:
            return f"The settings in force proved good on {_date(in_force)}. Roll back?"
        return ""

    def announcement(self, cost: list[str]) -> list[str]:
        """What will change, followed by ``cost``. A difference that the latter names is not repeated."""
        when = "were applied" if isinstance(self._entry, RecentSettings) else "proved good"
        which = f"the settings {self._entry.id}, which {when} on {_date(self._entry)}"
        leftovers = [f"not taken back: {sentence}" for sentence in self.leftovers]
        if not self.changes_settings:
            return [f"this node already has {which}", OTHERS, *cost, *leftovers]
        lines = [f"back to {which}:"]
        lines += [f"  {change.action:<18}{change.path}" for change in self._files]
        if not self._files:
            lines.append("  the files are already restored")
        if self._differences is None:
            lines.append("  the present files are not valid, so their values cannot be compared")
        for line in difference_lines(self._differences or ()):
            if not any(row.endswith(line) for row in cost):
                lines.append(f"  {'in the files':<18}{line}")
        if skipped := self._skipped_settings():
            lines.append(
                f"  this also takes back the change of {_date(skipped)}; to keep it: kvtierctl rollback --to {skipped.id}"
            )
        return lines + cost + leftovers

    def _skipped_settings(self) -> GoodSettings | None:
        """The newest settings that came between the chosen ones and those in force, and whose own change has worked."""
        history = self._store.history
        for settings in reversed(history.milestones):
            if settings.digest == self._entry.digest:
                return None
            if settings.digest != history.in_force and not self._is_chosen_by_id:
                return settings
        return None

    def restore_files(self) -> list[str]:
        """Returns lines that say where the replaced files are."""
        if self.changes_settings or self.leftovers:  # else the last change is still there to be taken back
            self._store.begin_return(self._entry.id)
        self._files = restore(self._store.main_file, self._entry.files)
        return [f"replaced file    kept as {change.kept_as}" for change in self._files if change.kept_as]

    def report(self) -> dict[str, Any]:
        """The fields for --json."""
        return {
            "to": self._entry.id,
            "changed": self.changes_settings,
            "settings_files": [
                {"path": str(change.path), "action": change.action, "kept_as": str(change.kept_as or "")}
                for change in self._files
            ],
            "file_differences": [dataclasses.asdict(difference) for difference in self._differences or ()],
            "not_taken_back": self.leftovers,
        }


def listing(store: HistoryStore) -> tuple[dict[str, Any], list[str]]:
    """The kept settings, newest first, as JSON and as text. Each is compared with the newest."""
    history = store.history
    in_force = history.entry_in_force
    entries = []
    lines = []
    for entry in reversed(history.entries):
        changes = _changes(store, history.entries[-1], entry)
        entries.append({"id": entry.id, "at": entry.at_unix_seconds, "changes": changes})
        lines.append(f"{entry.id:<4}proved good on {_date(entry)}{', in force' if entry is in_force else ''}")
        lines += [f"      {change}" for change in changes]
    if in_force is None:
        lines.append("the settings in force have not proved good")
    return {"in_force": in_force.id if in_force else None, "entries": entries}, lines


def _changes(store: HistoryStore, old: GoodSettings, new: GoodSettings) -> list[str]:
    try:
        found = differences(load_copies(store.main_file, old.files), load_copies(store.main_file, new.files))
    except InvalidSettingsError:
        return ["they cannot be compared, because this version of kvtierd does not accept them"]
    lines = difference_lines(found)
    for unit, loaded in new.engines.items():
        if old.engines.get(unit, loaded) != loaded:
            names = ", ".join([*loaded.paths.values(), *loaded.images.values()])
            lines.append(f"{unit} ran with other weights or another image: {names}")
    return lines


def _choose(store: HistoryStore, to: int | None, *, last_good: bool) -> GoodSettings:
    history = store.history
    if to is not None:
        if entry := history.entry(to):
            return entry
        raise SettingsError(f"no settings with the id {to} are kept", hint=OTHERS, code="rollback.no-such-id")
    why = "settings are kept once every unit has been ready with them, unless their verdict was bad"
    if last_good and history.entries:
        return history.entries[-1]
    if not last_good and (returned_to := history.entry(history.returned_to)):
        return returned_to  # so a second rollback finishes the first, and goes no further
    if not last_good and (milestones := history.milestones):
        newest = milestones[-1]
        entry = history.before_last_change(store.main_file, present_contents(store.main_file))
        if entry is not None and is_moved_back(newest, entry):
            return entry
        # If the last change was to weights or an image, the change of settings before it is not the one to take back.
        if changed_engines(history, newest):
            return newest
        if entry is not None:
            return entry
        why = "the settings in force are the only ones that have proved good on this node"
    raise SettingsError(
        "there are no earlier settings to return to; nothing was changed",
        why=why,
        hint=BY_HAND,
        code="rollback.no-earlier",
    )


def _date(entry: GoodSettings) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(entry.at_unix_seconds))
