"""Judges by their share whether one client's saves, or its loads, keep failing. Pure."""

import collections
from typing import NamedTuple

WINDOW_SECONDS = 60.0
MIN_SAMPLES = 8  # are kept beyond the window, so that sparse traffic is judged too
MAX_AGE_SECONDS = 900.0
MIN_FAILING_SAMPLES = 3
LASTING_SECONDS = 15.0  # one fault fails all open copies at once, and is over then
FAILING_SHARE = 0.05


class CopyCounts(NamedTuple):
    """Counts of copies. ``missed``: those that the MetaService did not grant, as for a block that was just evicted."""

    tried: int = 0
    failed: int = 0
    missed: int = 0


class CopyWindow:
    """The last minute of a client's copies. Without traffic it stands still, for ``MAX_AGE_SECONDS``."""

    def __init__(self, totals: CopyCounts) -> None:
        self._totals = totals
        self._samples: collections.deque[tuple[float, CopyCounts]] = collections.deque()

    def record(self, totals: CopyCounts, now_seconds: float) -> None:
        """Adds the increase of the totals. A total that has fallen, as with a new endpoint, empties the window."""
        increase = CopyCounts(*(new - old for new, old in zip(totals, self._totals, strict=True)))
        self._totals = totals
        if min(increase) < 0:
            self._samples.clear()
        elif any(increase):
            self._samples.append((now_seconds, increase))
            while len(self._samples) > MIN_SAMPLES and self._samples[0][0] < now_seconds - WINDOW_SECONDS:
                self._samples.popleft()
        while self._samples and self._samples[0][0] < now_seconds - MAX_AGE_SECONDS:
            self._samples.popleft()

    @property
    def is_failing(self) -> bool:
        failed_seconds = [at_seconds for at_seconds, counts in self._samples if counts.failed]
        if len(failed_seconds) < MIN_FAILING_SAMPLES:
            return False
        is_lasting = failed_seconds[-1] - failed_seconds[0] >= LASTING_SECONDS
        tried, failed, missed = map(sum, zip(*(counts for _, counts in self._samples), strict=True))
        # Subtracted over the whole window, since an engine reports its failures later than the endpoint its misses.
        return is_lasting and failed - missed > FAILING_SHARE * tried
