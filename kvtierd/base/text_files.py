"""Reads the text files that users bring: whole, as a JSON document, or streamed in constant memory.

Text is UTF-8, with or without a byte order mark. A file whose name ends in .gz or .zst is decompressed. Each function
opens its file once and never seeks, so pipes work.
"""

import codecs
import contextlib
import gzip
import io
import itertools
import json
import re
import zlib
from collections.abc import Callable, Generator, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from kvtierd.errors import KvtierError

MAX_TEXT_BYTES: Final = 64 * 1024 * 1024
"""The default limit for a file that is read whole, and for one line of a stream. It counts after decompression."""

CHUNK_BYTES: Final = 1024 * 1024
MAX_GREETING_LINES: Final = 200
_ENCODING_HINT: Final = (
    "save it as UTF-8, or convert it: iconv -f ENCODING -t UTF-8, with an encoding such as GB18030 or UTF-16;"
    " an archive must be unpacked, unless it is gzip named .gz or zstd named .zst"
)

_LFS_POINTER: Final = b"version https://git-lfs.github.com/spec/"
_CHECKED_BYTES: Final = 4096
# UTF-16 and UTF-32 without a byte order mark may be valid UTF-8. The zeros that a truncated log has come in long runs.
_SCATTERED_ZEROS: Final = re.compile(rb"[^\0]\0{1,3}[^\0]")

Progress = Callable[[int], None]
"""Called with the number of bytes read from the file so far, before decompression."""


class TextFileError(KvtierError):
    """A file, or one line of it, cannot be read as text. Its code is ``file.<kind>``.

    Attributes:
        kind: ``missing``, ``unreadable``, ``too-large``, ``long-line``, ``encoding`` (binary files too),
            ``lfs-pointer``, ``damaged`` or ``not-json``.
        problem: The message without the place, such as "is not UTF-8 text".
        line: Counts from 1; ``None`` if the whole file is meant.
    """

    def __init__(
        self, path: Path, kind: str, problem: str, *, line: int | None = None, why: str = "", hint: str = ""
    ) -> None:
        place = path if line is None else f"{path}:{line}"
        super().__init__(f"{place} {problem}", why=why, hint=hint, code=f"file.{kind}")
        self.path = path
        self.kind = kind
        self.problem = problem
        self.line = line


def unreadable_error(path: Path, error: OSError) -> TextFileError:
    """Returns the error for a file that could not be opened or read."""
    kind = "unreadable"
    hint = "check the path and its permissions"
    if isinstance(error, FileNotFoundError):
        kind = "missing"
        hint = "check the path" if path.parent.is_dir() else f"there is no directory {path.parent}"
    elif isinstance(error, IsADirectoryError):
        hint = "name a file in it"
    return TextFileError(path, kind, f"cannot be read: {error.strerror}", hint=hint)


@contextlib.contextmanager
def reraise_file_errors(
    error_type: type[KvtierError], code: str = "", by_kind: Mapping[str, str] | None = None
) -> Iterator[None]:
    """Raises a ``TextFileError`` as the caller's own error, with ``by_kind[kind]`` or else ``code``."""
    try:
        yield
    except TextFileError as error:
        chosen = (by_kind or {}).get(error.kind, code)
        raise error_type(error.message, why=error.why, hint=error.hint, code=chosen) from None


@contextlib.contextmanager
def open_bytes(
    path: Path, *, progress: Progress | None = None, content: bytes | None = None
) -> Iterator[io.BufferedReader[Any]]:
    """Opens a text file's decompressed bytes. A first ``peek`` gives ``CHUNK_BYTES`` of them, also from a pipe.

    ``content`` is read in place of the file.

    Raises:
        TextFileError: also from within the block, if the file is unreadable, a damaged archive or no text.
    """
    try:
        with path.open("rb") if content is None else io.BytesIO(content) as file:
            stored = io.BufferedReader(_ProgressReader(file, progress), CHUNK_BYTES)
            if stored.peek().startswith(_LFS_POINTER):
                raise TextFileError(
                    path,
                    "lfs-pointer",
                    "is a Git LFS pointer, not the file itself",
                    why="the repository was cloned without its large files",
                    hint="git lfs pull, in that repository",
                )
            with _decompress(stored, path) as data:
                if _SCATTERED_ZEROS.search(data.peek(), 0, _CHECKED_BYTES):
                    why = "it has zero bytes, as UTF-16 and binary files do"
                    raise TextFileError(path, "encoding", "is not UTF-8 text", why=why, hint=_ENCODING_HINT)
                yield data
    except OSError as error:
        raise unreadable_error(path, error) from None


