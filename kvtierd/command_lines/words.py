"""Reads one word of a shell script: quotes, escapes and variables. Nothing is run. Pure.

What cannot be known stays in the word as a mark with its line and reason, so that it matters only where the word is used.
"""

from __future__ import annotations

import ast
import operator
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

MAX_WORD_CHARS: Final = 1024 * 1024
NOT_SET: Final = "is not set in the file"
BREAK: Final = "\2"  # between the words that one word of the script becomes
QUOTED: Final = "\3"  # keeps an empty word
PASTE_MARK: Final = re.compile(r"[\xa0\u200b\u202f\u3000\x1b]|^[\u2013\u2014\u2018\u2019\u201c\u201d]")
"""What a word processor or web page makes of blanks, hyphens and quotes."""
_MARK: Final = re.compile("\0([^\0]*)\0")
_PLAIN: Final = re.compile(r"[^ \t\n;&|<>()'\"\\$`\0]+")
_IN_QUOTES: Final = re.compile(r"[^\"\\$`\0]+")
_VARIABLE: Final = re.compile(
    r"\$(?:([A-Za-z_]\w*|[\d@*#?$!])|\{(\w+|[@*])(\[[@*]\])?(?:(:?[-=+?])([^{}]*))?\})"
)
_PATTERN: Final = re.compile(r"\{[^{}]*(,|\.\.)[^{}]*\}|/.*\*")
_OPERATORS: Final[Mapping[type, Callable[[int, int], int]]] = {
    ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: operator.floordiv, ast.Mod: operator.mod
}  # fmt: skip


class Unknown(NamedTuple):
    """A part of a file whose value cannot be known, such as ``Unknown(4, "$1", "is an argument of the script")``."""

    line: int
    text: str
    why: str
    cuts_short: bool = False  # a shell would end the command here

    def mark(self) -> str:
        """Stands for it within a word. It has no blank, so that it survives the splitting of words."""
        return f"\0{self.line}\1{_hidden(self.text)}\1{_hidden(self.why)}\1{self.cuts_short:d}\0"


def _hidden(text: str) -> str:
    return re.sub(r"[\s\0-\4]", "\4", text[:200])


def _parsed(found: re.Match[str]) -> Unknown:
    line, text, why, cuts_short = found[1].replace("\4", " ").split("\1")
    return Unknown(int(line), text, why, cuts_short == "1")


def unknowns(word: str) -> list[Unknown]:
    """What is not known of a word."""
    return [_parsed(found) for found in _MARK.finditer(word)]


def as_written(word: str) -> str:
    """The word with its unknown parts as the file has them."""
    return _MARK.sub(lambda found: _parsed(found).text, word)


def split_words(value: str) -> list[str]:
    """The words that a value of ``WordReader.word`` stands for."""
    return [word.replace(QUOTED, "") for word in value.split(BREAK) if word]


