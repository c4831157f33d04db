"""Finds the line numbers of keys in a TOML file, which ``tomllib`` does not report.

It parses only enough syntax to locate headers and keys: exactly in a valid file, approximately in an invalid one.
"""

import re

Path = tuple[str | int, ...]

# "[pool]" or "[[engine]]  # comment". The groups are the opening brackets and the name.
_HEADER = re.compile(r"\s*(\[\[?)\s*([^\]]+?)\s*\]\]?\s*(?:#.*)?")
# A key up to its equals sign: dram =, pool.dram = or env."A.B" =. _PART is one of the parts between its dots.
_KEY = re.compile(
    r"""\s*((?:[A-Za-z0-9_-]+|"[^"]*"|'[^']*')(?:\s*\.\s*(?:[A-Za-z0-9_-]+|"[^"]*"|'[^']*'))*)\s*="""
)
_PART = re.compile(r"""[A-Za-z0-9_-]+|"[^"]*"|'[^']*'""")


def key_lines(text: str) -> dict[Path, int]:
    """Returns the line numbers (from 1) of every table header and key, by path.

    Array tables count: the second ``[[engine]]`` is ``("engine", 1)``. Keys inside inline tables get no entry;
    ``line_of`` finds them at the line of the key that holds them.
    """
    return _scan_lines(text.split("\n"))[0]


def context_after(text_lines: list[str]) -> tuple[Path, bool] | None:
    """Returns where a next line belongs: ``(table, False)``, ``(open list, True)``, or ``None`` inside a string."""
    lines, table, scan = _scan_lines(text_lines)
    if scan.is_in_multiline_string:
        return None
    # The keys are in the order of the file, so the last one is the key whose value is still open.
    return (next(reversed(lines)), True) if scan.is_open else (table, False)


def _scan_lines(text_lines: list[str]) -> tuple[dict[Path, int], Path, _ValueScanner]:
    """Returns the first line of each path, and the table and the state of the value at the end of the text."""
    lines: dict[Path, int] = {}
    # For each list of tables, the index of its latest table.
    latest_indexes: dict[Path, int] = {}
    table: Path = ()
    scan = _ValueScanner()
    for number, line in enumerate(text_lines, 1):
        if scan.is_open:
            scan.feed(line)
            continue
        header = _HEADER.fullmatch(line)
        if header:
            parts = _split_dotted_key(header[2])
            table = _resolve_header_path(parts, latest_indexes)
            if header[1] == "[[":
                index = latest_indexes.get(table, -1) + 1
                latest_indexes[table] = index
                lines.setdefault(table, number)
                table = (*table, index)
            lines.setdefault(table, number)
            continue
        key = _KEY.match(line)
        if key:
            path = (*table, *_split_dotted_key(key[1]))
            lines.setdefault(path, number)
            scan.feed(line[key.end() :])
    return lines, table, scan


def line_of(lines: dict[Path, int], path: Path) -> int | None:
    """Returns the line of ``path`` or of its nearest parent that is written in the file, else ``None``."""
    for end in range(len(path), 0, -1):
        if path[:end] in lines:
            return lines[path[:end]]
    return None


def _split_dotted_key(dotted: str) -> Path:
    """Splits a key at the dots outside quotes, and removes the quotes."""
    return tuple(part.strip("\"'") for part in _PART.findall(dotted))


def _resolve_header_path(parts: Path, latest_indexes: dict[Path, int]) -> Path:
    """Returns a header's path with list indexes inserted: ``[engine.args]`` belongs to the latest ``[[engine]]``."""
    path: Path = ()
    for position, part in enumerate(parts):
        path = (*path, part)
        if path in latest_indexes and position < len(parts) - 1:
            path = (*path, latest_indexes[path])
    return path


class _ValueScanner:
    """Follows a value over lines: brackets, strings and multi-line strings."""

    def __init__(self) -> None:
        self._depth = 0
        self._quote = ""

    @property
    def is_open(self) -> bool:
        """Whether a bracket or a multi-line string is still unclosed."""
        return self._depth > 0 or self.is_in_multiline_string

    @property
    def is_in_multiline_string(self) -> bool:
        return len(self._quote) == 3

    def feed(self, text: str) -> None:
        """Updates the bracket depth and the open quote with one more line of the value."""
        position = 0
        while position < len(text):
            rest = text[position : position + 3]
            if self._quote:
                if rest.startswith(self._quote):
                    position += len(self._quote)
                    self._quote = ""
                elif rest[0] == "\\" and self._quote[0] == '"':
                    position += 2
                else:
                    position += 1
                continue
            if rest[0] == "#":
                break
            if rest.startswith(('"""', "'''")):
                self._quote = rest[:3]
                position += 3
                continue
            if rest[0] in "\"'":
                self._quote = rest[0]
            elif rest[0] in "[{":
                self._depth += 1
            elif rest[0] in "]}":
                self._depth -= 1
            position += 1
        if len(self._quote) == 1:  # an ordinary string cannot span lines
            self._quote = ""
