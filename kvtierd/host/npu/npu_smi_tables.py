"""Splits the boxed tables of ``npu-smi info`` into values by column heading. Pure, and never raises.

A cell may hold several columns, and an entry has as many rows as its table's header::

    | NPU   Name    | Health       | Power(W)    Temp(C)       |
    | Chip  Phy-ID  | Bus-Id       | NPU Util(%) HBM-Usage(MB) |
"""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Iterable, Iterator
from typing import Final

# A heading ends with its unit or at two blanks, so "NPU Util(%)" is one heading and has nothing to do with "NPU".
_HEADING: Final = re.compile(r"[^\s()]+(?: [^\s()]+)*(?: ?\([^()]*\))?")
# Narrow tables set these apart by a single blank.
_NARROW_HEADINGS: Final = re.compile(r"(NPU ID|NPU|Chip) (Name|Chip|Phy-ID|Device)")
# "63503/ 65536" and "0    / 0" are one value each.
_VALUE: Final = re.compile(r"[^\s/]+(?:\s*/\s*[^\s/]+)*")
# A card that does not answer has "NA" in place of its numbers.
_FIGURE: Final = re.compile(r"\s*(?:\d|N/?A\b|-)")


@dataclasses.dataclass(slots=True)
class SmiTable:
    """The cells of each row of one table, with their blanks."""

    header: list[list[str]] = dataclasses.field(default_factory=list)
    rows: list[list[str]] = dataclasses.field(default_factory=list)

    def headings(self) -> list[str]:
        """Returns all column headings, normalised by ``normalise_heading``."""
        return [name for row in self.header for cell in row for name in _headings_by_offset(cell).values()]

    def entries(self) -> Iterator[dict[str, str]]:
        """Yields the values of each entry by heading. A value whose column is in doubt is left out."""
        height = len(self.header)
        for first in range(0, len(self.rows), height):
            values: dict[str, str] = {}
            for header_row, row in zip(self.header, self.rows[first : first + height], strict=False):
                values |= _row_values_by_heading(header_row, row)
            yield values


def split_tables(lines: Iterable[str]) -> list[SmiTable]:
    """Returns the tables in these lines, without the title row and the rows that say "No running process".

    A header is a run of rows with several cells, none of which begins with a figure.
    """
    tables: list[SmiTable] = []
    in_header = False
    for line in map(str.strip, lines):
        if not line.startswith("|"):
            in_header = False
            continue
        cells = line.removeprefix("|").removesuffix("|").split("|")
        if cells[0].strip().lower().startswith(("npu-smi", "no running process")):
            continue
        is_header = len(cells) > 1 and not any(_FIGURE.match(cell) for cell in cells)
        if is_header and not in_header:
            tables.append(SmiTable([cells]))
        elif is_header:
            tables[-1].header.append(cells)
        elif tables:
            tables[-1].rows.append(cells)
        in_header = is_header
    return tables


def normalise_heading(heading: str) -> str:
    """Returns the heading in lower case without blanks, hyphens or underscores, as in ``hbmusage(mb)``."""
    return re.sub(r"[\s_-]", "", heading.lower())


def _headings_by_offset(cell: str) -> dict[int, str]:
    """Returns the normalised headings in one cell, by the offset at which each begins."""
    headings = {}
    for heading in _HEADING.finditer(cell):
        if pair := _NARROW_HEADINGS.fullmatch(cell, heading.start(), heading.end()):
            headings[pair.start(1)] = normalise_heading(pair[1])
            headings[pair.start(2)] = normalise_heading(pair[2])
        else:
            headings[heading.start()] = normalise_heading(heading[0])
    return headings


def _row_values_by_heading(header_row: list[str], row: list[str]) -> dict[str, str]:
    """Returns the row's values by heading; none if the cells do not match the header's. A process name may hold "|"."""
    titles = [normalise_heading(cell) for cell in header_row]
    extra_cells = len(row) - len(header_row)
    if extra_cells > 0 and "processname" in titles:  # a process may have "|" in its name
        start = titles.index("processname")
        end = start + extra_cells + 1
        row = [*row[:start], "|".join(row[start:end]), *row[end:]]
    values: dict[str, str] = {}
    if len(row) == len(header_row):
        for header_cell, cell in zip(header_row, row, strict=True):
            values |= _cell_values_by_heading(_headings_by_offset(header_cell), cell)
    return values


def _cell_values_by_heading(headings: dict[int, str], cell: str) -> dict[str, str]:
    """Returns the cell's values by heading; ``headings`` are keyed by their offset in the cell.

    With too few or too many values, only those that begin right below a heading are kept.
    """
    names = list(headings.values())
    ends_with_name = bool(names) and names[-1].endswith("name")  # of a chip or process: it may hold blanks
    values = cell.strip().split(maxsplit=len(names) - 1) if ends_with_name else _VALUE.findall(cell)
    if len(values) == len(names):
        return dict(zip(names, values, strict=True))
    # With a value too few or too many, only one that begins right below its heading is certain.
    return {headings[value.start()]: value[0] for value in _VALUE.finditer(cell) if value.start() in headings}
