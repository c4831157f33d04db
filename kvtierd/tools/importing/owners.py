"""Tells whose input a file is, and reads it and the files that it names with no more than that user's rights. Blocking."""

import asyncio
import os
import stat
from collections.abc import Sequence
from pathlib import Path

from kvtierd.base.accounts import Account, find_account, find_non_root_writer
from kvtierd.base.openat import opener, stat_components
from kvtierd.base.text_files import TextFileError, read_text, unreadable_error
from kvtierd.errors import HostError, KvtierError
from kvtierd.host.mounted_paths import MAX_TEXT_BYTES, inspect_path

COPY_HINT = "read it, and if you trust it, copy it into your own home directory and import the copy"


def rights_error(why: str, hint: str = COPY_HINT) -> KvtierError:
    """Returns the ``import.rights`` error, for input that cannot be kept within its owner's rights."""
    return KvtierError(
        "nothing is imported, since that could give a user more rights",
        why=why,
        hint=hint,
        code="import.rights",
    )


def find_other_owner(file: Path) -> Account | None:
    """Returns the user who controls the file's content; ``None`` if that is root or the caller.

    The owner of a directory above it counts too, who could exchange the file between our reading and this look at it.

    Raises:
        KvtierError: ``import.rights``: no single account decides.
    """
    path = str(file.absolute())
    components = stat_components(path)
    uids = [status.st_uid for status in components if status.st_uid not in {0, os.geteuid()}]
    if uids:
        try:
            return find_account(str(uids[-1]))
        except HostError:
            raise rights_error(f"user {uids[-1]} can change {file}, and has no account here") from None
    _check_still_exists(file, components)
    if os.geteuid() == 0 and (who := find_non_root_writer(path)) and not _is_in_root_only_directory(file):
        raise rights_error(f"{who} can change {file}, or a directory above it")
    return None


def _check_still_exists(file: Path, components: Sequence[os.stat_result]) -> None:
    """Raises ``KvtierError`` (``import.rights``) if the stats of the path's components do not end in a file."""
    if not components or stat.S_ISDIR(components[-1].st_mode):
        raise rights_error(f"{file} was removed while it was read, so its owner is not known")


def _is_in_root_only_directory(file: Path) -> bool:
    """Returns whether the file is below a directory that only root can enter or replace.

    The file's own mode then does not matter. A path through a link never counts.
    """
    if file.resolve() != file.absolute():
        return False
    return any(
        not directory.stat().st_mode & (stat.S_IXGRP | stat.S_IXOTH)
        and not find_non_root_writer(str(directory))
        for directory in file.absolute().parents
    )


def is_world_readable(file: str | Path) -> bool:
    """Returns whether this is a regular file that every user of this host can reach and read."""
    components = stat_components(str(Path(file).absolute()))
    if not components:
        return False
    *directories, last = components
    can_be_reached = all(directory.st_mode & stat.S_IXOTH for directory in directories)
    return can_be_reached and stat.S_ISREG(last.st_mode) and bool(last.st_mode & stat.S_IROTH)


def read_given_file(file: Path, *, max_bytes: int) -> str:
    """Returns the text of a file or pipe that the operator has named.

    A user who can change the path gets the engine and its secrets, so root accepts only what that user can read too.

    Raises:
        KvtierError: ``import.rights``, or the file cannot be read as text.
    """
    try:
        with file.open("rb") as stream:
            content = stream.read(max_bytes + 1)
            owner_uid = os.fstat(stream.fileno()).st_uid
    except OSError as error:
        raise unreadable_error(file, error) from None
    if os.geteuid() == 0:
        components = stat_components(str(file.absolute()))
        _check_still_exists(file, components)
        for uid in sorted({status.st_uid for status in components} - {0, owner_uid}):
            _check_user_can_read(uid, file, content)
    return read_text(file, max_bytes=max_bytes, content=content)


def _check_user_can_read(uid: int, file: Path, content: bytes) -> None:
    """Raises ``KvtierError`` (``import.rights``) unless reading the file as this user gives ``content``.

    Compares contents and not modes, since the user may have exchanged the file after root has read it. A uid without an
    account passes.
    """
    try:
        account = find_account(str(uid))
    except HostError:
        return  # ``find_other_owner`` gives nothing to a user without an account
    answer = asyncio.run(inspect_path(str(file.absolute()), with_text=True, ids=account.ids))
    if answer.text != content[:MAX_TEXT_BYTES].decode(errors="replace"):
        raise rights_error(f"user {account.name} can replace {file}, but may not read what it holds")


def read_as_account(account: Account | None, path: str | Path) -> str | None:
    """Returns a file's text, read with the account's rights or else the caller's.

    Returns ``None`` for an unreadable, binary or oversized file. With an account, a caller who is not root gets only
    world-readable files.
    """
    absolute = str(Path(path).absolute())
    if account is not None and os.geteuid() == 0:
        return _read_in_child(absolute, account.ids)
    try:
        if account is not None and not is_world_readable(absolute):  # only root can take on another's rights
            return None
        with open(absolute, "rb", opener=opener) as stream:
            return _decode_text(absolute, stream.read(MAX_TEXT_BYTES))
    except OSError, ValueError:
        return None


def read_as_process(pid: int, ids: Sequence[int], path: str) -> str | None:
    """Returns a file's text as the process sees it; ``None`` if it is unreadable, binary or oversized.

    Root reads with ``ids`` (uid, gid, groups); other callers read with their own rights.
    """
    return _read_in_child(path, ids if os.geteuid() == 0 else (), f"/proc/{pid}/root")


def _read_in_child(path: str, ids: Sequence[int], root: str = "") -> str | None:
    """Returns a file's text, read by a child process with these ids; ``None`` if it is unreadable or no UTF-8."""
    try:
        answer = asyncio.run(inspect_path(path, with_text=True, ids=ids, root=root))
    except HostError:
        return None
    has_undecodable_bytes = "\N{REPLACEMENT CHARACTER}" in answer.text
    if answer.error_number or not answer.is_file or has_undecodable_bytes:
        return None
    return _decode_text(path, answer.text.encode())


def _decode_text(path: str, content: bytes) -> str | None:
    """Returns the content as text; ``None`` if it is not text or may have been cut off."""
    try:
        # Content of the full length may have been cut off.
        return read_text(Path(path), max_bytes=MAX_TEXT_BYTES - 1, content=content) if content else ""
    except TextFileError:
        return None
