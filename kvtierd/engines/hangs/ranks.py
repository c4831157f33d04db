"""Finds a data-parallel rank that hangs while the others work, as a frozen part on another host does.

The engine's summed counters keep moving then. So a rank whose own counters stand still is asked for one token.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import Awaitable, Callable

from kvtierd.engines.hangs.detector import Activity, HangDetector, HangLimits
from kvtierd.errors import UnitError
from kvtierd.plan.engine import EngineObservation

MAX_RANKS = 1024


@dataclasses.dataclass(slots=True)
class _Rank:
    detector: HangDetector
    probe: asyncio.Task[None] | None = None


class RankHangs:
    """One hang detector for each rank of an engine instance.

    Args:
        ask: Sends a request for one token to a rank, and waits for the answer.
        now: A monotonic clock.
    """

    def __init__(self, ask: Callable[[str], Awaitable[object]], now: Callable[[], float]) -> None:
        self._ask = ask
        self._now = now
        self._ranks: dict[str, _Rank] = {}
        self._probe_at_seconds = now()

    def check(
        self, seen: EngineObservation, activity: Activity, limits: HangLimits, *, pool_away: bool
    ) -> str:
        """Returns why a rank counts as hung, else "". It sends at most one probe in each ``idle_probe``."""
        now = self._now()
        reasons = []
        due = []
        for name, progress in list((seen.rank_progress or {}).items())[:MAX_RANKS]:
            rank = self._ranks.setdefault(name, _Rank(HangDetector(now)))
            own = EngineObservation(progress=progress, paused=seen.paused)
            if reason := rank.detector.check(now, own, activity, limits, pool_away=pool_away):
                reasons.append(f"on data-parallel rank {name}, {reason}")
            if rank.detector.probe_due(now, limits):
                due.append(name)
        if due and now - self._probe_at_seconds >= limits.probe_seconds:
            name = next(name for name in self._ranks if name in due)
            rank = self._ranks[name] = self._ranks.pop(name)  # the others come first next time
            if rank.probe is not None:
                rank.probe.cancel()
            rank.detector.probe_sent()
            rank.probe = asyncio.create_task(self._probe(name), name=f"probe of rank {name}")
            self._probe_at_seconds = now
        return next(iter(reasons), "")

    def cancel(self) -> None:
        for rank in self._ranks.values():
            if rank.probe is not None:
                rank.probe.cancel()

    async def _probe(self, name: str) -> None:
        answered = False
        with contextlib.suppress(UnitError):
            await self._ask(name)
            answered = True
        self._ranks[name].detector.probe_ended(self._now(), answered=answered)
