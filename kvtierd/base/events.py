"""The node's event log: kept in memory for the control service, and appended to a file of bounded size.

An event that cannot be written (full disk) stays in memory and is counted in ``unwritten`` until ``flush`` succeeds.
"""

import asyncio
import collections
import contextlib
import dataclasses
import json
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Literal

import structlog

from kvtierd.base.clock import unix_seconds
from kvtierd.base.state_file import from_stored

log = structlog.get_logger(__name__)

Severity = Literal["info", "warning", "error"]
FILE_NAME = "events.jsonl"
MAX_EVENTS = 1000
MAX_FILE_BYTES = 1024 * 1024
QUEUE_LIMIT = 1000
NO_PLAN_EVENT = "daemon.no-plan"  # the first plan after a start failed; it is tried again


@dataclasses.dataclass(frozen=True, slots=True)
class Event:
    """One event. ``id`` is a sequence number; ``unit`` is empty for events of the whole node."""

    id: int
    at_unix_seconds: float
    severity: Severity
    kind: str
    unit: str
    message: str


class EventLog:
    """The node's events, newest last. Two files at most: ``events.jsonl`` and ``events.jsonl.1``."""

    def __init__(self, directory: Path, *, now: Callable[[], float] = unix_seconds) -> None:
        self._path = directory / FILE_NAME
        self._now = now
        self._events: collections.deque[Event] = collections.deque(maxlen=MAX_EVENTS)
        self._followers: set[asyncio.Queue[Event]] = set()
        self.unwritten = 0
        lost = self._load()
        self._next_id = self._events[-1].id + 1 if self._events else 1
        if lost:
            self.report_damaged_file(
                f"{lost} lines of {self._path} and {self._path.name}.1 are damaged: their events are lost"
            )

    def add(self, severity: Severity, kind: str, message: str, *, unit: str = "") -> Event:
        """Stores, logs and returns a new event, and hands it to the followers; never blocks, never raises."""
        event = Event(self._next_id, self._now(), severity, kind, unit, message)
        self._next_id += 1
        self._events.append(event)
        self.unwritten = min(self.unwritten + 1, MAX_EVENTS)
        self.flush()
        for queue in self._followers:
            with contextlib.suppress(asyncio.QueueFull):  # a slow follower loses events
                queue.put_nowait(event)
        emit = {"info": log.info, "warning": log.warning, "error": log.error}[severity]
        emit(message, kind=kind, **({"unit": unit} if unit else {}))
        return event

    def report_damaged_file(self, text: str) -> None:
        """Adds a ``state.damaged`` warning, which says that a stored file is unusable."""
        self.add("warning", "state.damaged", text)

    def last(self, count: int = 0) -> list[Event]:
        """Returns the last ``count`` events, oldest first; for 0, all that are kept."""
        return list(self._events)[-count:] if count else list(self._events)

    async def follow(self, count: int) -> AsyncIterator[Event]:
        """Yields the last ``count`` events (0: all), then new events as they come.

        A reader that falls ``QUEUE_LIMIT`` events behind loses events.
        """
        queue: asyncio.Queue[Event] = asyncio.Queue(QUEUE_LIMIT)
        # No await between this and ``last``, so that no event is missed or delivered twice.
        self._followers.add(queue)
        try:
            for event in self.last(count):
                yield event
            while True:
                yield await queue.get()
        finally:
            self._followers.discard(queue)

    def flush(self) -> None:
        """Appends the events that are not in the file yet, all or none, after rotating a full file; never raises."""
        if not self.unwritten:
            return
        # The unwritten events are the newest. ``add`` caps their count at the number that ``_events`` keeps.
        waiting = (self._events[-back] for back in range(self.unwritten, 0, -1))
        data = "".join(f"{json.dumps(dataclasses.asdict(event))}\n" for event in waiting).encode()
        with contextlib.suppress(OSError):
            self._path.parent.mkdir(parents=True, exist_ok=True)
            if self._path.exists() and self._path.stat().st_size + len(data) > MAX_FILE_BYTES:
                self._path.replace(self._path.with_suffix(".jsonl.1"))
            with self._path.open("ab", buffering=0) as stream:
                size_bytes = stream.tell()
                if stream.write(data) == len(data):
                    self.unwritten = 0
                else:
                    stream.truncate(size_bytes)

    def _load(self) -> int:
        """Reads the stored events and returns the number of damaged lines."""
        lost = 0
        for path in _event_files(self._path.parent):
            with contextlib.suppress(OSError):
                for event in _read_event_file(path):
                    if event is None:
                        lost += 1
                    else:
                        self._events.append(event)
        return lost


def read_stored_events(directory: Path) -> list[Event]:
    """Returns the events that a daemon would start with, oldest first, and writes nothing. Raises ``OSError``."""
    events: list[Event] = []
    for path in _event_files(directory):
        with contextlib.suppress(FileNotFoundError):
            events += filter(None, _read_event_file(path))
    return events[-MAX_EVENTS:]


def _event_files(directory: Path) -> tuple[Path, Path]:
    return directory / f"{FILE_NAME}.1", directory / FILE_NAME


def _read_event_file(path: Path) -> Iterator[Event | None]:
    """Yields the file's events, and ``None`` for each damaged line."""
    with path.open(encoding="utf-8", errors="replace") as stream:
        for line in stream:
            try:
                yield from_stored(Event, json.loads(line))
            except ValueError, TypeError, AttributeError, RecursionError:
                if line.endswith("\n"):  # else kvtierd was killed while it wrote it
                    yield None
