"""Groups the lines of one container or unit into engine starts, by process names and pids. No I/O."""

import dataclasses
import math
import re
from collections.abc import Sequence
from typing import Final

from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.engine_start import StartFacts
from kvtierd.tools.sizing.log_lines import LineOrigin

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
    writer: LineOrigin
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
        self.memory_writers: set[LineOrigin] = set()
        self.capacity_writers: set[LineOrigin] = set()
        self._parents: set[int] = set()
        self._pid_by_role: dict[tuple[str, str], int | None] = {}  # a role is (replica, name)
        self._begun: set[tuple[str, str]] = set()
        self._replicated = False

    def add(self, line: StartLine) -> None:
        """Appends the line, and records its process and the start-up steps that the line reports."""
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
            self.memory_writers.add(writer)
        if line.has_capacity:
            self.capacity_writers.add(writer)

    def is_past(self, line: StartLine) -> bool:
        """Returns whether this start has already passed the step that the line reports.

        False for a line that reports neither a beginning nor a memory size.
        """
        writer = line.writer
        if line.facts.begins:
            has_begun_before = (line.facts.begins, writer.replica or writer.name) in self._begun
            return has_begun_before or _shares_replica(writer, self.memory_writers | self.capacity_writers)
        if not line.has_memory:
            return False
        is_pool_line = line.sizes.kv_pool_tokens is not None
        if is_pool_line and writer not in self.capacity_writers:
            return False  # a worker may log several pools before its capacity
        is_separate_worker = writer.name.startswith("Ray") or RANK.search(writer.name) is not None
        may_log_late = is_pool_line or self._replicated or is_separate_worker
        if may_log_late and writer not in self.memory_writers:
            return False  # its first memory line may follow the capacity of another worker
        return bool(self.memory_writers) and _shares_replica(writer, self.capacity_writers)

    @property
    def pids_with_parents(self) -> set[int]:
        """The pids of the start's processes and of their parents."""
        return self._parents | self.pids

    def _has_other_parent(self, writer: LineOrigin) -> bool:
        """Returns whether both writer and start have known parents, and no parent of the writer belongs to the start."""
        return bool(writer.parents and self._parents) and not writer.parents & self.pids_with_parents

    def is_foreign_process(self, writer: LineOrigin) -> bool:
        """Returns whether the process has another parent, or another process has the same role in this start."""
        if self._has_other_parent(writer):
            return True
        is_worker_of_any_replica = (
            self._replicated and not writer.replica and writer.name.startswith("Worker")
        )
        if _SHARED_NAME.fullmatch(writer.name) or is_worker_of_any_replica:
            return False
        return self._pid_by_role.get((writer.replica, writer.name), writer.pid) != writer.pid

    def pid_distance(self, writer: LineOrigin) -> float:
        """Returns -1 for a known process or one without a pid, 0 for a relative, else the gap to the nearest pid."""
        if writer.pid is None or (writer.pid in self.pids and not self._has_other_parent(writer)):
            return _SAME_PROCESS
        if writer.pid in self._parents or writer.parents & self.pids_with_parents:
            return _RELATED_PROCESS
        return min((abs(pid - writer.pid) for pid in self.pids), default=math.inf)

    @property
    def has_ended(self) -> bool:
        """Whether the start has logged its capacity, or has failed in the line that gives its memory."""
        has_failed = any(line.has_memory and line.sizes.fatal for line in self.lines)
        return bool(self.capacity_writers) or has_failed

    def has_logged_size_since(self, first: StartLine) -> bool:
        """Returns whether the start logs its memory or capacity in line ``first`` or later."""
        return any(line.has_memory or line.has_capacity for line in self.lines if line.order >= first.order)

    def _lines_of_replica(self, replica: str) -> list[StartLine]:
        """Returns the replica's lines plus the lines of no replica, except sizes that the replica logs itself.

        A line with the configuration holds for all replicas: vLLM logs it in the first one only.
        """
        has_own_memory = any(writer.replica == replica for writer in self.memory_writers)
        has_own_capacity = any(writer.replica == replica for writer in self.capacity_writers)
        lines = []
        for line in self.lines:
            is_superseded = (has_own_memory and line.has_memory) or (has_own_capacity and line.has_capacity)
            is_shared = (not line.writer.replica or line.facts.begins) and not is_superseded
            if line.writer.replica == replica or is_shared:
                lines.append(line)
        return lines

    def lines_by_replica(self) -> list[list[StartLine]]:
        """Returns the lines of each data-parallel engine. Unnumbered sizes apply to each engine that lacks its own."""
        numbers = {writer.replica for writer in self.memory_writers | self.capacity_writers if writer.replica}
        if not numbers:
            return [self.lines]
        return [self._lines_of_replica(number) for number in sorted(numbers)]


def _shares_replica(writer: LineOrigin, others: set[LineOrigin]) -> bool:
    """Returns whether any of ``others`` is in the writer's data-parallel engine. An unnumbered writer fits any."""
    return any(writer.replica in {"", other.replica} for other in others)


def group_starts(lines: Sequence[StartLine]) -> list[LoggedStart]:
    """Groups the lines into engine starts, and returns the starts that logged a size, oldest first."""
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
        running = [s for s in running if not (s.pid_distance(writer) == _SAME_PROCESS and s.is_past(line))]
        possible = [s for s in running if not s.is_foreign_process(writer) and not s.is_past(line)]
        # An unknown process more likely belongs to a start that has not logged its capacity yet.
        likely = [s for s in possible if not s.capacity_writers or s.pid_distance(writer) <= _RELATED_PROCESS]
        if likely:
            possible = likely
        if possible:
            distances = [s.pid_distance(writer) for s in possible]
            start = possible[distances.index(min(distances))]  # the newest start wins a tie
            start.guessed |= len(possible) > 1 and min(distances) > _RELATED_PROCESS
        else:
            start = LoggedStart()
            starts.append(start)
            running = [start, *running[: _MAX_CONCURRENT_STARTS - 1]]
        start.add(line)
    return [start for start in starts if start.memory_writers or start.capacity_writers]


def join_hosts(sources: dict[str, list[LoggedStart]]) -> None:
    """Moves the workers on an engine's other hosts, which log memory only, to the one source with a capacity.

    Removes the joined sources. Does nothing unless exactly one source has a capacity.

    Changes ``sources`` in place. Each needs at least one start, oldest first; only its newest start is looked at.
    """
    heads = [starts[-1] for starts in sources.values() if starts[-1].capacity_writers]
    if len(heads) != 1:
        return
    for source, starts in list(sources.items()):
        names = {writer.name for writer in starts[-1].memory_writers}
        # Computed for each source anew, since it grows with every host that is joined.
        taken = {writer.name for writer in heads[0].memory_writers}
        further_ranks = all(RANK.search(name) for name in names) and not names & taken
        # Also a line whose prefix was lost, or was only the unfinished line of another process.
        lost_prefix = not taken and "" in {source, heads[0].lines[0].writer.source}
        if not starts[-1].capacity_writers and (further_ranks or lost_prefix):
            for line in sources.pop(source)[-1].lines:
                heads[0].add(line)
