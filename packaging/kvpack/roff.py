"""Writes man pages in roff, using only the man(7) macros that groff and mandoc share."""

import re
import textwrap
from collections.abc import Sequence


def escape(text: str) -> str:
    """Escapes backslashes, hyphens and line starts so that roff prints the text literally."""
    text = text.replace("\\", "\\e").replace("-", "\\-").replace("~", "\\(ti").replace("^", "\\(ha")
    return "\n".join(f"\\&{line}" if line[:1] in {".", "'"} else line for line in text.split("\n"))


def bold(text: str) -> str:
    return f"\\fB{escape(text)}\\fR"


def italic(text: str) -> str:
    return f"\\fI{escape(text)}\\fR"


class ManPage:
    """One man page, built from top to bottom."""

    def __init__(self, name: str, section: int, *, version: str, date: str, summary: str) -> None:
        self._lines = [
            f'.TH {name.upper()} {section} {date} "kvtierd {version}" "kvtierd"',
            ".nh",
            ".ad l",
            ".SH NAME",
            f"{escape(name)} \\- {escape(summary)}",
        ]

    def add_heading(self, text: str) -> None:
        """Begins a section. The title is put in capitals, unless it is a TOML table's header."""
        self._lines.append(f".SH {_quote_macro_argument(text if text.startswith('[') else text.upper())}")

    def add_subheading(self, text: str) -> None:
        self._lines.append(f".SS {_quote_macro_argument(text)}")

    def add_paragraphs(self, *paragraphs: str) -> None:
        """Adds paragraphs of plain text; words between backticks become bold."""
        for index, paragraph in enumerate(paragraphs):
            after_heading = self._lines[-1].startswith((".SH", ".SS"))
            if index or not after_heading:
                self._lines.append(".PP")
            self._lines += _paragraph_to_roff(paragraph).split("\n")

    def add_item(self, tag: str, text: str) -> None:
        """Adds a tagged paragraph; ``tag`` is already roff."""
        self._lines += [".TP", tag, *(_paragraph_to_roff(text) or "\\&").split("\n")]

    def add_raw_line(self, line: str) -> None:
        """Adds a line that is already roff."""
        self._lines.append(line)

    def add_example(self, lines: Sequence[str]) -> None:
        """Adds a preformatted block."""
        start = [] if self._lines[-1].startswith((".SH", ".SS")) else [".PP"]
        self._lines += [*start, ".nf", ".RS 4", *(escape(line) or "\\&" for line in lines), ".RE", ".fi"]

    def render(self) -> str:
        return "\n".join(self._lines) + "\n"


def _quote_macro_argument(text: str) -> str:
    return '"' + escape(text).replace('"', "\\(dq") + '"'


def _paragraph_to_roff(text: str) -> str:
    """Returns the text escaped and wrapped anew. Words between backticks become bold."""
    parts = re.split(r"`([^`]+)`", " ".join(text.split()))
    out = "".join(bold(part) if index % 2 else escape(part) for index, part in enumerate(parts))
    # One sentence per line gives readable diffs and lets roff set the spacing.
    sentences = re.sub(r"(?<=[a-z)])\. (?=[A-Z])", ".\n", out).split("\n")
    lines = [
        line
        for s in sentences
        for line in textwrap.wrap(s, 78, break_long_words=False, break_on_hyphens=False)
    ]
    return "\n".join(f"\\&{line}" if line[:1] in {".", "'"} else line for line in lines)
