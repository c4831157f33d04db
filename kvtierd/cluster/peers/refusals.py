"""Counts refused calls by peer and cause, and logs each pair once.

A faulty peer repeats its error and would flood the log. A pair is logged again after a quiet period.
"""

from collections.abc import Callable, Mapping

import structlog

from kvtierd.base.clock import boottime_seconds

QUIET_SECONDS = 600.0
MAX_PAIRS = 512  # bounds memory when callers invent names
OTHERS = "(others)"

_log = structlog.get_logger(__name__)


class RefusalCounter:
    """One node's counts of refused and failed calls, by peer and cause."""

    def __init__(self, now: Callable[[], float] = boottime_seconds) -> None:
        self._now = now
        self._counts: dict[tuple[str, str], int] = {}
        self._last_seconds: dict[tuple[str, str], float] = {}

    @property
    def counts(self) -> Mapping[tuple[str, str], int]:
        """The live counts, not a copy, by peer (or address, for an unauthenticated caller) and cause."""
        return self._counts

    def record(self, peer: str, cause: str, why: str = "", *, what: str = "refused") -> None:
        """Counts a refusal, or the failure that ``what`` names, and logs it unless it also occurred recently.

        Beyond ``MAX_PAIRS`` pairs of peer and cause, a new pair is counted under the peer ``OTHERS``.
        """
        key = (peer, cause)
        if key not in self._counts and len(self._counts) >= MAX_PAIRS:
            key = (OTHERS, cause)
        now = self._now()
        last = self._last_seconds.get(key)
        self._counts[key] = self._counts.get(key, 0) + 1
        self._last_seconds[key] = now
        if last is None or now - last > QUIET_SECONDS:
            _log.warning(what, peer=key[0], cause=cause, why=why, times=self._counts[key])
