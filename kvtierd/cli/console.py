"""Terminal tables and styles. Rich is slow to import, so verbs import this module only when they print."""

from __future__ import annotations

import os
from typing import Any

import rich.console
from rich.text import Text

from kvtierd.readable import readable


class Console(rich.console.Console):
    """Prints text literally: ``[INST]`` is not markup, and control characters are escaped.

    ``piped_width`` is the width when writing to a file or a pipe. The default is wide enough that nothing is
    truncated for scripts; ``None`` uses the width of a terminal.
    """

    def __init__(self, *, piped_width: int | None = 140, stderr: bool = False) -> None:
        watched = os.isatty(2 if stderr else 1) or os.environ.get("COLUMNS")
        width = None if watched else piped_width
        super().__init__(stderr=stderr, width=width, markup=False, emoji=False, highlight=False)

    def render_str(self, text: str, **how: Any) -> Text:
        """Every string that is printed or stands in a table comes through here."""
        return super().render_str(readable(text), **how)


def styled(*parts: str | tuple[str, str], style: str = "") -> Text:
    """A line or a cell; a part may have a style of its own."""
    pairs = [(part, "") if isinstance(part, str) else part for part in parts]
    return Text.assemble(*((readable(text), own) for text, own in pairs), style=style)
