"""Groups the lines of one container or unit into engine starts, by process names and pids. No I/O."""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Sequence
from typing import Final

from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.engine_start import StartFacts
from kvtierd.workload.sizing.log_lines import LineWriter

_MAX_CONCURRENT_STARTS: Final = 16
RANK: Final = re.compile(r"(?:TP|PP|rank=)\d+")
_SHARED_NAME: Final = re.compile(r"|VllmWorkerProcess|RayWorker[A-Za-z]*")


@dataclasses.dataclass(frozen=True, slots=True)
class StartLine:
    """A parsed line. ``order`` grows through the log."""

    order: int
    writer: LineWriter
    sizes: EngineObservation
    facts: StartFacts

    @property
    def has_memory(self) -> bool:
        return self.sizes.kv_memory_bytes is not None

    @property
    def has_capacity(self) -> bool:
        sizes = self.sizes
        return (sizes.kv_tokens, sizes.kv_tokens_by_concurrency, sizes.kv_blocks) != (None, None, None)


class LoggedStart:
    """One start of a server with all its workers. ``guessed``: a line could also be that of another start."""

    def __init__(self) -> None:
        self.lines: list[StartLine] = []
        self.guessed = False
        self.pids: set[int] = set()
        self.with_memory: set[LineWriter] = set()
        self.with_capacity: set[LineWriter] = set()
        self._parents: set[int] = set()
        self._names: dict[tuple[str, str], int | None] = {}
        self._begun: set[tuple[str, str]] = set()
        self._replicated = False

    def add(self, line: StartLine) -> None:
        writer = line.writer
        self.lines.append(line)
        self._names[writer.replica, writer.name] = writer.pid
        self._parents |= writer.parents
        self._replicated |= (line.facts.replicas or 1) > 1
        if writer.pid is not None:
            self.pids.add(writer.pid)
        if line.facts.begins:
            self._begun.add((line.facts.begins, writer.replica or writer.name))
        if line.has_memory:
            self.with_memory.add(writer)
        if line.has_capacity:
            self.with_capacity.add(writer)

    def is_past(self, line: StartLine) -> bool:
        """Whether this start has already passed the step that the line reports."""
        writer = line.writer
        if line.facts.begins:
            return (line.facts.begins, writer.replica or writer.name) in self._begun or any(
                writer.replica in {"", other.replica} for other in self.with_memory | self.with_capacity
            )
        if not line.has_memory:
            return False
        if line.sizes.kv_pool_tokens is not None or self._replicated or writer.name.startswith("Ray"):
            # These workers may log after the capacity of another.
            if writer not in self.with_memory:
                return False
            if line.sizes.kv_pool_tokens is not None and writer not in self.with_capacity:
                return False
        elif RANK.search(writer.name) and writer not in self.with_memory:
            return False
        return bool(self.with_memory) and any(
            writer.replica in {"", other.replica} for other in self.with_capacity
        )

    @property
    def ids(self) -> set[int]:
        """The pids of its processes and their parents."""
        return self._parents | self.pids

    def _has_other_parent(self, writer: LineWriter) -> bool:
        return bool(writer.parents and self._parents) and not writer.parents & self.ids

    def excludes(self, writer: LineWriter) -> bool:
        """Whether the process has another parent, or another process has its role here."""
        if self._has_other_parent(writer):
            return True
        if _SHARED_NAME.fullmatch(writer.name) or (
            self._replicated and not writer.replica and writer.name.startswith("Worker")
        ):
            return False
        return self._names.get((writer.replica, writer.name), writer.pid) != writer.pid

    def distance(self, writer: LineWriter) -> float:
        """Zero or less for a known process or parent; otherwise how far away the nearest pid is."""
        if writer.pid is None or (writer.pid in self.pids and not self._has_other_parent(writer)):
            return -1
        if writer.pid in self._parents or writer.parents & self.ids:
            return 0
        return min((abs(pid - writer.pid) for pid in self.pids), default=math.inf)

    def replicas(self) -> list[list[StartLine]]:
        """The lines by data-parallel engine. Sizes without a number apply to each engine that lacks its own."""
        found = []
        for replica in sorted({w.replica for w in self.with_memory | self.with_capacity} - {""}):
            memory = any(writer.replica == replica for writer in self.with_memory)
            capacity = any(writer.replica == replica for writer in self.with_capacity)
            found.append(
                [
                    line
                    for line in self.lines
                    if line.writer.replica == replica
                    or not (
                        line.writer.replica
                        or (memory and line.has_memory)
                        or (capacity and line.has_capacity)
                    )
                ]
            )
        return found or [self.lines]


def group_starts(lines: Sequence[StartLine]) -> list[LoggedStart]:
    """The starts that logged a size, oldest first."""
    # A nameless process that logs both sizes under one pid (journald's) is an engine of its own.
    mains = {line.writer for line in lines if line.has_memory} & {
        line.writer for line in lines if line.has_capacity
    }
    starts: list[LoggedStart] = []
    running: list[LoggedStart] = []  # newest first
    for logged in lines:
        writer = logged.writer
        if writer in mains and not writer.name and writer.pid:
            writer = dataclasses.replace(writer, name="main")
        line = dataclasses.replace(logged, writer=writer)
        # A process that repeats a step was restarted: in a container it gets the same pid again.
        running = [s for s in running if not (s.distance(writer) < 0 and s.is_past(line))]
        possible = [s for s in running if not s.excludes(writer) and not s.is_past(line)]
        possible = [s for s in possible if not s.with_capacity or s.distance(writer) <= 0] or possible
        if possible:
            distances = [s.distance(writer) for s in possible]
            start = possible[distances.index(min(distances))]
            start.guessed |= len(possible) > 1 and min(distances) > 0
        else:
            start = LoggedStart()
            starts.append(start)
            running = [start, *running[: _MAX_CONCURRENT_STARTS - 1]]
        start.add(line)
    return [start for start in starts if start.with_memory or start.with_capacity]


def join_hosts(sources: dict[str, list[LoggedStart]]) -> None:
    """Moves the workers on an engine's other hosts, which log memory only, to the one source with a capacity."""
    heads = [starts[-1] for starts in sources.values() if starts[-1].with_capacity]
    if len(heads) != 1:
        return
    for source, starts in list(sources.items()):
        names = {writer.name for writer in starts[-1].with_memory}
        taken = {writer.name for writer in heads[0].with_memory}
        further_ranks = all(RANK.search(name) for name in names) and not names & taken
        # Also a line whose prefix was lost, or was only the unfinished line of another process.
        lost_prefix = not taken and "" in {source, heads[0].lines[0].writer.source}
        if not starts[-1].with_capacity and (further_ranks or lost_prefix):
            for line in sources.pop(source)[-1].lines:
                heads[0].add(line)
