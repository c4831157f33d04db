"""Parses engine output with the engines' drivers: cache capacity, rates and fatal errors.

A driver gets every line, in batches and in its own thread. One that hangs, or repeatedly raises or is slow, is disabled
for that output and reported.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Protocol

from kvtierd.base.foreign import DeadlineCalls, describe_exception
from kvtierd.base.tasks import spawn, suppressed, wait_until
from kvtierd.engines.failed_loads import FailedLoads
from kvtierd.errors import KvtierError, PluginError
from kvtierd.plan.engine import EngineDriver, EngineObservation
from kvtierd.plan.model import UnitSpec
from kvtierd.units.first_error import Crash, FirstError
from kvtierd.units.supervisor import Supervisor

LINES_BEFORE = 400  # an adopted engine logged its capacity long ago
# A line is slow if it takes more CPU time than this. Slow lines and errors are counted over an instance's whole output.
SLOW_SECONDS = 0.02
MAX_SLOW = 20
MAX_ERRORS = 5
MAX_BATCH_LINES = 200
MAX_WAITING = 1000  # lines; the rest waits in the log
DRIVER_SECONDS = 5.0  # for a batch
MAX_LINE_CHARS = 64 * 1024
CATCH_UP_SECONDS = 3.0  # for the lines that an ended run has written last
# The most that a crash is expected to take and to write, from its first error to the engine's end.
CRASH_SECONDS = 60.0
CRASH_LINES = 50_000

Tail = Callable[[str, int], Awaitable[list[str]]]
"""A backend's ``tail``: so many lines from the end of a unit's last run."""


class Follow(Protocol):
    """A backend's ``follow``, for one run of a unit."""

    def __call__(self, unit_id: str, lines: int, *, instance: str) -> AsyncIterator[str]:
        """Yields the instance's existing lines, then new ones."""
        ...


def merged(older: EngineObservation, newer: EngineObservation) -> EngineObservation:
    """``older`` updated with every value that ``newer`` has."""
    return older.model_copy(update={name: value for name, value in vars(newer).items() if value is not None})


