"""Waits until an engine has no requests, up to a deadline, and reports how many are left.

A drain rejects no request: the engine must be taken out of the gateway (``gateway.membership`` does that) or load
balancer first.
"""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.wording import pluralize
from kvtierd.plan.engine import EngineObservation
from kvtierd.quantities import format_duration

QUIET_SECONDS = 1.0
POLL_SECONDS = 0.25

Observe = Callable[[], Awaitable[EngineObservation | None]]


@dataclasses.dataclass(frozen=True, slots=True)
class DrainResult:
    """How a drain ended.

    Attributes:
        left: The requests that were still there; ``None`` when the engine does not say.
        why_no_longer: Why its extension ended, if it had one.
    """

    seconds: float
    left: int | None
    why_no_longer: str = ""

    @property
    def is_complete(self) -> bool:
        """Whether the drain cut off no request, as far as the engine's metrics tell."""
        return self.left == 0

    def describe(self) -> str:
        """Returns a phrase with the drain's duration and any requests that the stop cuts off."""
        if self.left is None:
            return f"it does not say how many requests it has; waited {self.seconds:.1f} s"
        if self.left:
            cut = f"after {self.seconds:.0f} s the stop cuts off {pluralize(self.left, 'request')} that had not finished"
            return f"{cut}: {self.why_no_longer}" if self.why_no_longer else cut
        return f"drained in {self.seconds:.1f} s"


@dataclasses.dataclass(frozen=True, slots=True)
class DrainExtension:
    """Lets a drain go on after its deadline, for as long as the engine makes progress.

    Attributes:
        limit_seconds: The longest that the whole drain takes.
        stall_seconds: How long the engine may show no progress.
        why_not_extend: Returns why the deadline holds at this moment, else ``None``.
        is_called_off: Returns whether nobody needs the drain any more, which ends it even before its deadline.
        on_wait: Is called before each pause, with a phrase that says what the drain waits for.
    """

    limit_seconds: float
    stall_seconds: float
    why_not_extend: Callable[[], str | None]
    is_called_off: Callable[[], bool]
    on_wait: Callable[[str], None]


class _ExtensionWatch:
    """Follows the engine's progress during one drain, and says when the extension is over."""

    def __init__(self, extension: DrainExtension, started_seconds: float) -> None:
        self._extension = extension
        self._started_seconds = started_seconds
        self._moved_seconds = started_seconds
        self._marks: tuple[int, float | None] | None = None

    def record_sample(self, sample: EngineObservation | None, now_seconds: float) -> None:
        if sample is None or not shows_progress(sample):
            return
        # A long prefill fills L1 before it moves a counter.
        marks = (sample.progress or 0, sample.l1_used_ratio)
        if self._marks is not None and marks != self._marks:
            self._moved_seconds = now_seconds
        self._marks = marks

    def why_over(self, now_seconds: float) -> str | None:
        """Returns why the drain may not go on after its deadline, else ``None``."""
        extension = self._extension
        if why := extension.why_not_extend():
            return why
        if self._marks is None:
            return "its metrics do not tell whether it makes progress"
        if now_seconds - self._moved_seconds >= extension.stall_seconds:
            return f"it has shown no progress for {extension.stall_seconds:g} s"
        if now_seconds - self._started_seconds >= extension.limit_seconds:
            return "the gateway's request_timeout is over"
        return None

    def announce_wait(self, left: int | None, deadline_seconds: float, why_over: str | None) -> None:
        requests = pluralize(left, "request") if left else "its requests"
        if why_over:
            limit = f"for up to {deadline_seconds:g} s, since {why_over}"
        else:
            longest = format_duration(max(deadline_seconds, self._extension.limit_seconds))
            limit = f"for up to {longest} while it makes progress"
        self._extension.on_wait(f"{requests} may finish first, {limit}")


def shows_progress(sample: EngineObservation) -> bool:
    """Returns whether the metrics have what an extension needs: the number of requests, and a counter of the work."""
    counts_requests = sample.running is not None or sample.waiting is not None
    return counts_requests and sample.progress is not None


async def drain(
    observe: Observe,
    *,
    deadline_seconds: float,
    clock: Callable[[], float] = monotonic_seconds,
    ended: Callable[[], bool] = lambda: False,
    extension: DrainExtension | None = None,
) -> DrainResult:
    """Waits until the engine has had no requests and no progress for ``QUIET_SECONDS``, or until the deadline.

    Args:
        observe: one fresh observation of the engine, ``None`` when it does not answer.
        deadline_seconds: the longest to wait, unless ``extension`` allows more.
        clock: monotonic seconds.
        ended: whether the engine has exited, which ends the wait.
    """
    started = clock()
    watch = _ExtensionWatch(extension, started) if extension is not None else None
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
        if ended() or (extension is not None and extension.is_called_off()):
            return DrainResult(now - started, left)
        why_over = None
        if watch is not None:
            watch.record_sample(sample, now)
            why_over = watch.why_over(now)
            watch.announce_wait(left, deadline_seconds, why_over)
        is_extended = watch is not None and why_over is None
        if now - started >= deadline_seconds and not is_extended:
            return DrainResult(now - started, left, why_over or "")
        await asyncio.sleep(POLL_SECONDS)
