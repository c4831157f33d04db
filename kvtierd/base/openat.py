"""Symlink-safe file access in other users' directories, where any entry can become a link at any moment.

Paths are resolved one component at a time through directory descriptors. Root follows a link that a user made, or
could have made, only to a target which that user owns; otherwise users could make root read or change files for them.
Other users follow links as usual.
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

MAX_LINKS = 40  # the kernel's limit
_PATH = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC


def opener(path: str, flags: int) -> int:
    """Opens an existing regular file symlink-safely, for ``open(..., opener=opener)``; never creates a file.

    Raises ``OSError`` for anything else, without opening a pipe or device.

    With ``O_NOFOLLOW`` the file itself must not be a link, whoever made it.
    """
    path_fd = _resolve_path(path, [], follow=not flags & os.O_NOFOLLOW)
    try:
        if not stat.S_ISREG(os.fstat(path_fd).st_mode):
            raise OSError(errno.EINVAL, "it is no regular file", path)
        # Through the descriptor, since the path may have been replaced after the check.
        return os.open(f"/proc/self/fd/{path_fd}", flags & ~os.O_NOFOLLOW)
    finally:
        os.close(path_fd)


def strict_opener(path: str, flags: int) -> int:
    """Opens a regular file as ``opener`` does, but refuses a symlink as the last component."""
    return opener(path, flags | os.O_NOFOLLOW)


def stat_components(path: str) -> list[os.stat_result]:
    """Returns the ``stat`` of each existing component of a path, with the directories that symlinks pass through.

    A user's link in a sticky directory is listed itself, since the directory does not show who can replace it.
    """
    visited: list[os.stat_result] = []
    with contextlib.suppress(OSError):
        os.close(_resolve_path(path, visited))
    return visited


def make_directory(path: str, owner: tuple[int, int] | None = None, mode: int | None = None) -> None:
    """Creates a directory with its parents, and sets the mode and, if run as root, the owner.

    An existing directory keeps its content, but gets that mode and owner too.

    Args:
        path: The directory.
        owner: The user and the group that root gives it to; ``None``: root.
        mode: Its mode; ``None``: as it is.

    Raises:
        HostError: ``host.directory``: it cannot be made, is something else, or a user's link leads to it.
    """
    try:
        with open_directory(path, make=True) as directory:
            status = os.fstat(directory)
            current_owner = (status.st_uid, status.st_gid)
            has_wrong_owner = current_owner != owner if owner else status.st_uid != 0
            if os.geteuid() == 0 and has_wrong_owner:
                os.fchown(directory, *(owner or (0, 0)))
            if mode is not None and mode != stat.S_IMODE(status.st_mode):
                os.fchmod(directory, mode)
    except OSError as error:
        raise HostError(f"{path} cannot be made: {error.strerror}", code="host.directory") from None


def chown_to_user(path: str, owner: tuple[int, int]) -> None:
    """Gives a root-owned directory to a user. Meant for one inside that user's directory; errors are ignored.

    Only if it is world-readable: the user could rename a private directory to this name to gain access to it.
    """
    with contextlib.suppress(OSError), open_directory(path) as directory:
        status = os.fstat(directory)
        if status.st_uid == 0 and status.st_mode & 0o005 == 0o005:
            os.fchown(directory, *owner)


@contextlib.contextmanager
def open_directory(path: str, *, make: bool = False) -> Iterator[int]:
    """Yields a directory's descriptor, for ``dir_fd``. ``make`` creates the directory and missing parents."""
    path_fd = _resolve_path(path, [], make=make)
    try:
        directory = os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=path_fd)
    finally:
        os.close(path_fd)
    try:
        yield directory
    finally:
        os.close(directory)


