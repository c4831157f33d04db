"""Rewrites one mistyped line of settings as the TOML that was meant, for hints. Pure.

The schema decides what a word means: ``True`` is ``true`` for a flag and ``"True"`` for an environment variable.
Where the meaning is unclear there is no suggestion.
"""

from __future__ import annotations

import dataclasses
import json
import re
import tomllib
import unicodedata
from typing import Any, Final

from kvtierd.settings.locate import Path as KeyPath
from kvtierd.settings.schema import type_at

MAX_LINE_CHARS: Final = 2000
MAX_DEPTH: Final = 20

_INVISIBLE: Final = re.compile("[\u00ad\u200b-\u200f\u202a-\u202e\u2060\u2066-\u2069\ufeff]")
_LOOK_ALIKES: Final = {
    '"': "\u201c\u201d\u201e\u201f\u2033\u00ab\u00bb\u300c\u300d\u300e\u300f",
    "'": "\u2018\u2019\u201a\u201b\u2032\u00b4`",
    "-": "\u2010\u2011\u2012\u2013\u2014\u2212",
    "[": "\u3010",
    "]": "\u3011",
    ",": "\u3001",
    ".": "\u3002",
}
# Each character must map to exactly one: _Parser uses the same positions in the line and in its translation.
_TO_ASCII: Final = {
    **{code: chr(code - 0xFEE0) for code in range(0xFF01, 0xFF5F)},  # full-width forms
    **{ord(other): sign for sign, others in _LOOK_ALIKES.items() for other in others},
}
_BOOLEANS: Final = {
    "true": "true",
    "yes": "true",
    "on": "true",
    "false": "false",
    "no": "false",
    "off": "false",
}
# What may follow a value: stray separators, then the end of the line or a comment with #, // or ;.
_END: Final = r"[\s,;\\]*(?:$|#|(?<=\s)//|(?<=\s;))"
_KEY_PART: Final = r"""[A-Za-z0-9_-]+|"[^"]*"|'[^']*'"""
# A key with or without dots: dram, pool.dram or env."A.B".
_KEY: Final = rf"(?:{_KEY_PART})(?:\s*\.\s*(?:{_KEY_PART}))*"
# A whole TOML string on one line: "a\"b" with escapes, or 'a\b' without.
_STRING: Final = re.compile(r""""(?:[^"\\]|\\.)*"|'[^']*'""")


@dataclasses.dataclass(frozen=True, slots=True)
class Rewrite:
    """``line`` replaces the mistyped one; empty: remove it; ``None``: unknown. ``reason`` may be empty."""

    line: str | None
    reason: str


class _UnclearError(Exception):
    """The line has no single meaning; the argument, if any, is advice."""


def rewrite_line(line: str, path: KeyPath, *, in_list: bool = False) -> Rewrite:
    """The corrected line. ``path`` is the table that holds it, or with ``in_list`` the list that it continues."""
    if len(line) > MAX_LINE_CHARS:
        return Rewrite(None, "")
    parser = _Parser(_INVISIBLE.sub("", line))
    try:
        new = parser.line(path, in_list=in_list)
    except _UnclearError as error:
        return Rewrite(None, str(error))
    removed_chars = [c for c in dict.fromkeys(line) if not c.isascii() and new.count(c) < line.count(c)]
    names = ", ".join(f"U+{ord(c):04X} {unicodedata.name(c, '').lower()}".strip() for c in removed_chars[:4])
    reasons = [f"the line has {names}"] if removed_chars else []
    return Rewrite(new, "; ".join(dict.fromkeys(reasons + parser.reasons)))


def without_paste_marks(text: str) -> str:
    """A name or path without invisible characters, and without curly quotes or no-break spaces around it."""
    text = _INVISIBLE.sub("", text).strip("\u00a0\u202f\u3000")
    return text[1:-1] if re.fullmatch("[\u2018-\u201f].*[\u2018-\u201f]", text) else text


def _literal(text: str) -> Any:
    """The value of a TOML literal; ``None`` if it is none."""
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except ValueError:
        return None


def _is_table_of_texts(table: KeyPath) -> bool:
    """Whether the table takes any key with text as its value, as ``env`` does."""
    return type_at((*table, "*")) is str


def _quoted(text: str) -> str:
    if re.search(r'["\\]', text) and "'" not in text and text.isprintable():
        return f"'{text}'"
    return json.dumps(text, ensure_ascii=False)


