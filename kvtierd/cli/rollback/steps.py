"""One rollback up to the restored files: choosing the settings, checking them, and saying what will change."""

import asyncio
import dataclasses
from typing import Any

from kvtierd.base.wording import join_names
from kvtierd.cli.rollback.listing import format_time
from kvtierd.cli.rollback.store import SettingsHistoryAccess
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import DaemonUnreachableError, KvtierError, SettingsError
from kvtierd.host.view import HostView
from kvtierd.node.history.entries import Entry, EntryOutcome
from kvtierd.rollout.way_back import (
    OTHER_SETTINGS_HINT,
    choose_way_back,
    describe_changed_voters,
    plan_way_back,
)
from kvtierd.rollout.weight_links import switch_links
from kvtierd.settings import check_settings
from kvtierd.settings.copies import (
    load_copies,
)
from kvtierd.settings.difference import SettingDifference, diff_settings, difference_lines
from kvtierd.settings.restore import plan_file_changes, restore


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
        history = store.history
        way = asyncio.run(
            choose_way_back(history, store.main_file, last_good=last_good)
            if to is None
            else plan_way_back(history, to)
        )
        self._entry = entry = way.entry
        self._links = way.links
        self.leftovers = way.leftovers
        try:
            settings = load_copies(store.main_file, entry.files)
            self.preview = (
                store.client.preview_rollback(entry.id) if store.client else pb.ReloadReply(dry_run=True)
            )
        except DaemonUnreachableError:
            raise
        except KvtierError as error:
            raise SettingsError(
                f"the settings {entry.id} can no longer be applied; nothing was changed",
                why=error.one_line(),
                hint="; ".join([*self.leftovers, OTHER_SETTINGS_HINT]),
                code="rollback.refused",
            ) from None
        if entry.digest != history.in_force.digest:
            way.refuse_wrong_weights_id(settings)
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
        return bool(self._files or self._links) or not self._entry.is_same_as(self._store.history.in_force)

    @property
    def confirmation_prompt(self) -> str:
        """The question to ask on a terminal before the rollback; "" if no confirmation is needed."""
        if self.preview.cached_blocks == "lost":
            return "Empty the pool and roll back?"
        if names := self.preview.lost_names:
            return f"Clients use {join_names(names)}. Take the last engine away and roll back?"
        in_force = self._store.history.good_in_force
        if in_force is not None and not in_force.is_same_as(self._entry):
            return (
                f"The settings in force proved good on {format_time(in_force.good_unix_seconds)}. Roll back?"
            )
        return ""

    def announcement_lines(self, cost: list[str]) -> list[str]:
        """Returns the lines that say what will change, followed by ``cost`` and the leftovers.

        ``cost`` has the preview's changed settings, so these are not repeated.
        """
        entry = self._entry
        which = f"the settings {entry.id} of {format_time(entry.at_unix_seconds)}"
        which += ", which proved good" if entry.outcome is EntryOutcome.GOOD else ""
        leftovers = [f"not taken back: {sentence}" for sentence in self.leftovers]
        if not self.has_settings_changes:
            return [f"this node already has {which}", OTHER_SETTINGS_HINT, *cost, *leftovers]
        lines = [f"back to {which}:"]
        lines += [f"  {change.action:<18}{change.path}" for change in self._files]
        lines += [f"  {'switch':<18}{link} to {target}" for link, target in self._links.items()]
        if not self._files and not self._links:
            lines.append("  the files are already restored")
        if self._differences is None:
            lines.append("  the present files are not valid, so their values cannot be compared")
        in_cost = {SettingDifference(each.key, each.old, each.new) for each in self.preview.changed_settings}
        only_in_files = [each for each in self._differences or () if each not in in_cost]
        lines += [f"  {'in the files':<18}{line}" for line in difference_lines(only_in_files)]
        if skipped := self._skipped_settings():
            lines.append(
                f"  this also takes back the change of {format_time(skipped.at_unix_seconds)};"
                f" to keep it: kvtierctl rollback --to {skipped.id}"
            )
        return lines + cost + leftovers

    def _skipped_settings(self) -> Entry | None:
        """Returns the newest working settings between the chosen settings and the settings in force.

        Returns ``None`` if there are none, or if the target was chosen by id.
        """
        history = self._store.history
        for settings in reversed(history.rollback_targets):
            if settings.digest == self._entry.digest:
                return None
            if settings.digest != history.in_force.digest and not self._is_chosen_by_id:
                return settings
        return None

    def restore_files(self) -> list[str]:
        """Records the rollback's target, restores links and files, and returns lines that name the replaced files' backups.

        The target is not recorded if the settings do not change and there are no leftovers.
        """
        # Without either, the last change is still there to be taken back.
        if self.has_settings_changes or self.leftovers:
            self._store.record_rollback_target(self._entry.id)
        # The links first: a start keeps the old target while its weights_id is the old one, but not the reverse.
        asyncio.run(switch_links(HostView(), self._links))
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
            "links": self._links,
            "file_differences": [dataclasses.asdict(difference) for difference in self._differences or ()],
            "not_taken_back": self.leftovers,
        }
