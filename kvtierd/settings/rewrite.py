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
# Each character must map to exactly one: _LineRewriter uses the same positions in the line and in its translation.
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
    """The suggested correction of one line.

    ``line`` replaces the mistyped one; empty: remove it; ``None``: no suggestion. ``reason`` may be empty.
    """

    line: str | None
    reason: str


class _UnclearError(Exception):
    """The line has no single meaning; the argument, if any, is advice."""


def rewrite_line(line: str, path: KeyPath, *, in_list: bool = False) -> Rewrite:
    """Returns the suggested correction of a line, with its reasons; its ``line`` is ``None`` if unclear or too long.

    ``path`` is the table that the line is in, or with ``in_list`` the list that it continues.
    """
    if len(line) > MAX_LINE_CHARS:
        return Rewrite(None, "")
    parser = _LineRewriter(_INVISIBLE.sub("", line))
    try:
        new = parser.rewrite(path, in_list=in_list)
    except _UnclearError as error:
        return Rewrite(None, str(error))
    removed_chars = [c for c in dict.fromkeys(line) if not c.isascii() and new.count(c) < line.count(c)]
    names = ", ".join(f"U+{ord(c):04X} {unicodedata.name(c, '').lower()}".strip() for c in removed_chars[:4])
    reasons = [f"the line has {names}"] if removed_chars else []
    return Rewrite(new, "; ".join(dict.fromkeys(reasons + parser.reasons)))


def without_paste_marks(text: str) -> str:
    """Returns a name or path without invisible characters, and without curly quotes or no-break spaces around it."""
    text = _INVISIBLE.sub("", text).strip("\u00a0\u202f\u3000")
    return text[1:-1] if re.fullmatch("[\u2018-\u201f].*[\u2018-\u201f]", text) else text


def _parse_toml_literal(text: str) -> Any:
    """Returns the value of a TOML literal, or ``None`` if the text is not valid."""
    try:
        return tomllib.loads(f"value = {text}")["value"]
    except ValueError:
        return None


def _is_table_of_texts(table: KeyPath) -> bool:
    """Returns whether the table takes any key with text as its value, as ``env`` does."""
    return type_at((*table, "*")) is str


def _format_toml_string(text: str) -> str:
    """Returns the text in double quotes, or in single quotes where that avoids escapes."""
    if re.search(r'["\\]', text) and "'" not in text and text.isprintable():
        return f"'{text}'"
    return json.dumps(text, ensure_ascii=False)


