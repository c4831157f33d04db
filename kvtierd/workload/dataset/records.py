"""Streams the records of a dataset file in constant memory.

Reads JSON lines or one JSON array of objects; gzip and zstd are detected by their magic bytes. Unusable records are
counted by reason, with their first location.
"""

from __future__ import annotations

import codecs
import gzip
import io
import json
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final

from kvtierd.errors import WorkloadError
from kvtierd.workload.needs import need

MAX_RECORD_BYTES: Final = 64 * 1024 * 1024
"""A line or record beyond this is skipped and counted: no prompt is that long, and memory stays bounded."""

_CHUNK_BYTES: Final = 1024 * 1024
_GZIP: Final = b"\x1f\x8b"
_ZSTD: Final = b"\x28\xb5\x2f\xfd"
_BOM: Final = codecs.BOM_UTF8
_LFS: Final = b"version https://git-lfs.github.com/spec/"

_UNREADABLE: Final = object()
_DAMAGE: Final = (OSError, EOFError, zlib.error)

Progress = Callable[[int], None]
"""Called with the bytes read so far."""


class Skips:
    """Counts skipped and altered records by reason, with the first location of each."""

    def __init__(self) -> None:
        self._seen: dict[str, tuple[int, str]] = {}

    def add(self, reason: str, where: str) -> None:
        """Counts one occurrence; only the first location is kept."""
        count, first = self._seen.get(reason, (0, where))
        self._seen[reason] = (count + 1, first)

    @property
    def total(self) -> int:
        return sum(count for count, _ in self._seen.values())

    def count(self, reason: str) -> int:
        return self._seen.get(reason, (0, ""))[0]

    def as_dict(self) -> dict[str, dict[str, Any]]:
        return {reason: {"count": count, "first": first} for reason, (count, first) in self._seen.items()}

    def lines(self) -> Iterator[str]:
        """One readable line per reason."""
        for reason, (count, first) in self._seen.items():
            yield f"{count:,} x {reason} (first: {first})"


def read_lines(
    path: Path, skips: Skips, *, max_record_bytes: int = MAX_RECORD_BYTES, progress: Progress | None = None
) -> Iterator[tuple[int, bytes]]:
    """Number (from 1) and content of each line, without its ending and without a byte order mark.

    Raises:
        WorkloadError: ``dataset.unreadable``, ``dataset.lfs-pointer``, ``dataset.encoding``, ``dataset.damaged``.
    """
    with _opened(path) as raw:
        stream, reported = _decompressed(raw, path), 0
        number = 0
        while True:
            try:
                line = stream.readline(max_record_bytes + 1)
                if not line:
                    return
                number += 1
                if len(line) > max_record_bytes and not line.endswith(b"\n"):
                    while rest := stream.readline(_CHUNK_BYTES):
                        if rest.endswith(b"\n"):
                            break
                    skips.add(f"a line longer than {max_record_bytes:,} bytes", f"{path.name}:{number}")
                    continue
            except _DAMAGE as error:
                raise _damaged(path, f"after line {number:,}", error) from None
            if number == 1:
                line = line.removeprefix(_BOM)
            line = line.rstrip(b"\r\n")
            if b"\r" in line:  # an old line ending; JSON cannot have it inside a string
                yield from ((number, part) for part in line.split(b"\r"))
            else:
                yield number, line
            if progress is not None and (position := raw.tell()) != reported:
                reported = position
                progress(position)


