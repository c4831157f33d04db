"""PURE: whether an engine instance hangs, and when to send it a probe (a request for one token).

An engine is stalled while work waits and nothing moves. A long prefill looks the same in the metrics, so a stall is a hang
after the short limit only with evidence that nothing computes, and otherwise after the long limit. Idle processes are no
such evidence on an NPU, where the host may sleep while the device works; busy ones prove nothing, since a deadlock may spin.

Request gauges cannot be trusted either way: vLLM's keep their last value when its EngineCore stops. An unanswered probe
shows waiting work that they hide, and an answered one refutes work that they claim.
"""

import dataclasses
import math
from collections import deque
from typing import Final

from kvtierd.plan.engine import EngineObservation
from kvtierd.quantities import format_duration

MAX_GAP_SECONDS: Final = 30.0
"""After a longer gap between two checks (kvtierd or the whole host was frozen) the stall timer restarts."""
POOL_GRACE_SECONDS: Final = 60.0
"""A call into MemCache may stay blocked for this long after the MetaService is back."""


@dataclasses.dataclass(frozen=True, slots=True)
class HangLimits:
    """``[policy] engine_hung`` and ``engine_hung_busy``, and the engine's ``idle_probe`` (0: no probes)."""

    short_seconds: float
    long_seconds: float
    probe_seconds: float


@dataclasses.dataclass(frozen=True, slots=True)
class ProcessActivity:
    """What an engine's processes do. ``stopped`` names one that a signal has stopped; ``busy``: it may be computing."""

    stopped: str = ""
    busy: bool = True


class HangDetector:
    """Decides whether one engine instance, or one of its ranks, hangs.

    Call ``check`` every few seconds, and report probes with ``record_probe_sent`` and ``record_probe_end``.
    """

    def __init__(self, now_seconds: float) -> None:
        # ``_quiet_since`` is the last progress or end of a probe, and times the next probe. ``_stalled_since`` is set
        # only while work waits too, and times the verdict.
        self._checked_at = self._quiet_since = now_seconds
        self._stalled_since: float | None = None
        self._excused_until = -math.inf
        self._is_probe_pending = False
        self._counters: tuple[object, ...] | None = None
        self._activity: deque[tuple[float, ProcessActivity]] = deque()
        self._paused = False
        self._verdict = ""  # holds until the stall ends: a busy moment is no recovery

    @property
    def is_stalled(self) -> bool:
        """Whether requests wait while no counter moves. Only then does ``check`` need the processes' activity."""
        return self._stalled_since is not None

    def suspicion(self, now_seconds: float, limits: HangLimits) -> str:
        """Returns why the engine may be hung although there is no verdict yet, or ""."""
        if self._stalled_since is None:
            return ""
        if self._activity:
            _, latest = self._activity[-1]
            if latest.stopped:
                return f"{latest.stopped} is stopped by a signal"
        if now_seconds - self._stalled_since >= limits.short_seconds:
            return f"nothing has moved in it for over {format_duration(limits.short_seconds)}"
        return ""

    def is_probe_due(self, now_seconds: float, limits: HangLimits) -> bool:
        """Returns whether the engine has been quiet long enough for a probe.

        Returns false if probes are off, a probe is pending or the engine is paused. In a stall, the probe is due early
        enough for an answer within the short limit.
        """
        if not limits.probe_seconds or self._is_probe_pending or self._paused:
            return False
        wait_seconds = min(limits.probe_seconds, limits.short_seconds / 2 if self.is_stalled else math.inf)
        return now_seconds - self._quiet_since >= wait_seconds

    def record_probe_sent(self) -> None:
        """Records that a request is now certainly pending."""
        self._is_probe_pending = True

    def record_probe_end(self, now_seconds: float, *, answered: bool) -> None:
        """Records the end of a probe.

        An answer counts as progress; a refusal, such as 429, comes from the API server and proves nothing.
        """
        self._is_probe_pending = False
        self._quiet_since = now_seconds
        if answered:
            self._end_stall(now_seconds)

    def check(
        self,
        now_seconds: float,
        observation: EngineObservation | None,
        activity: ProcessActivity,
        limits: HangLimits,
        *,
        pool_away: bool = False,
    ) -> str:
        """Updates the stall timer from an observation, and returns why the engine counts as hung, or "".

        A stall is a hang after the short limit if a process is stopped, or if the processes idle while a probe waits.
        Otherwise it takes the long limit and a progress counter. An absent pool excuses all but a stopped process.

        Args:
            now_seconds: A monotonic clock.
            observation: Its current metrics; ``None`` when they cannot be read.
            activity: Of its processes.
            limits: From the settings.
            pool_away: It uses the pool, and calls into the pool may block now.
        """
        counters = self._counters
        if observation is not None:
            counters = _progress_counters(observation)
            self._paused = observation.paused is not None
        if counters != self._counters or self._paused or now_seconds - self._checked_at > MAX_GAP_SECONDS:
            self._end_stall(now_seconds)
            self._counters = counters
            self._checked_at = now_seconds
            return ""
        self._checked_at = now_seconds
        if pool_away:
            self._excused_until = now_seconds + POOL_GRACE_SECONDS
        has_requests = observation is not None and bool(observation.running or observation.waiting)
        if not has_requests and not self._is_probe_pending:
            self._stalled_since = None
            return ""
        if self._stalled_since is None:
            self._stalled_since = now_seconds
            self._verdict = ""
            self._activity.clear()
            return ""
        self._activity.append((now_seconds, activity))
        # The sample just added is never too old, so the queue does not become empty.
        while self._activity[0][0] < now_seconds - limits.short_seconds:
            self._activity.popleft()

        recent = [sample for _, sample in self._activity]
        what = "requests wait" if has_requests else "a request for one token waits"
        short_stall_text = f"{what} and nothing has moved for over {format_duration(limits.short_seconds)}"
        # An absent pool does not excuse a stopped process. This verdict is not kept: it ends when the process resumes.
        if now_seconds - self._stalled_since >= limits.short_seconds and all(a.stopped for a in recent):
            return f"{activity.stopped} is stopped by a signal; {short_stall_text}"
        if self._verdict:
            return self._verdict
        # Negative while the pool's absence excuses the stall; the limits count from the end of the excuse.
        stalled_seconds = now_seconds - max(self._stalled_since, self._excused_until)
        idle = 2 * sum(a.busy for a in recent) < len(recent)  # answering a scrape makes it busy for a moment
        if stalled_seconds >= limits.short_seconds and idle and self._is_probe_pending:
            self._verdict = f"its processes are idle; {short_stall_text}"
        # Without a progress counter a long queue is indistinguishable from a deadlock that spins.
        elif (
            stalled_seconds >= limits.long_seconds
            and observation is not None
            and observation.progress is not None
        ):
            self._verdict = f"{what} and nothing has moved for over {format_duration(limits.long_seconds)}"
        return self._verdict

    def _end_stall(self, now_seconds: float) -> None:
        """Ends any stall, forgets a pending probe, and restarts the timer of the next probe."""
        self._quiet_since = now_seconds
        self._stalled_since = None
        self._is_probe_pending = False


def _progress_counters(observation: EngineObservation) -> tuple[object, ...]:
    """Returns the figures that only a working scheduler changes.

    L1's use is one, since it grows with each chunk of a prefill; the queue is not, since it grows in a hang too.
    """
    return (
        observation.progress,
        observation.l1_query_tokens,
        observation.l1_used_ratio,
        observation.ttft_buckets,
    )
