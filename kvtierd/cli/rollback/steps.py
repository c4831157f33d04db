"""One rollback up to the restored files: choosing the settings, checking them, and saying what will change."""

import dataclasses
import time
from typing import Any

from kvtierd.base.wording import join_names
from kvtierd.cli.rollback.leftovers import (
    describe_changed_engines,
    describe_changed_voters,
    is_moved_back,
    refuse_wrong_weights_id,
)
from kvtierd.cli.rollback.store import SettingsHistoryAccess
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import DaemonUnreachableError, KvtierError, SettingsError
from kvtierd.rollout.good_settings import GoodSettings, RecentSettings
from kvtierd.rollout.settings_history_file import EDIT_BY_HAND_HINT
from kvtierd.settings import check_settings
from kvtierd.settings.copies import (
    load_copies,
    read_settings_files,
)
from kvtierd.settings.difference import SettingDifference, diff_settings, difference_lines
from kvtierd.settings.load import InvalidSettingsError
from kvtierd.settings.restore import plan_file_changes, restore

OTHER_SETTINGS_HINT = (
    "kvtierctl rollback --list shows the settings that are kept, and --to ID returns to any of them"
)


class Rollback:
    """A planned return to earlier settings. Nothing changes before ``restore_files``.

    The constructor raises ``KvtierError`` if there are no such settings, or they cannot be applied.

    Attributes:
        preview: What applying the settings costs; empty if the daemon is down.
        leftovers: Sentences about what the rollback cannot take back.
    """

    def __init__(
        self, store: SettingsHistoryAccess, *, to: int | None = None, last_good: bool = False
    ) -> None:
        self._store = store
        self._is_chosen_by_id = to is not None
        self._entry = entry = _choose_target_settings(store, to, last_good=last_good)
        self.leftovers = describe_changed_engines(store.history, entry)
        try:
            settings = load_copies(store.main_file, entry.files)
            self.preview = (
                store.client.preview_rollback(entry.id) if store.client else pb.ReloadReply(dry_run=True)
            )
        except DaemonUnreachableError:
            raise
        except KvtierError as error:
            raise SettingsError(
                f"the settings {entry.id} of {_format_entry_time(entry)} can no longer be applied; nothing was changed",
                why=error.one_line(),
                hint="; ".join([*self.leftovers, OTHER_SETTINGS_HINT]),
                code="rollback.refused",
            ) from None
        if entry.digest != store.history.in_force:
            refuse_wrong_weights_id(entry, settings)
        self.leftovers += describe_changed_voters(store.history, settings)
        self._files = plan_file_changes(store.main_file, entry.files)
        written, _ = check_settings(store.main_file)
        self._differences = None if written is None else diff_settings(written, settings)

    @property
    def settings_id(self) -> int:
        """The id of the settings that the rollback returns to."""
        return self._entry.id

    @property
    def has_settings_changes(self) -> bool:
        """Whether the chosen settings differ from the files or from the settings in force."""
        return bool(self._files) or self._entry.digest != self._store.history.in_force

    @property
    def confirmation_prompt(self) -> str:
        """The question to ask on a terminal before the rollback; "" if no confirmation is needed."""
        if self.preview.cached_blocks == "lost":
            return "Empty the pool and roll back?"
        if names := self.preview.lost_names:
            return f"Clients use {join_names(names)}. Take the last engine away and roll back?"
        in_force = self._store.history.entry_in_force
        if in_force is not None and in_force.digest != self._entry.digest:
            return f"The settings in force proved good on {_format_entry_time(in_force)}. Roll back?"
        return ""

    def announcement_lines(self, cost: list[str]) -> list[str]:
        """Returns the lines that say what will change, followed by ``cost`` and the leftovers.

        ``cost`` has the preview's changed settings, so these are not repeated.
        """
        when = "were applied" if isinstance(self._entry, RecentSettings) else "proved good"
        which = f"the settings {self._entry.id}, which {when} on {_format_entry_time(self._entry)}"
        leftovers = [f"not taken back: {sentence}" for sentence in self.leftovers]
        if not self.has_settings_changes:
            return [f"this node already has {which}", OTHER_SETTINGS_HINT, *cost, *leftovers]
        lines = [f"back to {which}:"]
        lines += [f"  {change.action:<18}{change.path}" for change in self._files]
        if not self._files:
            lines.append("  the files are already restored")
        if self._differences is None:
            lines.append("  the present files are not valid, so their values cannot be compared")
        in_cost = {SettingDifference(each.key, each.old, each.new) for each in self.preview.changed_settings}
        only_in_files = [each for each in self._differences or () if each not in in_cost]
        lines += [f"  {'in the files':<18}{line}" for line in difference_lines(only_in_files)]
        if skipped := self._skipped_settings():
            lines.append(
                f"  this also takes back the change of {_format_entry_time(skipped)};"
                f" to keep it: kvtierctl rollback --to {skipped.id}"
            )
        return lines + cost + leftovers

    def _skipped_settings(self) -> GoodSettings | None:
        """Returns the newest working settings between the chosen settings and the settings in force.

        Returns ``None`` if there are none, or if the target was chosen by id.
        """
        history = self._store.history
        for settings in reversed(history.rollback_targets):
            if settings.digest == self._entry.digest:
                return None
            if settings.digest != history.in_force and not self._is_chosen_by_id:
                return settings
        return None

    def restore_files(self) -> list[str]:
        """Records the rollback's target, restores the files, and returns lines that name the replaced files' backups.

        The target is not recorded if the settings do not change and there are no leftovers.
        """
        # Without either, the last change is still there to be taken back.
        if self.has_settings_changes or self.leftovers:
            self._store.record_rollback_target(self._entry.id)
        self._files = restore(self._store.main_file, self._entry.files)
        return [f"replaced file    kept as {change.kept_as}" for change in self._files if change.kept_as]

    def json_fields(self) -> dict[str, Any]:
        return {
            "to": self._entry.id,
            "changed": self.has_settings_changes,
            "settings_files": [
                {"path": str(change.path), "action": change.action, "kept_as": str(change.kept_as or "")}
                for change in self._files
            ],
            "file_differences": [dataclasses.asdict(difference) for difference in self._differences or ()],
            "not_taken_back": self.leftovers,
        }


