"""Terminal tables and styles. Rich is slow to import, so verbs import this module only when they print."""

import os
import time
from collections.abc import Callable, Iterator
from typing import Any

import rich.console
from rich.segment import Segment, Segments
from rich.text import Text

from kvtierd.cli.common import format_for_display, piped_width

GAP = "  "
_STATE_STYLES = {
    "ready": "green",
    "in": "green",
    "joining": "cyan",
    "leaving": "cyan",
    "out": "yellow",
    "degraded": "yellow",
    "starting": "cyan",
    "stopping": "cyan",
    "backoff": "yellow",
    "failed": "bold red",
    "down": "bold red",
}


class Console(rich.console.Console):
    """Prints text literally: ``[INST]`` is not markup, and control characters are escaped.

    In a pipe or a file, lines are neither wrapped nor truncated.
    """

    def __init__(self, *, stderr: bool = False) -> None:
        width = piped_width(stderr=stderr)
        self.piped = width is not None
        super().__init__(stderr=stderr, width=width, markup=False, emoji=False, highlight=False)

    def print(self, *objects: Any, **how: Any) -> None:
        """Prints the objects; in a pipe, without the trailing spaces that pad a table's lines."""
        if not self.piped:
            super().print(*objects, **how)
            return
        with self.capture() as captured:
            super().print(*objects, **how)
        text = "\n".join(line.rstrip(" ") for line in captured.get().split("\n"))
        super().print(Segments([Segment(text)]), crop=False)

    def render_str(self, text: str, **how: Any) -> Text:
        """Renders a string with control characters escaped and unit ids replaced by names.

        Every string that is printed or stands in a table comes through here.
        """
        return super().render_str(format_for_display(text), **how)


def refresh_until_interrupted(
    read: Callable[[], rich.console.RenderableType], interval_seconds: float
) -> None:
    """Shows what ``read`` returns until Ctrl-C: in place on a terminal, otherwise one text after the other."""
    from rich.live import Live

    if not os.isatty(1):
        while True:
            Console().print(read(), "")
            time.sleep(interval_seconds)
    with Live(read(), console=Console(), refresh_per_second=4, screen=False) as live:
        while True:
            time.sleep(interval_seconds)
            live.update(read())


def styled_text(*parts: str | tuple[str, str], style: str = "") -> Text:
    """Joins the parts into one escaped line or cell. A part is a string, or a pair of string and style."""
    pairs = [(part, "") if isinstance(part, str) else part for part in parts]
    return Text.assemble(*((format_for_display(text), part_style) for text, part_style in pairs), style=style)


def state_cell(state: str) -> Text:
    """Returns the state of a tier, unit or worker as coloured text."""
    return styled_text(state, style=_STATE_STYLES.get(state, ""))


class FittedTable:
    """A table that does not squeeze its cells. While it is too wide, the ``movable`` columns go below their rows."""

    def __init__(self, *columns: str, right: tuple[str, ...] = (), movable: tuple[str, ...] = ()) -> None:
        self._header = {column: styled_text((column, "bold")) for column in columns}
        self._rows: list[dict[str, Text]] = []
        self._right_aligned = right
        self._movable = movable

    def add_row(self, *cells: str | Text) -> None:
        texts = (styled_text(cell) if isinstance(cell, str) else cell for cell in cells)
        self._rows.append(dict(zip(self._header, texts, strict=True)))

    def __rich_console__(
        self, console: rich.console.Console, options: rich.console.ConsoleOptions
    ) -> Iterator[Text]:
        widths = {c: max(row[c].cell_len for row in (self._header, *self._rows)) for c in self._header}
        # Columns move in the order of ``movable``, until the rest fits. ``widths`` keeps those that stay.
        for column in self._movable:
            if sum(widths.values()) + len(GAP) * (len(widths) - 1) > options.max_width:
                del widths[column]
        yield self._format_row(self._header, widths)
        for row in self._rows:
            yield self._format_row(row, widths)
            moved = [
                f"{c.lower()}: {t}" for c, t in row.items() if c not in widths and t.plain not in {"", "-"}
            ]
            if moved:
                for line in Text("; ".join(moved)).wrap(console, max(1, options.max_width - len(GAP))):
                    yield Text(GAP + line.plain.rstrip())

    def _format_row(self, row: dict[str, Text], widths: dict[str, int]) -> Text:
        cells = []
        for column, width in widths.items():
            padding = Text(" " * (width - row[column].cell_len))
            cells.append(padding + row[column] if column in self._right_aligned else row[column] + padding)
        line = Text(GAP).join(cells)
        line.rstrip()
        return line
