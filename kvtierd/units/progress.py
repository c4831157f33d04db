"""What a starting unit shows of its progress: its last telling line, and whether its processes do something."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from typing import Final

from kvtierd.readable import readable
from kvtierd.units import procfs
from kvtierd.units.backend import UnitProcess

USAGE_SECONDS: Final = 5.0  # between two looks at what its processes use
BUSY_SHARE: Final = 0.1  # of one processor: an engine that only waits takes less
GROWN_BYTES: Final = 64 << 20
MAX_LINE_CHARS: Final = 200
_ACCESS: Final = re.compile(r"\b(GET|HEAD|POST|PUT|PATCH|DELETE|OPTIONS) \S+ HTTP/\d")


def telling_line(lines: Sequence[str]) -> str:
    """The newest line that is no access log, nor empty, nor a mere separator; "" when there is none."""
    for line in reversed(lines):
        # A progress bar draws itself anew in one line.
        text = readable(line.rstrip("\r").rpartition("\r")[2]).strip()
        if any(character.isalnum() for character in text) and not _ACCESS.search(text):
            return text[:MAX_LINE_CHARS]
    return ""


class Progress:
    """One unit's progress, over all its runs.

    Attributes:
        line: The last telling line of the current run.
        at: When it last made progress, in monotonic seconds.
    """

    def __init__(self) -> None:
        self.line = ""
        self.at = float("-inf")
        self._instance = ""
        self._usage: tuple[float, int] | None = None
        self._usage_at = float("-inf")

    def read(self, instance: str, lines: Sequence[str], now: float) -> None:
        """Takes the last lines of a run."""
        if instance != self._instance:
            self._instance, self.line, self._usage, self._usage_at = instance, "", None, now
        line = telling_line(lines)
        if line and line != self.line:
            self.line, self.at = line, now

    async def look(self, process: UnitProcess, now: float) -> None:
        """Looks now and then at what the processes of a run use."""
        since = now - self._usage_at
        if since < USAGE_SECONDS:
            return
        before, self._usage_at = self._usage, now
        self._usage = seconds, memory_bytes = await asyncio.to_thread(procfs.usage, process.pid)
        if before is not None and (
            seconds - before[0] >= BUSY_SHARE * since or memory_bytes - before[1] >= GROWN_BYTES
        ):
            self.at = now
