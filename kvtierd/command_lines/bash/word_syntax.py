"""Parses one word of a script: quotes, escapes and what begins with a dollar sign."""

from __future__ import annotations

import abc
import re
from typing import Final

from kvtierd.command_lines.bash.tree import ArithmeticPart, LiteralPart, ShellWord, VariablePart, WordPart
from kvtierd.command_lines.budget import ExpansionBudget
from kvtierd.command_lines.words import NOT_READ, Unknown

# <model path>, but not the redirections "<in >out" and "</dev/null 2>log".
PLACEHOLDER: Final = re.compile(r"<(?! |/dev/)[\w ./-]{1,200}(?<! )(?<! [12])>")
_IS_OUTPUT: Final = "is the output of a command"
# Runs of characters that mean nothing to a shell in each place.
_PLAIN: Final = re.compile(r"[^ \t\n;&|<>()'\"\\$`~]+")
_IN_QUOTES: Final = re.compile(r"[^\"\\$`]+")
_IN_BRACES: Final = re.compile(r"[^}'\"\\$`~]+")
_IN_ARITHMETIC: Final = re.compile(r"[^()$`]+|[()]")
_SINGLE_QUOTED: Final = re.compile(r"'([^']*)'")
_BACKTICKS: Final = re.compile(r"`(?>(?:[^`\\]++|\\.)*)`", re.DOTALL)
_C_STRING: Final = re.compile(r"\$'((?>(?:[^'\\]++|\\.)*))'", re.DOTALL)
_BARE_VARIABLE: Final = re.compile(r"\$([A-Za-z_]\w*|[\d@*#?$!-])", re.ASCII)
_BRACED_VARIABLE: Final = re.compile(
    r"(?P<length>#)?(?P<name>[A-Za-z_]\w*|\d{1,4}|[@*#])"
    r"(?:\[(?P<subscript>[@*]|0|[1-9]\d{0,3})\])?"
    r"(?P<operator>:?[-=+?]|:[1-9](?=\})|(?=\}))",
    re.ASCII,
)
# Blanks or a comment after a line's backslash.
_BROKEN_CONTINUATION: Final = re.compile(r"\\(?:[ \t]*#[^\n]*|[ \t]+)(?:\n|\Z)")


