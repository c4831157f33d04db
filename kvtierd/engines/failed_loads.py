"""Counts each failed load once, however many lines of an engine's log tell of it. Pure.

Each rank reports a load, and so may the scheduler. The count is therefore that of the source which has reported most.
A source may also repeat its line for each key or layer, and a new daemon reads the end of the log again.
Where all ranks give a load the same id, no source is named and the ids are counted, which is exact.

A report that a client may have written is *unconfirmed*: it is not counted, so it causes no action.
"""

import collections
import dataclasses
import math
import zlib
from collections.abc import Mapping
from typing import NamedTuple

from kvtierd.plan.engine import EngineObservation

BURST_SECONDS = 30.0  # after so long without a line, all sources have reported the earlier loads
SCHEDULER = "scheduler"  # the source that passes on what the ranks report
REPEAT_SECONDS = 2.0
MAX_SOURCES = 1024
MAX_IDS = 1024
MAX_DEFERRED = 1024
CONFIRM_SECONDS = 90.0  # between a report and its sign; MemCache fails a call to a lost peer after 60 s


class UnconfirmedReports(NamedTuple):
    """When a run has logged unconfirmed reports. ``may_be_real`` is false if the run's log tag speaks against all."""

    instance: str
    first_seconds: float
    last_seconds: float
    may_be_real: bool


@dataclasses.dataclass(slots=True)
class _SourceCount:
    """The failed loads that one rank, or the scheduler, has reported."""

    loads: int = 0
    last_id: str | None = None
    lines_of_last: int = 0

    def add_report(self, report: EngineObservation) -> None:
        """Adds the report's failed loads, unless the report is a further line about the previous load."""
        is_same = report.failed_load_id is not None and report.failed_load_id == self.last_id
        if is_same and self.lines_of_last != report.failed_load_lines:
            self.lines_of_last += 1
            return
        self.loads += report.failed_loads or 0
        self.last_id = report.failed_load_id
        self.lines_of_last = 1


@dataclasses.dataclass(slots=True)
class _RunReports:
    """The reports of failed loads in the log of one run."""

    instance: str
    counted: list[int] = dataclasses.field(default_factory=list)  # checksums of lines, oldest first
    counted_earlier: collections.Counter[int] = dataclasses.field(default_factory=collections.Counter)
    sources: dict[str | None, _SourceCount] = dataclasses.field(default_factory=dict)
    ids: list[str] = dataclasses.field(default_factory=list)  # of loads without a source, oldest first
    deferred: list[tuple[float, int]] = dataclasses.field(default_factory=list)  # time and new loads
    last_seconds: float = 0.0
    scheduler_seconds: float = -math.inf  # of its last line that was counted

    def highest_source_count(self) -> int:
        return max((source.loads for source in self.sources.values()), default=0)

    def count_new_loads(self, report: EngineObservation, now_seconds: float) -> int:
        """Records a report, and returns how many of its failed loads had not been reported before."""
        if report.failed_load_source is None and report.failed_load_id is not None:
            if report.failed_load_id in self.ids:
                return 0
            self.ids.append(report.failed_load_id)
            del self.ids[:-MAX_IDS]
            return report.failed_loads or 0
        if now_seconds - self.last_seconds > BURST_SECONDS or len(self.sources) > MAX_SOURCES:
            self.sources.clear()
        self.last_seconds = now_seconds
        if report.failed_load_source == SCHEDULER:
            # It reports a load again for each rank that tells it in a later step. The ranks' own counts are exact then.
            several_ranks_failed = len(self.sources.keys() - {SCHEDULER}) > 1
            if several_ranks_failed and now_seconds < self.scheduler_seconds + REPEAT_SECONDS:
                return 0
            self.scheduler_seconds = now_seconds
        before = self.highest_source_count()
        self.sources.setdefault(report.failed_load_source, _SourceCount()).add_report(report)
        return self.highest_source_count() - before