class WordReader:
    """A position in a script's text.

    Attributes:
        variables: The values at this position; an array's are joined by ``BREAK``.
        assumed: The defaults that were taken for variables which the environment might set.
    """

    def __init__(self, text: str, first_line: int, variables: dict[str, str]) -> None:
        self.text = text
        self.at = 0
        self.variables = variables
        self.assumed: list[Unknown] = []
        self._line = first_line
        self._counted = 0

    @property
    def line(self) -> int:
        """The line of the position."""
        self._line += self.text.count("\n", self._counted, self.at)
        self._counted = self.at
        return self._line

    def take(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        """Moves past the pattern if it comes next."""
        if found := pattern.match(self.text, self.at):
            self.at = found.end()
        return found

    def word(self, *, split: bool = True) -> str:
        """Reads up to the next blank or operator. With ``split``, variables outside quotes may make several words.

        Raises:
            ValueError: A quote is not closed, or the word is too long.
        """
        value = (
            self._unknown("~", "is the home of whoever runs the script")
            if self.text.startswith("~", self.at)
            else ""
        )
        while self.at < len(self.text):
            character = self.text[self.at]
            if found := self.take(_PLAIN) or self.take(_MARK):
                pattern = split and character != "\0" and _PATTERN.search(found[0])
                value += (
                    Unknown(self.line, found[0], "is a pattern that the shell expands").mark()
                    if pattern
                    else found[0]
                )
            elif character == "'":
                value += QUOTED + self._up_to("'")[1:-1]
            elif character == '"':
                value += self._quoted()
            elif character == "\\":
                value += self._escaped(None)
            elif character in "$`":
                expanded = self._expansion()
                value += re.sub(r"[ \t\n]+", BREAK, expanded) if split else expanded
            else:
                break
            self._check_length(value)
        return value

    def _quoted(self) -> str:
        line = self.line
        value = ""
        only_array = re.match(r'"\$(@|\{\w+\[@\]\})"', self.text[self.at : self.at + 99])
        self.at += 1
        while not self.text.startswith('"', self.at):
            if self.at >= len(self.text):
                raise ValueError(f'the " of line {line} is not closed')
            if found := self.take(_IN_QUOTES) or self.take(_MARK):
                value += found[0]
            elif self.text[self.at] == "\\":
                value += self._escaped('"\\$`')
            else:
                value += self._expansion()
            self._check_length(value)
        self.at += 1
        return value if only_array else QUOTED + value.replace(BREAK, " ")

    def _escaped(self, special: str | None) -> str:
        character = self.text[self.at + 1 : self.at + 2]
        if special is None and (
            broken := re.match(r"\\([ \t]+(#|\n|$)|#)", self.text[self.at : self.at + 200])
        ):
            what = "a comment" if "#" in broken[0] else "a blank"
            why = f"is followed by {what}, so a shell ends the command here; remove that"
            mark = Unknown(self.line, "\\", why, cuts_short=True).mark()
            self.at = (self.text + "\n").index("\n", self.at) + 1
            return BREAK + mark + BREAK
        self.at += 2
        if character == "\n":
            return ""
        return character if special is None or character in special else f"\\{character}"

    def _expansion(self) -> str:
        line = self.line
        if found := self.take(_VARIABLE):
            return self._variable(line, found)
        if self.text.startswith(("$(", "${", "$'", "`"), self.at):
            text = self._up_to("`") if self.text[self.at] == "`" else self._bracketed()
            if text.startswith("$((") and (number := self._arithmetic(text[3:-2])):
                return number
            why = (
                "is the output of a command"
                if re.match(r"`|\$\([^(]", text)
                else "is an expansion that is not read"
            )
            return Unknown(line, text, why).mark()
        self.at += 1
        return "$"

    def _variable(self, line: int, found: re.Match[str]) -> str:
        name = (found[1] or found[2]).replace("*", "@")
        how = found[4] or ""
        other = found[5] or ""
        value = self.variables.get(name)
        if value is None and not re.fullmatch(r"[A-Za-z_]\w*", name) and "@" not in self.variables:
            return Unknown(line, found[0], "is an argument of the script").mark()
        is_set = value is not None and (bool(value) or not how.startswith(":"))
        if how[-1:] in {"-", "="} and not is_set:
            value = "".join(WordReader(f'"{other.strip(chr(34))}"', line, self.variables).word()).replace(
                QUOTED, ""
            )
            self.assumed.append(Unknown(line, found[0], f"{NOT_SET}, so its default is taken"))
            if how.endswith("="):
                self.variables[name] = value
        if value is None or how.endswith("+"):
            return Unknown(
                line, found[0], NOT_SET if value is None else "is an expansion that is not read"
            ).mark()
        return value if found[3] or name == "@" else value.partition(BREAK)[0].replace(QUOTED, "")

    def _arithmetic(self, text: str) -> str:
        """The number, or the marks of the variables in it; "" if it is more than a sum or product."""
        text = re.sub(r"\$?\{?([A-Za-z_]\w*)\}?", lambda found: self.variables.get(found[1], "?"), text)
        if marks := "".join(unknown.mark() for unknown in unknowns(text)):
            return marks

        def value(node: Any) -> int:
            if isinstance(node, ast.Constant) and isinstance(node.value, int):
                return node.value
            return _OPERATORS[type(node.op)](value(node.left), value(node.right))

        try:
            return str(value(ast.parse(text.strip(), mode="eval").body)) if len(text) < 200 else ""
        except (SyntaxError, ValueError, LookupError, AttributeError, ZeroDivisionError):
            return ""

    def _unknown(self, text: str, why: str) -> str:
        self.at += len(text)
        return Unknown(self.line, text, why).mark()

    def _up_to(self, closing: str) -> str:
        start = self.at
        end = self.text.find(closing, self.at + 1)
        if end < 0:
            raise ValueError(f"the {closing} of line {self.line} is not closed")
        self.at = end + 1
        return self.text[start : self.at]

    def _bracketed(self) -> str:
        start = self.at
        line = self.line
        opening = self.text[self.at + 1]
        self.at += 1
        if opening == "'":
            return "$" + self._up_to("'")
        depth = 0
        for found in re.compile(r"'[^'\n]*'|\\.|[(){}]").finditer(self.text, self.at):
            depth += (found[0] == opening) - (found[0] == {"(": ")", "{": "}"}[opening])
            if not depth:
                self.at = found.end()
                return self.text[start : self.at]
        raise ValueError(f"the ${opening} of line {line} is not closed")

    def _check_length(self, value: str) -> None:
        if len(value) > MAX_WORD_CHARS:
            raise ValueError(f"a word of line {self.line} grows beyond {MAX_WORD_CHARS:,} characters")
