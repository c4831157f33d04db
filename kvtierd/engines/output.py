"""Follows the engines' output and has their drivers parse it: cache capacity, rates, failed loads and fatal errors.

A driver gets the lines in batches and in its own thread. A driver that hangs is disabled for that output and reported.
"""

import asyncio
import contextlib
import dataclasses
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Protocol

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.foreign import DeadlineCalls
from kvtierd.base.tasks import spawn, suppress_and_log, wait_until
from kvtierd.engines.failed_loads import FailedLoads
from kvtierd.engines.log_records import ReportOrigin
from kvtierd.engines.output_parser import OutputParser, ParsedBatch, merge_observations
from kvtierd.errors import KvtierError, PluginError
from kvtierd.plan.engine import EngineDriver, EngineObservation
from kvtierd.plan.model import UnitSpec
from kvtierd.units.crash.first_error import Crash
from kvtierd.units.supervisor import Supervisor

LINES_BEFORE = 400  # an adopted engine logged its capacity long ago
MAX_BATCH_LINES = 200
MAX_BATCH_CHARS = 256 * 1024  # so that a flood of long prompts does not make the driver look hung
MAX_QUEUED_LINES = 1000  # lines; the rest waits in the log
DRIVER_SECONDS = 5.0  # for a batch
CATCH_UP_SECONDS = 3.0  # for the lines that an ended run has written last
# The most that a crash is expected to take and to write, from its first error to the engine's end.
CRASH_SECONDS = 60.0
CRASH_LINES = 50_000
PROBE_DELAY_SECONDS = 10.0  # until a probe has shown a real crash

Tail = Callable[[str, int], Awaitable[list[str]]]
"""A backend's ``tail``: so many lines from the end of a unit's last run."""


class Follow(Protocol):
    """A backend's ``follow``, for one run of a unit."""

    def __call__(self, unit_id: str, lines: int, *, instance: str) -> AsyncIterator[str]:
        """Yields the instance's existing lines, then new ones."""
        ...


@dataclasses.dataclass(slots=True)
class _FollowedRun:
    """A run whose output is being read.

    Attributes:
        serves_despite_crash_seconds: Since when the run has served although its log announces a crash.
        survived_line: The last fatal line that proved false.
    """

    instance: str
    parser: OutputParser
    task: asyncio.Task[None]
    since_seconds: float = dataclasses.field(default_factory=monotonic_seconds)
    serves_despite_crash_seconds: float | None = None
    survived_line: str | None = None

    def skip_survived_lines(self, lines: Sequence[str]) -> Sequence[str]:
        """Returns the lines after the last ``survived_line``, or all lines if that is not among them."""
        ends = [index + 1 for index, line in enumerate(lines) if line == self.survived_line]
        return lines[max(ends, default=0) :]


