"""Decides when the copies have ended whose leases the MetaService has lost. Pure.

A client copies to and from the pool by itself, and a lease keeps that memory from others meanwhile. The MetaService loses
the leases on a provider's memory with that provider's link, but the copies go on. So until they have ended, no new provider
may take the rank, and memory that has returned may not be granted.
"""

import math

LEASE_SECONDS = 10.0  # MemCache's own limit for a copy


class LostLeases:
    """Tracks whether copies may still rely on leases that the MetaService has lost. All times are monotonic.

    Attributes:
        may_be_in_use: A copy may still rely on a lost lease.
    """

    def __init__(self) -> None:
        self.may_be_in_use = False
        self._lost_at = -math.inf  # the leases that were granted until then may be lost
        self._closed_links_copy_until = -math.inf
        self._predecessors_copy_until = -math.inf

    @property
    def expire_at(self) -> float:
        """When the last lost lease ends at the latest."""
        return self._lost_at + LEASE_SECONDS

    @property
    def unseen_copies_until(self) -> float:
        """Until when copies may go on that no link can report."""
        return max(self._closed_links_copy_until, self._predecessors_copy_until)

    def record_loss(self, granted_until: float) -> None:
        """Records that leases which were granted until that time are lost."""
        self._lost_at = max(self._lost_at, granted_until)
        self.may_be_in_use = True

    def record_closed_link(self, copying_until: float) -> None:
        """Records the open copies of a link that has closed, whose ends will not be seen."""
        self._closed_links_copy_until = max(self._closed_links_copy_until, copying_until)

    def record_takeover(self, now: float) -> None:
        """Records that all earlier leases are lost, and a previous endpoint's copies may last for one more lease."""
        self._predecessors_copy_until = now + LEASE_SECONDS
        self.record_loss(now)

    def record_quiet_predecessor(self) -> None:
        """Records that the endpoint before this one has left no copy open."""
        self._predecessors_copy_until = -math.inf

    def clear_if_copies_ended(self, *, copying_since: float, seen_at: float, now: float) -> None:
        """Clears ``may_be_in_use`` if all copies from before the loss have ended, or their leases have expired.

        At ``seen_at``, the oldest open copy of all links dated from ``copying_since``.
        """
        all_copies_were_seen = seen_at >= max(self._lost_at, self.unseen_copies_until)
        copies_have_ended = all_copies_were_seen and copying_since > self._lost_at
        if copies_have_ended or now >= self.expire_at:
            self.may_be_in_use = False