class _ProgressReader(io.RawIOBase):
    """Counts the bytes that are read from a file, which a pipe cannot tell."""

    def __init__(self, file: io.BufferedIOBase, progress: Progress | None) -> None:
        self._file = file
        self._progress = progress
        self._position = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        count = self._file.readinto(buffer)
        self._position += count
        if count and self._progress is not None:
            self._progress(self._position)
        return count


@contextlib.contextmanager
def _decompress(stored: io.BufferedReader[Any], path: Path) -> Iterator[io.BufferedReader[Any]]:
    """Decompresses by the file's suffix. Raises ``TextFileError`` when the block meets damaged data or an early end."""
    damage: tuple[type[Exception], ...] = ()
    data = stored
    if path.suffix.lower() == ".gz":
        damage = (EOFError, gzip.BadGzipFile, zlib.error)
        data = io.BufferedReader(gzip.GzipFile(fileobj=stored), CHUNK_BYTES)
    elif path.suffix.lower() in {".zst", ".zstd"}:
        from compression import zstd

        damage = (EOFError, zstd.ZstdError)
        data = io.BufferedReader(zstd.ZstdFile(stored), CHUNK_BYTES)
    try:
        with data:
            yield data
    except damage as error:
        hint = f"compare its size or checksum with the source; if it is not compressed, take {path.suffix} off its name"
        raise TextFileError(path, "damaged", "is damaged or cut off", why=str(error), hint=hint) from None


def encoding_error(path: Path, error: UnicodeDecodeError, first_line: int) -> TextFileError:
    """Returns the error for undecodable data that begins in line ``first_line``."""
    line = first_line + error.object.count(b"\n", 0, error.start)
    why = f"it has the byte 0x{error.object[error.start]:02x}"
    return TextFileError(path, "encoding", "is not UTF-8 text", line=line, why=why, hint=_ENCODING_HINT)


def decode_text(data: bytes, path: Path, first_line: int = 1) -> str:
    """Returns the text without a byte order mark. Raises ``TextFileError`` if the data is not UTF-8."""
    try:
        return data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise encoding_error(path, error, first_line) from None


def read_text(path: Path, *, max_bytes: int = MAX_TEXT_BYTES, content: bytes | None = None) -> str:
    """Returns the whole text, decompressed, without a byte order mark and with CRLF as LF.

    Raises ``TextFileError`` if the file is unreadable, too large or not UTF-8. Zero bytes are an error here too: a part
    of the document may be lost.

    ``content`` is read in place of the file.
    """
    with open_bytes(path, content=content) as file:
        data = file.read(max_bytes + 1)
    if len(data) > max_bytes:
        hint = "check that it is the right file"
        raise TextFileError(path, "too-large", f"is larger than {max_bytes:,} bytes", hint=hint)
    text = decode_text(data, path)
    zero = data.find(0)
    if zero >= 0:
        raise TextFileError(
            path,
            "damaged",
            "contains zero bytes",
            line=data.count(b"\n", 0, zero) + 1,
            why="a crash or a full disk leaves them in place of text that was not written",
            hint="restore the file, or remove them and check that nothing is missing",
        )
    return text.replace("\r\n", "\n")


def read_json(path: Path, *, max_bytes: int = MAX_TEXT_BYTES) -> Any:
    """Returns the file's JSON document; see ``parse_json``."""
    return parse_json(read_text(path, max_bytes=max_bytes), path)


