"""Opening and making what lies in other users' directories, where a link may take the place of anything at any moment.

The way is walked by directory descriptors. Where root meets a link that a user has made, or can make, it follows it only
to what belongs to that user: anything else would have root read or change for users what they may not. Everybody but
root follows links as usual.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat

from kvtierd.errors import HostError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

MAX_LINKS = 40  # as the kernel has it
_PATH = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC


def opener(path: str, flags: int) -> int:
    """For ``open(..., opener=opener)``: regular files only, so that no pipe and no device is ever opened.

    With ``O_NOFOLLOW`` the file itself must not be a link, whoever made it.
    """
    found = _walk(path, [], follow=not flags & os.O_NOFOLLOW)
    try:
        if not stat.S_ISREG(os.fstat(found).st_mode):
            raise OSError(errno.EINVAL, "it is no regular file", path)
        return os.open(f"/proc/self/fd/{found}", flags & ~os.O_NOFOLLOW)
    finally:
        os.close(found)


def strict_opener(path: str, flags: int) -> int:
    """As ``opener``, for what must not be a link."""
    return opener(path, flags | os.O_NOFOLLOW)


def way_to(path: str) -> list[os.stat_result]:
    """Every directory on the way, those that links lead through too, and what is there; as far as it is there."""
    way: list[os.stat_result] = []
    with contextlib.suppress(OSError):
        os.close(_walk(path, way))
    return way


def make_directory(path: str, owner: tuple[int, int] | None = None, mode: int | None = None) -> None:
    """Makes a directory, and those above it that are missing. One that is there keeps its content.

    Args:
        path: Where.
        owner: The user and the group that root gives it to; ``None``: root.
        mode: Its mode; ``None``: as it is.

    Raises:
        HostError: ``host.directory``: it cannot be made, is something else, or a user's link leads to it.
    """
    try:
        with open_directory(path, make=True) as directory:
            status = os.fstat(directory)
            if os.geteuid() == 0 and (status.st_uid, status.st_gid) != owner and (owner or status.st_uid):
                os.fchown(directory, *(owner or (0, 0)))
            if mode is not None and mode != stat.S_IMODE(status.st_mode):
                os.fchmod(directory, mode)
    except OSError as error:
        raise HostError(f"{path} cannot be made: {error.strerror}", code="host.directory") from None


def hand_over(path: str, owner: tuple[int, int]) -> None:
    """Gives a directory that root has made in a user's own to that user, if it is there.

    Only one that everybody may look into: the user can give its name to another one there, and nothing that is closed
    may be opened by that.
    """
    with contextlib.suppress(OSError), open_directory(path) as directory:
        status = os.fstat(directory)
        if status.st_uid == 0 and status.st_mode & 0o005 == 0o005:
            os.fchown(directory, *owner)


@contextlib.contextmanager
def open_directory(path: str, *, make: bool = False) -> Iterator[int]:
    """A descriptor of a directory, for ``dir_fd``; with ``make`` it and those above it are made where they are missing."""
    found = _walk(path, [], make=make)
    try:
        directory = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=found)
    finally:
        os.close(found)
    try:
        yield directory
    finally:
        os.close(directory)


def _walk(path: str, way: list[os.stat_result], *, follow: bool = True, make: bool = False) -> int:
    """An ``O_PATH`` descriptor of what is there; ``way`` gets what was passed."""
    with contextlib.suppress(OSError):
        os.stat(path)  # what is mounted at its first use is mounted now
    procfs, links = os.stat("/proc").st_dev, 0
    leaders: set[int] = set()  # users whose links were followed
    pending = path.split("/")[::-1]
    with contextlib.ExitStack() as opened:

        def enter(part: str, flags: int, directory: int | None) -> tuple[int, os.stat_result]:
            descriptor = os.open(part, flags, dir_fd=directory)
            opened.callback(os.close, descriptor)
            return descriptor, os.fstat(descriptor)

        here, status = enter("/" if path.startswith("/") else ".", _PATH, None)
        while pending:
            part = pending.pop()
            if part in {"", "."}:
                continue
            way.append(status)
            try:
                found, kind = enter(part, _PATH, here)
            except FileNotFoundError:
                if not make or leaders:
                    raise
                os.mkdir(part, 0o755, dir_fd=here)
                found, kind = enter(part, _PATH, here)
            if stat.S_ISLNK(kind.st_mode) and (follow or any(pending)):
                if status.st_dev == procfs:  # the kernel's own; their text says nothing
                    here, status = enter(part, _PATH & ~os.O_NOFOLLOW, here)
                    continue
                links += 1
                if links > MAX_LINKS:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
                if os.geteuid() == 0:
                    leaders |= {status.st_uid, kind.st_uid} - {0}
                target = os.readlink("", dir_fd=found)
                pending += target.split("/")[::-1]
                if target.startswith("/"):
                    here, status = enter("/", _PATH, None)
                continue
            here, status = found, kind
        way.append(status)
        if strangers := leaders - {status.st_uid}:
            why = f"a link of user {min(strangers)} leads to what is somebody else's"
            raise OSError(errno.ELOOP, why, path)
        return os.dup(here)
