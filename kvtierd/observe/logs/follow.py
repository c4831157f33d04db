"""Following a log file: through rotation, truncation and restarts of kvtierd, at constant memory.

Rotated files are ``mmc-meta.1.log`` (what MemCache makes of ``mmc-meta.log`` at every start and when it is full) or
``name.log.1``, the smallest number the newest. Blocking, but never for long: call it in a thread.
"""

import contextlib
import os
import re
import zlib
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

from kvtierd.base.openat import opener
from kvtierd.base.state_file import StateFile, as_stored
from kvtierd.base.state_formats import LOG_POSITIONS
from kvtierd.errors import KvtierError

MAX_LINE_BYTES: Final = 64 * 1024
BLOCK_BYTES: Final = 256 * 1024
MAX_ROTATED: Final = 100
SAVE_SECONDS: Final = 30.0  # each health probe adds a line; after a crash, this much is read again
_MARK_BYTES: Final = 128
_MAX_READS_PER_CALL: Final = 8


class Position(NamedTuple):
    """How far a file was read. ``mark`` is the length and checksum of its first bytes, because inodes are reused.

    ``inside``: the offset is within an overlong line, the rest of which is skipped.
    """

    inode: int
    offset: int
    mark: tuple[int, int]
    inside: bool = False

    @classmethod
    def from_json(cls, value: Any) -> Self | None:
        """Returns the position that ``to_json`` has encoded; ``None`` for invalid input."""
        try:
            inode, offset, length, checksum, inside = (int(value[name]) for name in _FIELDS)
        except TypeError, KeyError, ValueError, OverflowError:
            return None
        if min(inode, offset, length, checksum) < 0 or length > _MARK_BYTES:
            return None
        return cls(inode, offset, (length, checksum), bool(inside))

    def to_json(self) -> dict[str, int]:
        values = (self.inode, self.offset, *self.mark, int(self.inside))
        return dict(zip(_FIELDS, values, strict=True))


# In the order in which ``to_json`` and ``from_json`` list the values.
_FIELDS: Final = ("inode", "offset", "mark_bytes", "mark_crc", "inside")


