"""One rollback up to the restored files: choosing the settings, checking them, and saying what will change."""

from __future__ import annotations

import contextlib
import dataclasses
import fcntl
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Literal

from kvtierd.base.files import open_atomic, unused_backup_path, write_atomic
from kvtierd.base.openat import open_directory, strict_opener
from kvtierd.base.wording import join_names
from kvtierd.cli.rollback.leftovers import (
    describe_changed_engines,
    describe_changed_voters,
    is_moved_back,
    refuse_wrong_weights_id,
)
from kvtierd.cli.rollback.store import SettingsHistoryAccess
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import DaemonUnreachableError, KvtierError, SettingsError, StateError
from kvtierd.rollout.good_settings import GoodSettings, RecentSettings
from kvtierd.rollout.settings_history_file import EDIT_BY_HAND_HINT
from kvtierd.settings import check_settings
from kvtierd.settings.copies import (
    ACL_ATTRIBUTE,
    FileCopy,
    contents_by_path,
    load_copies,
    read_settings_files,
)
from kvtierd.settings.difference import SettingDifference, diff_settings, difference_lines
from kvtierd.settings.load import InvalidSettingsError

OTHER_SETTINGS_HINT = (
    "kvtierctl rollback --list shows the settings that are kept, and --to ID returns to any of them"
)

LOCK_SECONDS = 30.0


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


# -- Puts copies of settings files back in place. Every file that is replaced or removed stays under another name.


@dataclasses.dataclass(slots=True)
class FileChange:
    """What a rollback does to one file. ``kept_as`` is the new name of what was there, once that is set aside."""

    path: Path
    action: Literal["restore", "remove"]
    kept_as: Path | None = None


def plan_file_changes(main_file: Path, copies: Sequence[FileCopy]) -> list[FileChange]:
    """Returns the changes that ``restore`` would make now."""
    present = read_settings_files(main_file)
    wanted = contents_by_path(main_file, copies)
    changes = [FileChange(path, "restore") for path in wanted if present.get(path) != wanted[path]]
    return changes + [FileChange(path, "remove") for path in present if path not in wanted]


def restore(main_file: Path, copies: Sequence[FileCopy]) -> list[FileChange]:
    """Makes the settings files equal to the copies, and returns what it did. A link is replaced, never written through.

    Removes drop-ins that have no copy. Every replaced or removed file stays under another name.

    Raises:
        SettingsError: ``rollback.not-written``.
    """
    by_path = {copy.path(main_file): copy for copy in copies}
    try:
        with _lock_directory(main_file.parent):
            changes = plan_file_changes(main_file, copies)
            # All that needs space is done within this block. The new files get their names only at its end.
            with contextlib.ExitStack() as staged:
                for change in changes:
                    if change.action == "restore":
                        _stage_replacement(staged, change.path, by_path[change.path])
                for change in changes:
                    change.kept_as = _back_up_file(change.path)
            for change in changes:
                if change.action == "remove":
                    _remove_file_durably(change.path)
    except (OSError, StateError) as error:
        cause = error.__cause__ or error
        raise SettingsError(
            f"the settings in {main_file.parent} cannot be restored; nothing was applied, and no file is lost",
            why=str(cause),
            hint="free space there, or make the files writable, and run the same command again",
            code="rollback.not-written",
        ) from error
    return changes


@contextlib.contextmanager
def _lock_directory(path: Path) -> Iterator[None]:
    """Locks the directory, creating it if needed, against a rollback on another node that shares the files.

    Goes on without the lock after ``LOCK_SECONDS``, or if locking fails.
    """
    deadline = time.monotonic() + LOCK_SECONDS
    with open_directory(str(path), make=True) as directory:
        # Any user can hold this lock, and some file systems have none. Neither may block the way back.
        with contextlib.suppress(OSError):
            while time.monotonic() < deadline:
                try:
                    fcntl.flock(directory, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    time.sleep(0.05)
        yield


def _stage_replacement(staged: contextlib.ExitStack, path: Path, copy: FileCopy) -> None:
    """Writes the copy to a temporary file, which replaces ``path`` when ``staged`` closes."""
    mode = copy.mode
    with contextlib.suppress(OSError):
        mode &= path.stat().st_mode | 0o700  # a file that was made more private since then stays so
    if os.geteuid() == 0:
        owner = (copy.uid, copy.gid)
    elif copy.gid in {os.getegid(), *os.getgroups()}:
        owner = (os.geteuid(), copy.gid)
    else:
        owner = (os.geteuid(), os.getegid())
        mode &= ~0o070  # those rights were for another group
    stream = staged.enter_context(open_atomic(path, mode=mode, owner=owner))
    if copy.acl:
        os.setxattr(stream.fileno(), ACL_ATTRIBUTE, copy.acl)
        os.fchmod(stream.fileno(), 0o600)  # the ACL has opened it before it has its group
    stream.write(copy.content)
    stream.flush()
    os.fsync(stream.fileno())


def _back_up_file(path: Path) -> Path | None:
    """Gives the file a second name, not ending in .toml, and returns that path; ``None`` if there is no file.

    The rights stay, and a link stays a link. Where a hard link is not permitted, writes a copy with mode 0600.
    """
    if not os.path.lexists(path):
        return None
    kept = unused_backup_path(path, "replaced", time.time())
    with open_directory(str(path.parent)) as directory:
        try:
            os.link(path.name, kept.name, src_dir_fd=directory, dst_dir_fd=directory, follow_symlinks=False)
        except PermissionError:  # the file is another user's, or the file system has no hard links
            with open(path, "rb", opener=strict_opener) as stream:
                write_atomic(kept, stream.read(), mode=0o600)
        os.fsync(directory)
    return kept


def _remove_file_durably(path: Path) -> None:
    with open_directory(str(path.parent)) as directory:
        os.unlink(path.name, dir_fd=directory)
        os.fsync(directory)
