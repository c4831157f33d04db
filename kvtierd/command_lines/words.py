"""Reads one word of a shell script: quotes, escapes and variables. Nothing is run. Pure.

A word is a string in which control characters carry what a shell would remember about it:

* ``BREAK`` stands where the word falls into several. After ``A="x y"``, ``$A`` is read as ``x BREAK y``.
* ``QUOTED`` stands for a pair of quotes, so that ``""`` remains a word while an empty ``$A`` vanishes.
* A *mark* stands for a part that cannot be known, such as ``$(hostname)``, and holds its line and reason. It travels
  through variables like other text, so it matters only if it reaches a command that somebody asks about.

``split_words`` removes the first two; ``unknowns`` and ``as_written`` read the marks.
"""

from __future__ import annotations

import ast
import operator
import re
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

MAX_WORD_CHARS: Final = 1024 * 1024
NOT_SET: Final = "is not set in the file"
BREAK: Final = "\2"  # between the words that one word of the script becomes
QUOTED: Final = "\3"  # keeps an empty word
PASTE_MARK: Final = re.compile(r"[\xa0\u200b\u202f\u3000\x1b]|^[\u2013\u2014\u2018\u2019\u201c\u201d]")
"""What a word processor or web page makes of blanks, hyphens and quotes."""
_NOT_READ: Final = "is an expansion that is not read"
_MAX_ARITHMETIC_CHARS: Final = 200
_MAX_FIELD_CHARS: Final = 200
# A mark is the fields of an Unknown, with separators between them and an edge on either side.
MARK_EDGE: Final = "\0"
_MARK_SEPARATOR: Final = "\1"
_MARK_BLANK: Final = "\4"
_MARK: Final = re.compile(f"{MARK_EDGE}([^{MARK_EDGE}]*){MARK_EDGE}")
# Runs of characters that mean nothing to a shell, outside and inside double quotes.
_PLAIN: Final = re.compile(r"[^ \t\n;&|<>()'\"\\$`\0]+")
_IN_QUOTES: Final = re.compile(r"[^\"\\$`\0]+")
_VARIABLE: Final = re.compile(
    r"\$(?P<bare_name>[A-Za-z_]\w*|[\d@*#?$!])"  # $NAME, $1, $@
    r"|\$\{(?P<braced_name>\w+|[@*])"  # ${NAME}
    r"(?P<all_items>\[[@*]\])?"  # ${NAME[@]}
    r"(?:(?P<modifier>:?[-=+?])(?P<default>[^{}]*))?\}"  # ${NAME:-default}
)
_FILE_PATTERN: Final = re.compile(r"\{[^{}]*(,|\.\.)[^{}]*\}|/.*\*")  # {a,b}, {0..7}, /dev/davinci*
_QUOTED_ARRAY: Final = re.compile(r'"\$(@|\{\w+\[@\]\})"')  # "$@", "${NAME[@]}"
_BROKEN_CONTINUATION: Final = re.compile(
    r"\\([ \t]+(#|\n|$)|#)"
)  # blanks or a comment after a line's backslash
# Quoted and escaped brackets match as longer texts, and so are not counted.
_BRACKET: Final = re.compile(r"'[^'\n]*'|\\.|[(){}]")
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
        """Encodes it as a part of a word. A mark has no blank, so that it survives the splitting of words."""
        fields = (str(self.line), _encode_field(self.text), _encode_field(self.why), f"{self.cuts_short:d}")
        return MARK_EDGE + _MARK_SEPARATOR.join(fields) + MARK_EDGE


def _encode_field(text: str) -> str:
    """Replaces white space and this module's control characters."""
    return re.sub(r"[\s\0-\4]", _MARK_BLANK, text[:_MAX_FIELD_CHARS])


def _decode_mark(match: re.Match[str]) -> Unknown:
    line, text, why, cuts_short = match[1].replace(_MARK_BLANK, " ").split(_MARK_SEPARATOR)
    return Unknown(int(line), text, why, cuts_short == "1")


def unknowns(word: str) -> list[Unknown]:
    """What is not known of a word."""
    return [_decode_mark(match) for match in _MARK.finditer(word)]


def as_written(word: str) -> str:
    """The word with its unknown parts as the file has them."""
    return _MARK.sub(lambda match: _decode_mark(match).text, word)