class FailedLoads:
    """The failed loads of a node's engines. A new daemon reads the last ``reread_lines`` of each log again.

    Attributes:
        unconfirmed: By unit, the reports since its last confirmed one. The healer takes them over or removes them.
    """

    def __init__(self, reread_lines: int) -> None:
        self._reread_lines = reread_lines
        self._outputs: dict[str, _RunReports] = {}
        self._failed_runs: set[tuple[str, str]] = set()
        self.unconfirmed: dict[str, UnconfirmedReports] = {}

    def record_genuine(
        self, unit: str, instance: str, line: str, report: EngineObservation, now_seconds: float
    ) -> int:
        """Records a genuine report of failed loads, and returns how many of the loads are new.

        Marks the run as failed and drops the unit's unconfirmed reports, unless the last daemon has read the line.
        """
        output = self._register_line(unit, instance, line)
        if output is None:
            return 0
        self._record_failure(unit, instance)
        return output.count_new_loads(report, now_seconds)

    def defer(
        self, unit: str, instance: str, line: str, report: EngineObservation, now_seconds: float
    ) -> None:
        """Records a report as unconfirmed. Its loads count only after ``confirm``."""
        if output := self._register_line(unit, instance, line):
            output.deferred.append((now_seconds, output.count_new_loads(report, now_seconds)))
            del output.deferred[:-MAX_DEFERRED]
            self._record_unconfirmed(unit, instance, now_seconds, may_be_real=True)

    def reject(self, unit: str, instance: str, line: str, now_seconds: float) -> None:
        """Records an unconfirmed report that never counts, since the engine's logger has not begun a message with it."""
        if self._register_line(unit, instance, line):
            self._record_unconfirmed(unit, instance, now_seconds, may_be_real=False)

    def confirm(self, unit: str, sign_seconds: float) -> int:
        """Accepts the deferred reports near the time of a sign outside the log, and returns their new loads.

        If any report is accepted, the run is marked as failed and the unit's other unconfirmed reports are dropped.
        """
        output = self._outputs.get(unit)
        if output is None:
            return 0
        confirmed = [loads for at, loads in output.deferred if abs(at - sign_seconds) <= CONFIRM_SECONDS]
        if confirmed:
            output.deferred.clear()
            self._record_failure(unit, output.instance)
        return sum(confirmed)

    def _register_line(self, unit: str, instance: str, line: str) -> _RunReports | None:
        """Remembers the line and returns the state of its run; ``None`` if the last daemon has read the line."""
        output = self._outputs.get(unit)
        if output is None or output.instance != instance:
            output = self._outputs[unit] = _RunReports(instance)
        checksum = zlib.crc32(line.encode(errors="replace"))
        if output.counted_earlier[checksum] > 0:
            output.counted_earlier[checksum] -= 1
            return None
        output.counted_earlier.clear()  # the lines that the last daemon has counted come first
        output.counted.append(checksum)
        del output.counted[: -self._reread_lines]
        return output

    def _record_failure(self, unit: str, instance: str) -> None:
        """Marks the run as having a failed load, and drops the unit's unconfirmed reports."""
        self._failed_runs.add((unit, instance))
        self.unconfirmed.pop(unit, None)  # the remedy for this failure covers them

    def _record_unconfirmed(self, unit: str, instance: str, now_seconds: float, *, may_be_real: bool) -> None:
        """Starts or extends the run's ``unconfirmed`` entry. Once true, ``may_be_real`` stays true in the entry."""
        earlier = self.unconfirmed.get(unit)
        first_seconds = now_seconds
        if earlier is not None and earlier.instance == instance:
            first_seconds = earlier.first_seconds
            may_be_real |= earlier.may_be_real  # a forged report must not hide the one before it
        self.unconfirmed[unit] = UnconfirmedReports(instance, first_seconds, now_seconds, may_be_real)

    def take_failed_runs(self) -> set[tuple[str, str]]:
        """Returns and forgets the unit and instance of each run that has logged a failed load since the last call."""
        runs = self._failed_runs
        self._failed_runs = set()
        return runs

    def export_state(self) -> dict[str, tuple[str, list[int]]]:
        """Returns, by unit, the instance and the checksums of the lines that were counted last."""
        return {unit: (output.instance, list(output.counted)) for unit, output in self._outputs.items()}

    def restore(self, saved: Mapping[str, tuple[str, list[int]]]) -> None:
        """Loads the previous daemon's ``export_state``, so that lines which are read again are not counted twice."""
        for unit, (instance, counted) in saved.items():
            self._outputs[unit] = _RunReports(instance, list(counted), collections.Counter(counted))
