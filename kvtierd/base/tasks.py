"""Background and periodic work on the event loop. No failure of it is silent.

Every task that nobody awaits is started by ``spawn``, directly or through ``Job`` or ``BackgroundTasks``. Its failure is
logged at once. A loop runs each round inside ``survive_errors``, so that one failure does not end it. Work that fails
several times in a row is listed by ``repeated_failures``, which the status shows.

Periodic work is aligned to multiples of its period, so that one wake-up of the process serves all that is due.
A deadline of "now + period" also slips: a loop with the same period often comes just too early, and skips a turn.
"""

import asyncio
import contextlib
import dataclasses
import functools
import logging
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any

from kvtierd.base.clock import boottime_seconds
from kvtierd.errors import KvtierError

REPEATED_FAILURES = 2
RECOVERED_SECONDS = 60.0
BRIEF_WAIT_SECONDS = 1.0
FORGET_FAILURES_SECONDS = 3600.0  # longer than every period; work that is never done again cannot succeed

# The standard library's logging, because the endpoint uses this module and does without structlog.
_log = logging.getLogger(__name__)
_sleepers: dict[tuple[asyncio.AbstractEventLoop, float], list[asyncio.Future[None]]] = {}
_abandoned: set[asyncio.Future[Any]] = set()  # keeps shielded work from being garbage collected


@dataclasses.dataclass(frozen=True, slots=True)
class TaskFailure:
    """Work that has failed ``count`` times since it last succeeded, with its latest error."""

    name: str
    count: int
    error: str
    at_seconds: float


_failures: dict[str, TaskFailure] = {}


def repeated_failures() -> list[TaskFailure]:
    """Returns the background work of this process that keeps failing, after dropping outdated failures."""
    _forget_old_failures()
    return [failure for failure in _failures.values() if failure.count >= REPEATED_FAILURES]


def _forget_old_failures() -> None:
    oldest_seconds = boottime_seconds() - FORGET_FAILURES_SECONDS
    for failure in list(_failures.values()):
        if failure.at_seconds < oldest_seconds:
            del _failures[failure.name]


def _record_failure(name: str, error: Exception) -> None:
    """Counts and logs a failure of the named work, with a traceback only if the error is new."""
    _forget_old_failures()
    earlier = _failures.get(name)
    count = earlier.count + 1 if earlier else 1
    text = f"{type(error).__name__}: {error}".splitlines()[0]
    _failures[name] = TaskFailure(name, count, text, boottime_seconds())
    # A loop can fail every second, so the same traceback is not repeated.
    is_new = earlier is None or earlier.error != text
    _log.error(
        "%s failed: %s",
        name,
        text,
        exc_info=error if is_new else None,
        extra={"event": "task.failed", "task": name, "error": text, "failures": count},
    )


@contextlib.contextmanager
def survive_errors(name: str) -> Iterator[None]:
    """Logs and counts an exception of the block instead of raising it; success resets the count.

    Cancellation passes.

    A loop must wait outside the block, or it would spin while the block keeps failing.

    Args:
        name: What the block does, in words for an operator. Failures are counted by it.
    """
    try:
        yield
    except Exception as error:  # noqa: BLE001 - whatever it is, the work goes on
        _record_failure(name, error)
    else:
        _failures.pop(name, None)


@contextlib.contextmanager
def survive_errors_endless(name: str) -> Iterator[None]:
    """Logs and counts an exception as ``survive_errors`` does, for a block that does not end while all is well.

    The count is reset once the block has run for ``RECOVERED_SECONDS``.
    """
    recovery = asyncio.get_running_loop().call_later(RECOVERED_SECONDS, _failures.pop, name, None)
    try:
        with survive_errors(name):
            yield
    finally:
        recovery.cancel()


@contextlib.contextmanager
def suppress_and_log(what: str, *kinds: type[Exception]) -> Iterator[None]:
    """Ignores expected errors like ``contextlib.suppress``, but names them and ``what`` was tried in the debug log."""
    try:
        yield
    except kinds as error:
        text = f"{type(error).__name__}: {error}"
        _log.debug(
            "%s failed: %s", what, text, extra={"event": "error.suppressed", "what": what, "error": text}
        )