class LineObserver:
    """Follows the output of running engines; ``readings`` holds the values parsed from each current instance."""

    def __init__(self, follow: Follow) -> None:
        self._follow = follow
        # By unit, the instance and the task that reads it. ``watch`` adds and removes each together with its ``_stats``.
        self._tasks: dict[str, tuple[str, asyncio.Task[None]]] = {}
        self._calls = DeadlineCalls()
        self._stats: dict[tuple[str, str], _DriverStats] = {}  # by unit and instance
        self.readings: dict[str, EngineObservation] = {}
        self.problems: dict[str, str] = {}
        self.failed_loads = FailedLoads(LINES_BEFORE)

    def watch(self, engines: Mapping[str, tuple[str, EngineDriver]]) -> None:
        """Follows exactly these engines: unit id -> (instance id, driver). Returns at once."""
        for unit_id, (instance, task) in list(self._tasks.items()):
            current_instance, _ = engines.get(unit_id, ("", None))
            if current_instance != instance:
                task.cancel()
                del self._tasks[unit_id], self._stats[unit_id, instance]
                self.readings.pop(unit_id, None)
                self.problems.pop(unit_id, None)
        for unit_id, (instance, driver) in engines.items():
            if unit_id not in self._tasks:
                self._stats[unit_id, instance] = stats = _DriverStats()
                reading = self._read(unit_id, instance, driver, stats)
                task = spawn(f"parse the output of {unit_id}", reading)
                self._tasks[unit_id] = (instance, task)

    def crash(self, unit_id: str, instance: str) -> Crash | None:
        """What has begun the crash of a run that is followed; ``None`` while it has announced none."""
        stats = self._stats.get((unit_id, instance))
        return stats.crash if stats else None

    async def final_crash(
        self, unit_id: str, instance: str, driver: EngineDriver, last_lines: Sequence[str], tail: Tail
    ) -> Crash | None:
        """The same for the unit's last run, which has ended. Its log is read again unless it was followed in time."""
        followed = self._stats.get((unit_id, instance))
        # The reader starts a moment after the run or the daemon, with the last LINES_BEFORE lines. If the crash came
        # first, its first error is further back, behind a traceback for every open request.
        in_time = followed is not None and time.monotonic() - followed.since_seconds > CRASH_SECONDS
        if followed is not None and in_time and followed.fault is None and last_lines:
            # The reader may lag behind the end of the run. ``followed`` stays usable if ``watch`` drops it meanwhile.
            caught_up = await wait_until(
                lambda: followed.first_error.is_complete or followed.last_line == last_lines[-1],
                CATCH_UP_SECONDS,
                0.02,
            )
            if followed.crash is not None:
                return followed.crash
            if caught_up:
                return await self._crash_in(last_lines, unit_id, driver)
        lines = last_lines
        with suppressed(f"read the log of {unit_id}", KvtierError):
            lines = await tail(unit_id, CRASH_LINES)
        return await self._crash_in(lines, unit_id, driver)

    async def _crash_in(self, lines: Sequence[str], unit_id: str, driver: EngineDriver) -> Crash | None:
        stats = _DriverStats()

        def read() -> None:
            for start in range(0, len(lines), MAX_BATCH_LINES):
                _read_batch(driver, lines[start : start + MAX_BATCH_LINES], stats)
                if stats.fault is not None or stats.first_error.is_complete:
                    return

        with suppressed(f"parse the last lines of {unit_id}", PluginError):
            await self._calls.ask(f"read_line() for the end of {unit_id}", read, seconds=DRIVER_SECONDS)
        return stats.crash

    async def close(self) -> None:
        tasks = [task for _, task in self._tasks.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._tasks.clear()

    async def _read(self, unit_id: str, instance: str, driver: EngineDriver, stats: _DriverStats) -> None:
        """Feeds the output to the driver. It owns the task that follows the log, and cancels it however it ends."""
        lines: asyncio.Queue[str] = asyncio.Queue(MAX_WAITING)
        follower = spawn(f"follow the output of {unit_id}", self._follow_into(lines, unit_id, instance))
        try:
            while stats.fault is None:
                batch = await _next_batch(lines, follower)
                if not batch:
                    return
                try:
                    parsed = await self._calls.ask(
                        f"read_line() for {unit_id}",
                        functools.partial(_read_batch, driver, batch, stats),
                        seconds=DRIVER_SECONDS,
                    )
                except PluginError as error:
                    stats.fault = f"its driver is not asked any more to read its output: {error.message}"
                else:
                    self._take(unit_id, instance, parsed)
                problem = stats.fault or stats.error
                if problem is not None:
                    self.problems[unit_id] = problem
        finally:
            follower.cancel()

    def _take(self, unit_id: str, instance: str, batch: _ParsedBatch) -> None:
        if batch.values is None:
            return
        earlier = self.readings.get(unit_id, EngineObservation())
        total = earlier.failed_loads
        for line, report in batch.failures:
            total = (total or 0) + self.failed_loads.count(unit_id, instance, line, report, time.monotonic())
        self.readings[unit_id] = merged(earlier, batch.values).model_copy(update={"failed_loads": total})

    async def _follow_into(self, lines: asyncio.Queue[str], unit_id: str, instance: str) -> None:
        with suppressed(f"follow the output of {unit_id}", KvtierError):
            async with contextlib.aclosing(self._follow(unit_id, LINES_BEFORE, instance=instance)) as output:  # type: ignore[type-var]
                async for line in output:
                    await lines.put(line)


def watch_output(
    lines: LineObserver,
    supervisor: Supervisor,
    units: Iterable[UnitSpec],
    find_driver: Callable[[str], EngineDriver | None],
) -> None:
    """Follows the running engines among ``units`` and reports fatal lines to the supervisor. Call it periodically."""
    followed = {}
    for unit in units:
        view = supervisor.view(unit.id)
        driver = find_driver(unit.plugin) if unit.plugin else None
        if view is not None and view.pid and view.instance and driver is not None:
            followed[unit.id] = (view.instance, driver)
    lines.watch(followed)
    for unit_id, (instance, _) in followed.items():
        crash = lines.crash(unit_id, instance)
        supervisor.report_output(unit_id, instance, crash.cause if crash else None)


@dataclasses.dataclass(slots=True)
class _DriverStats:
    """A driver's progress, errors and slow calls on one instance's output. ``fault`` is why it was disabled."""

    since_seconds: float = dataclasses.field(default_factory=time.monotonic)
    slow: int = 0
    errors: int = 0
    error: str | None = None
    fault: str | None = None
    first_error: FirstError = dataclasses.field(default_factory=FirstError)
    crash: Crash | None = None  # as of the last batch; ``first_error`` belongs to the driver's thread
    last_line: str = ""


@dataclasses.dataclass(slots=True)
class _ParsedBatch:
    """The newest value of each kind in some lines, and those of them that tell of failed loads."""

    values: EngineObservation | None = None
    failures: list[tuple[str, EngineObservation]] = dataclasses.field(default_factory=list)

    def add(self, line: str, parsed: EngineObservation) -> None:
        self.values = parsed if self.values is None else merged(self.values, parsed)
        if parsed.failed_loads:
            self.failures.append((line, parsed))


async def _next_batch(lines: asyncio.Queue[str], follower: asyncio.Task[None]) -> list[str]:
    """Waits for at least one line; returns an empty list at the end of the output."""
    if lines.empty() and not follower.done():
        first = asyncio.create_task(lines.get())
        try:
            await asyncio.wait({first, follower}, return_when=asyncio.FIRST_COMPLETED)
            batch = [first.result()] if first.done() else []
        finally:
            # No line is lost: a ``get`` that has not finished leaves its line in the queue.
            first.cancel()
    else:
        batch = []
    while len(batch) < MAX_BATCH_LINES and not lines.empty():
        batch.append(lines.get_nowait())
    return batch


def _read_batch(driver: EngineDriver, batch: Sequence[str], stats: _DriverStats) -> _ParsedBatch:
    """Parses the lines. Runs in its own thread."""
    combined = _ParsedBatch()
    for line in batch:
        started = time.thread_time()  # CPU time: a busy machine is not the driver's fault
        try:
            parsed = driver.read_line(line[:MAX_LINE_CHARS])
            if parsed is not None and not isinstance(parsed, EngineObservation):
                raise TypeError(f"read_line() returned {type(parsed).__name__}")
        except Exception as error:  # noqa: BLE001 - plugin code may raise anything
            stats.errors += 1
            stats.error = f"its driver cannot read a line of its output: {describe_exception(error)}"
        else:
            stats.first_error.read(line[:MAX_LINE_CHARS], parsed.fatal if parsed else None)
            if parsed is not None:
                combined.add(line, parsed)
        stats.slow += time.thread_time() - started > SLOW_SECONDS
        if stats.errors >= MAX_ERRORS or stats.slow >= MAX_SLOW:
            fault = "fails" if stats.errors >= MAX_ERRORS else "is too slow"
            stats.fault = f"its driver {fault} at reading its output and is not asked any more"
            break
    # The crash comes first: final_crash, on the event loop, takes it as soon as it sees the last line.
    stats.crash = stats.first_error.crash
    stats.last_line = batch[-1] if batch else ""
    return combined
