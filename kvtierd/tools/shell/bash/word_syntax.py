"""Parses one word of a script: quotes, escapes and what begins with a dollar sign."""

import abc
import re
from typing import Final

from kvtierd.command_lines.unknown_parts import NOT_READ, UnknownPart
from kvtierd.tools.shell.bash.tree import (
    ArithmeticPart,
    LiteralPart,
    OutputPart,
    ScriptLocation,
    ShellNode,
    ShellWord,
    VariablePart,
    WordPart,
)
from kvtierd.tools.shell.budget import ExpansionBudget

# <model path>, but not the redirections "<in >out" and "</dev/null 2>log".
PLACEHOLDER: Final = re.compile(r"<(?! |/dev/)[\w ./-]{1,200}(?<! )(?<! [12])>")
_IS_OUTPUT: Final = "is the output of a command"
# Runs of characters that mean nothing to a shell in each place.
_PLAIN: Final = re.compile(r"[^ \t\n;&|<>()'\"\\$`~]+")
_IN_QUOTES: Final = re.compile(r"[^\"\\$`]+")
_IN_BRACES: Final = re.compile(r"[^}'\"\\$`~]+")
_IN_ARITHMETIC: Final = re.compile(r"[^()$`]+|[()]")
_SINGLE_QUOTED: Final = re.compile(r"'([^']*)'")
_BACKTICKS: Final = re.compile(r"`(?:[^`\\]++|\\.)*+`", re.DOTALL)
_C_STRING: Final = re.compile(r"\$'((?:[^'\\]++|\\.)*+)'", re.DOTALL)
_BARE_VARIABLE: Final = re.compile(r"\$([A-Za-z_]\w*|[\d@*#?$!-])", re.ASCII)
_BRACED_VARIABLE: Final = re.compile(
    r"(?P<length>#)?(?P<name>[A-Za-z_]\w*|\d{1,4}|[@*#])"
    r"(?:\[(?P<subscript>[@*]|0|[1-9]\d{0,3}|\$?[A-Za-z_]\w*|\$\{[A-Za-z_]\w*\})\])?"
    r"(?P<operator>:?[-=+?]|:[1-9](?=\})|(?=\}))",
    re.ASCII,
)
_INDEXES: Final = re.compile(r"\$\{!([A-Za-z_]\w*)\[@\]\}", re.ASCII)
# Blanks or a comment after a line's backslash.
_BROKEN_CONTINUATION: Final = re.compile(r"\\(?:[ \t]*#[^\n]*|[ \t]+)(?:\n|\Z)")