class LogFollower:
    """Follows one file, which need not exist yet.

    Args:
        path: The current file.
        position: Where to resume, even if that file has been rotated since.
        from_start: Without a position, read the existing lines too.

    Attributes:
        problem: The read error, or ""; a missing file is not an error.
    """

    def __init__(self, path: Path, position: Position | None = None, *, from_start: bool = False) -> None:
        self.problem = ""
        self._path = path
        self._open_log: _OpenLog | None = None
        self._newer_files: list[_OpenLog] = []  # newer files, the oldest last: read after this one
        self._partial_line = b""
        self._skipping_long_line = False
        if position is not None:
            self._resume_at(position)
        elif not from_start and (opened := self._try_open(path)) is not None:
            opened.offset = os.fstat(opened.descriptor).st_size
            self._open_log = opened
            # A line that is half written is skipped like the rest of an overlong one.
            self._skipping_long_line = (
                opened.offset > 0 and os.pread(opened.descriptor, 1, opened.offset - 1) != b"\n"
            )

    def read(self) -> bytes:
        """Returns new complete lines, each with its newline, about 256 KiB at most; empty when there is nothing new.

        Raises nothing: what is wrong is in ``problem``.
        """
        for _ in range(_MAX_READS_PER_CALL):
            try:
                data = self._read_next_bytes()
            except OSError as error:
                self.problem = f"{self._path} cannot be read: {error.strerror or error}"
                return b""
            if data is None:
                return b""
            lines = self._extract_complete_lines(data)
            if lines:
                return lines
        return b""

    @property
    def position(self) -> Position | None:
        """The position up to which ``read`` has returned lines; ``None`` while there is no file."""
        if self._open_log is None:
            return None
        return Position(
            self._open_log.inode,
            self._open_log.offset - len(self._partial_line),
            self._open_log.mark,
            self._skipping_long_line,
        )

    def close(self) -> None:
        for opened in (self._open_log, *self._newer_files):
            if opened is not None:
                os.close(opened.descriptor)
        self._open_log = None
        self._newer_files = []

    # -- lines

    def _extract_complete_lines(self, data: bytes) -> bytes:
        """Returns the lines that ``data`` completes, with overlong lines truncated, and buffers the unfinished rest."""
        if self._skipping_long_line:
            _, end, data = data.partition(b"\n")
            if not end:
                return b""
            self._skipping_long_line = False
        buffer = self._partial_line + data if self._partial_line else data
        end_at = buffer.rfind(b"\n") + 1
        lines = buffer[:end_at]
        self._partial_line = buffer[end_at:]
        if len(lines) > MAX_LINE_BYTES:
            lines = self._truncate_long_lines(lines)
        if len(self._partial_line) > MAX_LINE_BYTES:
            lines += self._partial_line[:MAX_LINE_BYTES] + b"\n"
            self._partial_line = b""
            self._skipping_long_line = True
        return lines

    def _truncate_long_lines(self, lines: bytes) -> bytes:
        """Returns the lines, each cut to ``MAX_LINE_BYTES``."""
        parts: list[bytes] = []
        copied_until = at = 0
        while at + MAX_LINE_BYTES < len(lines):
            end = lines.rfind(b"\n", at, at + MAX_LINE_BYTES + 1)
            if end >= 0:
                at = end + 1
                continue
            # The line that begins at ``at`` is too long: its beginning counts, its rest is left out.
            parts += (lines[copied_until : at + MAX_LINE_BYTES], b"\n")
            copied_until = at = lines.index(b"\n", at) + 1
        return b"".join((*parts, lines[copied_until:])) if parts else lines

    # -- files

    def _read_next_bytes(self) -> bytes | None:
        """Returns the log's next bytes, following truncation and rotation; ``None`` if there are none.

        Empty bytes mean that the follower has moved on to an empty file: read again.
        """
        opened = self._open_log
        if opened is None:
            opened = self._open_log = self._try_open(self._path)
            if opened is None:
                return None
        size = os.fstat(opened.descriptor).st_size
        # A file that was truncated may have grown past our offset since; then only its first bytes tell.
        was_rewritten = size > opened.offset and not opened.verify_and_extend_mark()
        if size < opened.offset or was_rewritten:
            opened.rewind()
            self._partial_line = b""
            self._skipping_long_line = False
        data = os.pread(opened.descriptor, BLOCK_BYTES, opened.offset)
        if data:
            opened.offset += len(data)
            self.problem = ""
            return data
        if self._newer_files:
            return self._switch_to(self._newer_files.pop())
        if not self._is_current(opened):
            files = self._open_newer_files(opened)
            if files:
                # After our read found nothing, the writer may have added lines and then rotated the file.
                # Switching now would lose them, so the old file is read once more.
                rest = os.pread(opened.descriptor, BLOCK_BYTES, opened.offset)
                if rest:
                    for file in files:
                        os.close(file.descriptor)
                    opened.offset += len(rest)
                    return rest
                self._newer_files = files
                return self._switch_to(self._newer_files.pop())
        return None

    def _switch_to(self, following: _OpenLog) -> bytes:
        """Closes the open file, switches to ``following``, and returns that file's first block.

        Returns a newline instead if the previous file's last line is unfinished.
        """
        assert self._open_log is not None
        os.close(self._open_log.descriptor)
        self._open_log = following
        return b"\n" if self._partial_line or self._skipping_long_line else self._read_block(following)

    @staticmethod
    def _read_block(opened: _OpenLog) -> bytes:
        """Returns up to ``BLOCK_BYTES`` from the file's offset, and advances the offset."""
        data = os.pread(opened.descriptor, BLOCK_BYTES, opened.offset)
        opened.offset += len(data)
        return data

    def _is_current(self, opened: _OpenLog) -> bool:
        """Returns whether the followed path still names this file, or names no file for the moment."""
        try:
            file_stat = self._path.stat()
        except FileNotFoundError:  # between the rename and the first byte of the next
            return True
        return (file_stat.st_dev, file_stat.st_ino) == (opened.device, opened.inode)

    def _open_newer_files(self, opened: _OpenLog) -> list[_OpenLog]:
        """Opens and returns the files that are newer than ``opened``, oldest last.

        If ``opened`` was deleted, returns only the current file.
        """
        newer: list[_OpenLog] = []
        for path in (self._path, *_find_rotated_files(self._path)):
            file = self._try_open(path)
            if file is None:
                continue
            if (file.device, file.inode) == (opened.device, opened.inode):
                os.close(file.descriptor)
                return newer
            newer.append(file)
        # Deleted after rotation. Rotated files may have been read already; only the current one is certainly new.
        for file in newer[1:]:
            os.close(file.descriptor)
        return newer[:1]

    def _resume_at(self, position: Position) -> None:
        """Opens the file that ``position`` refers to at the saved offset, even if it was rotated, and the newer files.

        If that file is gone, opens the current file.
        """
        newer: list[_OpenLog] = []
        for path in (self._path, *_find_rotated_files(self._path)):
            file = self._try_open(path)
            if file is None:
                continue
            size = os.fstat(file.descriptor).st_size
            if file.inode == position.inode and file.matches(position.mark):
                if size >= position.offset:  # or else it was truncated, and is read from its start
                    file.offset = position.offset
                    self._skipping_long_line = position.inside
                self._open_log = file
                self._newer_files = newer
                return
            newer.append(file)
        # The file is gone: continue with the current one.
        for file in newer[1:]:
            os.close(file.descriptor)
        self._open_log = newer[0] if newer else None

    def _try_open(self, path: Path) -> _OpenLog | None:
        """Opens a log file, or returns ``None``. An error other than a missing file is stored in ``problem``."""
        try:
            return _OpenLog(opener(str(path), os.O_RDONLY | os.O_CLOEXEC))
        except FileNotFoundError:
            return None
        except OSError as error:
            self.problem = f"{path} cannot be read: {error.strerror or error}"
            return None


