"""Time limits for waits that may include the start of a unit.

Only ``ready_within`` decides whether a start takes too long. So a limit that kvtierd has chosen counts from the last
moment at which a start was awaited. A limit that the operator has given counts from the beginning.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Final, NamedTuple

LONGEST_WAIT_SECONDS: Final = 7 * 86400.0  # ends a wait for units that take turns to crash and start
CHECK_SECONDS: Final = 5.0


class WaitLimit(NamedTuple):
    """How long to wait. With ``follows_starts``, the time counts anew for as long as a start is awaited."""

    seconds: float
    follows_starts: bool = False


class Deadline:
    """The end of one wait, on the caller's clock."""

    def __init__(self, limit: WaitLimit, now_seconds: float) -> None:
        self.ends_at_seconds = now_seconds + limit.seconds
        self._limit = limit
        self._latest_seconds = self.ends_at_seconds + LONGEST_WAIT_SECONDS

    def extend_for_start(self, now_seconds: float) -> None:
        """Records that a start is still awaited, which moves a deadline that follows starts."""
        if self._limit.follows_starts:
            self.ends_at_seconds = min(now_seconds + self._limit.seconds, self._latest_seconds)

    def has_passed(self, now_seconds: float) -> bool:
        return now_seconds >= self.ends_at_seconds


@contextlib.asynccontextmanager
async def wait_timeout(limit: WaitLimit, awaits_start: Callable[[], bool]) -> AsyncIterator[None]:
    """Cancels the block at its deadline and raises ``TimeoutError``, as ``asyncio.timeout`` does.

    A limit that follows starts counts anew for as long as ``awaits_start`` returns True.
    """
    loop = asyncio.get_running_loop()
    deadline = Deadline(limit, loop.time())
    interval_seconds = min(CHECK_SECONDS, limit.seconds / 4)
    next_check: asyncio.TimerHandle

    def check_for_start() -> None:
        """Extends the deadline if a start is still awaited, and schedules the next check."""
        nonlocal next_check
        # An expired timeout cannot be moved, and the block may still be cleaning up.
        if awaits_start() and not timeout.expired():
            deadline.extend_for_start(loop.time())
            timeout.reschedule(deadline.ends_at_seconds)
        next_check = loop.call_later(interval_seconds, check_for_start)

    async with asyncio.timeout_at(deadline.ends_at_seconds) as timeout:
        next_check = loop.call_later(interval_seconds, check_for_start)
        try:
            yield
        finally:
            next_check.cancel()
