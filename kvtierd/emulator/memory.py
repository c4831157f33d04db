"""The directory that holds an emulated pool's memory, and that the emulation's units see as /dev/shm.

Its name is in the host's /dev/shm and follows from the emulation root, so every process finds it without being told.
Where /dev/shm is small, as in a container, that name is a link to a directory on a file system with more room.

Several emulated hosts of one pool each have a root of their own, and in it a link ``memory-of`` that names the memory
they share.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import stat
from pathlib import Path

from kvtierd.base.openat import remove_tree
from kvtierd.errors import EmulatorError

SHM = Path("/dev/shm")  # noqa: S108 - where MemCache looks
MEMORY_OF = "memory-of"
AMPLE_BYTES = 2 * 1024**3
"""A place with this much free space is taken. The pool's size does not decide, since it grows and other hosts join."""

_CLUSTERS = Path("/kvtierd-emulated-clusters")  # only a name: nothing is ever there
_USAGE_MARKER_PREFIX = ".used-by-"


def shm_dir_for(root: Path) -> Path:
    """Returns the path on the host that units launched with this root see as /dev/shm."""
    return _shm_path_for(root / MEMORY_OF if _shares_memory(root) else root)


def _shm_path_for(owner: Path) -> Path:
    """Returns the path in /dev/shm that is named after a hash of ``owner``."""
    return SHM / f"kvtierd-emulation-{_path_digest(owner)}"


def short_link_for(root: Path) -> Path:
    """Returns a short path for a link into ``root``. It lies in ``shm_dir_for(root)``, and is removed with that."""
    return shm_dir_for(root) / f".{_path_digest(root)[:8]}"


def share_memory(root: Path, cluster: str) -> None:
    """Links ``root`` to the memory that this user's hosts of that cluster share, unless it has a link already.

    Creates ``root`` if it is missing, and ignores errors.
    """
    with contextlib.suppress(OSError):  # ``prepare`` reports a root that cannot be used
        root.mkdir(parents=True, exist_ok=True)
        (root / MEMORY_OF).symlink_to(_CLUSTERS / str(os.geteuid()) / cluster)


def make_memory(root: Path, cache_dir: Path) -> None:
    """Creates ``shm_dir_for(root)`` where there is room: in /dev/shm, in ``root`` or in ``cache_dir``.

    Memory that exists stays where it is, because running units have its files open.

    Raises:
        EmulatorError: Another user has taken the name.
        OSError: The directory cannot be made.
    """
    name = shm_dir_for(root)
    if not os.path.lexists(name):
        place = _choose_memory_place(root, cache_dir)
        # Units and hosts start at the same time. Whoever makes the name first decides the place for all.
        with contextlib.suppress(FileExistsError):
            if place == SHM:
                name.mkdir()
            else:
                # Containers with one home directory have the same names; the random part keeps them apart.
                name.symlink_to(place / f"{name.name}-{os.urandom(4).hex()}")
    make_shared_directory(_follow_own_link(name))
    if mark := _usage_marker(root):
        mark.mkdir(exist_ok=True)


def room_outside_shm_bytes(root: Path, cache_dir: Path) -> int | None:
    """Returns how large the pool's files may become, if they are or will be outside /dev/shm; else ``None``."""
    name = shm_dir_for(root)
    place = _follow_own_link(name).parent if os.path.lexists(name) else _choose_memory_place(root, cache_dir)
    if place == SHM:
        return None
    room_bytes = _free_bytes(place)
    for file in name.rglob("*"):
        with contextlib.suppress(OSError):  # a rank has just left
            room_bytes += file.lstat().st_blocks * 512
    return room_bytes


def cleanup(root: Path) -> None:
    """Removes ``shm_dir_for(root)`` with the pool's memory in it. Nothing else; missing is fine.

    Call it when no unit of this root runs any more: a running pool keeps its memory but new units would not
    find it. The memory of a cluster goes with its last host.
    """
    _remove_memory_dir(_shm_path_for(root))  # a host that has joined a cluster still has its own from before
    mark = _usage_marker(root)
    if mark is None:
        return
    with contextlib.suppress(OSError):
        mark.rmdir()
    if not any(mark.parent.glob(f"{_USAGE_MARKER_PREFIX}*")):
        _remove_memory_dir(mark.parent)


def _remove_memory_dir(name: Path) -> None:
    """Removes a directory tree or, for a link that ``make_memory`` has made, both the link and its target."""
    directory = _follow_own_link(name)
    remove_tree(str(directory))  # which leaves a stranger's link or pipe alone
    if directory != name:
        with contextlib.suppress(OSError):
            name.unlink()


def make_shared_directory(directory: Path) -> None:
    """Creates a directory that all users may write, or opens an existing directory of this user to them.

    The path is predictable, so a link, or a directory of neither this user nor root, raises ``EmulatorError``.
    """
    directory.mkdir(parents=True, exist_ok=True)
    status = directory.lstat()
    if not stat.S_ISDIR(status.st_mode) or not _is_owned_by_user_or_root(status):
        raise EmulatorError(
            f"{directory} is not a directory of this user or root (owner uid {status.st_uid})",
            hint="remove it, or choose another emulation root",
            code="emulator.root",
        )
    if status.st_uid == os.geteuid():
        directory.chmod(0o1777)


def _choose_memory_place(root: Path, cache_dir: Path) -> Path:
    """Returns the first of /dev/shm, ``root`` and ``cache_dir`` with ample room, or else the one with most.

    For memory that hosts share, ``cache_dir`` comes before ``root``.

    /tmp is no candidate, because under systemd the daemon has another one than its units.
    """
    # Memory of several hosts should outlive the root of the one that started first.
    places = (SHM, cache_dir, root) if _shares_memory(root) else (SHM, root, cache_dir)
    return max(places, key=lambda place: min(_free_bytes(place), AMPLE_BYTES))


def _free_bytes(directory: Path) -> int:
    """Returns how many bytes this user can write to a directory, which need not exist yet; 0 after an error."""
    try:
        existing = next(path for path in (directory, *directory.absolute().parents) if path.exists())
        status = os.statvfs(existing)
    except OSError:
        return 0
    return status.f_bavail * status.f_frsize if os.access(existing, os.W_OK) else 0


def _follow_own_link(name: Path) -> Path:
    """Returns the target of a link that ``make_memory`` has made, else ``name``. Anybody can put a link into /dev/shm."""
    try:
        # The owner is read first: nobody else can replace a link of ours in a sticky directory.
        trusted = _is_owned_by_user_or_root(name.lstat())
        target = name.readlink()
    except OSError:
        return name
    return target if trusted and target.name.startswith(f"{name.name}-") else name


def _is_owned_by_user_or_root(status: os.stat_result) -> bool:
    return status.st_uid in (0, os.geteuid())


def _shares_memory(root: Path) -> bool:
    """Returns whether ``root`` has a link ``memory-of`` to memory that it shares with other hosts."""
    return (root / MEMORY_OF).is_symlink()


def _usage_marker(root: Path) -> Path | None:
    """Returns the path that marks a cluster's memory as used by ``root``; ``None`` if the memory is no cluster's."""
    if not (root / MEMORY_OF).resolve().is_relative_to(_CLUSTERS):
        return None
    return shm_dir_for(root) / f"{_USAGE_MARKER_PREFIX}{_path_digest(root)}"


def _path_digest(path: Path) -> str:
    """Returns 16 hex digits of the SHA-256 of the resolved path."""
    return hashlib.sha256(os.fsencode(path.resolve())).hexdigest()[:16]