def parse_json(text: str, path: Path) -> Any:
    """Returns the one JSON document in the text of ``path``, or raises ``TextFileError``.

    A greeting above the document, such as a login banner, is skipped.
    """
    start = json_start(text)
    try:
        return json.loads(text[start:])
    except json.JSONDecodeError as error:
        line: int | None = text.count("\n", 0, start) + error.lineno
        character = error.doc[error.pos : error.pos + 1]
        why = f"{error.msg.removesuffix(' at')} at column {error.colno}"
        if not text.strip():
            line = None
            why = "it is empty"
            hint = "check the command that wrote it"
        elif not character:
            why = "it ends inside the document"
            hint = "it was cut off: copy or write it again"
        elif error.msg == "Extra data":
            hint = "keep one document in the file and remove what follows it"
        elif not character.isascii():
            hint = f"replace {character!r} (U+{ord(character):04X}) with its ASCII form"
        else:
            hint = "JSON has double quotes, true, false and null, no comments and no comma before ] or }"
    except ValueError, RecursionError:
        line = None
        why = "it is nested too deeply or a number is too long"
        hint = "check that it is the right file"
    raise TextFileError(path, "not-json", "is not valid JSON", line=line, why=why, hint=hint)


def json_start(text: str) -> int:
    """Returns the offset of the line that opens a JSON object or array below a greeting; 0 without a greeting."""
    # The start of a document; a log prefix such as "[INFO]" does not match.
    opening = re.compile(r'\s*(?:\[\s*)*(?:\{\s*["}]|[\[{][ \t\r]*$|\[\s*"|\[\][ \t\r]*$)', re.MULTILINE)
    member = re.compile(r'"\s*:\s*[\[{"\d]')
    at = 0
    for _ in range(MAX_GREETING_LINES):
        if opening.match(text, at):
            return at
        end = text.find("\n", at)
        if end < 0 or member.search(text, at, end):  # the inside of a document is no greeting
            break
        at = end + 1
    return 0


def read_lines(path: Path, *, max_line_bytes: int = MAX_TEXT_BYTES) -> Generator[tuple[int, str]]:
    """Yields the number (from 1) and text of each line, without its ending.

    Raises ``TextFileError`` as ``open_bytes``, and at a line that is too long or not UTF-8.
    """
    with open_bytes(path) as file:
        for number, line in split_lines(file, max_line_bytes):
            if line is None:
                problem = f"is a line longer than {max_line_bytes:,} bytes"
                raise TextFileError(
                    path, "long-line", problem, line=number, hint="check that it is the right file"
                )
            yield number, decode_text(line, path, number).removesuffix("\n")


def read_log(path: Path, *, max_line_bytes: int) -> Iterator[str]:
    """Yields a log in chunks of whole lines. Bytes that are not UTF-8 are replaced, and zero bytes dropped.

    A line that goes on for more than ``max_line_bytes`` after a chunk is cut. Raises ``TextFileError`` as ``open_bytes``.
    """
    with open_bytes(path) as file:
        while chunk := file.read(CHUNK_BYTES):
            chunk += file.readline(max_line_bytes)
            if not chunk.endswith(b"\n"):
                _skip_rest_of_line(file)
            yield chunk.replace(b"\0", b"").decode("utf-8-sig", errors="replace")


def split_lines(file: io.BufferedReader[Any], max_line_bytes: int) -> Iterator[tuple[int, bytes | None]]:
    """Yields each line's number and bytes, with LF for any line ending; ``None`` for a line that is too long.

    Only LF counts for the numbers, as in ``grep -n``. Zero bytes, which a truncated file has, are dropped.
    """
    for number in itertools.count(1):
        line = file.readline(max_line_bytes + 1)
        if not line:
            return
        if len(line) > max_line_bytes and not line.endswith(b"\n"):
            yield number, None
            _skip_rest_of_line(file)
            continue
        if b"\0" in line:
            line = line.translate(None, b"\0")
        if b"\r" in line:
            yield from ((number, part + b"\n") for part in line.splitlines())
        elif line:
            yield number, line


def _skip_rest_of_line(file: io.BufferedReader[Any]) -> None:
    while piece := file.readline(CHUNK_BYTES):
        if piece.endswith(b"\n"):
            return


def decode_chunks(file: io.BufferedReader[Any], path: Path) -> Iterator[str]:
    """Yields the text in chunks, however long its lines are. Raises ``TextFileError`` where it is not UTF-8."""
    line = 1
    try:
        for text in codecs.iterdecode(iter(lambda: file.read(CHUNK_BYTES), b""), "utf-8-sig"):
            yield text
            line += text.count("\n")
    except UnicodeDecodeError as error:
        raise encoding_error(path, error, line) from None
