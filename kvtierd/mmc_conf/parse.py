"""Parses a conf file as MemCache does, and reports syntax and encoding problems.

MemCache reads bytes: it splits at newlines, takes blanks, tabs and carriage returns off both ends, skips empty
lines and lines that begin with ``#``, silently drops lines without ``=``, and splits the rest at the first
``=``. It knows no encoding: a byte order mark or a no-break space becomes part of the key.
"""

import re
import unicodedata
from dataclasses import dataclass

from kvtierd.mmc_conf.problems import ConfProblem

MAX_FILE_BYTES = 10 * 1024 * 1024
"""MemCache refuses larger files."""
MAX_LINE_BYTES = 4096
"""MemCache refuses a file with a longer line that is not a comment."""
MAX_PROBLEMS = 200
"""Checking stops after this many problems, so that hostile input costs bounded time and memory."""

_LINE = re.compile(rb"^.*", re.MULTILINE)
_BLANKS = b" \t\r\n"
_UTF8_BOM = b"\xef\xbb\xbf"
_WIDE_BOMS = (b"\xff\xfe", b"\xfe\xff")


@dataclass(frozen=True, slots=True)
class ConfEntry:
    """One ``key = value``. ``line`` counts from 1. ``shown`` is the key as the file has it, for messages."""

    key: str
    value: str
    line: int | None
    shown: str
    column: int | None = None


@dataclass(frozen=True, slots=True)
class ParsedConf:
    """A file's entries and problems. ``readable`` is False if it cannot be parsed at all (UTF-16, too big)."""

    entries: tuple[ConfEntry, ...]
    problems: tuple[ConfProblem, ...]
    readable: bool = True


def parse_conf(data: bytes, *, drops_foreign_keys: bool = True) -> ParsedConf:
    """Returns a conf file's entries and its syntax and encoding problems. Never raises; takes linear time.

    Unknown and repeated keys are kept, and so is a comment after a value. Parsing stops at ``MAX_PROBLEMS``.
    ``drops_foreign_keys`` says that the release ignores keys with an unknown prefix, as 1.2 and later do; that only
    decides how a byte order mark is reported.
    """
    whole = _whole_file_problem(data)
    if whole is not None:
        return ParsedConf((), (whole,), readable=False)
    problems: list[ConfProblem] = []
    entries: list[ConfEntry] = []
    if data.startswith(_UTF8_BOM):
        data = data.removeprefix(_UTF8_BOM)
        problems.append(
            _byte_order_mark_problem(data.partition(b"\n")[0].strip(), drops_foreign_keys=drops_foreign_keys)
        )
    crlf_lines = data.count(b"\r\n")
    if crlf_lines:
        first = data[: data.index(b"\r\n")].count(b"\n") + 1
        problems.append(
            ConfProblem(
                first,
                None,
                "crlf",
                f"{crlf_lines} lines end with CR LF as on Windows; MemCache takes the CR off, other readers may not",
                "save the file with Unix line ends",
                "warning",
            )
        )
    for number, line in enumerate(_LINE.finditer(data), 1):
        parsed = _parse_line(number, line[0])
        if isinstance(parsed, ConfProblem):
            problems.append(parsed)
        elif parsed is not None:
            entries.append(parsed)
        if len(problems) >= MAX_PROBLEMS:
            break
    return ParsedConf(tuple(entries), tuple(problems))


def _byte_order_mark_problem(first_line: bytes, *, drops_foreign_keys: bool) -> ConfProblem:
    """Returns an error if the byte order mark spoils a first line that MemCache reads; else a warning."""
    hint = "save the file as UTF-8 without a byte order mark"
    if b"=" not in first_line or (first_line.startswith(b"#") and drops_foreign_keys):
        message = (
            "the file begins with a byte order mark; MemCache drops the first line, which sets nothing here"
        )
        return ConfProblem(1, None, "bom", message, hint, "warning")
    message = (
        "a byte order mark stands before the first key; MemCache takes it as part of the key, which is lost"
    )
    return ConfProblem(1, None, "bom", message, hint)


