"""Streams the rows of a CSV or TSV file as records."""

import ast
import contextlib
import csv
import itertools
import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvtierd.base.text_files import MAX_TEXT_BYTES
from kvtierd.errors import WorkloadError
from kvtierd.tools.dataset.forms import MESSAGE_LISTS, detect_form
from kvtierd.tools.dataset.skips import Skips

_MAX_TITLE_LINES: Final = 20
_COUNT_FIELDS: Final = frozenset(
    {"length", "input_length", "output_length", "max_tokens", "max_completion_tokens"}
)
_LIST_FIELDS: Final = frozenset({*MESSAGE_LISTS, "hash_ids", "prompt_token_ids"})
_ALIASES: Final = {
    "request_tokens": "input_length", "response_tokens": "output_length",  # BurstGPT
    "contexttokens": "input_length", "generatedtokens": "output_length",  # Azure's traces
    "input_tokens": "input_length", "output_tokens": "output_length",
    **{f"choice_{letter.lower()}": f"choice_{letter}" for letter in "ABCD"},
}  # fmt: skip


class CsvHeader(NamedTuple):
    """The line number of a header, its delimiter, its cells, and the field that each column stands for."""

    line: int
    delimiter: str
    cells: list[str]
    fields: list[str]


def find_header(head: str, columns: Iterable[str]) -> CsvHeader | None:
    """Returns the first line near the top that names a field of a known form or of ``columns``, or ``None``."""
    wanted = {_normalize_column_name(column): column for column in columns}
    for number, line in enumerate(
        re.split(r"\r\n?|\n", head, maxsplit=_MAX_TITLE_LINES)[:_MAX_TITLE_LINES], 1
    ):
        delimiter = max(",;\t|", key=line.count)
        cells = next(csv.reader([line[:65536]], delimiter=delimiter, skipinitialspace=True), [])
        fields = [wanted.get(field, field) for field in map(_normalize_column_name, cells)]
        looks_like_json = '":' in line
        has_known_form = detect_form(dict.fromkeys(fields, "")) is not None or {"input", "output"} <= set(
            fields
        )
        has_wanted_column = any(column in fields for column in wanted.values())
        if not looks_like_json and (has_known_form or has_wanted_column):
            return CsvHeader(number, delimiter, cells, fields)
    return None


def read(
    lines: Iterator[tuple[int, str]], header: CsvHeader, path: Path, skips: Skips
) -> Iterator[tuple[str, dict[str, Any] | None]]:
    """Yields the location and record of each row below the header. An empty cell is ``None``.

    Blank rows and repeated headers are left out. Counts and lists are parsed; other cells stay text.

    A row with too many or too few cells counts as a skip, and has ``None`` as its record.

    Raises:
        WorkloadError: ``dataset.csv``.
    """
    csv.field_size_limit(MAX_TEXT_BYTES)
    texts = (line for _, line in itertools.islice(lines, header.line, None))
    rows = csv.reader(texts, delimiter=header.delimiter, strict=True, skipinitialspace=True)
    number = header.line + 1
    try:
        for row in rows:
            where = f"{path.name}:{number}"
            number = header.line + rows.line_num + 1  # where the next row begins; a row may span lines
            if row == header.cells or not any(map(str.strip, row)):
                continue
            has_extra_cells = any(row[len(header.fields) :])
            lacks_cells = any(header.fields[len(row) :])
            if has_extra_cells or lacks_cells:
                hint = f"put texts that contain {header.delimiter!r} or a line break in double quotes"
                skips.add("more or fewer cells than the header has", where, hint=hint)
                yield where, None
            else:
                cells = zip(header.fields, row, strict=False)
                yield where, {field: _parse_cell(field, cell) if cell else None for field, cell in cells}
    except csv.Error as error:
        raise WorkloadError(
            f"{path}:{number} is not valid CSV",
            why=str(error),
            hint='a cell that begins with " must end with ", and each " inside it is written twice',
            code="dataset.csv",
        ) from None


def _normalize_column_name(cell: str) -> str:
    """Returns the name in lower case with underscores, or the field for which that name is an alias."""
    name = re.sub(r"[\s-]+", "_", cell.strip().lower())
    return _ALIASES.get(name, name)


def _parse_cell(field: str, cell: str) -> Any:
    """Returns the cell as an integer or list if the field is of that type and the cell parses, else as text.

    A count may have thousands separators, so "1.000" is 1000. A list field takes any JSON or Python literal.
    """
    if field in _COUNT_FIELDS:
        # Counts are whole numbers, so three digits after a separator are thousands.
        if match := re.fullmatch(r"\s*(\d{1,3}(?:[,.'\s]\d{3}){1,4}|\d{1,15})(?:[.,]0{1,2})?\s*", cell):
            return int(re.sub(r"\D", "", match[1]))
    elif field in _LIST_FIELDS:
        for parse in (json.loads, ast.literal_eval):  # pandas writes lists as Python does
            with contextlib.suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
                return parse(cell)
    return cell
