"""A /dev whose only block devices are loop devices over the test's own sparse files."""

import contextlib
import ctypes
import fcntl
import os
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

CLONE_NEWNS = 0x20000
LOOP_CTL_ADD, LOOP_CTL_REMOVE = 0x4C80, 0x4C81
CHARACTER_DEVICES = {"null": 3, "zero": 5, "full": 7, "random": 8, "urandom": 9}


def run(*argv: object) -> None:
    subprocess.run([str(word) for word in argv], check=True, timeout=60, stdout=subprocess.DEVNULL)


class PrivateDev:
    """Creates loop devices of its own, so that a name that it detached never becomes another test's disk."""

    def __init__(self, directory: Path, control: int) -> None:
        self.files: dict[str, Path] = {}
        self._directory = directory
        self._control = control
        self._numbers: list[int] = []

    def attach(self, size_bytes: int = 64 * 1024**2, *, file: Path | None = None, path: str = "") -> str:
        """A new disk, or the one in ``file``; under a new name, or the ``path`` of one that was detached."""
        if file is None:
            file = self._directory / f"disk-{os.urandom(4).hex()}.img"
            file.touch()
            os.truncate(file, size_bytes)
        path = path or self._new_device()
        run("losetup", "--partscan", path, file)
        self.files[path] = file
        return path

    def add_partition(self, path: str, start_sector: int, sectors: int) -> str:
        run("addpart", path, 1, start_sector, sectors)
        return _make_node(f"{Path(path).name}p1")

    def resize(self, path: str, size_bytes: int) -> None:
        """At size 0 the disk is gone, also for a process that has it open."""
        os.truncate(self.files[path], size_bytes)
        run("losetup", "--set-capacity", path)

    def detach(self, path: str) -> Path:
        run("losetup", "--detach", path)
        return self.files.pop(path)

    def close(self) -> None:
        for path in list(self.files):
            self.detach(path).unlink()
        for number in self._numbers:
            with contextlib.suppress(OSError):  # still open; the kernel detaches it at the last close
                fcntl.ioctl(self._control, LOOP_CTL_REMOVE, number)

    def _new_device(self) -> str:
        for number in range(1000, 2000):
            with contextlib.suppress(FileExistsError):
                self._numbers.append(fcntl.ioctl(self._control, LOOP_CTL_ADD, number))
                return _make_node(f"loop{number}")
        raise AssertionError("no loop device is free")


def _make_node(name: str) -> str:
    major, minor = map(int, Path(f"/sys/class/block/{name}/dev").read_text().split(":"))
    os.mknod(f"/dev/{name}", stat.S_IFBLK | 0o600, os.makedev(major, minor))
    return f"/dev/{name}"


@contextlib.contextmanager
def private_dev(directory: Path) -> Iterator[PrivateDev]:
    """Moves this thread, and the threads and processes that it starts, into a mount namespace with such a /dev."""
    libc = ctypes.CDLL(None, use_errno=True)
    with contextlib.ExitStack() as stack:
        try:
            control = stack.enter_context(open("/dev/loop-control", "rb", buffering=0))
        except OSError as error:
            pytest.skip(f"needs root and loop devices: {error}")
        outside = stack.enter_context(open("/proc/thread-self/ns/mnt", "rb", buffering=0))
        if libc.unshare(CLONE_NEWNS):
            pytest.skip(f"needs a mount namespace: {os.strerror(ctypes.get_errno())}")

        def leave(cwd: Path) -> None:
            # setns refuses a thread that shares its root with others, as threads started meanwhile do.
            assert libc.unshare(CLONE_NEWNS) == libc.setns(outside.fileno(), CLONE_NEWNS) == 0
            os.chdir(cwd)

        stack.callback(leave, Path.cwd())
        run("mount", "--make-rprivate", "/")
        run("mount", "-t", "tmpfs", "-o", "mode=755", "private-dev", "/dev")
        for name, minor in CHARACTER_DEVICES.items():
            os.mknod(f"/dev/{name}", stat.S_IFCHR, os.makedev(1, minor))
            Path("/dev", name).chmod(0o666)
        for name, target in {"fd": "", "stdin": "0", "stdout": "1", "stderr": "2"}.items():
            Path("/dev", name).symlink_to(Path("/proc/self/fd", target))
        Path("/dev/shm").mkdir()
        run("mount", "-t", "tmpfs", "private-shm", "/dev/shm")
        yield stack.enter_context(contextlib.closing(PrivateDev(directory, control.fileno())))
