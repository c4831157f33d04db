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
# The distances of a process that is known to belong to a start. They win over any difference of pids.
_SAME_PROCESS: Final = -1
_RELATED_PROCESS: Final = 0
RANK: Final = re.compile(r"(?:TP|PP|rank=)\d+")
# Names that several processes of one start may have. The empty alternative is a process without a name.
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
        self._pid_by_role: dict[tuple[str, str], int | None] = {}  # a role is (replica, name)
        self._begun: set[tuple[str, str]] = set()
        self._replicated = False

    def add(self, line: StartLine) -> None:
        writer = line.writer
        self.lines.append(line)
        self._pid_by_role[writer.replica, writer.name] = writer.pid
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
            has_begun_before = (line.facts.begins, writer.replica or writer.name) in self._begun
            return has_begun_before or _shares_replica(writer, self.with_memory | self.with_capacity)
        if not line.has_memory:
            return False
        is_pool_line = line.sizes.kv_pool_tokens is not None
        if is_pool_line and writer not in self.with_capacity:
            return False  # a worker may log several pools before its capacity
        is_separate_worker = writer.name.startswith("Ray") or RANK.search(writer.name) is not None
        may_log_late = is_pool_line or self._replicated or is_separate_worker
        if may_log_late and writer not in self.with_memory:
            return False  # its first memory line may follow the capacity of another worker
        return bool(self.with_memory) and _shares_replica(writer, self.with_capacity)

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
        is_worker_of_any_replica = (
            self._replicated and not writer.replica and writer.name.startswith("Worker")
        )
        if _SHARED_NAME.fullmatch(writer.name) or is_worker_of_any_replica:
            return False
        return self._pid_by_role.get((writer.replica, writer.name), writer.pid) != writer.pid

    def distance(self, writer: LineWriter) -> float:
        """Zero or less for a known process or parent; otherwise how far away the nearest pid is."""
        if writer.pid is None or (writer.pid in self.pids and not self._has_other_parent(writer)):
            return _SAME_PROCESS
        if writer.pid in self._parents or writer.parents & self.ids:
            return _RELATED_PROCESS
        return min((abs(pid - writer.pid) for pid in self.pids), default=math.inf)

    @property
    def has_ended(self) -> bool:
        """Whether it came as far as its capacity, or failed in the line that gives its memory."""
        has_failed = any(line.has_memory and line.sizes.fatal for line in self.lines)
        return bool(self.with_capacity) or has_failed

    def logs_size_since(self, first: StartLine) -> bool:
        """Whether it logs its memory or its capacity in that line or a later one."""
        return any(line.has_memory or line.has_capacity for line in self.lines if line.order >= first.order)

    def _lines_of_replica(self, replica: str) -> list[StartLine]:
        has_own_memory = any(writer.replica == replica for writer in self.with_memory)
        has_own_capacity = any(writer.replica == replica for writer in self.with_capacity)
        lines = []
        for line in self.lines:
            is_superseded = (has_own_memory and line.has_memory) or (has_own_capacity and line.has_capacity)
            is_shared = not line.writer.replica and not is_superseded
            if line.writer.replica == replica or is_shared:
                lines.append(line)
        return lines

    def replicas(self) -> list[list[StartLine]]:
        """The lines by data-parallel engine. Sizes without a number apply to each engine that lacks its own."""
        numbers = {writer.replica for writer in self.with_memory | self.with_capacity if writer.replica}
        if not numbers:
            return [self.lines]
        return [self._lines_of_replica(number) for number in sorted(numbers)]


def _shares_replica(writer: LineWriter, others: set[LineWriter]) -> bool:
    """Whether one of the others is of the writer's data-parallel engine. A writer without a number fits any."""
    return any(writer.replica in {"", other.replica} for other in others)


def group_starts(lines: Sequence[StartLine]) -> list[LoggedStart]:
    """The starts that logged a size, oldest first."""
    # A nameless process that logs both sizes under one pid (journald's) is an engine of its own.
    memory_writers = {line.writer for line in lines if line.has_memory}
    capacity_writers = {line.writer for line in lines if line.has_capacity}
    mains = memory_writers & capacity_writers
    starts: list[LoggedStart] = []
    running: list[LoggedStart] = []  # newest first
    for logged in lines:
        writer = logged.writer
        if writer in mains and not writer.name and writer.pid:
            writer = dataclasses.replace(writer, name="main")
        line = dataclasses.replace(logged, writer=writer)
        # A process that repeats a step was restarted: in a container it gets the same pid again.
        running = [s for s in running if not (s.distance(writer) == _SAME_PROCESS and s.is_past(line))]
        possible = [s for s in running if not s.excludes(writer) and not s.is_past(line)]
        # An unknown process more likely belongs to a start that has not logged its capacity yet.
        likely = [s for s in possible if not s.with_capacity or s.distance(writer) <= _RELATED_PROCESS]
        if likely:
            possible = likely
        if possible:
            distances = [s.distance(writer) for s in possible]
            start = possible[distances.index(min(distances))]  # the newest start wins a tie
            start.guessed |= len(possible) > 1 and min(distances) > _RELATED_PROCESS
        else:
            start = LoggedStart()
            starts.append(start)
            running = [start, *running[: _MAX_CONCURRENT_STARTS - 1]]
        start.add(line)
    return [start for start in starts if start.with_memory or start.with_capacity]


def join_hosts(sources: dict[str, list[LoggedStart]]) -> None:
    """Moves the workers on an engine's other hosts, which log memory only, to the one source with a capacity.

    Changes ``sources`` in place. Each needs at least one start, oldest first; only its newest start is looked at.
    """
    heads = [starts[-1] for starts in sources.values() if starts[-1].with_capacity]
    if len(heads) != 1:
        return
    for source, starts in list(sources.items()):
        names = {writer.name for writer in starts[-1].with_memory}
        # Computed for each source anew, since it grows with every host that is joined.
        taken = {writer.name for writer in heads[0].with_memory}
        further_ranks = all(RANK.search(name) for name in names) and not names & taken
        # Also a line whose prefix was lost, or was only the unfinished line of another process.
        lost_prefix = not taken and "" in {source, heads[0].lines[0].writer.source}
        if not starts[-1].with_capacity and (further_ranks or lost_prefix):
            for line in sources.pop(source)[-1].lines:
                heads[0].add(line)