def _whole_file_problem(data: bytes) -> ConfProblem | None:
    """Returns the problem of a file that is too big, or is UTF-16 or UTF-32; else ``None``."""
    if len(data) > MAX_FILE_BYTES:
        return ConfProblem(
            None,
            None,
            "file-too-big",
            f"the file has {len(data)} bytes; MemCache refuses more than {MAX_FILE_BYTES}",
            "a configuration has a few hundred bytes: is this the right file?",
        )
    sample = data[:4096]
    # Without a byte order mark, UTF-16 and UTF-32 show by their NUL bytes: a third or more of the sample.
    if data.startswith(_WIDE_BOMS) or (len(sample) >= 4 and sample.count(0) * 3 >= len(sample)):
        return ConfProblem(
            1,
            None,
            "encoding",
            "the file is UTF-16 or UTF-32; MemCache finds no key in it and starts with its defaults",
            "save the file as UTF-8 without a byte order mark",
        )
    return None


def _parse_line(number: int, raw: bytes) -> ConfEntry | ConfProblem | None:
    """Returns the line's entry or problem; ``None`` for a blank line or a comment."""
    line = raw.strip(_BLANKS)
    if not line or (line.startswith(b"#") and b"\rock." not in line):  # a lone CR does not end a comment
        return None
    if len(line) > MAX_LINE_BYTES:
        return ConfProblem(
            number,
            None,
            "line-too-long",
            f"the line has {len(line)} bytes; MemCache refuses the file when one has more than {MAX_LINE_BYTES}",
            "shorten the line",
        )
    text = _decode_line(number, line)
    if isinstance(text, ConfProblem):
        return text
    left, equals, right = text.partition("=")
    if not equals:
        return _missing_equals_problem(number, text)
    key = left.strip(" \t\r")
    value = right.strip(" \t\r")
    if not key:
        return ConfProblem(
            number,
            None,
            "empty-key",
            "there is no key before the '='; MemCache refuses the file",
            "write 'key = value', or begin the line with # to make it a comment",
        )
    return ConfEntry(key, value, number, shown=escape_for_message(key))


def _decode_line(number: int, line: bytes) -> str | ConfProblem:
    """Returns the line as text, or the problem of a NUL, a lone CR or invalid UTF-8."""
    if b"\x00" in line:
        return ConfProblem(
            number,
            None,
            "nul-byte",
            "the line contains a NUL byte; MemCache cuts the key or value there or refuses the file",
            "remove the byte; was the file cut off by a crash or copied from a disk image?",
        )
    if b"\r" in line:
        return ConfProblem(
            number,
            None,
            "lone-cr",
            "the line contains a carriage return in the middle; MemCache does not end the line there",
            "save the file with Unix line ends",
        )
    try:
        return line.decode("utf-8")
    except UnicodeDecodeError as error:
        return ConfProblem(
            number,
            None,
            "encoding",
            f"byte 0x{line[error.start]:02x} is not UTF-8; MemCache takes it as part of the key or value",
            "save the file as UTF-8; keys and values should be plain ASCII",
        )


def is_foreign_comment(text: str) -> bool:
    """Returns whether the text looks like a comment or an empty line to a person, though not to MemCache."""
    text = text.replace("\u200b", "").replace("\ufeff", "").strip()
    return not text or text.startswith((";", "//", "#", "\uff03", "```"))


def _missing_equals_problem(number: int, text: str) -> ConfProblem:
    """Returns the error for a line that MemCache drops; only a warning for a foreign comment or section header."""
    if is_foreign_comment(text) or (text.startswith("[") and text.endswith("]")):
        what = (
            "a section header"
            if text.startswith("[")
            else f"a line that begins with '{escape_for_message(text[0])}'"
        )
        return ConfProblem(
            number,
            None,
            "foreign-comment",
            f"{what} is not part of MemCache's format; the line is dropped",
            "begin comments with #; the format has no sections",
            "warning",
        )
    lookalike_note = " (only a full-width one, U+FF1D)" if "\uff1d" in text else ""
    # A line with a private key is a secret and is not quoted.
    shown = "the line" if "private_key" in text else repr(escape_for_message(text))
    return ConfProblem(
        number,
        None,
        "no-equals",
        f"{shown} has no '='{lookalike_note}; MemCache silently drops the line",
        "put = between key and value, or begin the line with # to make it a comment",
    )


def escape_for_message(text: str, limit: int = 120) -> str:
    """Returns the text with control and invisible characters escaped, and cut off with "..." after ``limit``."""
    shown = "".join(c if c.isprintable() and c != "\xa0" else f"\\u{ord(c):04x}" for c in text[:limit])
    return shown + "..." if len(text) > limit else shown


def describe_odd_character(text: str) -> str | None:
    """Returns the code point and name of the first character outside printable ASCII, or ``None``."""
    for character in text:
        if not " " <= character <= "~":
            name = unicodedata.name(character, "a control character")
            return f"U+{ord(character):04X} {name}"
    return None