class WordParser(abc.ABC):
    """Reads a text from left to right. Each method moves past what it has read, or raises ``ValueError``."""

    def __init__(self, text: str, first_line: int, budget: ExpansionBudget, location: ScriptLocation) -> None:
        self._text = text
        self._position = 0  # the index of the next character; it never moves back
        self._budget = budget
        self._location = location
        self._counted_line = first_line
        self._counted_to = 0

    @abc.abstractmethod
    def _parse_inner_commands(self) -> list[ShellNode]:
        """Parses up to the bracket that closes ``$(``."""

    @abc.abstractmethod
    def _parse_backticks(self, text: str, line: int) -> list[ShellNode]:
        """Returns the commands of a text that stood in backticks; none if it cannot be parsed."""

    @property
    def _line_number(self) -> int:
        self._counted_line += self._text.count("\n", self._counted_to, self._position)
        self._counted_to = self._position
        return self._counted_line

    @property
    def _is_at_end(self) -> bool:
        return self._position >= len(self._text)

    def _is_next(self, *texts: str) -> bool:
        """Returns whether one of the texts comes next, without consuming it."""
        return self._text.startswith(texts, self._position)

    def _peek(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        return pattern.match(self._text, self._position)

    def _take(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        """Consumes and returns a match at the current position; ``None`` if the pattern does not match there."""
        if match := pattern.match(self._text, self._position):
            self._position = match.end()
        return match

    def _take_text(self, text: str) -> bool:
        """Consumes the text if it comes next, and returns whether it did."""
        comes_next = self._is_next(text)
        if comes_next:
            self._position += len(text)
        return comes_next

    def _take_delimiter(self, closing: str, opening: str, line: int) -> bool:
        """Consumes ``closing`` if it comes next, and returns whether it did.

        Raises ``ValueError`` at the text's end; ``opening`` and ``line`` serve only the error's message.
        """
        self._budget.spend(line)
        if self._is_at_end:
            raise ValueError(f"the {opening} of line {line} is not closed")
        return self._take_text(closing)

    def _parse_word(self) -> ShellWord:
        """Parses up to the next blank or operator. The word is empty if one of these comes first.

        A placeholder such as ``<model path>`` becomes a mark, and a broken line continuation a word with only a mark.
        """
        line = self._line_number
        start = self._position
        if broken := self._take(_BROKEN_CONTINUATION):
            # Go on in the next line, as the author meant, and leave the mistake as a word of its own.
            obstacle = "a comment" if "#" in broken[0] else "a blank"
            why = f"is followed by {obstacle}, so a shell ends the command here; remove that"
            mark = UnknownPart(line, "\\", why, cuts_short=True).to_mark()
            return ShellWord(line, "\\", (LiteralPart(mark, quoted=True),))
        parts: list[WordPart] = []
        while True:
            if plain := self._take(_PLAIN):
                parts.append(LiteralPart(plain[0], quoted=False))
            elif placeholder := self._take(PLACEHOLDER):
                parts.append(
                    LiteralPart(UnknownPart(line, placeholder[0], "is a placeholder").to_mark(), quoted=True)
                )
            elif self._is_next(*"'\"\\$`~", "<(", ">(") and not self._peek(_BROKEN_CONTINUATION):
                parts += self._parse_special(start)
            else:
                return ShellWord(line, self._text[start : self._position], tuple(parts))
            self._budget.spend(line)

    def _parse_special(self, word_start: int) -> list[WordPart]:
        """Parses a quoted string, an escape, a tilde or an expansion that stands outside quotes."""
        if self._is_next("'"):
            return [LiteralPart(self._take_quoted(_SINGLE_QUOTED)[1], quoted=True)]
        if self._take_text('"') or self._take_text('$"'):
            return self._parse_double_quoted()
        if self._is_next("$'"):
            return [self._parse_c_string()]
        if self._is_next("~"):
            return [self._parse_tilde(word_start)]
        if self._is_next("\\"):
            character = self._parse_escape()
            return [LiteralPart(character, quoted=True)] if character else []
        return [self._parse_expansion(quoted=False)]

    def _parse_tilde(self, word_start: int) -> LiteralPart:
        """Consumes ``~``; returns an unknown part's mark where it means a home directory, else the character."""
        begins_value = self._text[self._position - 1] in "=:" and self._text[word_start] != "-"  # A=~/a:~/b
        is_home = self._position == word_start or begins_value
        self._position += 1
        text = (
            UnknownPart(self._line_number, "~", "is the home of whoever runs the script").to_mark()
            if is_home
            else "~"
        )
        return LiteralPart(text, quoted=True)

    def _parse_c_string(self) -> LiteralPart:
        """Parses ``$'...'``. An escape other than those for newline and tab makes the value unknown."""
        line = self._line_number
        string = self._take_quoted(_C_STRING)
        text = string[1].replace("\\n", "\n").replace("\\t", "\t")
        if "\\" in text:
            text = UnknownPart(line, string[0], NOT_READ).to_mark()
        return LiteralPart(text, quoted=True)

    def _take_quoted(self, pattern: re.Pattern[str]) -> re.Match[str]:
        """Consumes and returns the match of a quoted string. Raises ``ValueError`` if the quote is not closed."""
        if match := self._take(pattern):
            return match
        quote = "`" if self._is_next("`") else "'"
        raise ValueError(f"the {quote} of line {self._line_number} is not closed")

    def _parse_double_quoted(self) -> list[WordPart]:
        """Parses from after an opening double quote up to and including the closing one."""
        line = self._line_number
        parts: list[WordPart] = []
        while not self._take_delimiter('"', '"', line):
            if literal := self._take(_IN_QUOTES):
                parts.append(LiteralPart(literal[0], quoted=True))
            else:
                parts.append(self._parse_special_in_quotes())
        return parts or [LiteralPart("", quoted=True)]

    def _parse_special_in_quotes(self) -> WordPart:
        """Parses one escape or expansion within double quotes."""
        if not self._is_next("\\"):
            return self._parse_expansion(quoted=True)
        character = self._parse_escape()
        is_escape = character in {"", '"', "\\", "$", "`"}
        return LiteralPart(character if is_escape else "\\" + character, quoted=True)

    def _parse_escape(self) -> str:
        """Consumes a backslash and the next character, and returns that character; "" if it continues the line."""
        character = self._text[self._position + 1 : self._position + 2]
        self._position += 1 + len(character)
        return "" if character == "\n" else character

    def _parse_expansion(self, *, quoted: bool) -> WordPart:
        """Parses a variable, arithmetic or a command substitution, or else one character."""
        line = self._line_number
        start = self._position
        if variable := self._take(_BARE_VARIABLE):
            return VariablePart(line, variable[0], quoted, variable[1])
        if indexes := self._take(_INDEXES):
            return VariablePart(line, indexes[0], quoted, indexes[1], "@", "indexes")
        if self._is_next("${"):
            return self._parse_braced_variable(quoted=quoted)
        if self._is_next("$(("):
            return self._parse_arithmetic(quoted=quoted)
        if self._take_text("$["):
            return LiteralPart(UnknownPart(line, "$[", NOT_READ).to_mark(), quoted)
        if self._is_next("`"):
            commands = self._parse_backticks(self._take_quoted(_BACKTICKS)[0][1:-1], line)
        elif self._is_next("$(", "<(", ">("):
            self._position += 2
            commands = self._parse_inner_commands()
            if not self._take_text(")"):
                raise ValueError(f"the $( of line {line} is not closed")
        else:
            self._position += 1
            return LiteralPart(self._text[start], quoted)
        written = self._text[start : self._position]
        mark = UnknownPart(line, written, _IS_OUTPUT).to_mark()
        if written.startswith(("<", ">")):  # the name of a pipe
            return LiteralPart(mark, quoted)
        return OutputPart(line, written, quoted, commands, self._location, mark)

    def _parse_braced_variable(self, *, quoted: bool) -> WordPart:
        """Parses ``${...}``. An unsupported form becomes the mark of an unknown part."""
        line = self._line_number
        start = self._position
        self._take_text("${")
        head = self._take(_BRACED_VARIABLE)
        operand_start = self._position
        operand: list[WordPart] = []
        with self._budget.enter_level(line):
            while not self._take_delimiter("}", "${", line):
                if literal := self._take(_IN_BRACES):
                    operand.append(LiteralPart(literal[0], quoted))
                elif quoted and not self._is_next('"'):
                    operand.append(self._parse_special_in_quotes())
                else:
                    operand += self._parse_special(operand_start)
        written = self._text[start : self._position]
        has_odd_quoting = quoted and ("'{" in written or "\\}" in written)  # shells differ on where it ends
        if head is None or has_odd_quoting:
            return LiteralPart(UnknownPart(line, written, NOT_READ).to_mark(), quoted)
        operator = "length" if head["length"] else head["operator"]
        subscript = (head["subscript"] or "").strip("${}")
        return VariablePart(line, written, quoted, head["name"], subscript, operator, tuple(operand))

    def _parse_arithmetic(self, *, quoted: bool = True) -> ArithmeticPart:
        """Reads ``$((...))`` or ``((...))``. The expression keeps the inner pair of brackets."""
        line = self._line_number
        start = self._position
        self._position = self._text.index("(", start) + 1
        parts: list[WordPart] = []
        open_brackets = 0
        with self._budget.enter_level(line):
            while True:
                if self._take_delimiter(")", "((", line):
                    if not open_brackets:
                        return ArithmeticPart(line, self._text[start : self._position], quoted, tuple(parts))
                    open_brackets -= 1
                    parts.append(LiteralPart(")", quoted=True))
                elif literal := self._take(_IN_ARITHMETIC):
                    open_brackets += literal[0].count("(")
                    parts.append(LiteralPart(literal[0], quoted=True))
                else:
                    parts.append(self._parse_expansion(quoted=True))
