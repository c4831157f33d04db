"""Opens the text files that users bring: whole, as a JSON document, or streamed in constant memory.

Text is UTF-8, with or without a byte order mark, plain or compressed with gzip or zstd. Another encoding is never
decoded by guess: the error names the line and a command that converts the file. Each function opens its file once
and never seeks, so pipes work.
"""

from __future__ import annotations

import codecs
import contextlib
import io
import json
import re
from collections.abc import Callable, Generator, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from kvtierd.base.text_source import (
    HEAD_BYTES,
    Progress,
    TextFileError,
    TextSource,
    is_clearly_utf8,
    split_blocks,
)
from kvtierd.errors import KvtierError

__all__ = [
    "CHUNK_BYTES",
    "MAX_TEXT_BYTES",
    "BadLine",
    "Progress",
    "TextFileError",
    "encoding_hint",
    "json_start",
    "parse_json",
    "read_chunks",
    "read_json",
    "read_lines",
    "read_text",
    "reraise_file_errors",
    "split_lines",
]

MAX_TEXT_BYTES: Final = 64 * 1024 * 1024
"""The default limit for a file that is read whole, and for one line of a stream."""

CHUNK_BYTES: Final = 1024 * 1024
MAX_GREETING_LINES: Final = 200

BadLine = Callable[[TextFileError], None]
"""Receives each line's error (``encoding`` or ``long-line``); the line is then read as empty. May raise it."""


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


def read_text(path: Path, *, max_bytes: int = MAX_TEXT_BYTES, content: bytes | None = None) -> str:
    """Returns the whole text, decompressed, without a byte order mark and with CRLF as LF.

    Raises ``TextFileError`` if the file is unreadable, too large or not UTF-8. Zero bytes are an error here too: a part
    of the document may be lost.

    ``content`` is read in place of the file.
    """
    source = TextSource(path, CHUNK_BYTES, content=content)
    data = bytearray()
    for block in source.read_blocks():
        data += block
        if len(data) > max_bytes:
            raise TextFileError(
                path,
                "too-large",
                f"is larger than {max_bytes:,} bytes",
                hint="check that it is the right file",
            )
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
    try:
        return data.decode("utf-8-sig").replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        raise source.encoding_error(error, 1) from None


def encoding_hint(data: bytes, path: Path) -> str:
    """Returns advice on converting a file that the caller has read itself; empty if the data is UTF-8."""
    source = TextSource(path, CHUNK_BYTES)
    try:
        source.check_is_text(data[:HEAD_BYTES])
        data.decode()
    except TextFileError as error:
        return error.hint
    except UnicodeDecodeError as error:
        return source.encoding_error(error, 1).hint
    return ""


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
    except (ValueError, RecursionError):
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


def read_chunks(
    path: Path,
    *,
    max_line_bytes: int = MAX_TEXT_BYTES,
    on_bad_line: BadLine | None = None,
    progress: Progress | None = None,
    split_long_lines: bool = False,
) -> Generator[tuple[int, bytes], None, None]:
    """Yields the first line's number and valid UTF-8 for chunks of about ``CHUNK_BYTES`` that end at line ends.

    CRLF becomes LF. A lone CR stays and may end a chunk, but only LF counts for line numbers, as in ``grep -n``.
    Dropped are zero bytes, a byte order mark at the start of a line, and a last character that was cut off.

    Args:
        path: The file or pipe.
        max_line_bytes: A longer line is bad.
        on_bad_line: Without it a bad line raises, after the lines above it. UTF-16 and binary files always raise.
        progress: Called after each block.
        split_long_lines: Delivers a line longer than a chunk in pieces of whole characters, whatever its length:
            for a JSON array on one line.
    """
    source = TextSource(path, CHUNK_BYTES, progress)
    number = 1
    for piece in _cut_at_line_ends(source.read_blocks(), None if split_long_lines else max_line_bytes):
        if piece is None:
            problem = f"is a line longer than {max_line_bytes:,} bytes"
            hint = "check that it is the right file"
            _report_or_raise(TextFileError(path, "long-line", problem, line=number, hint=hint), on_bad_line)
            continue
        chunk = piece.replace(b"\r\n", b"\n") if b"\r" in piece else piece
        if chunk.isascii():
            yield number, chunk
        else:
            chunk = chunk.removeprefix(codecs.BOM_UTF8).replace(b"\n" + codecs.BOM_UTF8, b"\n")
            yield from _split_at_invalid_lines(chunk, number, source, on_bad_line)
        number += _count_lines(chunk)


def _count_lines(chunk: bytes) -> int:
    """Returns the number of LF bytes.

    ``find`` is several times as fast as ``count`` on long lines, as datasets have them.
    """
    at = 0
    # If lines are left after one search for each 4 KiB, they are short, and ``count`` does the rest.
    tries = len(chunk) // 4096
    for line_count in range(tries):
        line_end = chunk.find(b"\n", at)
        if line_end < 0:
            return line_count
        at = line_end + 1
    return tries + chunk.count(b"\n", at)


