"""Finds the records in a line of an engine's output, and tells which of them the engine's logger has begun. Pure."""

import enum
from typing import Final, NamedTuple

from kvtierd.units.output.client_text import Continuation, without_log_tags
from kvtierd.units.output.lines import parse_output_line, split_trailing_process

HEADER_CHARS: Final = 500
MAX_HEADERS: Final = 256
# So many lines are taken for the start of a cut log, since other processes can write between the lines of a record.
CUT_START_LINES: Final = 16
_PROBLEM_LEVELS: Final = ("WARNING", "ERROR", "CRITICAL")


class LogRecord(NamedTuple):
    """A line, or a part of a line, without the run's tag."""

    text: str
    is_tagged: bool


def split_records(line: str, tag: str) -> list[LogRecord]:
    """Splits a line before each tag. A record follows other text if that text's process has not ended its line.

    The untagged start of a ``Continuation`` is dropped.
    """
    pieces = line.split(tag) if tag else [line]
    for index in range(1, len(pieces)):
        # Older vLLMs write the name of the process before the tag.
        pieces[index - 1], process = split_trailing_process(pieces[index - 1])
        pieces[index] = process + pieces[index]
    head, *tagged = pieces
    records = [LogRecord(text, is_tagged=True) for text in tagged]
    if isinstance(line, Continuation) or (tagged and not head):
        return records
    return [LogRecord(without_log_tags(head), is_tagged=False), *records]


class ReportOrigin(enum.Enum):
    """Who has written a report."""

    ENGINE = enum.auto()
    CLIENT = enum.auto()
    UNKNOWN = enum.auto()


class ReportChecker:
    """Checks that a report in a tagged record is the beginning of the logged message.

    vLLM repeats tag and header after each line break in a message, also after a line break in a request's id. The header
    names the statement that has logged. So the first line under a header decides whether its reports are genuine. At the
    start of a cut log, that line may be missing.
    """

    def __init__(self) -> None:
        self._origins: dict[str, ReportOrigin] = {}  # by header, oldest first

    def check_record(self, text: str, *, has_report: bool, may_lack_beginning: bool) -> ReportOrigin:
        """Returns the origin of any report in a tagged record, and remembers that origin for the record's header.

        The origin is ``CLIENT`` unless the first line under a warning's or error's header has a report. It is then
        ``ENGINE``, or ``UNKNOWN`` with ``may_lack_beginning``. Call this for each tagged record.
        """
        header = _problem_header(text)
        if not header:
            return ReportOrigin.CLIENT
        if not has_report:
            origin = ReportOrigin.CLIENT
        elif may_lack_beginning:
            origin = ReportOrigin.UNKNOWN
        else:
            origin = ReportOrigin.ENGINE
        origin = self._origins.setdefault(header, origin)
        if len(self._origins) > MAX_HEADERS:
            del self._origins[next(iter(self._origins))]
        return origin


def _problem_header(text: str) -> str:
    """Returns the level, time and place of a warning or an error, or "" for any other record."""
    beginning = text[:HEADER_CHARS]
    if not any(level in beginning for level in _PROBLEM_LEVELS):  # spares most lines the parsing
        return ""
    line = parse_output_line(beginning)
    return line.header if line.level in _PROBLEM_LEVELS else ""
