"""Reads a unit's rotated log: the last lines of a run, and new lines across rotations.

Knows the files that ``log.OutputLog`` writes. Blocking: call it in a thread.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

TAIL_BYTES = 1024 * 1024  # the most that is read to find the last lines
FOLLOW_BYTES = 1024 * 1024  # the most that one call of OutputFollower.read takes


class _Opened(NamedTuple):
    file: BinaryIO
    inode: int
    size_bytes: int  # when it was opened


def _open_newest_first(path: Path) -> Iterator[_Opened]:
    """Opens the current file, then the rotated ones. A rotation in between shows no file twice."""
    index = 0
    opened_inodes = set[int]()
    while True:
        try:
            file = (path if index == 0 else path.with_name(f"{path.name}.{index}")).open("rb")
        except FileNotFoundError:
            if index:
                return
        else:
            status = os.fstat(file.fileno())
            if status.st_ino in opened_inodes:
                file.close()
            else:
                opened_inodes.add(status.st_ino)
                yield _Opened(file, status.st_ino, status.st_size)
        index += 1


def _tail(files: list[_Opened], count: int, since: tuple[int, int] | None) -> bytes:
    """The bytes that hold the last ``count`` lines of these files (newest first), perhaps more."""
    run_inode, run_offset = since or (None, 0)
    data = b""
    for file, inode, size_bytes in files:
        run_began_here = inode == run_inode
        lowest = run_offset if run_began_here else 0
        start = max(lowest, size_bytes - (TAIL_BYTES - len(data)))
        file.seek(start)
        data = file.read(max(0, size_bytes - start)) + data
        if run_began_here or start > lowest or data.count(b"\n") > count:
            break
    return data


def _last(data: bytes, count: int) -> list[bytes]:
    lines = data.split(b"\n")
    if not lines[-1]:
        lines.pop()
    return lines[-count:] if count > 0 else []


def last_lines(path: Path, count: int, since: tuple[int, int] | None = None) -> list[bytes]:
    """The last ``count`` lines without their ends, oldest first; at most 1 MiB is looked at.

    Args:
        path: The current log file; rotated ones stand beside it.
        count: How many lines; an unfinished last one counts.
        since: Inode and offset where the run began; lines before it are left out. ``None``: all that is kept.
    """
    with contextlib.ExitStack() as stack:
        files = list(_open_newest_first(path))
        for opened in files:
            stack.callback(opened.file.close)
        return _last(_tail(files, count, since), count)


class OutputFollower:
    """Follows one log through rotations; a file that does not exist yet is waited for.

    Args:
        path: The current log file.
        lines: How many lines that are there already come first.
        since: Inode and offset where a run began: no lines from before it. ``None``: from all that is kept.

    Attributes:
        at_end: The last ``read`` has left nothing unread.
    """

    def __init__(self, path: Path, lines: int, since: tuple[int, int] | None = None) -> None:
        self.at_end = False
        self._path = path
        self._file: BinaryIO | None = None
        self._unfinished = b""
        self._first: list[bytes] = []
        files = list(_open_newest_first(path))
        try:
            data = _tail(files, lines, since)
            if data and not data.endswith(b"\n"):
                data, _, self._unfinished = data.rpartition(b"\n")
            self._first = _last(data, lines)
        finally:
            for opened in files[1:]:
                opened.file.close()
        if files:
            self._file = files[0].file
            self._file.seek(files[0].size_bytes)

    def read(self) -> list[bytes]:
        """New complete lines without their ends, at most about 1 MiB of them; empty when there is nothing new."""
        if self._first:
            existing_lines = self._first
            self._first = []
            return existing_lines
        data = self._read_some()
        self.at_end = not data or self._has_read_all()
        if not data:
            return []
        *lines, self._unfinished = (self._unfinished + data).split(b"\n")
        return lines

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def _has_read_all(self) -> bool:
        assert self._file is not None
        try:
            current = self._path.stat()
        except FileNotFoundError:
            return False
        return (current.st_ino, current.st_size) == (os.fstat(self._file.fileno()).st_ino, self._file.tell())

    def _read_some(self) -> bytes:
        if self._file is None:  # there was no file at all, so all that there is now is new
            files = list(_open_newest_first(self._path))
            for opened in files[:-1]:
                opened.file.close()
            self._file = files[-1].file if files else None
        if self._file is None:
            return b""
        data = self._file.read(FOLLOW_BYTES)
        if data:
            return data
        open_status = os.fstat(self._file.fileno())
        if open_status.st_size < self._file.tell():  # emptied in place by somebody
            self._file.seek(0)
            return self._file.read(FOLLOW_BYTES)
        try:
            if self._path.stat().st_ino == open_status.st_ino:
                return b""
        except FileNotFoundError:  # between the rotation and the first byte after it
            return b""
        # Rotated. What was written before that but after our read comes first.
        return self._file.read(FOLLOW_BYTES) or self._step_to_next(open_status.st_ino)

    def _step_to_next(self, inode: int) -> bytes:
        """Goes on with the next newer file, or with the oldest if rotations have removed this one."""
        files = list(_open_newest_first(self._path))
        inodes = [opened.inode for opened in files]
        position = inodes.index(inode) if inode in inodes else len(files)
        chosen = max(0, position - 1)
        for index, opened in enumerate(files):
            if index != chosen:
                opened.file.close()
        if not files:
            return b""
        self.close()
        self._file = files[chosen].file
        return self._file.read(FOLLOW_BYTES)