def read_lines(
    path: Path,
    *,
    max_line_bytes: int = MAX_TEXT_BYTES,
    on_bad_line: BadLine | None = None,
    progress: Progress | None = None,
) -> Generator[tuple[int, bytes], None, None]:
    """Yields the number (from 1) and valid UTF-8 of each line, without its ending; see ``read_chunks``."""
    for first, chunk in read_chunks(
        path, max_line_bytes=max_line_bytes, on_bad_line=on_bad_line, progress=progress
    ):
        yield from split_lines(first, chunk)


def split_lines(first: int, chunk: bytes) -> Iterator[tuple[int, bytes]]:
    """Yields the number and content of each line of a chunk. Lines that a lone CR separates share a number."""
    lines = enumerate(io.BytesIO(chunk), first)  # several times as fast as split() on long lines
    if b"\r" in chunk:
        return ((number, part) for number, line in lines for part in line.splitlines())
    return ((number, line.removesuffix(b"\n")) for number, line in lines)


def _report_or_raise(error: TextFileError, on_bad_line: BadLine | None) -> None:
    if on_bad_line is None:
        raise error from None
    on_bad_line(error)


def _split_at_invalid_lines(
    chunk: bytes, first: int, source: TextSource, on_bad_line: BadLine | None
) -> Iterator[tuple[int, bytes]]:
    """Yields the chunk's valid UTF-8 parts with their first line numbers, and reports and empties each bad line.

    Sets ``source.has_utf8`` when some text is clearly UTF-8.
    """
    try:
        chunk.decode()
        source.has_utf8 = source.has_utf8 or is_clearly_utf8(chunk[:HEAD_BYTES])
    except UnicodeDecodeError:
        valid_lines: list[bytes] = []
        for number, line in enumerate(io.BytesIO(chunk), first):
            try:
                line.decode()
                valid_lines.append(line)
                source.has_utf8 = source.has_utf8 or is_clearly_utf8(line)
            except UnicodeDecodeError as error:
                if valid_lines:
                    yield first, b"".join(valid_lines)
                _report_or_raise(source.encoding_error(error, number), on_bad_line)
                # Only the end of the bad line is kept, so that later lines keep their numbers.
                first = number
                valid_lines = [b"\n"] if line.endswith(b"\n") else []
        chunk = b"".join(valid_lines)
    if chunk:
        yield first, chunk


def _cut_at_line_ends(blocks: Iterator[bytes], max_line_bytes: int | None) -> Iterator[bytes | None]:
    """Regroups blocks into whole lines, with ``None`` in place of the content of a line that is too long.

    Drops zero bytes, and a last character that is cut off.

    Without a limit, a line longer than a chunk comes in pieces of whole characters.
    """
    # No slice is longer than the limit, so only a line that spans slices can exceed it.
    step = min(max_line_bytes or CHUNK_BYTES, CHUNK_BYTES)
    pending = bytearray()  # the start of a line whose end has not come yet
    skipping = False  # inside a line that was reported as too long
    for raw in split_blocks(blocks, step):
        block = raw.translate(None, b"\0") if b"\0" in raw else raw
        if pending.endswith(b"\r"):  # perhaps half of a CRLF
            block = b"\r" + block
            pending.pop()
        if max_line_bytes and not skipping:
            room_bytes = max_line_bytes - len(pending)
            if len(block) > room_bytes and _first_line_bytes(block) > room_bytes:
                yield None
                skipping = True
        if skipping:
            pending.clear()
            block = block[_first_line_bytes(block) :]
            skipping = not block  # the line goes on in the next block
        cut = _whole_lines_bytes(block)
        if cut:
            yield b"".join((pending, memoryview(block)[:cut]))
            pending.clear()
        pending += block[cut:]
        if not max_line_bytes and len(pending) > step:
            piece = _whole_characters(pending).removesuffix(b"\r")
            del pending[: len(piece)]
            yield piece
    if last := _whole_characters(pending):
        yield last


def _first_line_bytes(block: bytes) -> int:
    """Returns the length up to the first CR or LF, or of the whole block."""
    line_ends = (block.find(b"\n"), block.find(b"\r"))
    return min((offset for offset in line_ends if offset >= 0), default=len(block))


def _whole_lines_bytes(block: bytes) -> int:
    """Returns the length through the last line end. A final CR does not count, since an LF may follow."""
    after_last_lf = block.rfind(b"\n") + 1
    after_last_cr = block.rfind(b"\r", after_last_lf, -1) + 1
    return max(after_last_lf, after_last_cr)


def _whole_characters(data: bytearray) -> bytes:
    """Returns the data without a last character that is cut off."""
    # A character has at most four bytes, so a cut one has at most three. The decoder leaves those unconsumed.
    tail = bytes(data[-3:])
    _, consumed_bytes = codecs.utf_8_decode(tail, "ignore", False)
    incomplete = len(tail) - consumed_bytes
    return bytes(data[: len(data) - incomplete])
