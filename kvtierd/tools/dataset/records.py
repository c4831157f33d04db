"""Streams the records of a file in constant memory: JSON lines, JSON documents, CSV or a vLLM log, told by content."""

import io
import json
import re
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final

from kvtierd.base.text_files import (
    MAX_TEXT_BYTES,
    Progress,
    decode_chunks,
    decode_text,
    encoding_error,
    json_start,
    open_bytes,
    reraise_file_errors,
    split_lines,
)
from kvtierd.errors import WorkloadError
from kvtierd.tools.dataset import csv_records, json_records, vllm_log
from kvtierd.tools.dataset.skips import Skips
from kvtierd.tools.optional_imports import import_optional

__all__ = ["TEXT_ERROR_CODES", "Skips", "read_records", "read_values"]

TEXT_ERROR_CODES: Final = {
    "encoding": "dataset.encoding",
    "damaged": "dataset.damaged",
    "lfs-pointer": "dataset.lfs-pointer",
}
_HEAD_BYTES: Final = 256 * 1024
# A line that looks like one whole object: {"question": "..."}
_OBJECT_LINE: Final = re.compile(r'(?:^|\r)\{ ?".*\}[ \t]*(?:\r|$)', re.MULTILINE)

_LocatedRecord = tuple[str, dict[str, Any] | None]
LineRejecter = Callable[[bytes, str], bool]
"""Given a JSON line and its location, whether to leave it out without parsing it."""


def read_records(
    path: Path, skips: Skips, *, max_record_bytes: int = MAX_TEXT_BYTES
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields each record's location and the record. A location is ``FILE:LINE``, or ``FILE[INDEX]`` in a document.

    Raises:
        WorkloadError: ``dataset.*``, if the file cannot be read. Single bad lines are counted in ``skips``.
    """
    for where, value in read_values(path, skips, max_record_bytes=max_record_bytes):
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
    with (
        reraise_file_errors(WorkloadError, "dataset.unreadable", TEXT_ERROR_CODES),
        open_bytes(path, progress=progress) as file,
    ):
        head = file.peek()[:_HEAD_BYTES].decode("utf-8-sig", errors="replace").lstrip("\0")
        start = json_start(head)
        body = head[start:].lstrip()
        header = csv_records.find_header(head[:start] if body.startswith(("{", "[")) else head, columns)
        # The file can be read only once. These generators take nothing until a branch below iterates over one.
        lines = _read_short_lines(file, path.name, skips, max_record_bytes)
        texts = ((number, decode_text(line, path, number)) for number, line in lines)
        if header is not None:
            yield from csv_records.read(texts, header, path, skips)
        elif vllm_log.is_log(head):
            log_lines = ((number, line.decode(errors="replace")) for number, line in lines)
            yield from vllm_log.read(log_lines, path.name, skips)
        elif _is_json_document(body):
            if head[:start].strip():
                skips.add("text above the JSON document", f"{path.name}:1")
            values = json_records.read(decode_chunks(file, path), start, path, max_record_bytes)
            for index, value in enumerate(values):
                yield _record_or_skip(value, f"{path.name}[{index}]", skips)
        elif body.startswith("{") or _OBJECT_LINE.search(body):
            yield from _parse_json_lines(lines, path, skips, reject)
        else:  # a log whose requests begin after the head, or unknown text, which that reader reports
            yield from vllm_log.read(texts, path.name, skips)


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


def _read_short_lines(
    file: io.BufferedReader[Any], name: str, skips: Skips, max_bytes: int
) -> Iterator[tuple[int, bytes]]:
    """Yields each line's number and bytes. A line that is too long counts as a skip and is yielded as empty bytes."""
    for number, line in split_lines(file, max_bytes):
        if line is None:
            skips.add(f"a line longer than {max_bytes:,} bytes", f"{name}:{number}")
        yield number, line or b""


def _parse_json_lines(
    lines: Iterator[tuple[int, bytes]], path: Path, skips: Skips, reject: LineRejecter | None
) -> Iterator[_LocatedRecord]:
    """Yields the location and object of each non-blank line; ``None`` for a dropped, rejected or invalid line."""
    loads = import_optional("orjson", "read datasets").loads
    name = path.name
    for number, line in lines:
        where = f"{name}:{number}"
        # A line without bytes was too long, and counts as an entry. A blank line yields nothing.
        if not line or (reject is not None and reject(line, where)):
            yield where, None
            continue
        try:
            yield _record_or_skip(loads(line), where, skips)
        except ValueError:
            try:
                if text := line.decode("utf-8-sig").strip():  # also strips non-ASCII whitespace
                    yield _record_or_skip(json.loads(text), where, skips)  # knows NaN and lone surrogates too
            except (ValueError, RecursionError) as error:
                # A file that ends inside a character was only cut off, as by head -c.
                if isinstance(error, UnicodeDecodeError) and error.end < len(error.object):
                    raise encoding_error(path, error, number) from None
                skips.add("not JSON", where)
                yield where, None


def _record_or_skip(value: Any, where: str, skips: Skips) -> _LocatedRecord:
    """Returns ``(where, value)`` for a JSON object. Otherwise counts a skip and returns ``(where, None)``."""
    if isinstance(value, dict):
        return where, value
    skips.add("not a JSON object", where)
    return where, None