def spawn[T](name: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Starts a task whose failure is logged and counted at once. The caller keeps it from being garbage collected."""
    task = asyncio.create_task(work, name=name)
    task.add_done_callback(_record_outcome)
    return task


def _record_outcome(task: asyncio.Task[Any]) -> None:
    """Logs and counts a finished task's failure, or resets the count on success. Ignores a cancelled task."""
    if not task.cancelled():
        with survive_errors(task.get_name()):
            task.result()


async def repeat(name: str, period_seconds: float, work: Callable[[], Awaitable[object]]) -> None:
    """Does the work now and at every multiple of the period until it is cancelled, also after a failure."""
    while True:
        with survive_errors(name):
            await work()
        await sleep_to_tick(period_seconds)


def next_tick(now_seconds: float, period_seconds: float) -> float:
    """Returns the next multiple of the period; ``now_seconds`` if the period is zero."""
    return (now_seconds // period_seconds + 1) * period_seconds if period_seconds else now_seconds


def seconds_to_tick(period_seconds: float) -> float:
    """Returns the time until the next multiple of the period on the event loop's clock."""
    now = asyncio.get_running_loop().time()
    return next_tick(now, period_seconds) - now


async def sleep_to_tick(period_seconds: float) -> None:
    """Sleeps until the next multiple of the period. Tasks that wait for the same time share one timer."""
    loop = asyncio.get_running_loop()
    at_seconds = next_tick(loop.time(), period_seconds)
    if (loop, at_seconds) not in _sleepers:
        _sleepers[loop, at_seconds] = []
        loop.call_at(at_seconds, _wake_sleepers, loop, at_seconds)
    # Each sleeper has a future of its own, so that cancelling one does not cancel the others.
    woken = loop.create_future()
    _sleepers[loop, at_seconds].append(woken)
    await woken


def _wake_sleepers(loop: asyncio.AbstractEventLoop, at_seconds: float) -> None:
    for woken in _sleepers.pop((loop, at_seconds)):
        if not woken.cancelled():
            woken.set_result(None)


async def wait_until(condition: Callable[[], object], seconds: float, poll_seconds: float) -> bool:
    """Polls until the condition holds or the time is over. Returns whether it holds."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + seconds
    while not condition():
        if loop.time() >= deadline:
            return False
        await asyncio.sleep(poll_seconds)
    return True


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> bool:
    """Waits until the event is set, for at most ``seconds`` unless that is ``None``. Returns False on timeout."""
    try:
        async with asyncio.timeout(seconds):
            await event.wait()
    except TimeoutError:
        return False
    return True


async def write_in_thread[**P](write: Callable[P, object], *args: P.args, **kwargs: P.kwargs) -> None:
    """Runs ``write`` in a thread. A cancelled caller goes on only when the thread has ended.

    A thread cannot be cancelled. Left to itself, it could replace a file that somebody has written since.
    """
    thread = asyncio.get_running_loop().run_in_executor(None, functools.partial(write, *args, **kwargs))
    try:
        await asyncio.shield(thread)
    except asyncio.CancelledError:
        await asyncio.gather(thread, return_exceptions=True)
        raise


class Job:
    """Runs work in the background, one task at a time.

    Args:
        name: The name of its tasks.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._task: asyncio.Task[object] | None = None

    @property
    def busy(self) -> bool:
        return self._task is not None and not self._task.done()

    def start[**P](
        self, work: Callable[P, Coroutine[Any, Any, object]], *args: P.args, **kwargs: P.kwargs
    ) -> bool:
        """Starts ``work(*args, **kwargs)`` unless earlier work is still running. Returns whether it did."""
        if self.busy:
            return False
        self._task = spawn(self._name, work(*args, **kwargs))
        return True

    async def start_and_wait_briefly[**P](
        self, work: Callable[P, Coroutine[Any, Any, object]], *args: P.args, **kwargs: P.kwargs
    ) -> None:
        """Calls ``start``, and then ``wait`` for at most ``BRIEF_WAIT_SECONDS``. Slower work goes on."""
        self.start(work, *args, **kwargs)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(BRIEF_WAIT_SECONDS):
                await self.wait()

    async def wait(self) -> None:
        """Waits for the last work and raises its error. Cancelling the caller does not cancel the work."""
        if self._task is not None:
            await asyncio.shield(self._task)

    def cancel(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def close(self) -> None:
        """Cancels the work, and waits until it has ended."""
        self.cancel()
        if self._task is not None:
            await asyncio.gather(self._task, return_exceptions=True)


class BackgroundTasks:
    """Runs any number of tasks, and keeps them from being garbage collected."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[object]] = set()

    def start[T](self, name: str, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Starts, keeps and returns a task whose failure is logged and counted."""
        task = spawn(name, work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def close(self) -> None:
        """Cancels all work, and waits until it has ended."""
        self.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


async def run_shielded[T](name: str, work: Awaitable[T]) -> T:
    """Awaits work that goes on if the caller is cancelled, so that a change is not left partially applied.

    A caller that waits gets the result or the error. After its cancellation nobody would see an error, so it is logged
    and counted under ``name``. A ``KvtierError`` is an answer rather than a failure, and only reaches the debug log.
    """
    task = asyncio.ensure_future(work)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        if task not in _abandoned:  # several callers can wait for the same task
            _abandoned.add(task)
            task.add_done_callback(functools.partial(_record_abandoned, name))
        raise


def _record_abandoned(name: str, task: asyncio.Future[Any]) -> None:
    """Releases finished shielded work whose caller was cancelled, and logs the work's failure.

    A ``KvtierError`` does not count as a failure.
    """
    _abandoned.discard(task)
    if not task.cancelled():
        with survive_errors(name), suppress_and_log(name, KvtierError):
            task.result()