class _OpenLog:
    """An open file with its read offset and fingerprint (``mark``)."""

    def __init__(self, descriptor: int) -> None:
        file_stat = os.fstat(descriptor)
        self.descriptor = descriptor
        self.device = file_stat.st_dev
        self.inode = file_stat.st_ino
        self.offset = 0
        self.mark = (0, 0)
        self._update_mark()

    def matches(self, mark: tuple[int, int]) -> bool:
        """Returns whether the file's first bytes have the length and checksum in ``mark``."""
        length_bytes, _ = mark
        head = os.pread(self.descriptor, length_bytes, 0)
        return (len(head), zlib.crc32(head)) == mark

    def verify_and_extend_mark(self) -> bool:
        """Returns whether the file still begins as before, and if so extends a short fingerprint."""
        if not self.matches(self.mark):
            return False
        length_bytes, _ = self.mark
        if length_bytes < _MARK_BYTES:
            self._update_mark()
        return True

    def rewind(self) -> None:
        """Resets the offset to 0, and takes a new fingerprint."""
        self.offset = 0
        self._update_mark()

    def _update_mark(self) -> None:
        """Sets ``mark`` to the length and checksum of the file's first bytes."""
        head = os.pread(self.descriptor, _MARK_BYTES, 0)
        self.mark = (len(head), zlib.crc32(head))


def _find_rotated_files(path: Path) -> list[Path]:
    """Returns the existing rotated files of a log, newest first, at most 100."""
    form = re.compile(
        rf"{re.escape(path.stem)}\.(\d{{1,4}}){re.escape(path.suffix)}|{re.escape(path.name)}\.(\d{{1,4}})"
    )
    by_number: dict[int, Path] = {}
    with contextlib.suppress(OSError), os.scandir(path.parent) as entries:
        for entry in entries:
            if match := form.fullmatch(entry.name):
                by_number[int(match[1] or match[2])] = path.with_name(entry.name)
    return [by_number[number] for number in sorted(by_number)[:MAX_ROTATED]]


class PositionStore:
    """Saves log positions in a state file, atomically and at most every 30 s.

    ``problem`` is the last read or write error; a damaged file is treated as empty.
    """

    def __init__(self, path: Path) -> None:
        self._file = StateFile(path, LOG_POSITIONS)
        self._saved: dict[str, Any] = self._file.load(as_stored, {})
        self._next_seconds = 0.0
        self.problem = self._file.problem

    def get(self, path: Path) -> Position | None:
        """Returns the saved position of a log file, or ``None``."""
        return Position.from_json(self._saved.get(str(path)))

    def save(self, followers: dict[Path, LogFollower], now_seconds: float, *, at_once: bool = False) -> None:
        """Writes the followers' positions if they have changed: at most every 30 s, unless ``at_once`` is set.

        The saved positions of all other files are dropped. A failure only sets ``problem``.
        """
        if now_seconds < self._next_seconds and not at_once:
            return
        self._next_seconds = now_seconds + SAVE_SECONDS
        positions = {str(path): p.to_json() for path, f in followers.items() if (p := f.position) is not None}
        if positions == self._saved:
            return
        try:
            self._file.write(positions)
        except KvtierError as error:
            self.problem = error.message
        else:
            self._saved = positions
            self.problem = ""
