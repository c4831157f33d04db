"""Bounds the time and memory that reading scripts and compose files may take. Pure."""

import contextlib
from collections.abc import Iterable, Iterator
from typing import Final

MAX_STEPS: Final = 300_000
STEPS_PER_COMMAND: Final = 15  # besides its words; once for parsing it, and once each time that it runs
MAX_DEPTH: Final = 40
MAX_WORD_CHARS: Final = 128 * 1024  # Linux passes no longer argument or variable to a program
MAX_LINES: Final = 10_000
_STEPS_PER_LINE: Final = 150  # what a plain command costs
_CHARS_PER_STEP: Final = 32


class ExpansionBudget:
    """The work still allowed for one input and the scripts that it starts. Methods raise ``ValueError`` at the limit.

    Variables, functions and YAML's aliases can each double the work with every line, so a file's size bounds nothing.
    A step is about the work of reading one short word.

    Args:
        texts: The given files. Their lines add to the budget, so that a long script that does not expand is read.
    """

    def __init__(self, texts: Iterable[str] = ()) -> None:
        lines = sum(bool(line.strip()) for text in texts for line in text.splitlines())
        self._steps_left = MAX_STEPS + _STEPS_PER_LINE * min(lines, MAX_LINES)
        self._depth = 0

    def spend(self, line: int, *, steps: int = 1, chars: int = 0) -> None:
        """Deducts ``steps`` and the cost of ``chars`` characters. Raises ``ValueError`` once the budget is used up."""
        self._steps_left -= steps + chars // _CHARS_PER_STEP
        if self._steps_left < 0:
            raise ValueError(f"by line {line} it expands to more than kvtierctl reads")

    def spend_on_word(self, line: int, word: str) -> None:
        """Deducts the cost of a finished word or value. Raises ``ValueError`` also beyond ``MAX_WORD_CHARS``."""
        if len(word) > MAX_WORD_CHARS:
            raise ValueError(f"a word of line {line} grows beyond {MAX_WORD_CHARS:,} characters")
        self.spend(line, chars=len(word))

    @contextlib.contextmanager
    def enter_level(self, line: int) -> Iterator[None]:
        """Spends a step and counts one more level of nesting in the block. Raises ``ValueError`` beyond ``MAX_DEPTH``."""
        self.spend(line)
        if self._depth >= MAX_DEPTH:
            raise ValueError(f"line {line} is nested more than {MAX_DEPTH} deep, or refers to itself")
        self._depth += 1
        try:
            yield
        finally:
            self._depth -= 1
