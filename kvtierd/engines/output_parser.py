"""Gives the output of one run of an engine to its driver, and keeps what the driver finds. Blocking."""

import dataclasses
import time
from collections.abc import Sequence
from typing import NamedTuple

from kvtierd.base.foreign import describe_exception
from kvtierd.engines.log_records import CUT_START_LINES, LogRecord, ReportChecker, ReportOrigin, split_records
from kvtierd.memcache.start_errors import FirstMemcacheError, parse_start_error
from kvtierd.plan.engine import EngineDriver, EngineObservation
from kvtierd.units.crash.first_error import Crash, FirstErrorFinder
from kvtierd.units.output.client_text import without_request

# A line is slow if it takes more CPU time than this. Slow lines and errors are counted over a run's whole output.
SLOW_SECONDS = 0.02
MAX_SLOW_LINES = 20
MAX_ERRORS = 5
MAX_LINE_CHARS = 64 * 1024


def merge_observations(older: EngineObservation, newer: EngineObservation) -> EngineObservation:
    """Returns a copy of ``older``, updated with every value of ``newer`` that is not ``None``."""
    return older.model_copy(update={name: value for name, value in vars(newer).items() if value is not None})


def logs_client_text(driver: EngineDriver | None) -> bool:
    """Returns whether the driver says that clients can write into its engine's output."""
    return bool(getattr(driver, "logs_client_text", False))


class LoadReport(NamedTuple):
    """A line that tells of failed loads."""

    line: str
    report: EngineObservation
    origin: ReportOrigin


@dataclasses.dataclass(slots=True)
class ParsedBatch:
    """The newest value of each kind in some lines, and their reports of failed loads."""

    values: EngineObservation | None = None
    load_reports: list[LoadReport] = dataclasses.field(default_factory=list)


class OutputParser:
    """Parses batches of lines in the driver's thread, one batch at a time. The event loop reads the attributes.

    Args:
        may_be_cut: The lines may begin anywhere in the run's output, also inside a record.

    Attributes:
        error: The driver's last exception, for the status.
        fault: Why the driver is not asked any more.
        last_fatal_line: The newest line in which the driver has found a fatal error.
        memcache_error: The first error of MemCache whose cause is known.
    """

    def __init__(self, driver: EngineDriver, tag: str, *, may_be_cut: bool = False) -> None:
        self._driver = driver
        self._tag = tag
        self._slow_lines = 0
        self._errors = 0
        self._checker = ReportChecker()
        self._cut_start_lines = CUT_START_LINES if may_be_cut else 0  # that are still to come
        self._has_seen_tag = False
        self._first_error = FirstErrorFinder()
        self._crash: tuple[FirstErrorFinder, Crash | None] = (self._first_error, None)  # as of the last batch
        self.logs_client_text = logs_client_text(driver)
        self.error: str | None = None
        self.fault: str | None = None
        self.last_line = ""
        self.last_fatal_line = ""
        self.memcache_error: FirstMemcacheError | None = None

    @property
    def crash(self) -> Crash | None:
        """The first error of the run's crash; ``None`` while the run has announced no crash."""
        # A batch that was under way during ``forget_crash`` stores the result of the discarded reader.
        reader, crash = self._crash
        return crash if reader is self._first_error else None

    @property
    def is_crash_complete(self) -> bool:
        return self._first_error.is_complete

    def forget_crash(self) -> None:
        self._first_error = FirstErrorFinder()

    def parse_batch(self, lines: Sequence[str]) -> ParsedBatch:
        """Returns the values and load reports that the driver finds in the lines, and updates the attributes.

        It stops early and sets ``fault`` if the driver has failed or been slow too often.
        """
        batch = ParsedBatch()
        if self._tag and not self._has_seen_tag:
            self._has_seen_tag = any(self._tag in line for line in lines)
        for line in lines:
            started = time.thread_time()  # CPU time: a busy machine is not the driver's fault
            for record in split_records(line, self._tag):
                self._parse_record(record, line, batch)
            if self._cut_start_lines:
                self._cut_start_lines -= 1
            self._slow_lines += time.thread_time() - started > SLOW_SECONDS
            if why := self._why_disable_driver():
                self.fault = f"its driver {why} at reading its output and is not asked any more"
                break
        # The crash comes first: final_crash, on the event loop, takes it as soon as it sees the last line.
        reader = self._first_error
        self._crash = (reader, reader.crash)
        self.last_line = lines[-1] if lines else ""
        return batch

    def _parse_record(self, record: LogRecord, line: str, batch: ParsedBatch) -> None:
        """Adds a record's values and load report to ``batch``, and records any fatal or MemCache error.

        Only the record's first ``MAX_LINE_CHARS`` are parsed. ``line``, which contains the record, is only stored with
        a report or a fatal error.
        """
        text = record.text[:MAX_LINE_CHARS]
        parsed = self._parse_with_driver(text)
        fatal = self._find_own_fatal_error(text, parsed)
        self._first_error.read(text, fatal)
        if self.memcache_error is None:
            self._record_memcache_error(text)
        if fatal:
            self.last_fatal_line = line
        if parsed is not None:
            batch.values = parsed if batch.values is None else merge_observations(batch.values, parsed)
        report = parsed if parsed is not None and parsed.failed_loads else None
        if not self.logs_client_text:
            origin = ReportOrigin.ENGINE
        elif record.is_tagged:
            origin = self._checker.check_record(
                text, has_report=report is not None, may_lack_beginning=self._cut_start_lines > 0
            )
        else:
            origin = ReportOrigin.CLIENT if self._has_seen_tag else ReportOrigin.UNKNOWN
        if report is not None:
            batch.load_reports.append(LoadReport(line, report, origin))

    def _record_memcache_error(self, text: str) -> None:
        """Sets ``memcache_error`` if the text, outside any logged request, has a MemCache error of known cause."""
        # Requests are cut out only of the few lines that need it.
        error = parse_start_error(text) and parse_start_error(without_request(text))
        if error and error.cause:
            self.memcache_error = error

    def _find_own_fatal_error(self, text: str, parsed: EngineObservation | None) -> str | None:
        """Returns the fatal error that the driver finds outside a logged request, since the status shows its text."""
        if parsed is not None and parsed.fatal and (own_text := without_request(text)) != text:
            parsed = self._parse_with_driver(own_text)
        return parsed.fatal if parsed else None

    def _parse_with_driver(self, text: str) -> EngineObservation | None:
        """Returns the driver's ``read_line`` result.

        If that fails, counts the failure, sets ``error`` and returns ``None``.
        """
        try:
            parsed = self._driver.read_line(text)
            if parsed is not None and not isinstance(parsed, EngineObservation):
                raise TypeError(f"read_line() returned {type(parsed).__name__}")
        except Exception as error:  # noqa: BLE001 - plugin code may raise anything
            self._errors += 1
            # The exception's message may quote the line.
            cause = type(error).__name__ if self.logs_client_text else describe_exception(error)
            self.error = f"its driver cannot read a line of its output: {cause}"
            return None
        return parsed

    def _why_disable_driver(self) -> str | None:
        """Returns "fails" or "is too slow" at the limits, else ``None``; always ``None`` with ``logs_client_text``."""
        if self.logs_client_text:
            return None  # or a few awkward requests would hide all later failed loads
        if self._errors >= MAX_ERRORS:
            return "fails"
        return "is too slow" if self._slow_lines >= MAX_SLOW_LINES else None