def entries_below(path: str, dir_fd: int | None = None) -> Iterator[tuple[str, int, os.stat_result]]:
    """Yields the relative path, parent's descriptor and ``lstat`` of each entry below a directory, deepest first.

    Neither ``path`` nor anything below it is followed if it is a link, and what cannot be read is left out. ``os.fwalk``
    and ``shutil.rmtree`` open a name before they know what it is, so a pipe blocks them for ever on some versions of Python.
    """
    with contextlib.suppress(OSError, RecursionError):
        directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=dir_fd)
        try:
            for name in os.listdir(directory):
                with contextlib.suppress(OSError):  # removed meanwhile
                    status = os.lstat(name, dir_fd=directory)
                    if stat.S_ISDIR(status.st_mode):
                        for below, parent, its_status in entries_below(name, directory):
                            yield f"{name}/{below}", parent, its_status
                    yield name, directory, status
        finally:
            os.close(directory)


def remove_tree(path: str, dir_fd: int | None = None) -> None:
    """Removes a directory with its content, as far as possible. Anything else of that name stays."""
    for below, parent, status in entries_below(path, dir_fd):
        remove = os.rmdir if stat.S_ISDIR(status.st_mode) else os.unlink
        with contextlib.suppress(OSError):
            remove(os.path.basename(below), dir_fd=parent)
    with contextlib.suppress(OSError):
        os.rmdir(path, dir_fd=dir_fd)


def _resolve_path(
    path: str, visited: list[os.stat_result], *, follow: bool = True, make: bool = False
) -> int:
    """Resolves a path to an ``O_PATH`` descriptor and appends the ``stat`` of each component to ``visited``.

    ``follow`` applies only to a link in the last component.

    ``make`` creates missing components as directories. As root, raises ``OSError`` if a user's link leads to a target
    of another owner.
    """
    with contextlib.suppress(OSError):
        os.stat(path)  # triggers automounts
    procfs_device = os.stat("/proc").st_dev
    links = 0
    link_owners: set[int] = set()  # users whose links were followed
    pending = path.split("/")[::-1]  # a stack: the next component is the last
    with contextlib.ExitStack() as opened:

        def open_component(part: str, flags: int, directory: int | None) -> tuple[int, os.stat_result]:
            """Returns the descriptor and ``stat`` of one component. The descriptor is closed when the walk ends."""
            descriptor = os.open(part, flags, dir_fd=directory)
            opened.callback(os.close, descriptor)
            return descriptor, os.fstat(descriptor)

        here, status = open_component("/" if path.startswith("/") else ".", _PATH, None)
        while pending:
            part = pending.pop()
            if part in {"", "."}:
                continue
            visited.append(status)
            try:
                entry, entry_status = open_component(part, _PATH, here)
            except FileNotFoundError:
                # Nothing is created behind a user's link: who owns its target is checked only at the end.
                if not make or link_owners:
                    raise
                # Two units that start at once may both have found their homes' parent missing.
                with contextlib.suppress(FileExistsError):
                    os.mkdir(part, 0o755, dir_fd=here)
                entry, entry_status = open_component(part, _PATH, here)
            # ``follow`` applies to the last component only. A link before it is always resolved.
            if stat.S_ISLNK(entry_status.st_mode) and (follow or any(pending)):
                if status.st_dev == procfs_device:  # magic links cannot be resolved by their text
                    here, status = open_component(part, _PATH & ~os.O_NOFOLLOW, here)
                    continue
                links += 1
                if links > MAX_LINKS:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), path)
                if status.st_mode & stat.S_ISVTX and entry_status.st_uid:
                    visited.append(entry_status)
                if os.geteuid() == 0:
                    # The link's owner has made it, and the directory's owner could have put it there.
                    link_owners |= {status.st_uid, entry_status.st_uid} - {0}
                target = os.readlink("", dir_fd=entry)
                pending += target.split("/")[::-1]
                if target.startswith("/"):
                    here, status = open_component("/", _PATH, None)
                continue
            here = entry
            status = entry_status
        visited.append(status)
        if other_owners := link_owners - {status.st_uid}:
            why = f"a link of user {min(other_owners)} leads to what is somebody else's"
            raise OSError(errno.ELOOP, why, path)
        # A copy, since the block closes every descriptor that it has opened. The caller closes the copy.
        return os.dup(here)
