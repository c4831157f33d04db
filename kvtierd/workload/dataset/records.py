"""Streams the records of a file in constant memory: JSON lines, JSON documents, CSV or a vLLM log, told by content."""

from __future__ import annotations

import io
import itertools
import json
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from kvtierd.base.text_files import MAX_TEXT_BYTES, Progress, TextFileError, json_start, read_chunks
from kvtierd.errors import WorkloadError
from kvtierd.workload.dataset import csv_records, json_records, vllm_log
from kvtierd.workload.dataset.skips import Skips
from kvtierd.workload.optional_imports import import_optional

__all__ = ["TEXT_ERROR_CODES", "Skips", "read_records", "read_values"]

TEXT_ERROR_CODES: Final = {
    "encoding": "dataset.encoding",
    "damaged": "dataset.damaged",
    "lfs-pointer": "dataset.lfs-pointer",
    "missing-package": "workload.missing-package",
}
_HEAD_BYTES: Final = 256 * 1024
# A line that looks like one whole object: {"question": "..."}
_OBJECT_LINE: Final = re.compile(r'(?:^|\r)\{ ?".*\}[ \t]*(?:\r|$)', re.MULTILINE)

_Chunk = tuple[int, bytes | TextFileError]
_LocatedRecord = tuple[str, dict[str, Any] | None]
LineRejecter = Callable[[bytes, str], bool]
"""Given a JSON line and its location, whether to leave it out without parsing it."""


