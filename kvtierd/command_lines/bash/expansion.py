"""Puts the values of variables into words, and splits the result as bash does."""

from __future__ import annotations

import enum
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from kvtierd.command_lines.bash import tree
from kvtierd.command_lines.bash.arithmetic import assigned_names, calculate
from kvtierd.command_lines.bash.state import ARGUMENTS, DEFAULT_IFS, EXPORT_ALL, NewValue, ShellState
from kvtierd.command_lines.budget import ExpansionBudget
from kvtierd.command_lines.words import (
    IS_ARGUMENT,
    MISSING_ARGUMENT,
    NOT_READ,
    NOT_SET,
    Unknown,
    UnknownWords,
    first_mark,
    is_known,
)

_IS_PATTERN: Final = "is a pattern that the shell expands"
# *.jinja, /dev/davinci*, /dev/davinci[0-3]. Other words with these characters, such as [1,2,4], match no file.
_FILE_PATTERN: Final = re.compile(r"[\w.][\w.-]*+\*|\*|[^/\"]*+/.*\*|[./].*[?\[]")
_MARK_STEPS: Final = 3


class _Origin(enum.Enum):
    QUOTED = enum.auto()
    LITERAL = enum.auto()  # may be a pattern
    EXPANDED = enum.auto()  # may also fall into several words
    BETWEEN_ITEMS = enum.auto()


class _WordPiece(NamedTuple):
    text: str
    origin: _Origin