class _LineRewriter:
    """Reads the structure from an ASCII copy of the line, and text and comments from the line itself.

    Both have the same length, so ``_position`` is valid in either. A method that rewrites a part of the line
    consumes that part and returns it as TOML. It adds to ``reasons`` what it corrected, or raises ``_UnclearError``.
    """

    def __init__(self, line: str) -> None:
        self._written = line
        self._ascii = re.sub(r"[\s\x1a]", " ", line.translate(_TO_ASCII))
        self._position = 0
        self.reasons: list[str] = []

    def rewrite(self, path: KeyPath, *, in_list: bool) -> str:
        """Returns the whole line as TOML, or "" if it should be removed. Raises ``_UnclearError``."""
        if re.fullmatch(r"\s*(```\w*|---|EOF)\s*", self._written):
            self.reasons.append("this line is not TOML")
            return ""
        if self._peek("$|#|//|;"):
            code = ""
        elif in_list:
            starts_header_or_key = self._peek(r"\[+[a-z][\w.]*\]|[\w.-]+\s*=")
            if starts_header_or_key:
                raise _UnclearError("a list above this line lacks its closing ]")
            code = self._rewrite_list_items(path)
        elif self._peek(rf"\[|{_KEY}\]"):
            code = self._rewrite_header()
        else:
            code = self._rewrite_pair(path, nested=False)
        return f"{code}  {self._rewrite_comment()}".strip()

    def _peek(self, pattern: str) -> re.Match[str] | None:
        """Matches the pattern at the current position, past blanks, without consuming anything.

        Group 1 is what the pattern matched; the pattern's own groups begin at 2.
        """
        return re.compile(rf"\s*+({pattern})").match(self._ascii, self._position)

    def _accept(self, pattern: str) -> re.Match[str] | None:
        """Consumes blanks and the pattern, and returns the match; ``None``, without moving, if there is none."""
        if match := self._peek(pattern):
            self._position = match.end()
        return match

    def _expect(self, pattern: str, advice: str = "") -> re.Match[str]:
        """Consumes blanks and the pattern, and returns the match. Raises ``_UnclearError(advice)`` if there is none."""
        if match := self._accept(pattern):
            return match
        raise _UnclearError(advice)

    def _rewrite_comment(self) -> str:
        """Returns the rest of the line as a # comment, or "" at its end. Raises ``_UnclearError`` for other text."""
        if self._accept(r"[,;\\](?=\s*(?:$|#|//))"):
            self.reasons.append("a line ends without a comma, semicolon or backslash")
        # After a value, a semicolon with a later = separates two settings and begins no comment.
        mark = self._expect("$|#|//|;(?!.*=)" if self._position else "$|#|//|;")[1]
        if mark in {"//", ";"}:
            self.reasons.append("a comment begins with #")
        return f"#{self._written[self._position :]}" if mark else ""

    def _rewrite_header(self) -> str:
        """Consumes a table header, and returns it with the single or double brackets that the schema demands."""
        self._accept(r"[\[\s]*")
        name, path = self._rewrite_key(())
        self._accept(r"[\]\s]*")
        kind = type_at(path)
        if kind is list:
            self.reasons.append(f"{name} is a list of tables, which has double brackets")
        elif kind is dict and "[[" in self._ascii[: self._position]:
            self.reasons.append(f"{name} is one table, which has single brackets")
        is_list = kind is list or (kind is object and "[[" in self._ascii)
        return f"[[{name}]]" if is_list else f"[{name}]"

    def _rewrite_key(self, table: KeyPath) -> tuple[str, KeyPath]:
        """Consumes a key, which may have dots, and returns it as TOML together with its full path."""
        start, end = self._expect(_KEY).span(1)
        parts = []
        for match in re.compile(_KEY_PART).finditer(self._ascii, start, end):
            if match[0].startswith(('"', "'")):
                parts.append(self._written[match.start() + 1 : match.end() - 1])
            else:
                parts.append(match[0])
        if len(parts) > 1 and _is_table_of_texts(table):
            self.reasons.append("a key with dots needs quotes")
            parts = [".".join(parts)]
        name = ".".join(
            part if re.fullmatch(r"[A-Za-z0-9_-]+", part) else _format_toml_string(part) for part in parts
        )
        return name, (*table, *parts)

    def _rewrite_pair(self, table: KeyPath, *, nested: bool) -> str:
        """Consumes a setting, a pasted option or an exported variable, and returns it as ``key = value``.

        An option without a value becomes ``true``. Unless ``nested``, a null such as ``None`` raises ``_UnclearError``.
        """
        # Skips the dashes of a pasted option (--max-model-len 8192), or the "export" of a pasted variable.
        is_option = table[-1:] == ("args",) and self._accept(r"-+(?=\w)")
        if is_option or self._accept(r"export\s+(?=\w)"):
            self.reasons.append("settings have the form key = value")
        name, path = self._rewrite_key(table)
        if is_option and self._peek(_END):
            return f"{name} = true"
        separator = self._expect("=?" if is_option else "==?|:=?")[1]
        if separator != "=":
            self.reasons.append("settings have the form key = value")
        if not nested and self._peek(f"(?:None|null|NULL|nil){_END}"):
            raise _UnclearError("TOML has no null: remove the line to get the default")
        return f"{name} = {self._rewrite_value(path, nested=nested)}"

    def _rewrite_value(self, path: KeyPath, *, nested: bool) -> str:
        """Consumes a value, and returns it as TOML for the type that the schema has at ``path``.

        ``nested``: the value is within a list or inline table. Raises ``_UnclearError``, also for a multi-line string.
        """
        kind = type_at(path)
        if len(path) > MAX_DEPTH or self._peek("\"\"\"|'''"):
            raise _UnclearError
        if kind is not str and (bracket := self._accept(r"[\[(]")):
            if bracket[1] == "(":
                self.reasons.append("a list has square brackets")
            return "[" + self._rewrite_list_items(path)
        if kind is list:
            self.reasons.append("a list has square brackets")
            # Numbers without brackets: 0,1 or 0 1 or "0,1".
            if numbers := self._accept(r"""["']?\d+(?:[\s,]+\d+)*["']?(?=\s*(?:$|#))"""):
                return "[" + ", ".join(re.findall(r"\d+", numbers[1])) + "]"
            if self._peek(_END):
                raise _UnclearError("the value is missing")
            items = (
                self._rewrite_value((*path, 0), nested=True)
                if nested
                else self._rewrite_list_items(path).rstrip("],")
            )
            return f"[{items}]"
        if kind is not str and self._accept(r"\{"):
            return self._rewrite_inline_table(path)
        # What must follow the value. It is a lookahead, so that the caller still finds its comma, bracket or comment.
        end = rf"(?=\s*[,\]}})]|{_END})" if nested else f"(?={_END})"
        return self._rewrite_string(path, end) if self._peek("[\"']") else self._rewrite_bare_value(path, end)

    def _rewrite_list_items(self, path: KeyPath) -> str:
        """Consumes a list's items through its closing bracket or to the line's end, and returns that as TOML."""
        text = ""
        while not self._peek(r"$|#|//\s"):
            if self._accept(r"[\])]"):
                return text.removesuffix(", ") + "]"
            if type_at((*path, 0)) is int and (number := self._accept(r"\d+(?=\s+\d)")):
                self.reasons.append("commas separate the items of a list")
                text += f"{number[1]}, "
            else:
                text += self._rewrite_value((*path, 0), nested=True) + (", " if self._accept(",") else "")
        return text.rstrip()

    def _rewrite_inline_table(self, path: KeyPath) -> str:
        """Consumes the rest of a table after its opening brace, and returns the whole table as TOML.

        Raises ``_UnclearError`` if the table does not end on this line.
        """
        pairs = []
        while not self._accept(r"\}"):
            if self._peek("$|#"):
                raise _UnclearError("a table in { } must end on the line where it begins")
            pairs.append(self._rewrite_pair(path, nested=True))
            if self._accept(",") and self._peek(r"\}"):
                self.reasons.append("no comma goes before }")
        return "{ " + ", ".join(pairs) + " }"

    def _rewrite_string(self, path: KeyPath, end: str) -> str:
        """Consumes a quoted text, and returns it as a TOML string. ``end`` is the pattern that must follow the text.

        Outside args and env, paste marks are removed, and look-alike signs become ASCII except in absolute paths.
        """
        quote = self._expect(".")[1]
        valid = _STRING.match(self._written, self._position - 1)
        text = (
            _parse_toml_literal(valid[0])
            if valid and re.compile(end).match(self._ascii, valid.end())
            else None
        )
        if valid and text is not None:
            self._position = valid.end()
        else:
            text = self._read_mistyped_string(quote, end)
        if "args" not in path and "env" not in path:
            text = without_paste_marks(text)
            if text.translate(_TO_ASCII).isascii() and not text.startswith("/"):
                text = text.translate(_TO_ASCII)
        return _format_toml_string(text)

    def _read_mistyped_string(self, quote: str, end: str) -> str:
        """Consumes a text with curly, unequal, unescaped or unclosed quotes, and returns it without quotes.

        ``end`` is the pattern that must follow the text. Raises ``_UnclearError`` if the text's end is in doubt.
        """
        self.reasons.append("text needs a pair of straight quotes")
        start = self._position
        # JSON whose own quotes are not escaped: "{"a": 1}".
        if document := self._accept(rf"(\{{.*\}}|\[.*\]){quote}{end}"):
            return self._extract_json(*document.span(2))
        up_to_same_quote = rf"(?:[^{quote}\\]|\\.)*{quote}{end}"
        up_to_any_quote = rf"[^\"']*[\"']{end}"
        if self._accept(f"{up_to_same_quote}|{up_to_any_quote}"):
            text = self._written[start : self._position - 1]
            unescaped = _parse_toml_literal(f'"{text}"') if quote == '"' else None
            return unescaped or text
        # The closing quote is missing, so the text ends with the line or at a comment.
        self._expect(r"""[^"'#,\]}]+?(?=\s*$|\s+#)""", "check the quotes on this line")
        return self._written[start : self._position]

    def _extract_json(self, start: int, end: int) -> str:
        """Returns this span of the line, or else of its ASCII copy, if it is JSON. Raises ``_UnclearError`` if not."""
        for text in (self._written[start:end], self._ascii[start:end]):
            try:
                json.loads(text)
            except (ValueError, RecursionError):
                continue
            return text
        raise _UnclearError("check the quotes on this line")

    def _rewrite_bare_value(self, path: KeyPath, end: str) -> str:
        """Consumes a value without quotes, up to the pattern ``end``, and returns a TOML number, boolean or string.

        Raises ``_UnclearError`` if the value is missing or ambiguous, has a ``$``, or begins with ``~``.
        """
        match = self._expect(rf"[^#,;\]}})].*?{end}", "the value is missing")
        word = match[1]
        kind = type_at(path)
        if kind is str and word.lower() in {"true", "false"} and not _is_table_of_texts(path[:-1]):
            raise _UnclearError("this key takes text in quotes; remove the line to get the default")
        if kind is not str and (literal := self._rewrite_number_or_boolean(word, kind)):
            return literal
        if "$" in word or word.startswith("~"):
            raise _UnclearError("variables and ~ are not expanded: write the value itself, in quotes")
        if kind is str and word.startswith("{"):
            return _format_toml_string(self._extract_json(*match.span(1)))
        word = word.rstrip("\"'")
        # A quote, a bracket at the start, or a second setting as in "a --b" and "a b=1".
        has_syntax_inside = re.search(r"""["']|^[\[(<]|\s(?:=|--|\S+=)""", word)
        touches_comment = self._ascii.startswith("#", self._position)  # the # may belong to the text
        if has_syntax_inside or touches_comment:
            raise _UnclearError
        self.reasons.append("text needs quotes")
        return _format_toml_string(word if word.isascii() else self._written[match.start(1) :][: len(word)])

    def _rewrite_number_or_boolean(self, word: str, kind: type) -> str | None:
        """Returns the word as a TOML literal, or ``None`` if it is text. Raises ``_UnclearError`` if it is null or
        ambiguous.

        For ``bool``, yes, no, on and off count too. For ``int``, a trailing % is dropped.
        """
        if _parse_toml_literal(word) is not None:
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
