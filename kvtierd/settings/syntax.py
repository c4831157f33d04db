"""Parses the text of a settings file, and corrects the mistakes in it that are hard to see. Pure."""

import dataclasses
import re
import tomllib
import unicodedata
from typing import Any, Final

from kvtierd.settings.locate import key_lines
from kvtierd.settings.schema import type_at

_DOUBLE_QUOTES: Final = '"\u201c\u201d\u201e\uff02'
_SINGLE_QUOTES: Final = "'\u2018\u2019\uff07"
# Dashes, and signs of a Chinese keyboard, which Unicode's normalization leaves as they are.
_LOOK_ALIKES: Final = str.maketrans("\u2010\u2011\u2013\u2014\u2212\u3010\u3011\u3001\u3002", "-----[],.")
_INVISIBLE: Final = re.compile("[\u00ad\u200b-\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]")

# The patterns below match these first, so that nothing in them is corrected.
_STRING_OR_COMMENT: Final = "|".join(
    (
        r'(?s:"""(?:[^\\]|\\.)*?(?:"{3,5}|\Z))',
        r"(?s:'''.*?(?:'{3,5}|\Z))",
        r'"(?:[^"\\\n]|\\.)*"',
        r"'[^'\n]*'",
        r"#.*",
    )
)
_PASTED: Final = re.compile(
    rf"{_STRING_OR_COMMENT}"
    rf"|[{_DOUBLE_QUOTES}](?P<in_double>(?:[^{_DOUBLE_QUOTES}\\\n]|\\.)*)[{_DOUBLE_QUOTES}]"
    rf"|[{_SINGLE_QUOTES}](?P<in_single>[^{_SINGLE_QUOTES}\n]*)[{_SINGLE_QUOTES}]"
    r"""|["'].*"""  # a string without an end
    r"|(?P<sign>[^\x00-\x7f])"
)
_HEADER: Final = re.compile(
    rf"{_STRING_OR_COMMENT}|^[ \t]*(?P<opening>\[+)[ \t]*(?P<table>[\w.]+)[ \t]*(?P<closing>\]+)",
    re.MULTILINE,
)


@dataclasses.dataclass(frozen=True, slots=True)
class SyntaxFault:
    """A line (from 1) that is not TOML, with the parser's message."""

    line: int
    message: str


def parse_toml(text: str) -> dict[str, Any] | SyntaxFault:
    """Returns the text's values, or its first syntax error."""
    try:
        return tomllib.loads(text + "\n")
    except (ValueError, RecursionError) as error:
        place = re.search(r"\(at line (\d+), column \d+\)", str(error))
        line = int(place[1]) if place else max(key_lines(text).values(), default=1)
        return SyntaxFault(line, re.sub(r"\s*\(at .*\)$", "", str(error)))


def with_ascii_syntax(text: str) -> str:
    """Returns the text with straight quotes, and with plain signs and spaces outside them. No line moves."""

    def correct(match: re.Match[str]) -> str:
        if match["in_double"] is not None:
            return f'"{match["in_double"]}"'
        if match["in_single"] is not None:
            return f"'{match['in_single']}'"
        if match["sign"]:
            return unicodedata.normalize("NFKC", _INVISIBLE.sub("", match["sign"]).translate(_LOOK_ALIKES))
        return match[0]

    return _PASTED.sub(correct, text)


def with_right_brackets(text: str) -> str:
    """Returns the text with double brackets for each known list of tables, and single ones for each known table."""

    def correct(match: re.Match[str]) -> str:
        if not match["table"]:
            return match[0]
        path = tuple(match["table"].split("."))
        is_list_of_tables = type_at((*path, 0)) is dict
        opening, closing = ("[[", "]]") if is_list_of_tables else ("[", "]")
        is_known = is_list_of_tables or type_at(path) is dict
        is_right = (match["opening"], match["closing"]) == (opening, closing)
        return f"{opening}{match['table']}{closing}" if is_known and not is_right else match[0]

    return _HEADER.sub(correct, text)


def without_paste_marks(text: str) -> str:
    """Returns a name or path without invisible characters, and without curly quotes or no-break spaces around it."""
    text = _INVISIBLE.sub("", text).strip("\u00a0\u202f\u3000")
    return text[1:-1] if re.fullmatch("[\u2018-\u201f].*[\u2018-\u201f]", text) else text


def name_removed_characters(written: str, corrected: str) -> str:
    """Returns a phrase that names the first characters beyond ASCII that a correction removes; "" if there are none."""
    removed = [c for c in dict.fromkeys(written) if not c.isascii() and corrected.count(c) < written.count(c)]
    names = ", ".join(f"U+{ord(c):04X} {unicodedata.name(c, '').lower()}".strip() for c in removed[:4])
    return f"the line has {names}" if names else ""
