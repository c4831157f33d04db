"""Writes a unit's output to a rotated log file of bounded size, without ever blocking the unit.

Bytes are written as they came (no decoding), in order. Files are ``NAME.log``, then ``NAME.log.1`` (newest) up to
``NAME.log.<keep>``; a file ends at the end of a line. When the disk is full the output is dropped and counted, and
a line in the log says so once there is space again: the unit must never wait for a disk.

Imports little on purpose, like all of the shim.
"""

import os
import time

from kvtierd.base.secrets.files import MASK

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

MAX_LINE_BYTES = 64 * 1024
RECENT_BYTES = 32 * 1024
RETRY_SECONDS = 1.0  # between two tries to write to a disk that refused
_OPEN_FLAGS = os.O_RDWR | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW


class OutputLog:
    """Writes one unit's output.

    Args:
        path: The current file; rotated files stand beside it.
        max_bytes: Size from which a file is rotated, at the next end of a line.
        keep: How many rotated files are kept.
        watch: Texts to look for in the output; those found are in ``seen``.
        hide: Secrets, each replaced by ``***`` wherever the output has it.
        clock: Monotonic seconds.
    """

    def __init__(
        self,
        path: str,
        max_bytes: int,
        keep: int,
        watch: Iterable[str] = (),
        hide: Iterable[str] = (),
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.path = path
        self.max_bytes = max_bytes
        self.keep = keep
        self.seen: set[str] = set()
        self.dropped_bytes = 0
        self.dropping = ""  # why output is being dropped just now, else empty
        self._clock = clock
        self._retry_at = 0.0
        self._unreported_bytes = 0
        self._unseen_texts = {text.encode(): text for text in watch if text}
        self._overlap = b""
        # The longest first, so that none hides a part of another.
        self._secrets = sorted((text.encode() for text in hide if text), key=len, reverse=True)
        self._pending_suffix = b""  # the end of the output as far as it could be the beginning of a secret
        self._recent = b""
        self._line_bytes = 0  # of the unfinished line in the stream
        self._fd = -1
        self._size = 0
        self._file_ends_line = True

    def position(self) -> tuple[int, int]:
        """Opens the file and returns the inode and offset of the next byte; ``(0, 0)`` if opening fails."""
        if not self._ensure_open():
            return 0, 0
        return os.fstat(self._fd).st_ino, self._size

    def write(self, data: bytes) -> bool:
        """Writes output of any length with secrets masked. Returns True if a watched text appeared for the first time.

        An ending that could begin a secret is held back. Output that the disk refuses is dropped and counted.
        """
        text_appeared = False
        # Masked first, so that neither the file nor the lines in memory ever hold a secret.
        if self._secrets:
            data = self._mask_secrets(data)
        for start in range(0, len(data), MAX_LINE_BYTES):
            text_appeared |= self._write_chunk(data[start : start + MAX_LINE_BYTES])
        return text_appeared

    def finish(self) -> None:
        """Writes held-back output, ends an open line and closes the file, so that the next run starts on a new line."""
        if self._pending_suffix:
            self._write_chunk(self._pending_suffix)
            self._pending_suffix = b""
        if self._line_bytes:
            self._append_or_drop(b"\n")
            self._line_bytes = 0
        if self._unreported_bytes:
            self._report_loss()
        self._close()

    def recent_lines(self, count: int, longest: int = 2000) -> list[str]:
        """Returns the last lines from memory (32 KiB are kept), whether or not they reached the disk.

        Each line is cut to ``longest`` characters.
        """
        lines = self._recent.decode(errors="replace").splitlines()
        if len(self._recent) >= RECENT_BYTES:
            del lines[:1]  # it lacks its beginning, and may be the middle of a prompt
        return [line[:longest] for line in lines[-count:]] if count > 0 else []

    def _write_chunk(self, data: bytes) -> bool:
        """Adds masked output to memory and file, rotating at a line's end. Returns whether a watched text appeared."""
        text_appeared = self._record_watched_texts(data)
        line_was_open = self._line_bytes > 0
        self._recent = (self._recent + data)[-RECENT_BYTES:]
        data = self._split_long_line(data)
        if self._size < self.max_bytes:
            self._append_or_drop(data)
        elif not line_was_open:
            self._rotate()
            self._append_or_drop(data)
        else:
            # The open line is finished in the old file. 0 means that it does not end in this data.
            end_of_line = data.find(b"\n") + 1
            self._append_or_drop(data[: end_of_line or len(data)])
            if end_of_line:
                self._rotate()
                self._append_or_drop(data[end_of_line:])
        return text_appeared

    def _mask_secrets(self, data: bytes) -> bytes:
        """Masks secrets in the stream, buffering a suffix that could be the start of one."""
        data = self._pending_suffix + data
        for secret in self._secrets:
            data = data.replace(secret, MASK.encode())
        held = max((_secret_prefix_bytes(data, secret) for secret in self._secrets), default=0)
        self._pending_suffix = data[len(data) - held :]
        return data[: len(data) - held]

    def _record_watched_texts(self, data: bytes) -> bool:
        """Moves the watched texts that the output contains to ``seen``, and returns whether there were any."""
        if not self._unseen_texts:
            return False
        window = self._overlap + data
        hits = [needle for needle in self._unseen_texts if needle in window]
        for needle in hits:
            self.seen.add(self._unseen_texts.pop(needle))
        # A text can span two writes, so one byte less than the longest text is kept for the next search.
        overlap = max(map(len, self._unseen_texts), default=1) - 1
        self._overlap = window[-overlap:] if overlap else b""
        return bool(hits)

    def _split_long_line(self, data: bytes) -> bytes:
        """Returns the data with a newline where the open line gets too long, and tracks the open line's length.

        ``data`` has at most ``MAX_LINE_BYTES``, so only the line that was begun before can become too long.
        """
        free_bytes = MAX_LINE_BYTES - self._line_bytes
        first_newline = data.find(b"\n")
        first_line_bytes = len(data) if first_newline < 0 else first_newline
        if first_line_bytes > free_bytes:
            data = data[:free_bytes] + b"\n" + data[free_bytes:]
        last_newline = data.rfind(b"\n")
        if last_newline < 0:
            self._line_bytes += len(data)
        else:
            self._line_bytes = len(data) - last_newline - 1
        return data

    def _append_or_drop(self, data: bytes) -> None:
        """Appends the data to the file, after a note on earlier losses, and counts unwritten bytes as dropped."""
        if not data:
            return
        written = 0
        waits_for_retry = bool(self.dropping) and self._clock() < self._retry_at
        if not waits_for_retry and self._report_loss():
            written = self._write_to_file(data)
        if written < len(data):
            self._unreported_bytes += len(data) - written
            self.dropped_bytes += len(data) - written

    def _report_loss(self) -> bool:
        """Writes into the log file how much output was dropped, and ends the dropping if that succeeds.

        Returns True if nothing is left to report and the file is open.
        """
        if not self._unreported_bytes:
            return self._ensure_open()
        note = "" if self._file_ends_line else "\n"
        note += f"[kvtierd] {self._unreported_bytes} bytes of output are missing here: {self.dropping}\n"
        if not self._ensure_open() or self._write_to_file(note.encode()) < len(note.encode()):
            return False
        self._unreported_bytes = 0
        self.dropping = ""
        return True

    def _write_to_file(self, data: bytes) -> int:
        """Writes as much as possible and returns the number of bytes. An error is recorded, not raised."""
        written = 0
        try:
            while written < len(data):
                written += os.write(self._fd, data[written:] if written else data)
        except OSError as error:
            self._record_write_error(error)
        if written:
            self._size += written
            self._file_ends_line = data[written - 1] == ord("\n")
        return written

    def _record_write_error(self, error: OSError) -> None:
        """Stores the error as the reason for dropping output, and schedules the next try."""
        self.dropping = error.strerror or str(error)
        self._retry_at = self._clock() + RETRY_SECONDS

    def _rotate(self) -> None:
        """Renames and closes the log file; deletes the file if ``keep`` is 0. An error is recorded, not raised."""
        try:
            for index in range(self.keep - 1, 0, -1):
                self._rename_if_exists(f"{self.path}.{index}", f"{self.path}.{index + 1}")
            if self.keep > 0:
                self._rename_if_exists(self.path, f"{self.path}.1")
            else:
                os.unlink(self.path)  # noqa: PTH108
        except OSError as error:
            # The file is still too big, so the next line tries again.
            self._record_write_error(error)
            return
        self._close()

    @staticmethod
    def _rename_if_exists(source: str, target: str) -> None:
        if os.path.exists(source):  # noqa: PTH110
            os.replace(source, target)  # noqa: PTH105

    def _ensure_open(self) -> bool:
        """Opens the file if needed, and returns whether it is open. An error is recorded, not raised."""
        if self._fd >= 0:
            return True
        try:
            self._fd = os.open(self.path, _OPEN_FLAGS, 0o640)
            self._size = os.fstat(self._fd).st_size
            self._file_ends_line = not self._size or os.pread(self._fd, 1, self._size - 1) == b"\n"
        except OSError as error:
            self._record_write_error(error)
            return False
        return True

    def _close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
        self._fd = -1
        self._size = 0


def _secret_prefix_bytes(data: bytes, secret: bytes) -> int:
    """Returns the length of the longest suffix of ``data`` that is a proper prefix of ``secret``."""
    for length in range(min(len(data), len(secret) - 1), 0, -1):
        if data.endswith(secret[:length]):
            return length
    return 0