class WordExpander:
    """Expands the words of one command.

    Attributes:
        state: With what the words have assigned so far, as ``${NAME:=default}`` does.
    """

    def __init__(self, state: ShellState, budget: ExpansionBudget, assumed: list[Unknown]) -> None:
        """Adds to ``assumed`` the defaults that it takes for variables which the environment might set."""
        self.state = state
        self.budget = budget
        self._assumed = assumed

    def words(self, words: Iterable[tree.ShellWord]) -> list[str]:
        """The arguments that these words become."""
        result: list[str] = []
        for word in words:
            if _has_brace_pattern(word):
                result.append(UnknownWords(self._mark(word.line, word.written, _IS_PATTERN)))
            else:
                result += [self._argument(pieces, word.line) for pieces in self._split(word) if pieces]
        return result

    def text(self, parts: Sequence[tree.WordPart], line: int) -> str:
        """The value where nothing is split, as after ``NAME=``."""
        return "".join(piece.text for piece in self._pieces(parts, line))

    def pattern(self, word: tree.ShellWord) -> str | None:
        """The word as a pattern for ``fnmatch``; ``None`` if that would read it otherwise than bash."""
        pattern = ""
        for text, origin in self._pieces(word.parts, word.line):
            if origin is _Origin.QUOTED:
                pattern += re.sub(r"[*?\[]", r"[\g<0>]", text)
            elif re.search(r"[\\(\[]", re.sub(r"\[!?[\w-]+\]", "", text)):
                return None
            else:
                pattern += text
        return pattern

    def new_value(self, assignment: tree.ShellAssignment, line: int) -> NewValue:
        name, value, appends, has_subscript = assignment
        if isinstance(value, list):
            has_subscript |= any(item.written.startswith("[") and "]=" in item.written for item in value)
        if has_subscript:
            mark = self._mark(line, f"${name}", "is set item by item, which is not read")
            return NewValue(name, (UnknownWords(mark),))
        if isinstance(value, list):
            return NewValue(name, tuple(self.words(value)), appends)
        return NewValue(name, self.text(value.parts, line), appends)

    def arithmetic(self, part: tree.ArithmeticPart) -> str:
        """The result or a mark."""
        expression = self.text(part.expression, part.line)
        self.budget.spend(part.line, steps=len(expression))
        result = calculate(expression, self.state)
        for name in assigned_names(expression):
            self.budget.spend(part.line, chars=self.state.size)
            self.state = self.state.with_unknown(name, part.line)
        return result or self._mark(part.line, part.written, NOT_READ)

    def _mark(self, line: int, written: str, why: str) -> str:
        self.budget.spend(line, steps=_MARK_STEPS, chars=len(written))
        return Unknown(line, written, why).mark()

    @property
    def _separators(self) -> str:
        return self.state.text("IFS") if self.state.get("IFS").items else DEFAULT_IFS

    def _split(self, word: tree.ShellWord) -> list[list[_WordPiece]]:
        """The pieces of each argument; none between two separators."""
        arguments: list[list[_WordPiece]] = [[]]
        for piece in self._pieces(word.parts, word.line):
            if piece.origin is _Origin.BETWEEN_ITEMS:
                arguments.append([])
            elif piece.origin is _Origin.EXPANDED:
                for number, text in enumerate(self._fields(piece.text, word)):
                    self.budget.spend(word.line)
                    if number:
                        arguments.append([])
                    if text:
                        arguments[-1].append(_WordPiece(text, piece.origin))
            else:
                arguments[-1].append(piece)
        return arguments

    def _fields(self, text: str, word: tree.ShellWord) -> list[str]:
        self.budget.spend(word.line, steps=0, chars=len(self._separators))
        if mark := first_mark(self._separators):
            return [mark]
        separators = set(self._separators).intersection(text)
        if not separators:
            return [text]
        if separators.issubset(DEFAULT_IFS):
            return re.split(f"[{''.join(separators)}]+", text)
        return [self._mark(word.line, word.written, "is split by a changed IFS, which is not read")]

    def _argument(self, pieces: list[_WordPiece], line: int) -> str:
        text = "".join(piece.text for piece in pieces)
        self.budget.spend_on_word(line, text)
        unquoted = "".join(piece.text for piece in pieces if piece.origin is not _Origin.QUOTED)
        if not is_known(unquoted) or any(isinstance(piece.text, UnknownWords) for piece in pieces):
            return UnknownWords(text)
        if re.search(r"[*?\[]", unquoted) and _FILE_PATTERN.match(text):
            return UnknownWords(self._mark(line, text, _IS_PATTERN))
        return text

    def _pieces(self, parts: Sequence[tree.WordPart], line: int) -> Iterator[_WordPiece]:
        for part in parts:
            if isinstance(part, tree.LiteralPart):
                pieces = [_WordPiece(part.text, _Origin.QUOTED if part.quoted else _Origin.LITERAL)]
            elif isinstance(part, tree.ArithmeticPart):
                pieces = [
                    _WordPiece(self.arithmetic(part), _Origin.QUOTED if part.quoted else _Origin.EXPANDED)
                ]
            else:
                pieces = self._variable(part)
            self.budget.spend(line, steps=len(pieces) or 1, chars=sum(len(piece.text) for piece in pieces))
            yield from pieces

    def _variable(self, part: tree.VariablePart) -> list[_WordPiece]:
        items = self._selected_items(part)
        action = part.operator.removeprefix(":")
        if items is None:
            if not part.name.isidentifier():
                return self._unknown(part, IS_ARGUMENT)
            if action not in {"-", "="}:
                return self._unknown(part, NOT_SET)
            self._assumed.append(Unknown(part.line, part.written, f"{NOT_SET}, so its default is taken"))
            items = ()
        if part.name == "#" or (action == "length" and _takes_all(part)):
            return self._as_pieces(part, [_doubt(items) or str(len(items))])
        if action == "length":
            text = "".join(items)
            return self._as_pieces(part, [first_mark(text) or str(len(text))])
        if action.isdigit():  # ${@:2}, ${NAME[@]:1}
            skipped = int(action) if part.subscript else int(action) - 1
            is_list = _takes_all(part) and (not part.subscript or self.state.get(part.name).is_array)
            if not is_list or _doubt(items[:skipped]):
                return self._unknown(part, NOT_READ)
            return self._as_pieces(part, items[skipped:])
        if action:
            return self._value_or_operand(part, items)
        is_outside_functions = not any(ARGUMENTS in scope for scope in self.state.hidden)
        if part.name.isdigit() and not items and is_outside_functions:
            self._assumed.append(Unknown(part.line, part.written, MISSING_ARGUMENT))
        return self._as_pieces(part, items)

    def _value_or_operand(self, part: tree.VariablePart, items: Sequence[str]) -> list[_WordPiece]:
        """Expands ``${NAME:-operand}`` and its like."""
        action = part.operator[-1]
        if not is_known(*items):
            if action == "+":
                items = [UnknownWords(first_mark("".join(items)))]
            elif action == "=" and self.state.text(EXPORT_ALL):
                self.state = self.state.without_track_of(part.name, part.line)  # it may get exported
            return self._as_pieces(part, items)
        has_value = bool(" ".join(items)) if part.operator.startswith(":") else bool(items)
        takes_operand = has_value if action == "+" else not has_value
        if not takes_operand:
            return self._as_pieces(part, items)
        if action == "?":
            return self._unknown(part, "has no value, which ends the script")
        if action == "=":
            if part.subscript or not part.name.isidentifier():
                return self._unknown(part, NOT_READ)
            new = NewValue(part.name, self.text(part.operand, part.line))
            self.state = self.state.assign(new, part.line, self.budget)
            return self._as_pieces(part, [self.state.text(part.name)])
        pieces = self._as_pieces(part, [""])
        for text, origin in self._pieces(part.operand, part.line):
            pieces.append(_WordPiece(text, _Origin.EXPANDED if origin is _Origin.LITERAL else origin))
        return pieces

    def _selected_items(self, part: tree.VariablePart) -> Sequence[str] | None:
        """The items that the name and subscript stand for; ``None`` if the file does not say."""
        is_position = part.name.isdigit()
        if part.name in {"?", "$", "!", "-"} or (is_position and int(part.name) == 0):
            return [self._mark(part.line, part.written, "is known only when the script runs")]
        items = self.state.get(part.name if part.name.isidentifier() else ARGUMENTS).items
        if items is None:
            return None
        self.budget.spend(part.line, steps=len(items) // 8, chars=sum(map(len, items)))
        if part.name == "#" or _takes_all(part):
            return items
        position = int(part.name) - 1 if is_position else int(part.subscript or 0)
        if mark := _doubt(items[: position + 1]):
            return [mark]
        return items[position : position + 1]

    def _as_pieces(self, part: tree.VariablePart, items: Sequence[str]) -> list[_WordPiece]:
        origin = _Origin.QUOTED if part.quoted else _Origin.EXPANDED
        if not _takes_all(part):
            return [_WordPiece(items[0] if items else "", origin)]
        between = _WordPiece(" ", _Origin.BETWEEN_ITEMS)
        if "*" in {part.name, part.subscript}:
            separator = first_mark(self._separators) or self._separators[:1]
            between = _WordPiece(separator, _Origin.QUOTED if part.quoted else _Origin.BETWEEN_ITEMS)
            items = items or [""]
        elif not is_known(*items) and not self.state.get(part.name).is_array:  # it may be unset
            items = [UnknownWords(item) if not is_known(item) else item for item in items]
        pieces = []
        for item in items:
            pieces += [between, _WordPiece(item, origin)]
        return pieces[1:]

    def _unknown(self, part: tree.VariablePart, why: str) -> list[_WordPiece]:
        mark = self._mark(part.line, part.written, why)
        return self._as_pieces(part, [UnknownWords(mark) if _takes_all(part) else mark])


def _takes_all(part: tree.VariablePart) -> bool:
    return part.name in {"@", "*"} or part.subscript in {"@", "*"}


def _doubt(items: Sequence[str]) -> str:
    """A mark if the number of these items is not known."""
    return next((first_mark(item) for item in items if isinstance(item, UnknownWords)), "")


def _has_brace_pattern(word: tree.ShellWord) -> bool:
    """Whether it has ``{a,b}`` or ``{0..7}`` outside quotes."""
    unquoted = "".join(
        part.text for part in word.parts if isinstance(part, tree.LiteralPart) and not part.quoted
    )
    _, _, after_opening = unquoted.partition("{")
    inside, _, _ = after_opening.rpartition("}")
    return "," in inside or ".." in inside
