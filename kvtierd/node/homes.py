"""Makes the homes of units and keeps their logs and compile caches within a size.

Only the directories that are named here are ever touched, so no weights are deleted. No link is followed.
"""

import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from kvtierd.base.accounts import file_owner
from kvtierd.base.openat import entries_below, make_directory, open_directory, remove_tree
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import HostError
from kvtierd.plan.docker import container_of
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.runner.homes import HOME_KINDS, homes_directory
from kvtierd.quantities import GIB

MAX_LOG_BYTES = GIB
MAX_CACHE_BYTES = 20 * GIB
LOGS = ("ascend/log", "extra-info")  # CANN's logs, and its dumps of failed operators
CACHES = (
    ".cache/sglang",
    ".cache/torch_extensions",
    ".cache/vllm/torch_compile_cache",
    ".torchair_cache",
    ".triton",
    "atc_data",
    "kernel_meta",
)


def prepare_home(state_dir: str, unit: UnitSpec, max_cache_bytes: int = MAX_CACHE_BYTES) -> None:
    """Makes the unit's home before a start if it is missing, and empties its compile caches if they are too large.

    Does nothing for a kind of unit outside ``HOME_KINDS``. Errors are ignored.

    A cache is removed as a whole and only now, since its files refer to each other.
    """
    if unit.kind not in HOME_KINDS:
        return
    home = f"{homes_directory(state_dir)}/{unit.id}"
    # After an error here the start fails, and names the user or the directory.
    with suppress_and_log(f"make the home of {unit.id}", HostError):
        account = file_owner(unit.user)
        make_directory(home, account.owner if account else None, 0o700)
        if container_of(unit.argv):
            make_directory(f"{home}.memfabric", account.owner if account else None, 0o700)
    if sum(status.st_size for name in CACHES for _, status in _walk_files(home, name)) > max_cache_bytes:
        for name in CACHES:
            with contextlib.suppress(OSError), _open_parent_directory(home, name) as parent:
                remove_tree(Path(name).name, parent)


def trim_logs(state_dir: str, max_bytes: int = MAX_LOG_BYTES) -> None:
    """Deletes each home's oldest logs until they fit ``max_bytes``, but no log that a process has open."""
    for home in Path(homes_directory(state_dir)).glob("*"):
        logs = sorted(_walk_logs(home), key=lambda log: log[1].st_mtime)
        excess_bytes = sum(status.st_size for _, status in logs) - max_bytes
        in_use = _inodes_in_use() if excess_bytes > 0 else set()
        for name, status in logs:
            if excess_bytes > 0 and (status.st_dev, status.st_ino) not in in_use:
                with contextlib.suppress(OSError), _open_parent_directory(str(home), name) as parent:
                    os.unlink(Path(name).name, dir_fd=parent)
                    excess_bytes -= status.st_size


def home_logs(state_dir: str) -> list[Path]:
    """Returns the ``.log`` and ``.dat`` files in the log directories of all units' homes."""
    homes = Path(homes_directory(state_dir)).glob("*")
    return [home / name for home in homes for name, _ in _walk_logs(home) if name.endswith((".log", ".dat"))]


def _walk_logs(home: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Yields the path from the home and the status of each file in the home's log directories."""
    # A container's /var/log/memfabric_hybrid lies beside its home.
    for name in (".",) if home.suffix == ".memfabric" else LOGS:
        yield from _walk_files(str(home), name)


@contextlib.contextmanager
def _open_parent_directory(home: str, name: str) -> Iterator[int]:
    """Yields a descriptor of the directory that contains ``name``, a path below the home. No link is followed."""
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(open_directory(home))
        for part in Path(name).parent.parts:
            directory = os.open(part, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=directory)
            stack.callback(os.close, directory)
        yield directory


def _walk_files(home: str, name: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yields the path from the home and the status of each regular file below the home's directory ``name``."""
    with contextlib.suppress(OSError), _open_parent_directory(home, name) as parent:
        for below, _, status in entries_below(Path(name).name or ".", parent):
            if stat.S_ISREG(status.st_mode):
                yield str(Path(name, below)), status


def _inodes_in_use() -> set[tuple[int, int]]:
    """Returns the device and inode of each file that a process in /proc has open."""
    inodes = set()
    for pid in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208 - names are all that is needed
        with contextlib.suppress(OSError):
            for link in Path("/proc", pid, "fd").iterdir():
                with contextlib.suppress(OSError):
                    status = link.stat()
                    inodes.add((status.st_dev, status.st_ino))
    return inodes
