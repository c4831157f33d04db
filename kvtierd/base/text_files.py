"""Opens the text files that users bring: whole, as a JSON document, or streamed in constant memory.

Text is UTF-8, with or without a byte order mark, plain or compressed with gzip or zstd. Another encoding is never
decoded by guess: the error names the line and a command that converts the file. Each function opens its file once
and never seeks, so pipes work.
"""

from __future__ import annotations

import codecs
import contextlib
import importlib
import io
import itertools
import json
import re
import shlex
import zlib
from collections.abc import Callable, Generator, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from kvtierd.errors import KvtierError

MAX_TEXT_BYTES: Final = 64 * 1024 * 1024
"""The default limit for a file that is read whole, and for one line of a stream."""

CHUNK_BYTES: Final = 1024 * 1024
MAX_GREETING_LINES: Final = 200

_HEAD_BYTES: Final = 4096
_BOM: Final = codecs.BOM_UTF8
_LFS: Final = b"version https://git-lfs.github.com/spec/"
_WIDE_ENCODINGS: Final = (
    (rb"\xff\xfe\0\0|\0\0\xfe\xff", "UTF-32"),
    (rb"\xff\xfe|\xfe\xff", "UTF-16"),
    (rb"(?:[^\0]\0\0\0){2}", "UTF-32LE"),
    (rb"(?:\0\0\0[^\0]){2}", "UTF-32BE"),
    (rb"(?:[^\0]\0){2}", "UTF-16LE"),
    (rb"(?:\0[^\0]){2}", "UTF-16BE"),
)
_ARCHIVES: Final = (
    (rb"\xfd7zXZ\0", "an xz archive", "xz -dk"),
    (rb"BZh\d1AY&SY", "a bzip2 archive", "bzip2 -dk"),
    (rb"PK\x03\x04", "a zip archive (or a spreadsheet: save that as CSV UTF-8)", "unzip"),
    (rb"(?s).{257}ustar(?:\0|  \0)", "a tar archive", "tar -xf"),
)

Progress = Callable[[int], None]
"""Called with the number of bytes read from the file so far, before decompression."""


class TextFileError(KvtierError):
    """A file, or one line of it, cannot be read as text. Its code is ``file.<kind>``.

    Attributes:
        kind: ``missing``, ``unreadable``, ``too-large``, ``long-line``, ``encoding`` (binary files too),
            ``lfs-pointer``, ``damaged``, ``missing-package`` or ``not-json``.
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


BadLine = Callable[[TextFileError], None]
"""Receives each line's error (``encoding`` or ``long-line``); the line is then read as empty. May raise it."""


@contextlib.contextmanager
def errors_as(
    error_type: type[KvtierError], code: str = "", by_kind: Mapping[str, str] | None = None
) -> Iterator[None]:
    """Raises a ``TextFileError`` as the caller's own error, with ``by_kind[kind]`` or else ``code``."""
    try:
        yield
    except TextFileError as error:
        chosen = (by_kind or {}).get(error.kind, code)
        raise error_type(error.message, why=error.why, hint=error.hint, code=chosen) from None


def read_text(path: Path, *, max_bytes: int = MAX_TEXT_BYTES) -> str:
    """The whole text, with CRLF as LF. Zero bytes are an error here: a part of the document may be lost."""
    source = _Source(path)
    data = bytearray()
    for block in source.blocks():
        data += block
        if len(data) > max_bytes:
            raise TextFileError(
                path,
                "too-large",
                f"is larger than {max_bytes:,} bytes",
                hint="check that it is the right file",
            )
    if (zero := data.find(0)) >= 0:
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
        raise source.not_utf8(error, 1) from None


def encoding_hint(data: bytes, path: Path) -> str:
    """How to convert a file that the caller has read itself; empty if it is UTF-8."""
    source = _Source(path)
    try:
        source.check_is_text(data[:_HEAD_BYTES])
        data.decode()
    except TextFileError as error:
        return error.hint
    except UnicodeDecodeError as error:
        return source.not_utf8(error, 1).hint
    return ""


def read_json(path: Path, *, max_bytes: int = MAX_TEXT_BYTES) -> Any:
    """The file's JSON document; see ``parse_json``."""
    return parse_json(read_text(path, max_bytes=max_bytes), path)


