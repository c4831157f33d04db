"""A timeout for MemCache calls, and a circuit breaker that skips the pool until it responds again.

A call in flight when the MetaService goes away can block for 60 s and cannot be interrupted. So each call runs in its
own thread, which is abandoned on timeout. Its buffers stay in use until it returns, which ``on_late`` signals.

A failure opens the breaker and a background probe closes it, so a hang delays requests once rather than after every
cool-down.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from typing import Final, Generic, TypeVar, cast

_Result = TypeVar("_Result")
_log = logging.getLogger(__name__)
_MAX_PROBE_SECONDS: Final = 30.0


class TierUnavailableError(Exception):
    """The pool gave no usable answer. ``late``: the call still runs, and owns its buffers."""

    def __init__(self, message: str, *, late: bool = False) -> None:
        super().__init__(message)
        self.late = late


class PendingCall(Generic[_Result]):
    """A running call, to be passed to :meth:`TierGuard.poll`."""

    def __init__(self, what: str, deadline: float) -> None:
        self.what = what
        self.deadline = deadline
        self.finished = threading.Event()
        self.abandoned = False
        self.result: _Result | None = None
        self.error: Exception | None = None


class TierGuard:
    """Runs MemCache calls under a timeout and a circuit breaker. Thread-safe.

    Args:
        name: The prefix of log lines.
        limit_seconds: The longest that a caller waits.
        probe: A cheap call; it returns when the pool answers as it should, else it raises. None: the pool is tried
            again after ``probe_seconds`` without one.
        probe_seconds: The time to the first probe; doubles with each that fails.
        clock: Monotonic seconds.
    """

    # Abandoned calls: each holds a thread and perhaps a buffer, for a minute at the most.
    MAX_LATE: Final = 8

    def __init__(
        self,
        name: str,
        *,
        limit_seconds: float,
        probe: Callable[[], object] | None = None,
        probe_seconds: float = 1.0,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._name = name
        self.limit_seconds = limit_seconds
        self._probe = probe
        self._probe_seconds = probe_seconds
        self._clock = clock
        self._lock = threading.Lock()
        self._shut_event = threading.Event()  # set: shut for good
        self._skipping = False
        self._late_calls = 0
        self._in_flight = 0

    @property
    def skipping(self) -> bool:
        """Whether calls are refused at the moment."""
        with self._lock:
            return self._is_refusing_calls()

    @property
    def in_flight(self) -> int:
        """The number of calls that have not returned, including abandoned ones."""
        with self._lock:
            return self._in_flight

    def shut(self) -> None:
        """Refuses all further calls and stops probing, for good."""
        self._shut_event.set()

    def trip(self, reason: str) -> None:
        """Opens the breaker and starts a thread that probes the pool. Does nothing if open or shut already."""
        with self._lock:
            if self._skipping or self._shut_event.is_set():
                return
            self._skipping = True
        _log.warning("kvtierd: %s: the tier is skipped until it answers again: %s", self._name, reason)
        threading.Thread(
            target=self._probe_until_recovered, name=f"kvtierd-{self._name}-probe", daemon=True
        ).start()

    def call(
        self,
        what: str,
        function: Callable[[], _Result],
        *,
        limit_seconds: float | None = None,
        on_late: Callable[[], None] = lambda: None,
    ) -> _Result:
        """Runs the function within the timeout and returns its result. A timeout or error opens the breaker.

        ``limit_seconds`` can only shorten the guard's limit. A ``None`` result raises without opening the breaker.

        Raises:
            TierUnavailableError: The pool is being skipped, the limit has passed or the function raised. With ``late``
                the function still runs, and ``on_late`` is called when it has ended; otherwise it is not called.
        """
        pending = self.start(what, function, limit_seconds=limit_seconds, on_late=on_late)
        pending.finished.wait(max(0.0, pending.deadline - self._clock()))
        result = self.poll(pending)
        # poll() uses None for "still running", so a guarded function must not return None.
        if result is None:
            raise TierUnavailableError(f"{what} gave nothing")
        return result

    def start(
        self,
        what: str,
        function: Callable[[], _Result],
        *,
        limit_seconds: float | None = None,
        on_late: Callable[[], None] = lambda: None,
    ) -> PendingCall[_Result]:
        """Starts a call in a thread, for :meth:`poll`. ``limit_seconds`` can only shorten the guard's limit.

        Raises ``TierUnavailableError`` while calls are refused, or if no thread can be started.
        """
        with self._lock:
            if self._is_refusing_calls():
                raise TierUnavailableError(f"{what}: the tier is being skipped")
        limit = self.limit_seconds if limit_seconds is None else min(limit_seconds, self.limit_seconds)
        return self._start_call_thread(what, function, limit, on_late)

    def poll(self, pending: PendingCall[_Result]) -> _Result | None:
        """Returns the call's result, or ``None`` while it runs. A timeout or error opens the breaker.

        Raises:
            TierUnavailableError: As for :meth:`call`.
        """
        if not pending.finished.is_set():
            if self._clock() < pending.deadline:
                return None
            if self._abandon(pending):
                message = f"{pending.what} has not returned in time"
                self.trip(message)
                raise TierUnavailableError(message, late=True)
        if pending.error is not None:
            message = f"{pending.what}: {pending.error}"
            self.trip(message)
            raise TierUnavailableError(message) from pending.error
        return cast("_Result", pending.result)

    def _start_call_thread(
        self, what: str, function: Callable[[], _Result], limit_seconds: float, on_late: Callable[[], None]
    ) -> PendingCall[_Result]:
        """Starts a call even while calls are refused. Raises ``TierUnavailableError`` if no thread can be started."""
        pending: PendingCall[_Result] = PendingCall(what, self._clock() + limit_seconds)
        thread = threading.Thread(
            target=self._run_call, args=(function, pending, on_late), name=f"kvtierd-{what}", daemon=True
        )
        with self._lock:
            self._in_flight += 1
        try:
            thread.start()
        except RuntimeError as error:  # the system gives no more threads
            with self._lock:
                self._in_flight -= 1
            raise TierUnavailableError(f"{what}: {error}") from error
        return pending

    def _abandon(self, pending: PendingCall[_Result]) -> bool:
        """Marks a call as abandoned and returns True, or returns False if the call has finished after all.

        The call may return between the caller's timeout and this lock. ``_run_call`` finishes under the same lock, so
        either the caller keeps the buffers or ``on_late`` is called, never both.
        """
        with self._lock:
            if pending.finished.is_set():
                return False
            if not pending.abandoned:
                pending.abandoned = True
                self._late_calls += 1
            return True

    def _run_call(
        self, function: Callable[[], _Result], pending: PendingCall[_Result], on_late: Callable[[], None]
    ) -> None:
        """Runs the function, stores its outcome in ``pending``, and calls ``on_late`` if the call was abandoned."""
        try:
            pending.result = function()
        except Exception as error:  # noqa: BLE001 - whatever the native client raises is a failed call
            pending.error = error
        with self._lock:
            pending.finished.set()
            self._in_flight -= 1
            self._late_calls -= pending.abandoned
        if pending.abandoned:
            on_late()

    def _is_refusing_calls(self) -> bool:
        return self._skipping or self._shut_event.is_set() or self._late_calls >= self.MAX_LATE

    def _probe_until_recovered(self) -> None:
        """Probes the pool at doubling intervals and closes the breaker once it answers. Ends when the guard is shut."""
        delay = self._probe_seconds
        while not self._shut_event.wait(delay):
            delay = min(2 * delay, _MAX_PROBE_SECONDS)
            if self._probe_once():
                with self._lock:
                    self._skipping = False
                _log.info("kvtierd: %s: the tier answers again", self._name)
                return

    def _probe_once(self) -> bool:
        """Runs the probe and returns whether it succeeded in time. Returns True if there is no probe.

        Returns False without probing while ``MAX_LATE`` abandoned calls still run.
        """
        if self._probe is None:
            return True
        with self._lock:
            if self._late_calls >= self.MAX_LATE:
                return False
        try:
            pending = self._start_call_thread("probe", self._probe, self.limit_seconds, lambda: None)
        except TierUnavailableError:
            return False
        pending.finished.wait(self.limit_seconds)
        # _abandon also counts a hung probe as late. `error` is final only once _abandon has returned False.
        return not self._abandon(pending) and pending.error is None
