"""Puts copies of settings files in place. A file that is replaced or removed stays under another name."""

import contextlib
import dataclasses
import fcntl
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Literal

from kvtierd.base.files import open_atomic, unused_backup_path, write_atomic
from kvtierd.base.openat import open_directory, strict_opener
from kvtierd.errors import SettingsError, StateError
from kvtierd.settings.copies import ACL_ATTRIBUTE, FileCopy, contents_by_path, read_settings_files

LOCK_SECONDS = 30.0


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


def replace_file(path: Path, copy: FileCopy, *, keeps_backup: bool) -> Path | None:
    """Replaces one file, and returns the other name under which the old one stays, if any.

    Raises:
        SettingsError: ``settings.not-written``.
    """
    try:
        with contextlib.ExitStack() as staged:
            _stage_replacement(staged, path, copy)
            return _back_up_file(path) if keeps_backup else None
    except (OSError, StateError) as error:
        raise SettingsError(
            f"{path} cannot be replaced",
            why=str(error.__cause__ or error),
            hint="free space there, or make the file writable",
            code="settings.not-written",
        ) from error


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