def parse_json(text: str, path: Path) -> Any:
    """The one JSON document in the text of ``path``. A greeting above it, such as a login banner, is skipped."""
    start = json_start(text)
    try:
        return json.loads(text[start:])
    except json.JSONDecodeError as error:
        line: int | None = text.count("\n", 0, start) + error.lineno
        found = error.doc[error.pos : error.pos + 1]
        why = f"{error.msg.removesuffix(' at')} at column {error.colno}"
        if not text.strip():
            line = None
            why = "it is empty"
            hint = "check the command that wrote it"
        elif not found:
            why = "it ends inside the document"
            hint = "it was cut off: copy or write it again"
        elif error.msg == "Extra data":
            hint = "keep one document in the file and remove what follows it"
        elif not found.isascii():
            hint = f"replace {found!r} (U+{ord(found):04X}) with its ASCII form"
        else:
            hint = "JSON has double quotes, true, false and null, no comments and no comma before ] or }"
    except (ValueError, RecursionError):
        line = None
        why = "it is nested too deeply or a number is too long"
        hint = "check that it is the right file"
    raise TextFileError(path, "not-json", "is not valid JSON", line=line, why=why, hint=hint)


def json_start(text: str) -> int:
    """The offset of the line that opens a JSON object or array below a greeting; 0 if there is no greeting."""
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
    """Valid UTF-8 in chunks of about ``CHUNK_BYTES`` that end at line ends, each with the number of its first line.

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
    source = _Source(path, progress)
    number = 1
    for piece in _cut_at_line_ends(source.blocks(), None if split_long_lines else max_line_bytes):
        if piece is None:
            problem = f"is a line longer than {max_line_bytes:,} bytes"
            hint = "check that it is the right file"
            _report(TextFileError(path, "long-line", problem, line=number, hint=hint), on_bad_line)
            continue
        chunk = piece.replace(b"\r\n", b"\n") if b"\r" in piece else piece
        if chunk.isascii():
            yield number, chunk
        else:
            chunk = chunk.removeprefix(_BOM).replace(b"\n" + _BOM, b"\n")
            yield from _valid_parts(chunk, number, source, on_bad_line)
        number += _count_lines(chunk)


def _count_lines(chunk: bytes) -> int:
    """``find`` is several times as fast as ``count`` on long lines, as datasets have them."""
    at = 0
    tries = len(chunk) // 4096
    for found in range(tries):
        if not (at := chunk.find(b"\n", at) + 1):
            return found
    return tries + chunk.count(b"\n", at)


def read_lines(
    path: Path,
    *,
    max_line_bytes: int = MAX_TEXT_BYTES,
    on_bad_line: BadLine | None = None,
    progress: Progress | None = None,
) -> Generator[tuple[int, bytes], None, None]:
    """Number (from 1) and valid UTF-8 of each line, without its ending; arguments as for ``read_chunks``."""
    for first, chunk in read_chunks(
        path, max_line_bytes=max_line_bytes, on_bad_line=on_bad_line, progress=progress
    ):
        yield from split_lines(first, chunk)


def split_lines(first: int, chunk: bytes) -> Iterator[tuple[int, bytes]]:
    """The numbered lines of one chunk. Lines that a lone CR separates share a number."""
    lines = enumerate(io.BytesIO(chunk), first)  # several times as fast as split() on long lines
    if b"\r" in chunk:
        return ((number, part) for number, line in lines for part in line.splitlines())
    return ((number, line.removesuffix(b"\n")) for number, line in lines)


def _report(error: TextFileError, on_bad_line: BadLine | None) -> None:
    if on_bad_line is None:
        raise error from None
    on_bad_line(error)


def _valid_parts(
    chunk: bytes, first: int, source: _Source, on_bad_line: BadLine | None
) -> Iterator[tuple[int, bytes]]:
    try:
        chunk.decode()
        source.has_utf8 = source.has_utf8 or _has_utf8(chunk[:_HEAD_BYTES])
    except UnicodeDecodeError:
        good: list[bytes] = []
        for number, line in enumerate(io.BytesIO(chunk), first):
            try:
                line.decode()
                good.append(line)
                source.has_utf8 = source.has_utf8 or _has_utf8(line)
            except UnicodeDecodeError as error:
                if good:
                    yield first, b"".join(good)
                _report(source.not_utf8(error, number), on_bad_line)
                first, good = number, [b"\n"] if line.endswith(b"\n") else []
        chunk = b"".join(good)
    if chunk:
        yield first, chunk


def _cut_at_line_ends(blocks: Iterator[bytes], max_line_bytes: int | None) -> Iterator[bytes | None]:
    """Regroups blocks into whole lines, with ``None`` in place of the content of a line that is too long."""
    # No slice is longer than the limit, so only a line that spans slices can exceed it.
    step = min(max_line_bytes or CHUNK_BYTES, CHUNK_BYTES)
    pending = bytearray()
    skipping = False
    for raw in (whole[at : at + step] for whole in blocks for at in range(0, len(whole), step)):
        block = raw.translate(None, b"\0") if b"\0" in raw else raw
        if pending.endswith(b"\r"):  # perhaps half of a CRLF
            block = b"\r" + block
            pending.pop()
        if max_line_bytes and (skipping or len(pending) + len(block) > max_line_bytes):
            rest = min((at for end in b"\n\r" if (at := block.find(end)) >= 0), default=len(block))
            if skipping or len(pending) + rest > max_line_bytes:
                if not skipping:
                    yield None
                pending.clear()
                block = block[rest:]
                skipping = not block
        cut = block.rfind(b"\n") + 1
        cut = block.rfind(b"\r", cut, -1) + 1 or cut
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


def _whole_characters(data: bytearray) -> bytes:
    tail = bytes(data[-3:])
    incomplete = len(tail) - codecs.utf_8_decode(tail, "ignore", False)[1]
    return bytes(data[: len(data) - incomplete])


class _Source:
    """The decompressed bytes of one file, and the advice for converting it."""

    def __init__(self, path: Path, progress: Progress | None = None) -> None:
        self._path = path
        self._progress = progress
        self._compression = ""
        self.has_utf8 = False

    def blocks(self) -> Iterator[bytes]:
        blocks = self._stored_blocks()
        head = next(blocks, b"")
        if head.startswith((b"\x1f\x8b", b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18")):  # the last: pzstd
            self._compression = "gzip" if head.startswith(b"\x1f") else "zstd"
            blocks = self._decompress(itertools.chain([head], blocks))
            head = b""
            while len(head) < _HEAD_BYTES and (more := next(blocks, b"")):
                head += more
        self.check_is_text(head[:_HEAD_BYTES])
        self.has_utf8 = head.startswith(_BOM)
        yield head
        yield from blocks

    def not_utf8(self, error: UnicodeDecodeError, first_line: int) -> TextFileError:
        data = bytes(error.object)
        line = first_line + data.count(b"\n", 0, error.start)
        start = data.rfind(b"\n", 0, error.start) + 1
        why = f"byte {error.start - start + 1} of the line is 0x{data[error.start]:02x}"
        encoding = _likely_encoding(data[start : error.start + _HEAD_BYTES])
        hint = f"if its encoding is {encoding}, convert it: {self._iconv(f'-f {encoding}')}"
        if self.has_utf8 or _has_utf8(data[: error.start]):  # converting it all would garble the rest
            why += ", although other text in the file is UTF-8"
            hint = f"correct that line, or drop the invalid bytes: {self._iconv('-c -f UTF-8')}"
        return TextFileError(self._path, "encoding", "is not UTF-8 text", line=line, why=why, hint=hint)

    def _iconv(self, options: str) -> str:
        path = self._path
        command = f"iconv {options} -t UTF-8"
        if not path.is_file() or path.parent in (Path("/dev"), Path("/dev/fd")):
            return f"... | {command} | ..."
        name = shlex.quote(str(path))
        if self._compression:
            command = f"{self._compression} -dc < {name} | {command}"
            path = path.with_suffix("") if path.suffix in (".gz", ".zst") else path
        else:
            command = f"{command} < {name}"
        return f"{command} > {shlex.quote(str(path.with_suffix(f'.utf8{path.suffix}')))}"

    def _stored_blocks(self) -> Iterator[bytes]:
        path = self._path
        position = 0
        try:
            with path.open("rb") as stream:
                while block := stream.read(CHUNK_BYTES):
                    yield block
                    position += len(block)
                    if self._progress is not None:
                        self._progress(position)
        except OSError as error:
            kind = "unreadable"
            hint = "check the path and its permissions"
            if isinstance(error, FileNotFoundError):
                kind = "missing"
                hint = "check the path" if path.parent.is_dir() else f"there is no directory {path.parent}"
            elif isinstance(error, IsADirectoryError):
                hint = "name a file in it"
            raise TextFileError(path, kind, f"cannot be read: {error.strerror}", hint=hint) from None

    def _decompress(self, blocks: Iterator[bytes]) -> Iterator[bytes]:
        """Reads all frames. Small steps bound the output: gzip expands 1,000 times at most, zstd 32,000 times."""
        zstandard = self._import_zstandard() if self._compression == "zstd" else None
        step, failure = (2048, zstandard.ZstdError) if zstandard else (32768, zlib.error)
        frame: Any = None
        try:
            for piece in (block[at : at + step] for block in blocks for at in range(0, len(block), step)):
                packed = piece
                while packed := packed if frame else packed.lstrip(b"\0"):
                    frame = frame or (
                        zstandard.ZstdDecompressor().decompressobj() if zstandard else zlib.decompressobj(31)
                    )
                    if data := frame.decompress(packed):
                        yield data
                    packed, frame = (frame.unused_data, None) if frame.eof else (b"", frame)
            if frame is None:
                return
            why = f"the {self._compression} data ends before its end marker"
        except failure as error:
            why = str(error)
        hint = f"compare its size or checksum with the source; {self._compression} -t tests an archive"
        raise TextFileError(self._path, "damaged", "is damaged or cut off", why=why, hint=hint)

    def _import_zstandard(self) -> Any:
        try:
            return importlib.import_module("zstandard")
        except ImportError:
            from kvtierd.base.extras import install_hint

            problem = "is compressed with zstd, which needs the Python package zstandard"
            raise TextFileError(
                self._path, "missing-package", problem, hint=install_hint("workload")
            ) from None

    def check_is_text(self, head: bytes) -> None:
        path = self._path
        if head.startswith(_LFS):
            raise TextFileError(
                path,
                "lfs-pointer",
                "is a Git LFS pointer, not the file itself",
                why="the repository was cloned without its large files",
                hint="git lfs pull, in that repository",
            )
        for pattern, what, command in _ARCHIVES:
            if re.match(pattern, head):
                hint = f"unpack it: {command} {shlex.quote(str(path))}"
                raise TextFileError(path, "encoding", f"is not UTF-8 text but {what}", hint=hint)
        for pattern, encoding in _WIDE_ENCODINGS:
            if re.match(pattern, head):
                hint = f"convert it: {self._iconv(f'-f {encoding}')}"
                raise TextFileError(path, "encoding", f"is not UTF-8 text but {encoding}", line=1, hint=hint)
        if head.startswith(b"PAR1\x15"):
            script = "import sys, pandas; _, a, b = sys.argv; "
            script += "pandas.read_parquet(a).to_json(b, orient='records', lines=True)"
            names = shlex.join([str(path), f"{path}.jsonl"])
            hint = f'convert it with pandas and pyarrow: python3 -c "{script}" {names}'
            raise TextFileError(path, "encoding", "is not UTF-8 text but a Parquet file", hint=hint)
        # Truncation leaves a few long runs of zero bytes; binary data has many short ones.
        if len(re.findall(rb"\0+", head)) > 4:
            hint = "check that it is the right file; of archives only gzip and zstd are read"
            raise TextFileError(path, "encoding", "is not UTF-8 text but binary data", hint=hint)


def _has_utf8(valid: bytes) -> bool:
    """Whether valid UTF-8 has characters that GBK or Latin-1 text is unlikely to form by chance."""
    pattern = rb"(?:[\xe2-\xef][\x80-\xbf]{2}){2}|[a-z]\xc3[\x80-\xbf][a-z]"
    return not valid.isascii() and re.search(pattern, valid) is not None


def _likely_encoding(sample: bytes) -> str:
    """The encoding to suggest. Chinese has pairs of high bytes; Western text has single ones among ASCII."""
    runs = re.findall(rb"[\x80-\xff]+", sample)
    in_words = len(re.findall(rb"[A-Za-z][\xdf-\xff]{2}[a-z]", sample))
    paired = (sum(len(run) > 1 for run in runs) - in_words) * 2 > len(runs)
    for encoding in ("GB18030", "WINDOWS-1252") if paired else ("WINDOWS-1252", "GB18030"):
        with contextlib.suppress(UnicodeDecodeError):
            codecs.getincrementaldecoder(encoding)().decode(sample)
            return encoding
    return "ISO-8859-1"
