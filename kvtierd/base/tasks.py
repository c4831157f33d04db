"""Background and periodic work on the event loop.

Periodic work is aligned to multiples of its period, so that one wake-up of the process serves all that is due.
A deadline of "now + period" also slips: a loop with the same period often comes just too early, and skips a turn.
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec

_P = ParamSpec("_P")
_sleepers: dict[tuple[asyncio.AbstractEventLoop, float], list[asyncio.Future[None]]] = {}


def next_tick(now_seconds: float, period_seconds: float) -> float:
    """The next multiple of the period; now if the period is zero."""
    return (now_seconds // period_seconds + 1) * period_seconds if period_seconds else now_seconds


def seconds_to_tick(period_seconds: float) -> float:
    """The time until the next multiple of the period on the event loop's clock."""
    now = asyncio.get_running_loop().time()
    return next_tick(now, period_seconds) - now


async def sleep_to_tick(period_seconds: float) -> None:
    """Sleeps until the next multiple of the period. Tasks that wait for the same time share one timer."""
    loop = asyncio.get_running_loop()
    at_seconds = next_tick(loop.time(), period_seconds)
    if (loop, at_seconds) not in _sleepers:
        _sleepers[loop, at_seconds] = []
        loop.call_at(at_seconds, _wake, loop, at_seconds)
    woken = loop.create_future()
    _sleepers[loop, at_seconds].append(woken)
    await woken


def _wake(loop: asyncio.AbstractEventLoop, at_seconds: float) -> None:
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


async def write_in_thread(write: Callable[_P, object], *args: _P.args, **kwargs: _P.kwargs) -> None:
    """Like ``asyncio.to_thread``, but a cancelled caller goes on only when the thread has ended.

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

    def start(
        self, work: Callable[_P, Coroutine[Any, Any, object]], *args: _P.args, **kwargs: _P.kwargs
    ) -> bool:
        """Starts ``work(*args, **kwargs)`` unless earlier work is still running. Returns whether it did."""
        if self.busy:
            return False
        self._task = asyncio.create_task(work(*args, **kwargs), name=self._name)
        return True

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


class Background:
    """Runs any number of tasks, and keeps them from being garbage collected."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[object]] = set()

    def start(self, work: Coroutine[Any, Any, object]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def cancel(self) -> None:
        for task in self._tasks:
            task.cancel()