def read_records(
    path: Path, skips: Skips, *, max_record_bytes: int = MAX_TEXT_BYTES, progress: Progress | None = None
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields each record's location and the record. A location is ``FILE:LINE``, or ``FILE[INDEX]`` in a document.

    Raises:
        WorkloadError: ``dataset.*``, if the file cannot be read. Single bad lines are counted in ``skips``.
    """
    for where, value in read_values(path, skips, max_record_bytes=max_record_bytes, progress=progress):
        if value is not None:
            yield where, value


def read_values(
    path: Path,
    skips: Skips,
    *,
    max_record_bytes: int = MAX_TEXT_BYTES,
    progress: Progress | None = None,
    columns: Iterable[str] = (),
    reject: LineRejecter | None = None,
) -> Iterator[_LocatedRecord]:
    """Yields what ``read_records`` does, plus a location with ``None`` for each invalid or rejected entry.

    ``columns`` are further names that mark a CSV header. ``reject`` applies only to JSON lines.
    """
    try:
        head, chunks = _peek_head(_read_chunks_or_errors(path, progress))
        start = json_start(head)
        body = head[start:].lstrip()
        header = csv_records.find_header(head[:start] if body.startswith(("{", "[")) else head, columns)
        # The chunks can be read only once. This generator takes none until a branch below iterates over it.
        lines = _split_lines(chunks, path.name, skips, max_record_bytes)
        if header is not None:
            rows = _split_lines(_raise_on_bad_chunk(chunks), path.name, skips, max_record_bytes)
            yield from csv_records.read(rows, header, path, skips)
        elif vllm_log.is_log(head):
            yield from vllm_log.read(lines, path.name, skips)
        elif _is_json_document(body):
            if head[:start].strip():
                skips.add("text above the JSON document", f"{path.name}:1")
            texts = (chunk.decode() for _, chunk in _raise_on_bad_chunk(chunks))
            for index, value in enumerate(json_records.read(texts, start, path, max_record_bytes)):
                yield _record_or_skip(value, f"{path.name}[{index}]", skips)
        elif body.startswith("{") or _OBJECT_LINE.search(body):
            yield from _parse_json_lines(lines, path.name, skips, reject)
        else:  # a log whose requests begin after the head, or unknown text, which that reader reports
            yield from vllm_log.read(lines, path.name, skips)
    except TextFileError as error:
        raise WorkloadError(
            error.message,
            why=error.why,
            hint=error.hint,
            code=TEXT_ERROR_CODES.get(error.kind, "dataset.unreadable"),
        ) from None


def _read_chunks_or_errors(path: Path, progress: Progress | None) -> Iterator[_Chunk]:
    """Yields the file's chunks with their line numbers, and an error in place of each line that is not UTF-8.

    Whether such an error is fatal depends on the file's layout.
    """
    errors: list[TextFileError] = []
    chunks = read_chunks(path, on_bad_line=errors.append, progress=progress, split_long_lines=True)
    for number, chunk in itertools.chain(chunks, [(0, b"")]):  # the extra round yields the last errors
        yield from ((error.line or number, error) for error in errors)
        errors.clear()
        yield number, chunk


def _peek_head(chunks: Iterator[_Chunk]) -> tuple[str, Iterator[_Chunk]]:
    """Returns the file's beginning as text, and an iterator over all chunks, including that beginning.

    Raises an encoding error found in the beginning, unless the text looks like JSON lines or a log.
    """
    first = []
    head = bytearray()
    for number, chunk in itertools.islice(chunks, 1000):
        first.append((number, chunk))
        if isinstance(chunk, bytes):
            head += chunk
        if len(head) >= _HEAD_BYTES:
            break
    text = head[:_HEAD_BYTES].decode(errors="ignore")  # the cut may split a character
    error = next((chunk for _, chunk in first if isinstance(chunk, TextFileError)), None)
    if error is not None and not _OBJECT_LINE.search(text) and not vllm_log.is_log(text):
        raise error
    return text, itertools.chain(first, chunks)


def _is_json_document(body: str) -> bool:
    """Returns whether the text is an array, a wrapper or indented objects, which cannot be read as JSON lines."""
    first, _, rest = body.partition("\n")
    if first.startswith("["):
        # An array such as [{"a": 1}], but not a log line such as "[INFO] ..." or "[12:00:00] ...".
        return re.match(r'\[\s*(?:[\[\]{"]|null|$)', body) is not None
    if not first.startswith("{"):
        return False
    if not rest.strip():
        return json_records.may_wrap_records(first)
    if first.rstrip().endswith(("{", "[", "},")):
        return True
    return not first.rstrip().endswith("}") and not _OBJECT_LINE.search(rest)


def _raise_on_bad_chunk(chunks: Iterator[_Chunk]) -> Iterator[tuple[int, bytes]]:
    """Yields the chunks unchanged, and raises the first error among them."""
    for number, chunk in chunks:
        if isinstance(chunk, TextFileError):
            raise chunk
        yield number, chunk


def _split_lines(
    chunks: Iterator[_Chunk], name: str, skips: Skips, max_bytes: int
) -> Iterator[tuple[int, bytes]]:
    """Yields each line's number and bytes, including the line ending. A carriage return becomes a line feed.

    A line that is too long or not UTF-8 counts as a skip and is yielded as empty bytes.
    """
    pending = bytearray()
    dropped_number = 0  # the line that was dropped last; more of it may come in later chunks
    number = 0
    for first_number, chunk in chunks:
        if isinstance(chunk, TextFileError):
            if dropped_number != first_number:
                skips.add("not UTF-8", f"{name}:{first_number}", hint=chunk.hint)
                pending = bytearray()
                dropped_number = first_number
                yield first_number, b""
            continue
        for number, line in enumerate(io.BytesIO(chunk.replace(b"\r", b"\n")), first_number):
            if number == dropped_number:
                continue
            ended = line.endswith(b"\n")
            if len(pending) + len(line) - ended > max_bytes:
                skips.add(f"a line longer than {max_bytes:,} bytes", f"{name}:{number}")
                pending = bytearray()
                dropped_number = number
                yield number, b""
            elif not ended:
                pending += line
            elif pending:
                yield number, b"".join((pending, line))
                pending.clear()
            else:
                yield number, line
    if pending:
        yield number, bytes(pending)


def _parse_json_lines(
    lines: Iterator[tuple[int, bytes]], name: str, skips: Skips, reject: LineRejecter | None
) -> Iterator[_LocatedRecord]:
    """Yields the location and object of each non-blank line; ``None`` for a dropped, rejected or invalid line."""
    loads = import_optional("orjson", "read datasets").loads
    for number, line in lines:
        where = f"{name}:{number}"
        # A line without bytes was dropped by ``_split_lines``, and counts as an entry. A blank line yields nothing.
        if not line or (reject is not None and reject(line, where)):
            yield where, None
            continue
        try:
            yield _record_or_skip(loads(line), where, skips)
        except ValueError:
            try:
                if text := line.decode().strip():  # also strips non-ASCII whitespace
                    yield _record_or_skip(json.loads(text), where, skips)  # knows NaN and lone surrogates too
            except (ValueError, RecursionError):
                skips.add("not JSON", where)
                yield where, None


def _record_or_skip(value: Any, where: str, skips: Skips) -> _LocatedRecord:
    """Returns ``(where, value)`` for a JSON object. Otherwise counts a skip and returns ``(where, None)``."""
    if isinstance(value, dict):
        return where, value
    skips.add("not a JSON object", where)
    return where, None
