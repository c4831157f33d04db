"""Atomic file writes (temporary file, fsync, rename, fsync of the directory) and file locks.

Keep the imports light: the shim of each unit loads this module.
"""

import contextlib
import errno
import fcntl
import os
import stat
import time

from kvtierd.base.openat import open_directory, strict_opener
from kvtierd.errors import StateError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path
    from typing import BinaryIO

LOCK_NAME = "kvtierd.lock"
PRIVATE_MODE = 0o600
"""For a file that may hold users' prompts. No other mode is safe for every input: a pipe has none, and a file may be
private through its group or its directory."""


def mode_for_output(path: Path | str) -> int:
    """Returns the mode for a verb's output without private content: what the umask and an existing file allow."""
    umask = os.umask(0o077)  # it can be read only by setting it; this value is safe for other threads
    os.umask(umask)
    mode = 0o666 & ~umask
    with contextlib.suppress(OSError):
        mode &= os.stat(path).st_mode
    return mode


def write_atomic(
    path: Path | str,
    data: bytes,
    *,
    mode: int = 0o644,
    owner: tuple[int, int] | None = None,
    attributes: Mapping[str, bytes] | None = None,
) -> None:
    """Atomically replaces ``path`` by a real file with this content; see ``open_atomic``.

    ``owner`` is the file's uid and gid. ``attributes`` are extended attributes, set as far as the
    file system and our rights allow them.

    Raises:
        StateError: no space, no permission; the old content is then untouched. Its cause is the ``OSError``.
    """
    with open_atomic(path, mode=mode, owner=owner) as stream:
        stream.write(data)
        for name, value in (attributes or {}).items():
            with contextlib.suppress(OSError):
                os.setxattr(stream.fileno(), name, value)


@contextlib.contextmanager
def open_atomic(
    path: Path | str, *, mode: int = 0o644, owner: tuple[int, int] | None = None
) -> Iterator[BinaryIO]:
    """Yields a stream whose content atomically replaces ``path`` at the end of the block.

    A reader sees the old or the new file, never a part. Missing directories are created.

    A symbolic link at ``path`` is replaced by the file, not followed: MemCache refuses links. Nobody else can read it
    before it has its mode. After an exception in the block the old file is untouched and nothing is left behind.

    Raises:
        StateError: for an ``OSError`` here or in the block, which is its cause.
    """
    try:
        where, name = os.path.split(path)
        with open_directory(where or ".", make=True) as directory:
            temporary = f".{name}.{os.urandom(6).hex()}"
            flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
            descriptor = os.open(temporary, flags, 0o600, dir_fd=directory)
            try:
                with open(descriptor, "wb") as stream:
                    yield stream
                    stream.flush()
                    if owner is not None:
                        os.fchown(stream.fileno(), *owner)
                    # After the chown, which clears the set-user-ID and set-group-ID bits.
                    os.fchmod(stream.fileno(), mode)
                    os.fsync(stream.fileno())
                os.replace(temporary, name, src_dir_fd=directory, dst_dir_fd=directory)
            except BaseException:
                with contextlib.suppress(OSError):
                    os.unlink(temporary, dir_fd=directory)
                raise
            os.fsync(directory)
    except OSError as error:
        raise _to_state_error(path, error) from error


def write_even_if_full(
    path: Path | str, data: bytes, *, mode: int, owner: tuple[int, int] | None = None
) -> None:
    """Writes the file atomically, or, on a full file system, overwrites it in place to reuse its blocks.

    A reader may see a mix of both contents for a moment then. Raises ``StateError``.
    """
    try:
        write_atomic(path, data, mode=mode, owner=owner)
    except StateError as full:
        if full.stable_code != "state.full":
            raise
        try:
            with open(path, "r+b", opener=strict_opener) as stream:
                os.posix_fallocate(stream.fileno(), 0, len(data))  # first, so that a failure changes nothing
                stream.write(data)
                stream.truncate()
        except OSError:
            raise full from None


def is_file_up_to_date(
    path: Path | str, data: bytes, *, mode: int, owner: tuple[int, int] | None = None
) -> bool:
    """Returns whether ``path`` is a real file with this content, mode and owner (``None``: any)."""
    try:
        with open(path, "rb", opener=strict_opener) as stream:
            status = os.fstat(stream.fileno())
            return (
                stat.S_IMODE(status.st_mode) == mode
                and owner in {None, (status.st_uid, status.st_gid)}
                and status.st_size == len(data)
                and stream.read() == data
            )
    except OSError:
        return False


def unused_backup_path(path: Path, mark: str, unix_seconds: float) -> Path:
    """Returns an unused path ``NAME.MARK-DATE[-N]`` next to ``path``, under which to preserve a damaged file."""
    stamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(unix_seconds))
    first = target = path.with_name(f"{path.name}.{mark}-{stamp}")
    number = 1
    while target.exists():
        number += 1
        target = first.with_name(f"{first.name}-{number}")
    return target


def _to_state_error(path: Path | str, error: OSError) -> StateError:
    if error.errno in {errno.ENOSPC, errno.EDQUOT}:
        return StateError(
            f"no space to write {path}",
            why=error.strerror or "",
            hint="free space on that file system; the file is unchanged",
            code="state.full",
        )
    if error.errno in {errno.EROFS, errno.EACCES, errno.EPERM}:
        return StateError(
            f"{path} cannot be written",
            why=error.strerror or "",
            hint="check owner and mode of the directory, or choose others under [paths]",
            code="state.not-writable",
        )
    return StateError(f"{path} cannot be written", why=str(error), code="state.io")


def try_lock(path: Path | str) -> int:
    """Locks this file (flock) without waiting, and returns the descriptor, or -1 if the lock is taken.

    A missing file is created.

    The file can be removed together with its directory while we wait for it; a lock on a file that is no longer there would
    protect nothing, hence the comparison. The caller releases the lock by closing the descriptor. Raises ``OSError``.
    """
    while True:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if os.fstat(descriptor).st_ino == os.stat(path).st_ino:
                return descriptor
        except FileNotFoundError:
            pass
        except BlockingIOError:
            os.close(descriptor)
            return -1
        except OSError:
            os.close(descriptor)
            raise
        os.close(descriptor)


class DirectoryLock:
    """An exclusive lock on a directory: two daemons must not work on one state.

    The lock is the kernel's (flock), so it ends with the process, however it ends.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / LOCK_NAME
        self._descriptor: int | None = None

    def acquire(self) -> None:
        """Takes the lock without waiting, and writes this process's id into the lock file.

        Raises:
            StateError: ``state.locked`` with the owner's process id, or why the directory cannot be used.
        """
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise _to_state_error(self._path, error) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            owner = os.read(descriptor, 64).decode(errors="replace").strip()
            os.close(descriptor)
            raise StateError(
                f"another kvtierd already works on {self._path.parent}"
                + (f" (pid {owner})" if owner else ""),
                hint="stop it first, or give this one directories of its own under [paths]",
                code="state.locked",
            ) from None
        self._descriptor = descriptor
        # The pid is only for the message; a full disk must not keep the lock from being taken.
        with contextlib.suppress(OSError):
            os.fchmod(descriptor, 0o600)  # of a file that exists too: any reader can take the lock
            os.ftruncate(descriptor, 0)
            os.write(descriptor, str(os.getpid()).encode())

    def release(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