def list_kept_settings(store: SettingsHistoryAccess) -> tuple[dict[str, Any], list[str]]:
    """Returns the settings that proved good, newest first, as JSON and as text.

    Each entry is compared with the newest. Settings that were only applied recently are left out.
    """
    history = store.history
    in_force = history.entry_in_force
    entries = []
    lines = []
    for entry in reversed(history.entries):
        changes = _describe_differences(store, history.entries[-1], entry)
        entries.append({"id": entry.id, "at": entry.at_unix_seconds, "changes": changes})
        lines.append(
            f"{entry.id:<4}proved good on {_format_entry_time(entry)}{', in force' if entry is in_force else ''}"
        )
        lines += [f"      {change}" for change in changes]
    if in_force is None:
        lines.append("the settings in force have not proved good")
    return {"in_force": in_force.id if in_force else None, "entries": entries}, lines


def _describe_differences(store: SettingsHistoryAccess, old: GoodSettings, new: GoodSettings) -> list[str]:
    """Returns a line for each changed setting, and for each engine with other weights or another image.

    If either side is not valid for this version, returns one line that says so.
    """
    try:
        found = diff_settings(
            load_copies(store.main_file, old.files), load_copies(store.main_file, new.files)
        )
    except InvalidSettingsError:
        return ["they cannot be compared, because this version of kvtierd does not accept them"]
    lines = difference_lines(found)
    for unit, loaded in new.engines.items():
        if old.engines.get(unit, loaded) != loaded:
            names = ", ".join([*loaded.paths.values(), *loaded.images.values()])
            lines.append(f"{unit} ran with other weights or another image: {names}")
    return lines


def _choose_target_settings(store: SettingsHistoryAccess, to: int | None, *, last_good: bool) -> GoodSettings:
    """Returns the settings with the id ``to``, the newest good settings, or those before the last change.

    Without ``to`` and ``last_good``, an earlier rollback's target wins, and the newest settings are returned if weights
    or an image have changed since. Raises ``SettingsError`` if no such settings are kept.
    """
    history = store.history
    if to is not None:
        if entry := history.entry(to):
            return entry
        raise SettingsError(
            f"no settings with the id {to} are kept", hint=OTHER_SETTINGS_HINT, code="rollback.no-such-id"
        )
    why = "settings are kept once every unit has been ready with them, unless their verdict was bad"
    if last_good and history.entries:
        return history.entries[-1]
    if not last_good and (returned_to := history.entry(history.returned_to)):
        return returned_to  # so a second rollback finishes the first, and goes no further
    if not last_good and (milestones := history.rollback_targets):
        newest = milestones[-1]
        entry = history.entry_before_last_change(store.main_file, read_settings_files(store.main_file))
        if entry is not None and is_moved_back(newest, entry):
            return entry
        # If the last change was to weights or an image, the change of settings before it is not the one to take back.
        if describe_changed_engines(history, newest):
            return newest
        if entry is not None:
            return entry
        why = "the settings in force are the only ones that have proved good on this node"
    raise SettingsError(
        "there are no earlier settings to return to; nothing was changed",
        why=why,
        hint=EDIT_BY_HAND_HINT,
        code="rollback.no-earlier",
    )


def _format_entry_time(entry: GoodSettings) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(entry.at_unix_seconds))
