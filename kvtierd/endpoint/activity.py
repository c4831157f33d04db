"""Sums up what a set of links is doing, to decide whether a drain or a quiesce is complete. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from kvtierd.endpoint.relay.actions import LATE_LOAD_SECONDS, LOAD_SECONDS, LinkState
from kvtierd.endpoint.relay.link import Link


class ActivitySummary(NamedTuple):
    """Times are monotonic, which is one clock for all processes of a host."""

    taken_at: float = 0.0
    in_flight: int = 0
    plain: bool = False
    traffic_at: float = 0.0
    unfinished_traffic_at: float | None = None  # of links with an uncompleted put or get
    copying_until: float = -math.inf  # see ``Link``
    hit_at: float = -math.inf
    read_at: float = -math.inf

    def is_quiet(self, started: float, quiet_seconds: float, settled_seconds: float) -> bool:
        """Whether no request was in flight and no client in the middle of a put or get.

        A client with an uncompleted put or get may still be copying, so it must be idle for ``quiet_seconds``,
        counted from ``started`` at the earliest. For the others ``settled_seconds`` is enough.
        """
        if self.in_flight or self.plain:
            return False
        unfinished_at = self.unfinished_traffic_at
        if unfinished_at is not None and self.taken_at - max(started, unfinished_at) < quiet_seconds:
            return False
        return self.taken_at - max(started, self.traffic_at) >= min(quiet_seconds, settled_seconds)


def summarize(links: Sequence[Link], now: float) -> ActivitySummary:
    return ActivitySummary(
        now,
        sum(len(link.in_flight) for link in links),
        any(link.state is LinkState.PLAIN for link in links),
        max((link.traffic_at for link in links), default=0.0),
        max((link.traffic_at for link in links if link.unfinished), default=None),
        max((link.copying_until for link in links), default=-math.inf),
        max((link.hit_and_read_at[0] for link in links), default=-math.inf),
        max((link.hit_and_read_at[1] for link in links), default=-math.inf),
    )


def is_drained(summaries: Sequence[ActivitySummary]) -> bool:
    """Whether no layer-wise save or load is open, and no load will follow an earlier lookup."""
    hit_at = max(s.hit_at for s in summaries)
    read_at = max(s.read_at for s in summaries)
    loaded_at = hit_at + (LOAD_SECONDS if read_at > hit_at else LATE_LOAD_SECONDS)
    return all(not s.in_flight and s.taken_at >= max(loaded_at, s.copying_until) for s in summaries)
