"""Decides how long a copy's lease is, and whether a save that has timed out can have done harm. Pure.

docs/design/late-copies.md has the reasons.
"""

import enum
import math
from typing import Final, NamedTuple

from kvtierd.endpoint.gate.lost_leases import LEASE_SECONDS as LOST_LEASE_SECONDS
from kvtierd.plan.pool.lease import LeaseTerms

RELOAD_SECONDS: Final = 6.0  # the MetaService reads its conf every 5 s
SETTLE_SECONDS: Final = 8.0  # for the gate's doubt to reach the master's daemon, and from there this one
MAX_WAIT_SECONDS: Final = 45.0  # for a failover, or for the pool to give a silent host up, which takes 30 s
RECENT_SECONDS: Final = 120.0  # covers that wait, and the longest save that an engine reports as a time-out
MAX_TURNOVER_PER_MINUTE: Final = 0.25  # a new key is evicted last, so it outlives RECENT_SECONDS


class ServingPool(NamedTuple):
    """What a node knows of a pool that serves.

    Attributes:
        instance: Of its MetaService.
        providers: Their ranks.
        keeps_unfinished_saves: See ``RegrantWatch``.
        has_lost_leases: Its endpoint waits for copies whose leases went with a broken link.
        answering_peers: The nodes with a recent heartbeat. A host that hangs can keep its connections, and so its ranks.
    """

    instance: str
    lease_seconds: float
    providers: frozenset[int]
    keeps_unfinished_saves: bool = False
    has_lost_leases: bool = False
    answering_peers: frozenset[str] = frozenset()


class TimeOutVerdict(enum.Enum):
    """What a save that has failed after its lease means for the pool."""

    HARMLESS = "harmless"
    MAY_HAVE_HARMED = "may-have-harmed"
    UNDECIDED = "undecided"


class RegrantWatch:
    """Tells the master whether a living provider's memory can lately have been taken from an unfinished save.

    The MetaService does that when it purges, evicts the save's key, or forgets it with the provider's link or its own
    life. The reuse gate sees each such save's end, and has the pool purged. Without the gate, each cause counts.
    """

    def __init__(self) -> None:
        self._instance = ""
        self._providers: frozenset[int] = frozenset()
        self._regranted_at = -math.inf

    def update(
        self,
        pool: ServingPool | None,
        now: float,
        *,
        has_gate: bool,
        purged_at: float,
        turnover_per_minute: float | None,
    ) -> None:
        """Takes the master's sample. ``turnover_per_minute`` is the share of the pool that was saved anew."""
        self._regranted_at = max(self._regranted_at, purged_at)
        if pool is None:
            return
        has_new_memory = pool.instance != self._instance or bool(pool.providers - self._providers)
        may_evict_new_keys = turnover_per_minute is None or turnover_per_minute > MAX_TURNOVER_PER_MINUTE
        if not has_gate and (has_new_memory or may_evict_new_keys):
            self._regranted_at = now
        self._instance = pool.instance
        self._providers = pool.providers

    def keeps_unfinished_saves(self, now: float) -> bool:
        return now > self._regranted_at + RECENT_SECONDS


class LeaseHistory:
    """Follows what ends leases early, as one node sees it.

    Attributes:
        terms: For this node's engines; ``None`` until the first update.
    """

    def __init__(self) -> None:
        self.terms: LeaseTerms | None = None
        self._pool: ServingPool | None = None  # when it last served
        self._is_serving = False
        self._shortest_seconds = LOST_LEASE_SECONDS  # of this and the lease before the last change
        self._provider_lost_at = -math.inf

    def update(
        self, pool: ServingPool | None, own_lease_seconds: float, now: float, now_unix_seconds: float
    ) -> None:
        """Takes a sample; ``None`` while the pool does not serve this node."""
        earlier = self._pool
        self._is_serving = pool is not None
        if pool is None:
            lease_seconds = earlier.lease_seconds if earlier else own_lease_seconds
            self.terms = LeaseTerms(lease_seconds, None, min(self._shortest_seconds, lease_seconds))
            return
        self._pool = pool
        earlier = earlier or pool
        has_lost_provider = bool(earlier.providers - pool.providers)
        if has_lost_provider or earlier.answering_peers - pool.answering_peers:
            self._provider_lost_at = now
        since = self.terms.since_unix_seconds if self.terms else None
        if since is None or has_lost_provider or pool.instance != earlier.instance:
            since = max(since or 0.0, now_unix_seconds)
        if pool.lease_seconds != earlier.lease_seconds:
            self._shortest_seconds = min(LOST_LEASE_SECONDS, earlier.lease_seconds)
            since = now_unix_seconds + RELOAD_SECONDS
        if pool.has_lost_leases:
            since = None
        self.terms = LeaseTerms(pool.lease_seconds, since, min(self._shortest_seconds, pool.lease_seconds))

    def judge_time_outs(
        self, first_reported_at: float, last_reported_at: float, now: float
    ) -> TimeOutVerdict:
        """Judges an engine's saves that have failed after their lease. Ask in each round until they are decided.

        They are harmless if a provider was lost meanwhile, and no living one's memory was taken from an unfinished save.
        """
        if self._pool is None or (self._is_serving and not self._pool.keeps_unfinished_saves):
            return TimeOutVerdict.MAY_HAVE_HARMED
        if self._is_serving and now < self._provider_lost_at + RECENT_SECONDS:
            is_settled = now >= last_reported_at + SETTLE_SECONDS
            return TimeOutVerdict.HARMLESS if is_settled else TimeOutVerdict.UNDECIDED
        may_wait = now <= first_reported_at + MAX_WAIT_SECONDS
        return TimeOutVerdict.UNDECIDED if may_wait else TimeOutVerdict.MAY_HAVE_HARMED
