"""The saves and loads of one link that have been granted, and whose end has not been reported. Pure."""

from __future__ import annotations

import dataclasses
import math

from kvtierd.endpoint.gate.lost_leases import LEASE_SECONDS


@dataclasses.dataclass(slots=True)
class _Copy:
    granted_at: float
    keys_left: int
    is_layerwise: bool


@dataclasses.dataclass(slots=True)
class OpenCopies:
    """One link's open saves and loads, by operation number.

    A copy counts as ended when its lease has, since some ends are never reported.
    """

    _copies: dict[int, _Copy] = dataclasses.field(default_factory=dict)  # oldest first

    def begin(self, operation: int, key_count: int, now: float, *, is_layerwise: bool = False) -> None:
        """Records a granted copy, and forgets the copies whose leases have expired."""
        copies = self._copies
        while copies:
            oldest = next(iter(copies))
            if now < copies[oldest].granted_at + LEASE_SECONDS:
                break
            del copies[oldest]
        copies[operation] = _Copy(now, key_count, is_layerwise)

    def end(self, operation: int, key_count: int) -> None:
        """Records that ``key_count`` keys are copied, and forgets the copy when no key is left.

        Ignores an unknown copy, such as one that began on the client's previous link.
        """
        copy = self._copies.get(operation)
        if copy is None:
            return
        copy.keys_left -= key_count
        if copy.keys_left <= 0:
            del self._copies[operation]

    def oldest_granted_at(self, now: float) -> float:
        """Returns when the oldest copy with an unexpired lease was granted; infinite if there is none."""
        times = [copy.granted_at for copy in self._copies.values()]
        return min((at for at in times if now < at + LEASE_SECONDS), default=math.inf)

    def last_lease_ends_at(self, *, only_layerwise: bool = False) -> float:
        """Returns when the last copy ends at the latest; in the past if there is none."""
        times = [copy.granted_at for copy in self._copies.values() if copy.is_layerwise or not only_layerwise]
        return max(times, default=-math.inf) + LEASE_SECONDS
