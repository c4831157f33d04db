"""Event loops in virtual time. Each simulated process has one, and a scheduler runs them all in one thread.

A killed process's loop is never run again, so none of its ``finally`` blocks runs, as after SIGKILL.
"""

import asyncio
import collections
import contextvars
import heapq
import itertools

# A timer fires this much late, so that a deadline is passed and not just met.
LATENESS_SECONDS = 1e-6
THREAD_SECONDS = 0.002  # the longest wait for a worker thread
MAX_CALLS_AT_ONE_TIME = 200_000


class LivelockError(Exception):
    """Callbacks keep scheduling others without waiting for any time."""


class Call:
    """A scheduled callback, with the interface of ``asyncio.TimerHandle``."""

    __slots__ = ("arguments", "callback", "context", "loop")

    def __init__(self, loop, callback, arguments, context):
        self.loop = loop
        self.callback = callback
        self.arguments = arguments
        self.context = context or contextvars.copy_context()

    def cancel(self):
        self.callback = None

    def cancelled(self):
        return self.callback is None


class Scheduler:
    """Holds the time, and the callbacks of all loops. ``current`` is the loop whose callback runs."""

    def __init__(self, rng, report_error):
        self.now_seconds = 0.0
        self.current = None
        self.rng = rng
        self.report_error = report_error
        self.ready = collections.deque()
        self._timers = []
        self._numbers = itertools.count()

    def add_timer(self, at_seconds, call):
        heapq.heappush(self._timers, (at_seconds, next(self._numbers), call))

    def run_until_done(self, task):
        while not task.done():
            self._run_ready_calls()
            at_seconds, _, call = heapq.heappop(self._timers)
            if call.callback is not None:
                self.now_seconds = max(self.now_seconds, at_seconds + LATENESS_SECONDS)
                self.ready.append(call)
        self.current = None
        asyncio._set_running_loop(None)
        return task.result()

    def _run_ready_calls(self):
        for _ in range(MAX_CALLS_AT_ONE_TIME):
            if not self.ready:
                return
            call = self.ready.popleft()
            if call.callback is None or not call.loop.is_alive:
                continue
            if call.loop is not self.current:
                self.current = call.loop
                asyncio._set_running_loop(call.loop)
            try:
                call.context.run(call.callback, *call.arguments)
            except Exception as error:
                call.loop.call_exception_handler({"message": "a callback failed", "exception": error})
        raise LivelockError(f"at {self.now_seconds:.1f} s, in {call.callback}")


class SimulatedLoop(asyncio.AbstractEventLoop):
    """The loop of one process. Its clock reads zero at the scheduler's time ``zero_seconds``.

    Attributes:
        context: What the process's first task runs in.
        signal_handlers: By signal number.
    """

    def __init__(self, scheduler, context, zero_seconds=0.0):
        self.context = context
        self.is_alive = True
        self.signal_handlers = {}
        self._scheduler = scheduler
        self._zero_seconds = zero_seconds
        # Keeps a killed process's tasks from the garbage collector, which would run their ``finally`` blocks.
        self._tasks = set()

    def start(self, coroutine):
        """Starts a task of this process from outside."""
        return self.create_task(coroutine, context=self.context.copy())

    def time(self):
        return self._scheduler.now_seconds - self._zero_seconds

    def call_soon(self, callback, *arguments, context=None):
        call = Call(self, callback, arguments, context)
        self._scheduler.ready.append(call)
        return call

    call_soon_threadsafe = call_soon

    def call_at(self, when, callback, *arguments, context=None):
        call = Call(self, callback, arguments, context)
        self._scheduler.add_timer(when + self._zero_seconds, call)
        return call

    def call_later(self, delay, callback, *arguments, context=None):
        return self.call_at(self.time() + delay, callback, *arguments, context=context)

    def create_future(self):
        return asyncio.Future(loop=self)

    def create_task(self, coro, *, name=None, context=None):
        task = asyncio.Task(coro, loop=self, name=name, context=context)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def run_in_executor(self, executor, func, *arguments):
        """Calls the function a moment later, in one piece. Like a thread, it runs even if its caller is cancelled."""
        future = self.create_future()

        def run():
            try:
                result = func(*arguments)
            except Exception as error:
                if not future.cancelled():
                    future.set_exception(error)
            else:
                if not future.cancelled():
                    future.set_result(result)

        self.call_later(self._scheduler.rng.uniform(0, THREAD_SECONDS), run)
        return future

    def add_signal_handler(self, sig, callback, *arguments):
        self.signal_handlers[sig] = callback

    def call_exception_handler(self, context):
        if self.is_alive:
            self._scheduler.report_error(context["message"], context.get("exception"))

    def get_debug(self):
        return False

    def is_closed(self):
        return False

    def is_running(self):
        return True
