"""Counts each failed load once, however many lines of an engine's log tell of it. Pure.

Each rank reports a load, and so may the scheduler. The count is therefore that of the source which has reported most.
A source may also repeat its line for each key or layer, and a new daemon reads the end of the log again.
Where all ranks give a load the same id, no source is named and the ids are counted, which is exact.
"""

from __future__ import annotations

import collections
import dataclasses
import math
import zlib
from collections.abc import Mapping

from kvtierd.plan.engine import EngineObservation

BURST_SECONDS = 30.0  # after so long without a line, all sources have reported the earlier loads
SCHEDULER = "scheduler"  # the source that passes on what the ranks report
REPEAT_SECONDS = 2.0
MAX_SOURCES = 1024
MAX_IDS = 1024


@dataclasses.dataclass(slots=True)
class _Source:
    loads: int = 0
    last_id: str | None = None
    lines_of_last: int = 0

    def take(self, report: EngineObservation) -> None:
        is_same = report.failed_load_id is not None and report.failed_load_id == self.last_id
        if is_same and self.lines_of_last != report.failed_load_lines:
            self.lines_of_last += 1
            return
        self.loads += report.failed_loads or 0
        self.last_id = report.failed_load_id
        self.lines_of_last = 1


@dataclasses.dataclass(slots=True)
class _Output:
    instance: str
    counted: list[int] = dataclasses.field(default_factory=list)  # checksums of lines, oldest first
    counted_earlier: collections.Counter[int] = dataclasses.field(default_factory=collections.Counter)
    sources: dict[str | None, _Source] = dataclasses.field(default_factory=dict)
    ids: list[str] = dataclasses.field(default_factory=list)  # of loads without a source, oldest first
    last_seconds: float = 0.0
    scheduler_seconds: float = -math.inf  # of its last line that was counted

    def loads(self) -> int:
        return max((source.loads for source in self.sources.values()), default=0)


class FailedLoads:
    """The failed loads of a node's engines. A new daemon reads the last ``reread_lines`` of each log again."""

    def __init__(self, reread_lines: int) -> None:
        self._reread_lines = reread_lines
        self._outputs: dict[str, _Output] = {}
        self._failed_runs: set[tuple[str, str]] = set()

    def count(
        self, unit: str, instance: str, line: str, report: EngineObservation, now_seconds: float
    ) -> int:
        """Takes a line that tells of failed loads, and returns how many of them are new."""
        output = self._outputs.get(unit)
        if output is None or output.instance != instance:
            output = self._outputs[unit] = _Output(instance)
        checksum = zlib.crc32(line.encode(errors="replace"))
        if output.counted_earlier[checksum] > 0:
            output.counted_earlier[checksum] -= 1
            return 0
        output.counted_earlier.clear()  # the lines that the last daemon has counted come first
        output.counted.append(checksum)
        del output.counted[: -self._reread_lines]
        self._failed_runs.add((unit, instance))
        if report.failed_load_source is None and report.failed_load_id is not None:
            if report.failed_load_id in output.ids:
                return 0
            output.ids.append(report.failed_load_id)
            del output.ids[:-MAX_IDS]
            return report.failed_loads or 0
        if now_seconds - output.last_seconds > BURST_SECONDS or len(output.sources) > MAX_SOURCES:
            output.sources.clear()
        output.last_seconds = now_seconds
        if report.failed_load_source == SCHEDULER:
            # It reports a load again for each rank that tells it in a later step. The ranks' own counts are exact then.
            several_ranks_failed = len(output.sources.keys() - {SCHEDULER}) > 1
            if several_ranks_failed and now_seconds < output.scheduler_seconds + REPEAT_SECONDS:
                return 0
            output.scheduler_seconds = now_seconds
        before = output.loads()
        output.sources.setdefault(report.failed_load_source, _Source()).take(report)
        return output.loads() - before

    def take_failed_runs(self) -> set[tuple[str, str]]:
        """The unit and instance of each run that has logged a failed load since the last call."""
        runs = self._failed_runs
        self._failed_runs = set()
        return runs

    def save(self) -> dict[str, tuple[str, list[int]]]:
        """By unit, its instance and the checksums of the lines that were counted last."""
        return {unit: (output.instance, list(output.counted)) for unit, output in self._outputs.items()}

    def restore(self, saved: Mapping[str, tuple[str, list[int]]]) -> None:
        for unit, (instance, counted) in saved.items():
            self._outputs[unit] = _Output(instance, list(counted), collections.Counter(counted))