class WordParser(abc.ABC):
    """Reads a text from left to right. Each method moves past what it has read, or raises ``ValueError``."""

    def __init__(self, text: str, first_line: int, budget: ExpansionBudget) -> None:
        self._text = text
        self._at = 0  # the index of the next character; it never moves back
        self._budget = budget
        self._counted_line = first_line
        self._counted_to = 0

    @abc.abstractmethod
    def _skip_commands(self) -> None:
        """Moves to the bracket that closes ``$(``."""

    @property
    def _line(self) -> int:
        self._counted_line += self._text.count("\n", self._counted_to, self._at)
        self._counted_to = self._at
        return self._counted_line

    @property
    def _at_end(self) -> bool:
        return self._at >= len(self._text)

    def _sees(self, *texts: str) -> bool:
        return self._text.startswith(texts, self._at)

    def _peek(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        return pattern.match(self._text, self._at)

    def _take(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        if match := pattern.match(self._text, self._at):
            self._at = match.end()
        return match

    def _take_text(self, text: str) -> bool:
        comes_next = self._sees(text)
        if comes_next:
            self._at += len(text)
        return comes_next

    def _closes(self, closing: str, opening: str, line: int) -> bool:
        """Takes the closing text if it comes next. It must come before the end."""
        self._budget.spend(line)
        if self._at_end:
            raise ValueError(f"the {opening} of line {line} is not closed")
        return self._take_text(closing)

    def _word(self) -> ShellWord:
        """Reads up to the next blank or operator."""
        line = self._line
        start = self._at
        if broken := self._take(_BROKEN_CONTINUATION):
            # Go on in the next line, as the author meant, and leave the mistake as a word of its own.
            obstacle = "a comment" if "#" in broken[0] else "a blank"
            why = f"is followed by {obstacle}, so a shell ends the command here; remove that"
            mark = Unknown(line, "\\", why, cuts_short=True).mark()
            return ShellWord(line, "\\", (LiteralPart(mark, quoted=True),))
        parts: list[WordPart] = []
        while True:
            if plain := self._take(_PLAIN):
                parts.append(LiteralPart(plain[0], quoted=False))
            elif placeholder := self._take(PLACEHOLDER):
                parts.append(
                    LiteralPart(Unknown(line, placeholder[0], "is a placeholder").mark(), quoted=True)
                )
            elif self._sees(*"'\"\\$`~", "<(", ">(") and not self._peek(_BROKEN_CONTINUATION):
                parts += self._special(start)
            else:
                return ShellWord(line, self._text[start : self._at], tuple(parts))
            self._budget.spend(line)

    def _special(self, word_start: int) -> list[WordPart]:
        """Reads what begins with a character that has a meaning outside quotes."""
        if self._sees("'"):
            return [LiteralPart(self._enclosed(_SINGLE_QUOTED)[1], quoted=True)]
        if self._take_text('"') or self._take_text('$"'):
            return self._double_quoted()
        if self._sees("$'"):
            return [self._c_string()]
        if self._sees("~"):
            return [self._tilde(word_start)]
        if self._sees("\\"):
            character = self._escaped_character()
            return [LiteralPart(character, quoted=True)] if character else []
        return [self._expansion(quoted=False)]

    def _tilde(self, word_start: int) -> LiteralPart:
        begins_value = self._text[self._at - 1] in "=:" and self._text[word_start] != "-"  # A=~/a:~/b
        is_home = self._at == word_start or begins_value
        self._at += 1
        text = Unknown(self._line, "~", "is the home of whoever runs the script").mark() if is_home else "~"
        return LiteralPart(text, quoted=True)

    def _c_string(self) -> LiteralPart:
        line = self._line
        string = self._enclosed(_C_STRING)
        text = string[1].replace("\\n", "\n").replace("\\t", "\t")
        if "\\" in text:
            text = Unknown(line, string[0], NOT_READ).mark()
        return LiteralPart(text, quoted=True)

    def _enclosed(self, pattern: re.Pattern[str]) -> re.Match[str]:
        if match := self._take(pattern):
            return match
        quote = "`" if self._sees("`") else "'"
        raise ValueError(f"the {quote} of line {self._line} is not closed")

    def _double_quoted(self) -> list[WordPart]:
        """Reads what follows an opening double quote."""
        line = self._line
        parts: list[WordPart] = []
        while not self._closes('"', '"', line):
            if literal := self._take(_IN_QUOTES):
                parts.append(LiteralPart(literal[0], quoted=True))
            else:
                parts.append(self._special_in_quotes())
        return parts or [LiteralPart("", quoted=True)]

    def _special_in_quotes(self) -> WordPart:
        if not self._sees("\\"):
            return self._expansion(quoted=True)
        character = self._escaped_character()
        is_escape = character in {"", '"', "\\", "$", "`"}
        return LiteralPart(character if is_escape else "\\" + character, quoted=True)

    def _escaped_character(self) -> str:
        """Reads a backslash and returns the character after it; "" if it continues the line."""
        character = self._text[self._at + 1 : self._at + 2]
        self._at += 1 + len(character)
        return "" if character == "\n" else character

    def _expansion(self, *, quoted: bool) -> WordPart:
        """Reads a variable, a calculation or a substituted command. If none begins here, reads one character."""
        line = self._line
        start = self._at
        if variable := self._take(_BARE_VARIABLE):
            return VariablePart(line, variable[0], quoted, variable[1])
        if self._sees("${"):
            return self._braced(quoted=quoted)
        if self._sees("$(("):
            return self._arithmetic(quoted=quoted)
        if self._take_text("$["):
            return LiteralPart(Unknown(line, "$[", NOT_READ).mark(), quoted)
        if self._sees("`"):
            self._enclosed(_BACKTICKS)
        elif self._sees("$(", "<(", ">("):
            self._at += 2
            self._skip_commands()
            if not self._take_text(")"):
                raise ValueError(f"the $( of line {line} is not closed")
        else:
            self._at += 1
            return LiteralPart(self._text[start], quoted)
        return LiteralPart(Unknown(line, self._text[start : self._at], _IS_OUTPUT).mark(), quoted)

    def _braced(self, *, quoted: bool) -> WordPart:
        line = self._line
        start = self._at
        self._take_text("${")
        head = self._take(_BRACED_VARIABLE)
        operand_start = self._at
        operand: list[WordPart] = []
        with self._budget.nested(line):
            while not self._closes("}", "${", line):
                if literal := self._take(_IN_BRACES):
                    operand.append(LiteralPart(literal[0], quoted))
                elif quoted and not self._sees('"'):
                    operand.append(self._special_in_quotes())
                else:
                    operand += self._special(operand_start)
        written = self._text[start : self._at]
        has_odd_quoting = quoted and ("'{" in written or "\\}" in written)  # shells differ on where it ends
        if head is None or has_odd_quoting:
            return LiteralPart(Unknown(line, written, NOT_READ).mark(), quoted)
        operator = "length" if head["length"] else head["operator"]
        return VariablePart(
            line, written, quoted, head["name"], head["subscript"] or "", operator, tuple(operand)
        )

    def _arithmetic(self, *, quoted: bool = True) -> ArithmeticPart:
        """Reads ``$((...))`` or ``((...))``. The expression keeps the inner pair of brackets."""
        line = self._line
        start = self._at
        self._at = self._text.index("(", start) + 1
        parts: list[WordPart] = []
        open_brackets = 0
        with self._budget.nested(line):
            while True:
                if self._closes(")", "((", line):
                    if not open_brackets:
                        return ArithmeticPart(line, self._text[start : self._at], quoted, tuple(parts))
                    open_brackets -= 1
                    parts.append(LiteralPart(")", quoted=True))
                elif literal := self._take(_IN_ARITHMETIC):
                    open_brackets += literal[0].count("(")
                    parts.append(LiteralPart(literal[0], quoted=True))
                else:
                    parts.append(self._expansion(quoted=True))