class OutputObserver:
    """Follows the output of running engines; ``readings`` holds the values parsed from each current instance.

    Args:
        tag_of: Returns the log tag of a unit's last start, or "".
        is_exempt: Returns whether a unit's report of a failed load is not to be counted.
    """

    def __init__(
        self,
        follow: Follow,
        tag_of: Callable[[str], str] = lambda _unit_id: "",
        is_exempt: Callable[[str, EngineObservation], bool] = lambda _unit_id, _report: False,
    ) -> None:
        self._follow = follow
        self._is_exempt = is_exempt
        self._tag_of = tag_of
        self._runs: dict[str, _FollowedRun] = {}  # by unit
        self._calls = DeadlineCalls()
        self.readings: dict[str, EngineObservation] = {}
        self.problems: dict[str, str] = {}
        self.failed_loads = FailedLoads(LINES_BEFORE)

    def watch(self, engines: Mapping[str, tuple[str, EngineDriver]]) -> None:
        """Follows exactly these engines: unit id -> (instance id, driver). Returns at once.

        The readings and problems of all other runs are discarded.
        """
        for unit_id, run in list(self._runs.items()):
            current_instance, _ = engines.get(unit_id, ("", None))
            if current_instance != run.instance:
                run.task.cancel()
                del self._runs[unit_id]
                self.readings.pop(unit_id, None)
                self.problems.pop(unit_id, None)
        for unit_id, (instance, driver) in engines.items():
            if unit_id not in self._runs:
                parser = OutputParser(driver, self._tag_of(unit_id), may_be_cut=True)
                task = spawn(f"parse the output of {unit_id}", self._parse_output(unit_id, instance, parser))
                self._runs[unit_id] = _FollowedRun(instance, parser, task)

    def confirm_failed_loads(self, unit_id: str, sign_seconds: float) -> None:
        """Counts the unit's unconfirmed failed loads that were logged near the time of a sign outside the log."""
        if loads := self.failed_loads.confirm(unit_id, sign_seconds):
            self._add_failed_loads(unit_id, loads)

    def crash_of(self, unit_id: str, instance: str) -> Crash | None:
        """Returns the first error of a followed run's crash; ``None`` while the run has announced no crash."""
        run = self._find_run(unit_id, instance)
        return run.parser.crash if run else None

    def explain_failed_join(self, unit_id: str) -> str:
        """Returns the cause and remedy of MemCache's first known error in the unit's current run, or "".

        The line itself is not quoted if a client may have written it.
        """
        run = self._runs.get(unit_id)
        error = run.parser.memcache_error if run else None
        if run is None or error is None:
            return ""
        if run.parser.logs_client_text:
            return f"by its log, {error.cause}; {error.remedy}"
        return error.describe()

    def forget_survived_crash(self, unit_id: str, *, is_serving: bool, now_seconds: float) -> None:
        """Times how long the engine serves after a fatal line, and forgets the crash after ``CRASH_SECONDS``.

        Applies only to engines into whose log clients can write.
        """
        run = self._runs[unit_id]
        if not (is_serving and run.parser.logs_client_text and run.parser.crash):
            run.serves_despite_crash_seconds = None
        elif run.serves_despite_crash_seconds is None:
            run.serves_despite_crash_seconds = now_seconds
        elif now_seconds - run.serves_despite_crash_seconds > CRASH_SECONDS:
            run.serves_despite_crash_seconds = None
            run.survived_line = run.parser.last_fatal_line
            run.parser.forget_crash()

    def unconfirmed_crashes(self, now_seconds: float) -> set[str]:
        """Returns the engines that serve although their log announces a crash."""
        return {
            unit_id
            for unit_id, run in self._runs.items()
            if run.serves_despite_crash_seconds is not None
            and now_seconds - run.serves_despite_crash_seconds >= PROBE_DELAY_SECONDS
        }

    async def final_crash(
        self, unit_id: str, instance: str, driver: EngineDriver, last_lines: Sequence[str], tail: Tail
    ) -> Crash | None:
        """Returns the first error of an ended run's crash, or ``None``.

        The log is read again with ``tail`` unless it was followed in time. ``last_lines`` show whether the reader has
        caught up, and stand in for a log that cannot be read.
        """
        run = self._find_run(unit_id, instance)
        # The reader starts a moment after the run or the daemon, with the last LINES_BEFORE lines. If the crash came
        # first, its first error is further back, behind a traceback for every open request.
        in_time = run is not None and monotonic_seconds() - run.since_seconds > CRASH_SECONDS
        caught_up = False
        if run is not None and in_time and run.parser.fault is None and last_lines:
            # The reader may lag behind the end of the run. ``run`` stays usable if ``watch`` drops it meanwhile.
            parser = run.parser
            caught_up = await wait_until(
                lambda: parser.is_crash_complete or parser.last_line == last_lines[-1], CATCH_UP_SECONDS, 0.02
            )
            if parser.crash is not None:
                return parser.crash
        lines = last_lines
        if not caught_up:
            with suppress_and_log(f"read the log of {unit_id}", KvtierError):
                lines = await tail(unit_id, CRASH_LINES)
        if run is not None:
            lines = run.skip_survived_lines(lines)
        return await self._find_crash_in(lines, unit_id, driver)

    async def _find_crash_in(self, lines: Sequence[str], unit_id: str, driver: EngineDriver) -> Crash | None:
        """Has the driver parse the lines in its thread, and returns the crash that they announce, or ``None``."""
        parser = OutputParser(driver, self._tag_of(unit_id))

        def parse_until_crash_ends() -> None:
            for start in range(0, len(lines), MAX_BATCH_LINES):
                parser.parse_batch(lines[start : start + MAX_BATCH_LINES])
                if parser.fault is not None or parser.is_crash_complete:
                    return

        with suppress_and_log(f"parse the last lines of {unit_id}", PluginError):
            await self._calls.ask(
                f"read_line() for the end of {unit_id}", parse_until_crash_ends, seconds=DRIVER_SECONDS
            )
        return parser.crash

    async def close(self) -> None:
        tasks = [run.task for run in self._runs.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._runs.clear()

    def _find_run(self, unit_id: str, instance: str) -> _FollowedRun | None:
        run = self._runs.get(unit_id)
        return run if run is not None and run.instance == instance else None

    async def _parse_output(self, unit_id: str, instance: str, parser: OutputParser) -> None:
        """Feeds a run's output to the driver and stores the results, until the output ends or the driver is disabled.

        It owns the task that follows the log, and always cancels that task at the end.
        """
        lines: asyncio.Queue[str] = asyncio.Queue(MAX_QUEUED_LINES)
        follower = spawn(
            f"follow the output of {unit_id}", self._copy_output_to_queue(lines, unit_id, instance)
        )
        try:
            while parser.fault is None:
                batch = await _next_batch(lines, follower)
                if not batch:
                    return
                try:
                    parsed = await self._calls.ask(
                        f"read_line() for {unit_id}",
                        functools.partial(parser.parse_batch, batch),
                        seconds=DRIVER_SECONDS,
                    )
                except PluginError as error:
                    parser.fault = f"its driver is not asked any more to read its output: {error.message}"
                else:
                    self._store_batch(unit_id, instance, parsed)
                problem = parser.fault or parser.error
                if problem is not None:
                    self.problems[unit_id] = problem
        finally:
            follower.cancel()

    def _store_batch(self, unit_id: str, instance: str, batch: ParsedBatch) -> None:
        """Merges a batch's values into ``readings``, and counts, defers or rejects its reports of failed loads."""
        if batch.values is None:
            return
        earlier = self.readings.get(unit_id, EngineObservation())
        self.readings[unit_id] = merge_observations(
            earlier, batch.values.model_copy(update={"failed_loads": None})
        )
        now = monotonic_seconds()
        for line, report, origin in batch.load_reports:
            if self._is_exempt(unit_id, report):
                continue
            if origin is ReportOrigin.ENGINE:
                self._add_failed_loads(
                    unit_id, self.failed_loads.record_genuine(unit_id, instance, line, report, now)
                )
            elif origin is ReportOrigin.CLIENT:
                self.failed_loads.reject(unit_id, instance, line, now)
            else:
                self.failed_loads.defer(unit_id, instance, line, report, now)

    def _add_failed_loads(self, unit_id: str, loads: int) -> None:
        """Adds to the failed loads in the unit's ``readings``. Does nothing if the unit has no reading."""
        if reading := self.readings.get(unit_id):
            total = (reading.failed_loads or 0) + loads
            self.readings[unit_id] = reading.model_copy(update={"failed_loads": total})

    async def _copy_output_to_queue(self, lines: asyncio.Queue[str], unit_id: str, instance: str) -> None:
        """Queues the run's last ``LINES_BEFORE`` lines and then new lines. A ``KvtierError`` only ends the copying."""
        with suppress_and_log(f"follow the output of {unit_id}", KvtierError):
            async with contextlib.aclosing(self._follow(unit_id, LINES_BEFORE, instance=instance)) as output:  # type: ignore[type-var]
                async for line in output:
                    await lines.put(line)


def watch_output(
    lines: OutputObserver,
    supervisor: Supervisor,
    units: Iterable[UnitSpec],
    find_driver: Callable[[str], EngineDriver | None],
) -> None:
    """Follows the running engines among ``units`` and reports fatal lines to the supervisor. Call it periodically.

    All other runs are no longer followed. A fatal line that a client may have written is withdrawn if the engine goes
    on serving.
    """
    followed = {}
    is_serving = {}
    for unit in units:
        view = supervisor.view(unit.id)
        driver = find_driver(unit.plugin) if unit.plugin else None
        if view is not None and view.pid and view.instance and driver is not None:
            followed[unit.id] = (view.instance, driver)
            is_serving[unit.id] = view.serving
    lines.watch(followed)
    for unit_id, (instance, _) in followed.items():
        lines.forget_survived_crash(unit_id, is_serving=is_serving[unit_id], now_seconds=monotonic_seconds())
        crash = lines.crash_of(unit_id, instance)
        supervisor.set_fatal_sign(unit_id, instance, crash.cause if crash else None)


async def _next_batch(lines: asyncio.Queue[str], follower: asyncio.Task[None]) -> list[str]:
    """Waits for a line, and returns the queued lines up to a batch's limits; empty at the end of the output."""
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
    chars = 0
    while len(batch) < MAX_BATCH_LINES and chars < MAX_BATCH_CHARS and not lines.empty():
        batch.append(lines.get_nowait())
        chars += len(batch[-1])
    return batch
