"""Waits until an engine has no requests, up to a deadline, and reports how many are left.

kvtierd is not in the request path, so it cannot reject requests: the engine must be taken out of the gateway
(``gateway.membership`` does that) or load balancer first.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.wording import pluralize
from kvtierd.plan.engine import EngineObservation

DRAIN_SECONDS = 30.0  # before a restart or a stop
QUIET_SECONDS = 1.0
POLL_SECONDS = 0.25

Observe = Callable[[], Awaitable[EngineObservation | None]]


@dataclasses.dataclass(frozen=True, slots=True)
class DrainResult:
    """How a drain ended. ``left`` requests were still there; ``None`` when the engine does not say."""

    seconds: float
    left: int | None

    @property
    def is_complete(self) -> bool:
        """Whether the drain cut off no request, as far as the engine's metrics tell."""
        return self.left == 0

    def describe(self) -> str:
        """Returns a phrase with the drain's duration and any requests that the stop cuts off."""
        if self.left is None:
            return f"it does not say how many requests it has; waited {self.seconds:.1f} s"
        if self.left:
            return f"after {self.seconds:.0f} s the stop cuts off {pluralize(self.left, 'request')} that had not finished"
        return f"drained in {self.seconds:.1f} s"


async def drain(
    observe: Observe,
    *,
    deadline_seconds: float,
    clock: Callable[[], float] = monotonic_seconds,
    ended: Callable[[], bool] = lambda: False,
) -> DrainResult:
    """Waits until the engine has had no requests and no progress for ``QUIET_SECONDS``, or until the deadline.

    Args:
        observe: one fresh observation of the engine, ``None`` when it does not answer.
        deadline_seconds: the longest to wait.
        clock: monotonic seconds.
        ended: whether the engine has exited, which ends the wait.
    """
    started = clock()
    quiet_since: float | None = None
    left: int | None = None
    progress: int | None = None
    while True:
        sample = await observe()
        now = clock()
        if sample is None or (sample.running is None and sample.waiting is None):
            left = None
            quiet_since = None
        else:
            left = max((sample.running or 0) + (sample.waiting or 0), sample.unfinished or 0)
            if quiet_since is None or sample.progress != progress:
                quiet_since = now
            quiet_since = None if left else quiet_since
            progress = sample.progress
        if quiet_since is not None and now - quiet_since >= QUIET_SECONDS:
            return DrainResult(now - started, 0)
        if now - started >= deadline_seconds or ended():
            return DrainResult(now - started, left)
        await asyncio.sleep(POLL_SECONDS)