def read_records(
    path: Path, skips: Skips, *, max_record_bytes: int = MAX_RECORD_BYTES, progress: Progress | None = None
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Each JSON object of the file, with its location (``FILE:LINE``, ``FILE[INDEX]`` in an array).

    Raises:
        WorkloadError: as ``read_lines``, and ``dataset.array`` for an array that is not JSON.
    """
    for where, value in read_values(path, skips, max_record_bytes=max_record_bytes, progress=progress):
        if isinstance(value, dict):
            yield where, value


def read_values(
    path: Path, skips: Skips, *, max_record_bytes: int = MAX_RECORD_BYTES, progress: Progress | None = None
) -> Iterator[tuple[str, dict[str, Any] | None]]:
    """As ``read_records``, with ``None`` for each line that holds something else; that is counted too."""
    if _is_array(path):
        values = _array_items(path, max_record_bytes, progress)
    else:
        values = _line_items(path, skips, max_record_bytes, progress)
    for where, value in values:
        if isinstance(value, dict):
            yield where, value
        else:
            if value is not _UNREADABLE:
                skips.add("not a JSON object", where)
            yield where, None


def _line_items(
    path: Path, skips: Skips, max_record_bytes: int, progress: Progress | None
) -> Iterator[tuple[str, Any]]:
    loads = need("orjson", "read datasets").loads
    for number, line in read_lines(path, skips, max_record_bytes=max_record_bytes, progress=progress):
        where = f"{path.name}:{number}"
        try:
            yield where, loads(line)
        except ValueError:
            try:
                text = line.decode().strip()  # also strips non-ASCII whitespace
                if text:
                    yield where, json.loads(text)  # knows NaN and lone surrogates too
            except UnicodeDecodeError:
                skips.add("not UTF-8", where)
                yield where, _UNREADABLE
            except (ValueError, RecursionError):
                skips.add("not JSON", where)
                yield where, _UNREADABLE


def _array_items(path: Path, max_record_bytes: int, progress: Progress | None) -> Iterator[tuple[str, Any]]:
    """Streams the elements of a JSON array, holding one in memory at a time."""
    decoder, decode = json.JSONDecoder(), codecs.getincrementaldecoder("utf-8-sig")("replace")
    text, at, index, ended = "", 0, 0, False
    with _opened(path) as raw:
        stream = _decompressed(raw, path)

        def more(size: int = _CHUNK_BYTES) -> bool:
            nonlocal text, at, ended
            try:
                data = stream.read(size)
            except _DAMAGE as error:
                raise _damaged(path, f"after element {index:,}", error) from None
            ended = not data
            text, at = text[at:] + decode.decode(data, final=ended), 0
            if progress is not None:
                progress(raw.tell())
            return not ended

        def skip_to_next() -> str:
            nonlocal at
            while True:
                while at < len(text) and text[at] in " \t\r\n,":
                    at += 1
                if at < len(text):
                    return text[at]
                if not more():
                    raise _not_an_array(path, index, "the file ends inside the array")

        if skip_to_next() != "[":  # pragma: no cover - the caller has checked
            raise _not_an_array(path, index, "it does not begin with [")
        at += 1
        while skip_to_next() != "]":
            size = _CHUNK_BYTES
            while True:
                try:
                    value, at = decoder.raw_decode(text, at)
                except json.JSONDecodeError as error:
                    # More text can fix only an error at the end of what is here; a string cut off is reported
                    # at its beginning. Reading twice as much each time keeps the work linear.
                    if ended or len(text) - at > max_record_bytes:
                        raise _not_an_array(path, index, error.msg) from None
                    more(size)
                    size *= 2
                else:
                    break
            yield f"{path.name}[{index}]", value
            index += 1


def _is_array(path: Path) -> bool:
    with _opened(path) as raw:
        try:
            head = _decompressed(raw, path).read(4096)
        except _DAMAGE as error:
            raise _damaged(path, "at its beginning", error) from None
    return head.removeprefix(_BOM).lstrip().startswith(b"[")


def _opened(path: Path) -> BinaryIO:
    try:
        return path.open("rb", buffering=_CHUNK_BYTES)
    except OSError as error:
        raise WorkloadError(
            f"cannot read {path}: {error.strerror}",
            hint="ls -l shows what is there"
            if path.parent.is_dir()
            else f"there is no directory {path.parent}",
            code="dataset.unreadable",
        ) from None


def _decompressed(raw: BinaryIO, path: Path) -> BinaryIO | io.BufferedReader:
    """A decompressing reader for gzip or zstd, otherwise the file itself."""
    head = raw.read(4096)
    raw.seek(0)
    if head.startswith(_LFS):
        raise WorkloadError(
            f"{path} is a Git LFS pointer, not the dataset",
            why="the repository was cloned without its large files",
            hint="git lfs pull, in that repository",
            code="dataset.lfs-pointer",
        )
    if head.startswith(_GZIP):
        return io.BufferedReader(gzip.GzipFile(fileobj=raw), _CHUNK_BYTES)
    if head.startswith(_ZSTD):
        return io.BufferedReader(_ZstdFile(raw), _CHUNK_BYTES)
    if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) or b"\0" in head:
        raise WorkloadError(
            f"{path} is not UTF-8 text",
            why="it begins with a UTF-16 mark or has zero bytes in its first 4,096",
            hint="iconv -f UTF-16 -t UTF-8, when it is text; of archives only gzip and zstd are read",
            code="dataset.encoding",
        )
    return raw


class _ZstdFile(io.RawIOBase):
    """The content of one or more zstd frames; unlike the library's own reader it notices a file that is cut off."""

    def __init__(self, raw: BinaryIO) -> None:
        self._zstandard = need("zstandard", "read zstd files")
        self._raw, self._frame, self._within = raw, self._next_frame(), False
        self._ready = memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not self._ready:
            packed = self._raw.read(_CHUNK_BYTES // 16)
            if not packed:
                if self._within:
                    raise EOFError("the last zstd frame is not complete")
                return 0
            try:
                self._ready = memoryview(self._frame.decompress(packed))
            except self._zstandard.ZstdError as error:
                raise OSError(str(error)) from None
            self._within = not self._frame.eof
            if self._frame.eof:
                self._raw.seek(-len(self._frame.unused_data), io.SEEK_CUR)
                self._frame = self._next_frame()
        size = min(len(buffer), len(self._ready))
        buffer[:size], self._ready = self._ready[:size], self._ready[size:]
        return size

    def _next_frame(self) -> Any:
        return self._zstandard.ZstdDecompressor().decompressobj()


def _damaged(path: Path, place: str, error: Exception) -> WorkloadError:
    return WorkloadError(
        f"{path} is damaged or cut off {place}",
        why=str(error),
        hint="compare its size or checksum with the source; gzip -t or zstd -t tests an archive",
        code="dataset.damaged",
    )


def _not_an_array(path: Path, index: int, why: str) -> WorkloadError:
    return WorkloadError(
        f"{path} begins with [ but element {index:,} cannot be read",
        why=why,
        hint="the file must be one JSON array of objects, or one object a line",
        code="dataset.array",
    )
