"""Runs third-party (plugin) code in a thread, with a deadline.

A hung call leaks at most one thread: further calls with its key fail at once until it returns. Threads do not help
against code that holds the GIL, such as a regular expression that backtracks for ever. The service manager's watchdog
then kills the daemon, and the units keep running.
"""

import contextlib
import queue
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple, cast

from kvtierd.base.system_calls import system_call
from kvtierd.errors import KvtierError, PluginError

if TYPE_CHECKING:
    import asyncio

IDLE_SECONDS = 15.0  # a thread waits this long for another call: starting one costs more than most calls


class _CallResult[T](NamedTuple):
    """A call's return value or exception."""

    value: T | None
    error: BaseException | None


class _Worker(threading.Thread):
    """Runs jobs until it is given ``None`` or has been in ``idle`` for too long."""

    def __init__(self, idle: list[_Worker]) -> None:
        super().__init__(daemon=True)
        self.jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._idle = idle

    def run(self) -> None:
        while True:
            try:
                if (job := self.jobs.get(timeout=IDLE_SECONDS)) is None:
                    return
                job()
            except queue.Empty:
                with contextlib.suppress(ValueError):  # a caller has just taken it
                    self._idle.remove(self)
                    return


@system_call
def run_in_worker(worker: _Worker, job: Callable[[], None]) -> None:
    """Hands the job to the worker, whose thread starts with its first job."""
    if worker.ident is None:
        worker.start()
    worker.jobs.put(job)


class DeadlineCalls:
    """Runs calls with a deadline and tracks the hung ones by key.

    A call owns the worker that ``_start_call`` gives it, and returns it to ``_idle`` once it has the result. After a timeout
    or a cancellation the worker may still be busy, so it is sent ``None`` and ends when its job does.
    """

    def __init__(self) -> None:
        self._hung: dict[str, threading.Thread] = {}  # timed-out calls that are still running
        self._idle: list[_Worker] = []

    def call[T](self, key: str, function: Callable[[], T], *, seconds: float) -> T:
        """Runs the function and blocks until it returns or times out.

        Args:
            key: identifies the call, also in messages: ``"refengine launch()"``.
            function: the call.
            seconds: the timeout.

        Raises:
            PluginError: ``plugin.hangs``: it timed out, or an earlier call with this key still hangs.
            Exception: whatever the call raised.
        """
        answer: queue.SimpleQueue[_CallResult[T]] = queue.SimpleQueue()
        thread = self._start_call(key, function, answer.put)
        try:
            outcome = answer.get(timeout=seconds)
        except queue.Empty:
            raise self._abandon_hung_call(key, thread, seconds) from None
        except BaseException:
            thread.jobs.put(None)
            raise
        self._idle.append(thread)
        return _unwrap(outcome)

    async def ask[T](self, key: str, function: Callable[[], T], *, seconds: float) -> T:
        """Runs the function in a thread and awaits the result; like ``call``, without blocking the event loop."""
        import asyncio  # lazy: commands that only load plugins start faster without it

        loop = asyncio.get_running_loop()
        answer: asyncio.Future[_CallResult[T]] = loop.create_future()

        def deliver_to_loop(outcome: _CallResult[T]) -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed: nobody waits any more
                loop.call_soon_threadsafe(answer.set_result, outcome)

        thread = self._start_call(key, function, deliver_to_loop)
        try:
            # If the loop was held up and sees both the answer and the deadline, the answer counts.
            await asyncio.wait([answer], timeout=seconds)
        except BaseException:
            thread.jobs.put(None)
            raise
        if not answer.done():
            raise self._abandon_hung_call(key, thread, seconds)
        self._idle.append(thread)
        return _unwrap(answer.result())

    def _start_call[T](
        self, key: str, function: Callable[[], T], deliver: Callable[[_CallResult[T]], None]
    ) -> _Worker:
        """Runs the function in an idle or new worker, which passes the outcome to ``deliver``. Returns the worker.

        Raises ``PluginError`` if an earlier call with this key still hangs.
        """
        hung = self._hung.get(key)
        if hung is not None:
            if hung.is_alive():
                raise PluginError(f"{key} still hangs on an earlier call", code="plugin.hangs")
            del self._hung[key]

        def call_and_deliver() -> None:
            try:
                outcome: _CallResult[T] = _CallResult(function(), None)
            except BaseException as error:  # noqa: BLE001 - foreign code; passed to the caller
                outcome = _CallResult(None, error)
            thread.name = "idle plugin thread"
            deliver(outcome)

        try:
            # No lock is needed: this ``pop`` and an expiring worker's ``remove`` are atomic, so only one gets it.
            thread = self._idle.pop()
        except IndexError:
            thread = _Worker(self._idle)
        thread.name = key
        run_in_worker(thread, call_and_deliver)
        return thread

    def _abandon_hung_call(self, key: str, thread: _Worker, seconds: float) -> PluginError:
        """Records the call as hung, tells the worker to end afterwards, and returns the timeout error."""
        thread.jobs.put(None)
        self._hung[key] = thread
        return PluginError(f"{key} has not come back within {seconds:g} s", code="plugin.hangs")


def describe_exception(error: BaseException) -> str:
    """Returns the exception's message, prefixed with the type unless it is a ``KvtierError``."""
    return error.message if isinstance(error, KvtierError) else f"{type(error).__name__}: {error}"


def _unwrap[T](outcome: _CallResult[T]) -> T:
    """Returns the call's value or raises its exception. ``SystemExit`` and the like become ``RuntimeError``."""
    if outcome.error is None:
        return cast("T", outcome.value)
    if isinstance(outcome.error, Exception):
        raise outcome.error
    # SystemExit and the like: a plugin must not terminate its caller.
    raise RuntimeError(f"{type(outcome.error).__name__}: {outcome.error}") from outcome.error
