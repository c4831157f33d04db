"""Finds a data-parallel rank that hangs while the others work, as a frozen part on another host does.

The engine's summed counters keep moving then. So a rank whose own counters stand still is asked for one token.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Sequence

from kvtierd.base.tasks import spawn, suppress_and_log
from kvtierd.engines.hangs.detector import HangDetector, HangLimits, ProcessActivity
from kvtierd.engines.ranks import RankAddress
from kvtierd.errors import UnitError
from kvtierd.plan.engine import EngineObservation

MAX_RANKS = 1024


@dataclasses.dataclass(slots=True)
class _WatchedRank:
    address: RankAddress
    detector: HangDetector
    probe: asyncio.Task[None] | None = None


class RankHangWatch:
    """One hang detector for each rank of an engine instance.

    Args:
        ask: Sends a request for one token to a rank, and waits for the answer.
        now: A monotonic clock.
        unit: Names the engine in the log.
    """

    def __init__(
        self,
        ask: Callable[[RankAddress], Awaitable[object]],
        now: Callable[[], float],
        unit: str = "an engine",
    ) -> None:
        self.suspicion = ""
        self._unit = unit
        self._ask = ask
        self._now = now
        self._ranks: dict[str, _WatchedRank] = {}
        self._probe_at_seconds = now()

    @property
    def is_stalled(self) -> bool:
        """Whether a rank's probe waits while its counters stand still."""
        return any(rank.detector.is_stalled for rank in self._ranks.values())

    def check(
        self,
        ranks: Sequence[RankAddress],
        observation: EngineObservation,
        stopped_process: str,
        limits: HangLimits,
        *,
        pool_away: bool,
    ) -> str:
        """Updates each rank's detector, and returns why a rank counts as hung, or "".

        It also starts a probe that is due, at most one in each ``idle_probe``. A silent rank is hung after the short
        limit, and sets ``suspicion`` at once, only with a ``stopped_process``: one of the engine's that a signal has
        stopped. Idle processes prove nothing, since the rank may be on another host.
        """
        activity = ProcessActivity(stopped=stopped_process)
        progress = observation.rank_progress or {}
        now = self._now()
        reasons = []
        due = []
        for address in ranks[:MAX_RANKS]:
            name = address.name
            rank = self._ranks.setdefault(name, _WatchedRank(address, HangDetector(now)))
            rank_observation = EngineObservation(progress=progress[name], paused=observation.paused)
            if reason := rank.detector.check(now, rank_observation, activity, limits, pool_away=pool_away):
                reasons.append(f"on data-parallel rank {name}, {reason}")
            if rank.detector.is_probe_due(now, limits):
                due.append(name)
        self.suspicion = (
            f"{stopped_process} is stopped by a signal" if stopped_process and self.is_stalled else ""
        )
        if due and now - self._probe_at_seconds >= limits.probe_seconds:
            name = next(name for name in self._ranks if name in due)
            rank = self._ranks[name] = self._ranks.pop(name)  # the others come first next time
            if rank.probe is not None:
                rank.probe.cancel()
            rank.detector.record_probe_sent()
            rank.probe = spawn(f"probe rank {name} of {self._unit}", self._probe_rank(name))
            self._probe_at_seconds = now
        return reasons[0] if reasons else ""

    def cancel_probes(self) -> None:
        for rank in self._ranks.values():
            if rank.probe is not None:
                rank.probe.cancel()

    async def _probe_rank(self, name: str) -> None:
        """Asks a rank for one token, and tells the rank's detector whether an answer came."""
        answered = False
        with suppress_and_log(f"probe rank {name} of {self._unit}", UnitError):
            await self._ask(self._ranks[name].address)
            answered = True
        self._ranks[name].detector.record_probe_end(self._now(), answered=answered)
