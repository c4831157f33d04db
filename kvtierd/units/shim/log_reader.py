"""Reads a unit's rotated log: the last lines of a run, and new lines across rotations.

Knows the files that ``log.OutputLog`` writes. Blocking: call it in a thread.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

from kvtierd.units.output.client_text import Continuation
from kvtierd.units.shim.log import MAX_LINE_BYTES

# To find the last lines, the larger of these two is read at most.
TAIL_BYTES = 1024 * 1024
TAIL_BYTES_PER_LINE = 200
FOLLOW_BYTES = 1024 * 1024  # the most that one call of OutputFollower.read takes


class _ContinuationBytes(bytes):
    """A line whose beginning the writer or the reader has cut off."""


def decode_line(line: bytes) -> str:
    """Decodes a line that this module has read. The rest of a cut line becomes a ``Continuation``."""
    text = line.decode(errors="replace")
    return Continuation(text) if isinstance(line, _ContinuationBytes) else text


def _mark_continuations(lines: list[bytes], *, first_continues: bool) -> list[bytes]:
    """Marks each line that follows a line of the greatest length, where the writer cuts."""
    marked = []
    continues = first_continues
    for line in lines:
        marked.append(_ContinuationBytes(line) if continues else line)
        continues = len(line) >= MAX_LINE_BYTES
    return marked


class _OpenLogFile(NamedTuple):
    file: BinaryIO
    inode: int
    size_bytes: int  # when it was opened


@contextlib.contextmanager
def _open_log_files(path: Path) -> Iterator[list[_OpenLogFile]]:
    """Yields a list of the log's open files, newest first, and closes the files still listed at the block's end.

    A caller that wants to keep a file pops it from the list, and must then close it itself.
    """
    files = list(_open_newest_first(path))
    try:
        yield files
    finally:
        for opened in files:
            opened.file.close()


def _open_newest_first(path: Path) -> Iterator[_OpenLogFile]:
    """Opens the current file, then the rotated ones. A rotation in between shows no file twice."""
    index = 0
    opened_inodes = set[int]()
    while True:
        try:
            file = (path if index == 0 else path.with_name(f"{path.name}.{index}")).open("rb")
        except FileNotFoundError:
            # The current file is missing in the middle of a rotation, while the rotated ones are there.
            if index > 0:
                return
        else:
            status = os.fstat(file.fileno())
            if status.st_ino in opened_inodes:
                file.close()
            else:
                opened_inodes.add(status.st_ino)
                yield _OpenLogFile(file, status.st_ino, status.st_size)
        index += 1


def _tail(files: list[_OpenLogFile], count: int, since: tuple[int, int] | None) -> list[bytes]:
    """Returns the last lines of these files (given newest first), oldest first, then the unfinished line or b"".

    There may be more than ``count`` lines, or fewer if the lines are very long. Nothing before ``since`` (inode and
    offset) is read.
    """
    run_inode, run_offset = since or (None, 0)
    data = b""
    budget_is_spent = False
    for file, inode, size_bytes in files:
        run_began_here = inode == run_inode
        wanted_start = run_offset if run_began_here else 0
        budget_bytes = max(TAIL_BYTES, count * TAIL_BYTES_PER_LINE) - len(data)
        start = max(wanted_start, size_bytes - budget_bytes)
        file.seek(start)
        data = file.read(max(0, size_bytes - start)) + data
        budget_is_spent = start > wanted_start
        has_enough_lines = data.count(b"\n") > count  # one more, since the first line may be cut
        if run_began_here or budget_is_spent or has_enough_lines:
            break
    lines = _mark_continuations(data.split(b"\n"), first_continues=False)
    if budget_is_spent:
        # The first line lacks its beginning, so its length does not tell whether the second line continues it.
        lines[:2] = map(_ContinuationBytes, lines[:2])
    return lines


def _take_last(lines: list[bytes], count: int) -> list[bytes]:
    return lines[-count:] if count > 0 else []


def last_lines(path: Path, count: int, since: tuple[int, int] | None = None) -> list[bytes]:
    """Returns the last ``count`` lines without line ends, oldest first; fewer if they are very long.

    Args:
        path: The current log file; rotated ones stand beside it.
        count: How many lines; an unfinished last one counts.
        since: Inode and offset where the run began; lines before it are left out. ``None``: all that is kept.
    """
    with _open_log_files(path) as files:
        lines = _tail(files, count, since)
    return _take_last(lines if lines[-1] else lines[:-1], count)


class OutputFollower:
    """Follows one log through rotations; a file that does not exist yet is waited for.

    It keeps one file open, so its creator must call ``close``.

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
        with _open_log_files(path) as files:
            *existing_lines, self._unfinished = _tail(files, lines, since)
            self._initial_lines = _take_last(existing_lines, lines)
            if files:
                newest = files.pop(0)
                self._file = newest.file
                self._file.seek(newest.size_bytes)

    def read(self) -> list[bytes]:
        """Returns the initial lines, then up to about 1 MiB of new complete lines a call; empty if there are none.

        The lines have no line ends. Updates ``at_end``.
        """
        if self._initial_lines:
            existing_lines = self._initial_lines
            self._initial_lines = []
            return existing_lines
        data = self._read_next_block()
        self.at_end = not data or self._has_read_all()
        if not data:
            return []
        continues = isinstance(self._unfinished, _ContinuationBytes)
        pieces = (self._unfinished + data).split(b"\n")
        *lines, self._unfinished = _mark_continuations(pieces, first_continues=continues)
        return lines

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def _has_read_all(self) -> bool:
        """Returns whether the open file is still the current log and has been read to its end."""
        assert self._file is not None
        try:
            current = self._path.stat()
        except FileNotFoundError:
            return False
        return (current.st_ino, current.st_size) == (os.fstat(self._file.fileno()).st_ino, self._file.tell())

    def _read_next_block(self) -> bytes:
        """Returns the next unread bytes, following a rotation or truncation; empty if there is nothing new."""
        if self._file is None:  # there was no file at all, so all that there is now is new
            with _open_log_files(self._path) as files:
                if files:
                    oldest = files.pop()
                    self._file = oldest.file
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
        return self._file.read(FOLLOW_BYTES) or self._read_from_next_file(open_status.st_ino)

    def _read_from_next_file(self, inode: int) -> bytes:
        """Switches to the next newer file, or to the oldest if ``inode`` was removed, and returns the first block."""
        with _open_log_files(self._path) as files:
            if not files:
                return b""
            inodes = [opened.inode for opened in files]
            if inode not in inodes:
                successor = files.pop()  # the oldest
            elif inode == inodes[0]:
                successor = files.pop(0)  # none is newer, so this one is read again
            else:
                successor = files.pop(inodes.index(inode) - 1)
        self.close()
        self._file = successor.file
        return self._file.read(FOLLOW_BYTES)