class _Parser:
    """Reads the structure from an ASCII copy of the line, and text and comments from the line itself.

    Both have the same length, so the position ``_at`` is valid in either. A method that is named for a part of the line
    consumes that part and returns it as TOML. It adds to ``reasons`` what it corrected, or raises ``_UnclearError``.
    """

    def __init__(self, line: str) -> None:
        self._written = line
        self._ascii = re.sub(r"[\s\x1a]", " ", line.translate(_TO_ASCII))
        self._at = 0
        self.reasons: list[str] = []

    def line(self, path: KeyPath, *, in_list: bool) -> str:
        if re.fullmatch(r"\s*(```\w*|---|EOF)\s*", self._written):
            self.reasons.append("this line is not TOML")
            return ""
        if self._sees("$|#|//|;"):
            code = ""
        elif in_list:
            starts_header_or_key = self._sees(r"\[+[a-z][\w.]*\]|[\w.-]+\s*=")
            if starts_header_or_key:
                raise _UnclearError("a list above this line lacks its closing ]")
            code = self._items(path)
        elif self._sees(rf"\[|{_KEY}\]"):
            code = self._header()
        else:
            code = self._pair(path, nested=False)
        return f"{code}  {self._comment()}".strip()

    def _sees(self, pattern: str) -> re.Match[str] | None:
        """Looks ahead, past blanks. Group 1 is what the pattern matched; the pattern's own groups begin at 2."""
        return re.compile(rf"\s*+({pattern})").match(self._ascii, self._at)

    def _take(self, pattern: str) -> re.Match[str] | None:
        """Like ``_sees``, and moves past the match."""
        if match := self._sees(pattern):
            self._at = match.end()
        return match

    def _need(self, pattern: str, advice: str = "") -> re.Match[str]:
        """Like ``_take``, but without a match the line is unclear."""
        if match := self._take(pattern):
            return match
        raise _UnclearError(advice)

    def _comment(self) -> str:
        if self._take(r"[,;\\](?=\s*(?:$|#|//))"):
            self.reasons.append("a line ends without a comma, semicolon or backslash")
        # After a value, a semicolon with a later = separates two settings and begins no comment.
        mark = self._need("$|#|//|;(?!.*=)" if self._at else "$|#|//|;")[1]
        if mark in {"//", ";"}:
            self.reasons.append("a comment begins with #")
        return f"#{self._written[self._at :]}" if mark else ""

    def _header(self) -> str:
        self._take(r"[\[\s]*")
        name, path = self._key(())
        self._take(r"[\]\s]*")
        kind = type_at(path)
        if kind is list:
            self.reasons.append(f"{name} is a list of tables, which has double brackets")
        elif kind is dict and "[[" in self._ascii[: self._at]:
            self.reasons.append(f"{name} is one table, which has single brackets")
        is_list = kind is list or (kind is object and "[[" in self._ascii)
        return f"[[{name}]]" if is_list else f"[{name}]"

    def _key(self, table: KeyPath) -> tuple[str, KeyPath]:
        start, end = self._need(_KEY).span(1)
        parts = []
        for match in re.compile(_KEY_PART).finditer(self._ascii, start, end):
            if match[0].startswith(('"', "'")):
                parts.append(self._written[match.start() + 1 : match.end() - 1])
            else:
                parts.append(match[0])
        if len(parts) > 1 and _is_table_of_texts(table):
            self.reasons.append("a key with dots needs quotes")
            parts = [".".join(parts)]
        name = ".".join(part if re.fullmatch(r"[A-Za-z0-9_-]+", part) else _quoted(part) for part in parts)
        return name, (*table, *parts)

    def _pair(self, table: KeyPath, *, nested: bool) -> str:
        # Skips the dashes of a pasted option (--max-model-len 8192), or the "export" of a pasted variable.
        is_option = table[-1:] == ("args",) and self._take(r"-+(?=\w)")
        if is_option or self._take(r"export\s+(?=\w)"):
            self.reasons.append("settings have the form key = value")
        name, path = self._key(table)
        if is_option and self._sees(_END):
            return f"{name} = true"
        separator = self._need("=?" if is_option else "==?|:=?")[1]
        if separator != "=":
            self.reasons.append("settings have the form key = value")
        if not nested and self._sees(f"(?:None|null|NULL|nil){_END}"):
            raise _UnclearError("TOML has no null: remove the line to get the default")
        return f"{name} = {self._value(path, nested=nested)}"

    def _value(self, path: KeyPath, *, nested: bool) -> str:
        kind = type_at(path)
        if len(path) > MAX_DEPTH or self._sees("\"\"\"|'''"):
            raise _UnclearError
        if kind is not str and (bracket := self._take(r"[\[(]")):
            if bracket[1] == "(":
                self.reasons.append("a list has square brackets")
            return "[" + self._items(path)
        if kind is list:
            self.reasons.append("a list has square brackets")
            # Numbers without brackets: 0,1 or 0 1 or "0,1".
            if numbers := self._take(r"""["']?\d+(?:[\s,]+\d+)*["']?(?=\s*(?:$|#))"""):
                return "[" + ", ".join(re.findall(r"\d+", numbers[1])) + "]"
            if self._sees(_END):
                raise _UnclearError("the value is missing")
            items = self._value((*path, 0), nested=True) if nested else self._items(path).rstrip("],")
            return f"[{items}]"
        if kind is not str and self._take(r"\{"):
            return self._inline_table(path)
        # What must follow the value. It is a lookahead, so that the caller still finds its comma, bracket or comment.
        end = rf"(?=\s*[,\]}})]|{_END})" if nested else f"(?={_END})"
        return self._string(path, end) if self._sees("[\"']") else self._word(path, end)

    def _items(self, path: KeyPath) -> str:
        """The items of a list up to its closing bracket, or to the end of the line."""
        text = ""
        while not self._sees(r"$|#|//\s"):
            if self._take(r"[\])]"):
                return text.removesuffix(", ") + "]"
            if type_at((*path, 0)) is int and (number := self._take(r"\d+(?=\s+\d)")):
                self.reasons.append("commas separate the items of a list")
                text += f"{number[1]}, "
            else:
                text += self._value((*path, 0), nested=True) + (", " if self._take(",") else "")
        return text.rstrip()

    def _inline_table(self, path: KeyPath) -> str:
        pairs = []
        while not self._take(r"\}"):
            if self._sees("$|#"):
                raise _UnclearError("a table in { } must end on the line where it begins")
            pairs.append(self._pair(path, nested=True))
            if self._take(",") and self._sees(r"\}"):
                self.reasons.append("no comma goes before }")
        return "{ " + ", ".join(pairs) + " }"

    def _string(self, path: KeyPath, end: str) -> str:
        quote = self._need(".")[1]
        valid = _STRING.match(self._written, self._at - 1)
        text = _literal(valid[0]) if valid and re.compile(end).match(self._ascii, valid.end()) else None
        if valid and text is not None:
            self._at = valid.end()
        else:
            text = self._mistyped_string(quote, end)
        if "args" not in path and "env" not in path:
            text = without_paste_marks(text)
            if text.translate(_TO_ASCII).isascii() and not text.startswith("/"):
                text = text.translate(_TO_ASCII)
        return _quoted(text)

    def _mistyped_string(self, quote: str, end: str) -> str:
        self.reasons.append("text needs a pair of straight quotes")
        start = self._at
        # JSON whose own quotes are not escaped: "{"a": 1}".
        if document := self._take(rf"(\{{.*\}}|\[.*\]){quote}{end}"):
            return self._json(*document.span(2))
        up_to_same_quote = rf"(?:[^{quote}\\]|\\.)*{quote}{end}"
        up_to_any_quote = rf"[^\"']*[\"']{end}"
        if self._take(f"{up_to_same_quote}|{up_to_any_quote}"):
            text = self._written[start : self._at - 1]
            unescaped = _literal(f'"{text}"') if quote == '"' else None
            return unescaped or text
        # The closing quote is missing, so the text ends with the line or at a comment.
        self._need(r"""[^"'#,\]}]+?(?=\s*$|\s+#)""", "check the quotes on this line")
        return self._written[start : self._at]

    def _json(self, start: int, end: int) -> str:
        for text in (self._written[start:end], self._ascii[start:end]):
            try:
                json.loads(text)
            except (ValueError, RecursionError):
                continue
            return text
        raise _UnclearError("check the quotes on this line")

    def _word(self, path: KeyPath, end: str) -> str:
        """A value without quotes."""
        match = self._need(rf"[^#,;\]}})].*?{end}", "the value is missing")
        word = match[1]
        kind = type_at(path)
        if kind is str and word.lower() in {"true", "false"} and not _is_table_of_texts(path[:-1]):
            raise _UnclearError("this key takes text in quotes; remove the line to get the default")
        if kind is not str and (literal := self._number_or_boolean(word, kind)):
            return literal
        if "$" in word or word.startswith("~"):
            raise _UnclearError("variables and ~ are not expanded: write the value itself, in quotes")
        if kind is str and word.startswith("{"):
            return _quoted(self._json(*match.span(1)))
        word = word.rstrip("\"'")
        # A quote, a bracket at the start, or a second setting as in "a --b" and "a b=1".
        has_syntax_inside = re.search(r"""["']|^[\[(<]|\s(?:=|--|\S+=)""", word)
        touches_comment = self._ascii.startswith("#", self._at)  # the # may belong to the text
        if has_syntax_inside or touches_comment:
            raise _UnclearError
        self.reasons.append("text needs quotes")
        return _quoted(word if word.isascii() else self._written[match.start(1) :][: len(word)])

    def _number_or_boolean(self, word: str, kind: type) -> str | None:
        if _literal(word) is not None:
            return word
        if word in {"None", "null", "NULL", "nil"}:
            raise _UnclearError("TOML has no null: leave that key out")
        if kind is object and word.lower() in {"on", "off"}:
            raise _UnclearError("write true or false for a flag, and text in quotes")
        if kind in {bool, object} and word.lower() in _BOOLEANS:
            self.reasons.append("TOML has true and false, in lower case")
            return _BOOLEANS[word.lower()]
        digits = word.removesuffix("%").strip() if kind is int else word
        if re.fullmatch(r"-?(?:[0-9]+\.?|[0-9]*\.[0-9]+)", digits):
            self.reasons.append("a number is written as 90 or 0.9")
            return str(float(digits) if "." in digits else int(digits))
        if re.fullmatch(r"\d+(?:[, ]+\d+)+|[\d.]+ ?%|[\d ]+\*[\d *]+", word):  # 32,768 or 90% or 32*1024
            raise _UnclearError("write a number as 32768 or 0.9, a list as [1, 2], and text in quotes")
        return None
