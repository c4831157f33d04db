"""The bytes behind ``text_files``: reads and decompresses a file, and explains why it is not UTF-8 text."""

from __future__ import annotations

import codecs
import contextlib
import functools
import importlib
import io
import itertools
import re
import shlex
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

from kvtierd.errors import KvtierError

HEAD_BYTES: Final = 4096
_GZIP_WINDOW_BITS: Final = 16 + zlib.MAX_WBITS  # 16 makes zlib expect a gzip header
_LFS: Final = b"version https://git-lfs.github.com/spec/"
# Byte order marks, then the zero bytes around ASCII text. The first match counts, and UTF-32 must come first: its
# little-endian mark begins with that of UTF-16.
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


class TextSource:
    """The decompressed bytes of one file, and the advice for converting it.

    ``content`` is read in place of the file.
    """

    def __init__(
        self, path: Path, block_bytes: int, progress: Progress | None = None, content: bytes | None = None
    ) -> None:
        self._content = content
        self._block_bytes = block_bytes
        self._path = path
        self._progress = progress
        self._compression = ""
        self.has_utf8 = False  # some text was clearly UTF-8, which changes the advice for a bad line

    def read_blocks(self) -> Iterator[bytes]:
        """Yields the decompressed blocks of the file, read once.

        Raises ``TextFileError`` if the file is unreadable or damaged, or does not begin as text.
        """
        blocks = self._read_raw_blocks()
        head = next(blocks, b"")
        self._compression = _detect_compression(head)
        if self._compression:
            blocks = self._decompress(itertools.chain([head], blocks))
            head = b""
            for block in blocks:
                head += block
                if len(head) >= HEAD_BYTES:
                    break
        self.check_is_text(head[:HEAD_BYTES])
        self.has_utf8 = head.startswith(codecs.BOM_UTF8)
        yield head
        yield from blocks

    def encoding_error(self, error: UnicodeDecodeError, first_line: int) -> TextFileError:
        """Returns the error, with advice on conversion, for undecodable data that begins at line ``first_line``."""
        data = bytes(error.object)
        line = first_line + data.count(b"\n", 0, error.start)
        start = data.rfind(b"\n", 0, error.start) + 1
        why = f"byte {error.start - start + 1} of the line is 0x{data[error.start]:02x}"
        encoding = _likely_encoding(data[start : error.start + HEAD_BYTES])
        hint = f"if its encoding is {encoding}, convert it: {self._iconv_command(f'-f {encoding}')}"
        if self.has_utf8 or is_clearly_utf8(data[: error.start]):  # converting it all would garble the rest
            why += ", although other text in the file is UTF-8"
            hint = f"correct that line, or drop the invalid bytes: {self._iconv_command('-c -f UTF-8')}"
        return TextFileError(self._path, "encoding", "is not UTF-8 text", line=line, why=why, hint=hint)

    def _iconv_command(self, options: str) -> str:
        """Returns the shell command that converts this file or pipe to UTF-8."""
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

    def _read_raw_blocks(self) -> Iterator[bytes]:
        """Yields the blocks before decompression, and reports progress. Raises ``TextFileError`` if reading fails."""
        path = self._path
        position = 0
        try:
            with path.open("rb") if self._content is None else io.BytesIO(self._content) as stream:
                while block := stream.read(self._block_bytes):
                    yield block
                    position += len(block)
                    if self._progress is not None:
                        self._progress(position)
        except OSError as error:
            raise unreadable_error(path, error) from None

    def _decompress(self, blocks: Iterator[bytes]) -> Iterator[bytes]:
        """Yields the decompressed data of all frames. Raises ``TextFileError`` if the data is damaged or cut off.

        Small steps bound the output: gzip expands 1,000 times at most, zstd 32,000 times.
        """
        new_frame: Callable[[], Any]
        if self._compression == "zstd":
            zstandard = self._import_zstandard()
            new_frame = zstandard.ZstdDecompressor().decompressobj
            step_bytes = 2048
            failure = zstandard.ZstdError
        else:
            new_frame = functools.partial(zlib.decompressobj, _GZIP_WINDOW_BITS)
            step_bytes = 32768
            failure = zlib.error
        frame = None  # the decompressor of the frame that has begun and not ended
        try:
            for piece in split_blocks(blocks, step_bytes):
                packed = piece
                while packed:
                    if frame is None:
                        packed = packed.lstrip(b"\0")  # zero bytes may follow a frame
                        if not packed:
                            break
                        frame = new_frame()
                    if data := frame.decompress(packed):
                        yield data
                    if not frame.eof:
                        break
                    packed = frame.unused_data
                    frame = None
            if frame is None:
                return
            why = f"the {self._compression} data ends before its end marker"
        except failure as error:
            why = str(error)
        hint = f"compare its size or checksum with the source; {self._compression} -t tests an archive"
        raise TextFileError(self._path, "damaged", "is damaged or cut off", why=why, hint=hint)

    def _import_zstandard(self) -> Any:
        """Returns the module ``zstandard``. Raises ``TextFileError`` (``missing-package``) if it is not installed."""
        try:
            return importlib.import_module("zstandard")
        except ImportError:
            from kvtierd.base.extras import install_hint

            problem = "is compressed with zstd, which needs the Python package zstandard"
            raise TextFileError(
                self._path, "missing-package", problem, hint=install_hint("workload")
            ) from None

    def check_is_text(self, head: bytes) -> None:
        """Raises ``TextFileError`` if the first bytes show a Git LFS pointer, binary data, UTF-16 or UTF-32.

        Does not check that the bytes are valid UTF-8.
        """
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
                hint = f"convert it: {self._iconv_command(f'-f {encoding}')}"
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


def is_clearly_utf8(valid: bytes) -> bool:
    """Returns whether valid UTF-8 has characters that GBK or Latin-1 text is unlikely to form by chance."""
    # Two three-byte characters in a row, as in Chinese, or an accented Latin letter inside a word.
    pattern = rb"(?:[\xe2-\xef][\x80-\xbf]{2}){2}|[a-z]\xc3[\x80-\xbf][a-z]"
    return not valid.isascii() and re.search(pattern, valid) is not None


def _likely_encoding(sample: bytes) -> str:
    """Returns the encoding to suggest. Chinese has pairs of high bytes; Western text has single ones among ASCII."""
    runs = re.findall(rb"[\x80-\xff]+", sample)
    # Two accented letters inside a Western word are not counted as a Chinese pair.
    in_words = len(re.findall(rb"[A-Za-z][\xdf-\xff]{2}[a-z]", sample))
    pairs = sum(len(run) > 1 for run in runs) - in_words
    mostly_pairs = pairs * 2 > len(runs)
    candidates = ("GB18030", "WINDOWS-1252") if mostly_pairs else ("WINDOWS-1252", "GB18030")
    for encoding in candidates:
        with contextlib.suppress(UnicodeDecodeError):
            codecs.getincrementaldecoder(encoding)().decode(sample)
            return encoding
    return "ISO-8859-1"


def _detect_compression(head: bytes) -> str:
    """Returns "gzip" or "zstd" by the file's first bytes; empty for a plain file."""
    if head.startswith(b"\x1f\x8b"):
        return "gzip"
    if head.startswith((b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18")):  # pzstd writes the second
        return "zstd"
    return ""


def split_blocks(blocks: Iterator[bytes], max_bytes: int) -> Iterator[bytes]:
    """Yields the same bytes in pieces of at most ``max_bytes``."""
    for block in blocks:
        for offset in range(0, len(block), max_bytes):
            yield block[offset : offset + max_bytes]
