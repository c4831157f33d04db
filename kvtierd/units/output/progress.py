"""Tracks the progress of a starting unit from its output and its CPU and memory usage.

A start's deadline counts from its last progress, so that a long first compilation is not ended half-way.
"""

import asyncio
import re
from collections.abc import Sequence
from typing import Final

from kvtierd.base.sanitize import sanitize
from kvtierd.units import procfs

USAGE_SECONDS: Final = 5.0  # between two samples of CPU and memory usage
TABLE_AGE_SECONDS: Final = 1.0
BUSY_SHARE: Final = 0.1  # of one processor: an engine that only waits takes less
GROWN_BYTES: Final = 64 << 20
MAX_LINE_CHARS: Final = 200
_ACCESS_LOG: Final = re.compile(r"\b(GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS) \S+ HTTP/\d")


def informative_line(lines: Sequence[str]) -> str:
    """Returns the newest line that is no access log, blank or separator, escaped and cut; "" if there is none.

    Of a redrawn progress bar, only the last state counts.
    """
    for line in reversed(lines):
        # A progress bar redraws itself with carriage returns.
        text = sanitize(line.rstrip("\r").rpartition("\r")[2]).strip()
        if any(character.isalnum() for character in text) and not _ACCESS_LOG.search(text):
            return text[:MAX_LINE_CHARS]
    return ""


def has_worked(before: tuple[float, int], after: tuple[float, int], passed_seconds: float) -> bool:
    """Returns whether CPU time or memory grew more between two usage samples than in a process that only waits."""
    worked_seconds = after[0] - before[0]
    grown_bytes = after[1] - before[1]
    return worked_seconds >= BUSY_SHARE * passed_seconds or grown_bytes >= GROWN_BYTES


class SharedProcessTable:
    """Reads the host's processes once for all units that are sampled at about the same time."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._table: procfs.ProcessTable = {}
        self._read_at = float("-inf")

    async def read(self, now: float) -> procfs.ProcessTable:
        async with self._lock:
            if now - self._read_at >= TABLE_AGE_SECONDS:
                self._table = await asyncio.to_thread(procfs.process_table)
                self._read_at = now
            return self._table


class StartProgress:
    """One unit's progress, over all its runs.

    Attributes:
        line: The last informative line of the current run.
        at: When the unit last made progress, in monotonic seconds.
    """

    def __init__(self) -> None:
        self.line = ""
        self.at = float("-inf")
        self._instance = ""
        self._usage: tuple[float, int] | None = None
        self._usage_at = float("-inf")

    def record_output(self, instance: str, lines: Sequence[str], now: float) -> None:
        """Records progress if the output has a new informative line. A new run resets the line and usage sample."""
        if instance != self._instance:
            self._instance = instance
            self.line = ""
            self._usage = None
            self._usage_at = now
        line = informative_line(lines)
        if line and line != self.line:
            self.line = line
            self.at = now

    async def sample_usage(self, pid: int, now: float, processes: SharedProcessTable) -> None:
        """Samples the CPU and memory usage of a process tree at intervals, and records progress if ``has_worked``."""
        since = now - self._usage_at
        if since < USAGE_SECONDS:
            return
        before = self._usage
        self._usage_at = now
        self._usage = await asyncio.to_thread(procfs.read_tree_usage, pid, await processes.read(now))
        if before is not None and has_worked(before, self._usage, since):
            self.at = now
