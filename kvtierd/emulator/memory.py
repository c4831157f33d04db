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
_USED_BY = ".used-by-"


def shm_dir_for(root: Path) -> Path:
    """The path on the host that units launched with this root see as /dev/shm."""
    return _name_for(root / MEMORY_OF if _shares_memory(root) else root)


def _name_for(owner: Path) -> Path:
    return SHM / f"kvtierd-emulation-{_digest(owner)}"


def short_link_for(root: Path) -> Path:
    """A path for a link into ``root`` that is short however deep ``root`` lies, and goes when the memory goes."""
    return shm_dir_for(root) / f".{_digest(root)[:8]}"


def share_memory(root: Path, cluster: str) -> None:
    """Gives ``root`` the memory that this user's hosts of that cluster share, unless it has a link already."""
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
        place = _roomy_place(root, cache_dir)
        # Units and hosts start at the same time. Whoever makes the name first decides the place for all.
        with contextlib.suppress(FileExistsError):
            if place == SHM:
                name.mkdir()
            else:
                # Containers with one home directory have the same names; the random part keeps them apart.
                name.symlink_to(place / f"{name.name}-{os.urandom(4).hex()}")
    make_shared_directory(_follow_own_link(name))
    if mark := _user_mark(root):
        mark.mkdir(exist_ok=True)


def room_outside_shm_bytes(root: Path, cache_dir: Path) -> int | None:
    """How large the pool's files may become, if they are or will be outside /dev/shm; else ``None``."""
    name = shm_dir_for(root)
    place = _follow_own_link(name).parent if os.path.lexists(name) else _roomy_place(root, cache_dir)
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
    _remove(_name_for(root))  # a host that has joined a cluster still has its own from before
    mark = _user_mark(root)
    if mark is None:
        return
    with contextlib.suppress(OSError):
        mark.rmdir()
    if not any(mark.parent.glob(f"{_USED_BY}*")):
        _remove(mark.parent)


def _remove(name: Path) -> None:
    directory = _follow_own_link(name)
    remove_tree(str(directory))  # which leaves a stranger's link or pipe alone
    if directory != name:
        with contextlib.suppress(OSError):
            name.unlink()


def make_shared_directory(directory: Path) -> None:
    """Creates a directory that all users may write. Its path is predictable, so another user's is refused."""
    directory.mkdir(parents=True, exist_ok=True)
    status = directory.lstat()
    if not stat.S_ISDIR(status.st_mode) or not _is_trusted(status):
        raise EmulatorError(
            f"{directory} is not a directory of this user or root (owner uid {status.st_uid})",
            hint="remove it, or choose another emulation root",
            code="emulator.root",
        )
    if status.st_uid == os.geteuid():
        directory.chmod(0o1777)


def _roomy_place(root: Path, cache_dir: Path) -> Path:
    """The first place with ample room, or else the one with most.

    /tmp is no candidate, because under systemd the daemon has another one than its units.
    """
    # Memory of several hosts should outlive the root of the one that started first.
    places = (SHM, cache_dir, root) if _shares_memory(root) else (SHM, root, cache_dir)
    return max(places, key=lambda place: min(_free_bytes(place), AMPLE_BYTES))


def _free_bytes(directory: Path) -> int:
    """How much this user can write to a directory, which need not exist yet."""
    try:
        existing = next(path for path in (directory, *directory.absolute().parents) if path.exists())
        status = os.statvfs(existing)
    except OSError:
        return 0
    return status.f_bavail * status.f_frsize if os.access(existing, os.W_OK) else 0


def _follow_own_link(name: Path) -> Path:
    """The target of a link that ``make_memory`` has made; else ``name``. Anybody can put a link into /dev/shm."""
    try:
        # The owner is read first: nobody else can replace a link of ours in a sticky directory.
        trusted = _is_trusted(name.lstat())
        target = name.readlink()
    except OSError:
        return name
    return target if trusted and target.name.startswith(f"{name.name}-") else name


def _is_trusted(status: os.stat_result) -> bool:
    return status.st_uid in (0, os.geteuid())


def _shares_memory(root: Path) -> bool:
    return (root / MEMORY_OF).is_symlink()


def _user_mark(root: Path) -> Path | None:
    """The entry in a cluster's memory that says that ``root`` uses it; ``None`` if its memory is not a cluster's."""
    if not (root / MEMORY_OF).resolve().is_relative_to(_CLUSTERS):
        return None
    return shm_dir_for(root) / f"{_USED_BY}{_digest(root)}"


def _digest(path: Path) -> str:
    return hashlib.sha256(os.fsencode(path.resolve())).hexdigest()[:16]
