"""A deadline that counts from the last progress, so that a slow or busy machine only takes longer."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Iterable

from kvtierd.units import procfs
from kvtierd.units.output.progress import USAGE_SECONDS, has_worked

MIN_SAMPLES = 4  # of usage, within the time that may pass without progress


class ProgressDeadline:
    """A deadline that expires after ``idle_seconds`` without progress, and after ``longest_seconds`` in any case."""

    def __init__(
        self, idle_seconds: float, longest_seconds: float, clock: Callable[[], float] = time.monotonic
    ) -> None:
        self._idle_seconds = idle_seconds
        self._longest_seconds = longest_seconds
        self._clock = clock
        self._started_at = clock()
        self._progress_at = self._started_at
        self._sampled_at = self._started_at
        self._states: set[Hashable] = set()
        self._usage: dict[int, tuple[float, int]] = {}

    def record_state(self, state: Hashable) -> None:
        """Counts the state as progress if it was not seen before, so that a cycle of states is no progress."""
        if state not in self._states:
            self._states.add(state)
            self._progress_at = self._clock()

    def sample_usage(self, pids: Iterable[int]) -> None:
        """Samples the usage of these processes and their descendants, and counts work by any as progress.

        Does nothing if the last sample is too recent.
        """
        now = self._clock()
        passed_seconds = now - self._sampled_at
        if passed_seconds < min(USAGE_SECONDS, self._idle_seconds / MIN_SAMPLES):
            return
        usage = {pid: procfs.read_tree_usage(pid) for pid in pids}
        sampled_twice = usage.keys() & self._usage.keys()
        if any(has_worked(self._usage[pid], usage[pid], passed_seconds) for pid in sampled_twice):
            self._progress_at = now
        self._usage = usage
        self._sampled_at = now

    def expiry_reason(self) -> str:
        """Returns why the deadline has expired, or "" if it has not."""
        now = self._clock()
        if now - self._started_at >= self._longest_seconds:
            return f"not within {self._longest_seconds:g} s"
        if now - self._progress_at >= self._idle_seconds:
            return f"no progress for {self._idle_seconds:g} s"
        return ""
