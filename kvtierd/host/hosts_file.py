"""Maintains one marked line in a hosts file that maps a name to an address. All other bytes are preserved.

The C library rereads the file for every lookup, so a client that reconnects finds the new address. A container has
a file of its own, mounted from the host: that is written in place, since a file renamed over it would not be seen inside.
"""

import contextlib
import errno
import os
import re
import stat
from pathlib import Path
from typing import Final

from kvtierd.base.files import write_atomic
from kvtierd.errors import HostError, StateError
from kvtierd.mmc_conf.urls import is_ip_address

HOSTS_FILE: Final = Path("/etc/hosts")
# Lines written earlier are recognised by this text. If it changes, they are refused as somebody else's.
MARK: Final = b"# kvtierd writes this line: the master's MetaService"
MAX_BYTES: Final = 4 * 1024 * 1024
_NAME = re.compile(r"[a-z0-9-]{1,63}(\.[a-z0-9-]{1,63})*", re.ASCII)
# Errors that rule out an atomic rename: the file is a mount point, or its directory is not writable.
_NO_RENAME = frozenset({errno.EBUSY, errno.EROFS, errno.EACCES, errno.EPERM, errno.EXDEV})


def with_alias(data: bytes, name: str, address: str | None) -> bytes:
    """Returns the content with kvtierd's line mapping ``name`` to ``address``, or without that line for ``None``.

    Our first line keeps its place; duplicates of it are removed.

    Raises:
        HostError: ``hosts.foreign-line``: somebody else's line has the name; ``hosts.name``: invalid name or address.
    """
    if not _NAME.fullmatch(name) or (address is not None and not is_ip_address(address)):
        raise HostError(f"{name!r} at {address!r} cannot be a line of a hosts file", code="hosts.name")
    other_lines: list[bytes] = []
    place: int | None = None
    for line in _split_lines(data):
        if not _has_name(line, name):
            other_lines.append(line)
        elif MARK not in line:
            raise HostError(
                f"a line of the hosts file that is not kvtierd's has the name {name}",
                why=f"it says: {line.decode(errors='replace').strip()[:200]}",
                hint="take the name out of that line, or write [meta] host_alias = false",
                code="hosts.foreign-line",
            )
        elif place is None:
            place = len(other_lines)
    if address is None:
        return b"".join(other_lines)
    our_line = f"{address}\t{name}\t".encode() + MARK + b"\n"
    if place is None:
        place = len(other_lines)
    if place == len(other_lines) and other_lines and not other_lines[-1].endswith(b"\n"):
        other_lines[-1] += b"\n"
    return b"".join((*other_lines[:place], our_line, *other_lines[place:]))


def _split_lines(data: bytes) -> list[bytes]:
    """Splits at line feeds only, as the C library does, and keeps them."""
    pieces = data.split(b"\n")
    return [p + b"\n" for p in pieces[:-1]] + ([pieces[-1]] if pieces[-1] else [])


def _has_name(line: bytes, name: str) -> bool:
    """Returns whether the lower-case ``name`` is one of the line's host names, in any case and outside a comment."""
    words = line.partition(b"#")[0].lower().split()
    return name.encode() in words[1:]


def point_alias(name: str, address: str | None, *, path: Path = HOSTS_FILE, in_place: bool = False) -> bool:
    """Maps ``name`` to ``address`` in the file (``None``: removes our line). Returns whether the file changed.

    Args:
        name: The host name, in lower case.
        address: An IP address.
        path: The file; a link is followed.
        in_place: Keep the inode, because the file is bind-mounted elsewhere.

    Raises:
        HostError: as in :func:`with_alias`; ``hosts.unreadable``; ``hosts.read-only``: it cannot be written, and is as
            it was.
    """
    path = Path(os.path.realpath(path))
    before = _read_hosts_file(path)
    after = with_alias(before, name, address)
    if after == before:
        return False
    try:
        if in_place:
            _write_in_place(path, before, after)
        else:
            _replace_file(path, before, after)
    except OSError as error:
        raise _read_only_error(path, error) from error
    return True


def check_writable(path: Path = HOSTS_FILE) -> None:
    """Raises ``HostError`` (``hosts.read-only``, ``hosts.unreadable``) when our line could not be written there."""
    path = Path(os.path.realpath(path))
    try:
        os.close(os.open(path, os.O_RDWR | os.O_CLOEXEC))
    except FileNotFoundError as error:
        raise _unreadable_error(path, error) from error
    except OSError as error:
        raise _read_only_error(path, error) from error


def _read_hosts_file(path: Path) -> bytes:
    """Returns the content. Raises ``HostError`` if the file is missing, unreadable, irregular or above ``MAX_BYTES``."""
    try:
        with path.open("rb") as stream:
            if not stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
                raise OSError(errno.EINVAL, "it is not a file")
            data = stream.read(MAX_BYTES + 1)
    except OSError as error:
        raise _unreadable_error(path, error) from error
    if len(data) > MAX_BYTES:
        raise _unreadable_error(path, OSError(errno.EFBIG, f"it has more than {MAX_BYTES} bytes"))
    return data


def _replace_file(path: Path, before: bytes, after: bytes) -> None:
    """Replaces the file atomically, keeping mode, owner and attributes; falls back to writing in place."""
    status = path.stat()
    try:
        write_atomic(
            path,
            after,
            mode=stat.S_IMODE(status.st_mode),
            owner=(status.st_uid, status.st_gid),
            attributes=_read_extended_attributes(path),
        )
    except StateError as error:
        # write_atomic wraps the OSError. It is unwrapped here, so that point_alias reports it as hosts.read-only.
        if not isinstance(error.__cause__, OSError):
            raise
        if error.__cause__.errno not in _NO_RENAME:
            raise error.__cause__ from None
        _write_in_place(path, before, after)


def _read_extended_attributes(path: Path) -> dict[str, bytes]:
    """Returns the file's readable extended attributes, which include the SELinux label."""
    attributes = {}
    for name in os.listxattr(path):
        with contextlib.suppress(OSError):
            attributes[name] = os.getxattr(path, name)
    return attributes


def _write_in_place(path: Path, before: bytes, after: bytes) -> None:
    """Writes from the first differing byte on. On ``OSError`` (a full disk), restores the old content and re-raises."""
    shorter = min(len(before), len(after))
    start = next((i for i in range(shorter) if before[i] != after[i]), shorter)
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
    try:
        try:
            _write_from(descriptor, after, start)
        except OSError:
            with contextlib.suppress(OSError):
                _write_from(descriptor, before, start)
            raise
    finally:
        os.close(descriptor)


def _write_from(descriptor: int, data: bytes, start: int) -> None:
    """Writes ``data[start:]`` at offset ``start``, truncates the file to the length of ``data``, and syncs it."""
    position = start
    while position < len(data):
        position += os.pwrite(descriptor, data[position:], position)
    os.ftruncate(descriptor, len(data))
    os.fsync(descriptor)


def _unreadable_error(path: Path, error: OSError) -> HostError:
    return HostError(f"{path} cannot be read: {error.strerror or error}", code="hosts.unreadable")


def _read_only_error(path: Path, error: OSError) -> HostError:
    return HostError(
        f"{path} cannot be written: {error.strerror or error}",
        why="it holds the master's alias; kvtierd.service sees /etc read-only unless told otherwise",
        hint=f"systemctl edit kvtierd: [Service] ReadWritePaths={path}; or write [meta] host_alias = false",
        code="hosts.read-only",
    )
