"""The text of one settings file with suggested corrections applied, so that they are checked before they are shown."""

from __future__ import annotations

import dataclasses
import re
import tomllib
from typing import Any, Final

from kvtierd.settings.locate import context_after, key_lines
from kvtierd.settings.rewrite import Rewrite, rewrite_line
from kvtierd.settings.schema import type_at

MAX_REPARSED_CHARS: Final = 1_000_000
"""Each correction parses the file again; this bounds the work."""


@dataclasses.dataclass(frozen=True, slots=True)
class SyntaxFault:
    """A line (from 1) that is not TOML, with the parser's message."""

    line: int
    message: str


class SettingsDraft:
    """The text of a settings file, which is corrected line by line in memory.

    ``rewrites`` has the suggestions by line number. Corrections never move a line.
    """

    def __init__(self, text: str) -> None:
        self._lines = text.split("\n")
        self._attempts_left = 1 + MAX_REPARSED_CHARS // (len(text) + 1)
        self.rewrites: dict[int, Rewrite] = {}

    @property
    def text(self) -> str:
        return "\n".join(self._lines)

    def parse(self) -> dict[str, Any] | SyntaxFault:
        """Returns the values of the current text, or its first syntax error."""
        try:
            return tomllib.loads(self.text + "\n")
        except (ValueError, RecursionError) as error:
            place = re.search(r"\(at line (\d+), column \d+\)", str(error))
            line = int(place[1]) if place else max(key_lines(self.text).values(), default=1)
            return SyntaxFault(line, re.sub(r"\s*\(at .*\)$", "", str(error)))

    def correct_syntax(self) -> list[SyntaxFault]:
        """Corrects syntax errors in turn. Returns them, up to and including the first that cannot be corrected."""
        faults: list[SyntaxFault] = []
        while isinstance(fault := self.parse(), SyntaxFault):
            headers = self.correct_headers()  # a second [engine] is a syntax error, the first is not
            if headers:
                faults += [SyntaxFault(line, "wrong brackets") for line in headers]
                continue
            faults.append(fault)
            if not self.correct_line(fault.line):
                break
        # A line that failed more than once is reported with its last fault.
        return sorted({fault.line: fault for fault in faults}.values(), key=lambda fault: fault.line)

    def correct_headers(self) -> dict[int, str]:
        """Corrects single brackets that must be double, and the reverse. Returns the tables by line."""
        corrected = {}
        for number, line in enumerate(self._lines, 1):
            header = re.fullmatch(r"\s*(\[\[?)\s*([\w.]+)\s*\]+\s*(?:#.*)?", line)
            if header and number not in self.rewrites:
                path = tuple(header[2].split("."))
                # [engine] is wrong because its items are tables, and [[pool]] because it is a table itself.
                wrong = type_at((*path, 0) if header[1] == "[" else path) is dict
                if wrong and self._replace_line(number):
                    corrected[number] = header[2]
        return corrected

    def correct_line(self, number: int) -> bool:
        """Applies the suggestion for this line if the file is then TOML up to and including it.

        Returns whether the line was replaced. Each line is tried only once, and none after ``MAX_REPARSED_CHARS``.
        """
        if self._attempts_left <= 0 or number in self.rewrites:
            return False
        before = self._lines[number - 1]
        was_valid = not isinstance(self.parse(), SyntaxFault)
        if not self._replace_line(number):
            return False
        after = self.parse()
        if isinstance(after, SyntaxFault) and (was_valid or after.line <= number):
            self._lines[number - 1] = before
            # The entry withdraws the suggestion, and keeps the line from being tried again.
            self.rewrites[number] = Rewrite(None, "")
            return False
        return True

    def _replace_line(self, number: int) -> bool:
        """Uses up one attempt, and records and applies the suggestion unchecked. Returns whether it replaced the line."""
        self._attempts_left -= 1
        context = context_after(self._lines[: number - 1]) if self._attempts_left >= 0 else None
        if context is None:
            return False
        path, in_list = context
        rewrite = rewrite_line(self._lines[number - 1], path, in_list=in_list)
        self.rewrites[number] = rewrite
        if rewrite.line is not None:
            self._lines[number - 1] = rewrite.line
        return rewrite.line is not None
