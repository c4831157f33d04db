"""A timeout and a circuit breaker for MemCache calls, so that they cannot block the engine.

A call in flight when the MetaService goes away can block for 60 s and cannot be interrupted. So each call runs in its
own thread, which is abandoned on timeout. Its buffers stay in use until it returns, which ``on_late`` signals.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Final, Generic, TypeVar, cast

from kvtierd_refengine.str_enum import StrEnum

_Result = TypeVar("_Result")


class CallFailure(StrEnum):
    """Why a call to the pool gave no usable answer."""

    SKIPPED = "skipped"  # the call was not made
    TIMEOUT = "timeout"
    ERROR = "error"


class TierUnavailableError(Exception):
    """The pool gave no usable answer."""

    def __init__(self, reason: CallFailure, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class _CallResult(Generic[_Result]):
    """The result or exception of a call."""

    def __init__(self) -> None:
        self.done = threading.Event()
        self.abandoned = False
        self.result: _Result | None = None
        self.error: Exception | None = None


class CallGuard:
    """Runs calls under a timeout, and refuses calls for ``cooldown_seconds`` after a failure. Thread-safe.

    At most ``MAX_STUCK`` abandoned calls may be outstanding; beyond that the pool is skipped until one returns.
    """

    MAX_STUCK: Final = 3

    def __init__(
        self,
        *,
        limit_seconds: float,
        cooldown_seconds: float,
        clock: Callable[[], float] = time.monotonic,
        on_trip: Callable[[str], None] = lambda _reason: None,
    ) -> None:
        self.limit_seconds = limit_seconds
        self.cooldown_seconds = cooldown_seconds
        self._clock = clock
        self._on_trip = on_trip
        self._lock = threading.Lock()
        self._open_until = float("-inf")
        self._shut = False
        self._stuck = 0
        self._in_flight = 0

    @property
    def stuck(self) -> int:
        """The number of calls that have timed out and not returned yet."""
        with self._lock:
            return self._stuck

    @property
    def in_flight(self) -> int:
        """The number of calls that have not returned, including stuck ones."""
        with self._lock:
            return self._in_flight

    @property
    def skipping(self) -> bool:
        """Whether calls are refused at the moment."""
        with self._lock:
            return self._is_skipping()

    def trip(self, reason: str) -> None:
        """Opens the breaker for the cool-down, and passes the reason to ``on_trip``."""
        with self._lock:
            self._open_until = self._clock() + self.cooldown_seconds
        self._on_trip(reason)

    def shut(self) -> None:
        """Refuses every further call, until :meth:`reopen`."""
        with self._lock:
            self._shut = True

    def reopen(self) -> None:
        """Allows calls again and resets the circuit breaker."""
        with self._lock:
            self._shut = False
            self._open_until = float("-inf")

    def call(
        self, what: str, function: Callable[[], _Result], on_late: Callable[[], None] = lambda: None
    ) -> _Result:
        """Runs the function in a thread and returns its result.

        Raises ``TierUnavailableError`` while calls are refused, and at a timeout or exception, which opens the breaker.

        After a ``timeout`` the function still runs and owns its buffers; ``on_late`` is called when it returns. It is
        not called for any other outcome.
        """
        with self._lock:
            if self._is_skipping():
                raise TierUnavailableError(CallFailure.SKIPPED, f"{what}: the tier is being skipped")
            self._in_flight += 1
        outcome: _CallResult[_Result] = _CallResult()
        try:
            threading.Thread(
                target=self._run, args=(function, outcome, on_late), name=f"l3-{what}", daemon=True
            ).start()
        except RuntimeError as error:  # the system gives no more threads
            with self._lock:
                self._in_flight -= 1
            raise TierUnavailableError(CallFailure.ERROR, f"{what}: {error}") from error
        if not outcome.done.wait(self.limit_seconds):
            with self._lock:
                # The call may have returned between the timeout and this lock. Then _run does not call on_late,
                # so its result is used after all.
                outcome.abandoned = not outcome.done.is_set()
                self._stuck += outcome.abandoned
            if outcome.abandoned:
                message = f"{what} did not return within {self.limit_seconds:g} s"
                self.trip(message)
                raise TierUnavailableError(CallFailure.TIMEOUT, message)
        if outcome.error is not None:
            self.trip(f"{what}: {outcome.error}")
            raise TierUnavailableError(CallFailure.ERROR, f"{what}: {outcome.error}") from outcome.error
        return cast("_Result", outcome.result)

    def _run(
        self, function: Callable[[], _Result], outcome: _CallResult[_Result], on_late: Callable[[], None]
    ) -> None:
        """Runs the function, stores its result or error in ``outcome``, and calls ``on_late`` if the call was
        abandoned.
        """
        try:
            outcome.result = function()
        except Exception as error:  # noqa: BLE001 - whatever the native client raises is a failed call
            outcome.error = error
        with self._lock:
            outcome.done.set()
            self._in_flight -= 1
            self._stuck -= outcome.abandoned
        if outcome.abandoned:
            on_late()

    def _is_skipping(self) -> bool:
        return self._shut or self._clock() < self._open_until or self._stuck >= self.MAX_STUCK