def split_words(value: str) -> list[str]:
    """The words that a value of ``WordReader.word`` stands for."""
    return [word.replace(QUOTED, "") for word in value.split(BREAK) if word]


def _calculate(node: ast.expr) -> int:
    """Raises ``ValueError`` for anything but whole numbers and ``_OPERATORS``."""
    if isinstance(node, ast.Constant) and isinstance(node.value, int):
        return node.value
    if isinstance(node, ast.BinOp) and type(node.op) in _OPERATORS:
        operation = _OPERATORS[type(node.op)]
        return operation(_calculate(node.left), _calculate(node.right))
    raise ValueError("the expression is not simple arithmetic")


class WordReader:
    """Reads a script's text from left to right. Each method moves past what it has read.

    Attributes:
        at: The position: the index of the next character. It never moves back.
        variables: The values at this position; an array's are joined by ``BREAK``.
        assumed: The defaults that were taken for variables which the environment might set.
    """

    def __init__(self, text: str, first_line: int, variables: dict[str, str]) -> None:
        self.text = text
        self.at = 0
        self.variables = variables
        self.assumed: list[Unknown] = []
        self._line = first_line
        self._lines_counted_to = 0

    @property
    def line(self) -> int:
        """The line of the position."""
        self._line += self.text.count("\n", self._lines_counted_to, self.at)
        self._lines_counted_to = self.at
        return self._line

    def take(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        """Moves past the pattern if it comes next."""
        if match := pattern.match(self.text, self.at):
            self.at = match.end()
        return match

    def word(self, *, split: bool = True) -> str:
        """Reads up to the next blank or operator. With ``split``, variables outside quotes may make several words.

        Raises:
            ValueError: A quote is not closed, or the word is too long.
        """
        value = ""
        if self.text.startswith("~", self.at):
            self.at += 1
            value = Unknown(self.line, "~", "is the home of whoever runs the script").mark()
        while self.at < len(self.text):
            character = self.text[self.at]
            if plain := self.take(_PLAIN):
                if split and _FILE_PATTERN.search(plain[0]):
                    value += Unknown(self.line, plain[0], "is a pattern that the shell expands").mark()
                else:
                    value += plain[0]
            elif mark := self.take(_MARK):  # the script of "sh -c" was itself a word
                value += mark[0]
            elif character == "'":
                value += QUOTED + self._enclosed_in("'")[1:-1]
            elif character == '"':
                value += self._double_quoted()
            elif character == "\\":
                value += self._escape_outside_quotes()
            elif character in "$`":
                expanded = self._expansion()
                value += re.sub(r"[ \t\n]+", BREAK, expanded) if split else expanded
            else:
                break
            self._check_length(value)
        return value

    def _double_quoted(self) -> str:
        """Reads ``"..."``. That is one word, except that an array alone gives a word for each item."""
        line = self.line
        value = ""
        is_array = _QUOTED_ARRAY.match(self._peek(max_chars=99)) is not None
        self.at += 1
        while not self.text.startswith('"', self.at):
            if self.at >= len(self.text):
                raise ValueError(f'the " of line {line} is not closed')
            literal = self.take(_IN_QUOTES) or self.take(_MARK)
            if literal:
                value += literal[0]
            elif self.text[self.at] == "\\":
                value += self._escape_in_quotes()
            else:
                value += self._expansion()
            self._check_length(value)
        self.at += 1
        if is_array:
            return value
        return QUOTED + value.replace(BREAK, " ")

    def _escape_outside_quotes(self) -> str:
        broken = _BROKEN_CONTINUATION.match(self._peek(max_chars=200))
        if not broken:
            return self._escaped_character()
        # Go on in the next line, as the author meant, and leave the mistake as a word of its own.
        obstacle = "a comment" if "#" in broken[0] else "a blank"
        why = f"is followed by {obstacle}, so a shell ends the command here; remove that"
        mark = Unknown(self.line, "\\", why, cuts_short=True).mark()
        self.at = (self.text + "\n").index("\n", self.at) + 1
        return BREAK + mark + BREAK

    def _escape_in_quotes(self) -> str:
        character = self._escaped_character()
        if character in {"", '"', "\\", "$", "`"}:
            return character
        return "\\" + character  # before any other character, the backslash is plain text

    def _escaped_character(self) -> str:
        """Reads a backslash and returns the character after it; "" if it continues the line."""
        character = self.text[self.at + 1 : self.at + 2]
        self.at += 2
        return "" if character == "\n" else character

    def _expansion(self) -> str:
        """Reads what begins with a dollar sign or a backtick. Returns its value or a mark."""
        line = self.line
        if reference := self.take(_VARIABLE):
            return self._variable(line, reference)
        if self.text.startswith("`", self.at):
            text = self._enclosed_in("`")
        elif self.text.startswith("$'", self.at):
            self.at += 1
            text = "$" + self._enclosed_in("'")
        elif self.text.startswith(("$(", "${"), self.at):
            text = self._bracketed()
        else:
            self.at += 1
            return "$"
        if text.startswith("$(("):
            result = self._arithmetic(text[3:-2])
            if result is not None:
                return result
        runs_command = re.match(r"`|\$\([^(]", text) is not None
        why = "is the output of a command" if runs_command else _NOT_READ
        return Unknown(line, text, why).mark()

    def _variable(self, line: int, reference: re.Match[str]) -> str:
        """Returns the value of a match of ``_VARIABLE``, or a mark."""
        written = reference[0]
        name = reference["bare_name"] or reference["braced_name"]
        if name == "*":
            name = "@"
        modifier = reference["modifier"] or ""
        value = self.variables.get(name)

        is_argument = re.fullmatch(r"[A-Za-z_]\w*", name) is None
        in_function_call = "@" in self.variables
        if value is None and is_argument and not in_function_call:
            return Unknown(line, written, "is an argument of the script").mark()

        counts_as_unset = value is None or (not value and modifier.startswith(":"))
        if counts_as_unset and modifier.endswith(("-", "=")):
            value = self._expand_default(line, reference["default"])
            self.assumed.append(Unknown(line, written, f"{NOT_SET}, so its default is taken"))
            if modifier.endswith("="):
                self.variables[name] = value

        if value is None:
            return Unknown(line, written, NOT_SET).mark()
        if modifier.endswith("+"):
            return Unknown(line, written, _NOT_READ).mark()
        if reference["all_items"] or name == "@":
            return value
        first_item, _, _ = value.partition(BREAK)  # $ARRAY means ${ARRAY[0]}
        return first_item.replace(QUOTED, "")

    def _expand_default(self, line: int, default: str) -> str:
        """Expands the default of ``${NAME:-default}`` as if it stood in double quotes."""
        unquoted = default.strip('"')
        reader = WordReader(f'"{unquoted}"', line, self.variables)
        return reader.word().replace(QUOTED, "")

    def _arithmetic(self, text: str) -> str | None:
        """Returns the result, or the marks of the variables in it; ``None`` if it cannot be calculated."""
        # A variable that is not set becomes "?", which is a syntax error below.
        text = re.sub(r"\$?\{?([A-Za-z_]\w*)\}?", lambda match: self.variables.get(match[1], "?"), text)
        if unknown_parts := unknowns(text):
            return "".join(unknown.mark() for unknown in unknown_parts)
        if len(text) >= _MAX_ARITHMETIC_CHARS:
            return None
        try:
            expression = ast.parse(text.strip(), mode="eval")
            return str(_calculate(expression.body))
        except (SyntaxError, ValueError, ZeroDivisionError):
            return None

    def _enclosed_in(self, quote: str) -> str:
        """Reads from the quote at the position to the next one, and returns the text with both."""
        start = self.at
        end = self.text.find(quote, start + 1)
        if end < 0:
            raise ValueError(f"the {quote} of line {self.line} is not closed")
        self.at = end + 1
        return self.text[start : self.at]

    def _bracketed(self) -> str:
        """Reads ``$(...)`` or ``${...}`` up to the matching bracket, and returns all of it."""
        start = self.at
        opening = self.text[start + 1]
        closing = ")" if opening == "(" else "}"
        depth = 0
        for bracket in _BRACKET.finditer(self.text, start + 1):
            if bracket[0] == opening:
                depth += 1
            elif bracket[0] == closing:
                depth -= 1
            if depth == 0:
                self.at = bracket.end()
                return self.text[start : self.at]
        raise ValueError(f"the ${opening} of line {self.line} is not closed")

    def _peek(self, *, max_chars: int) -> str:
        return self.text[self.at : self.at + max_chars]

    def _check_length(self, value: str) -> None:
        if len(value) > MAX_WORD_CHARS:
            raise ValueError(f"a word of line {self.line} grows beyond {MAX_WORD_CHARS:,} characters")
