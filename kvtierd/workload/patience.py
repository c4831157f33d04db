"""A deadline that counts from the last progress, so that a slow or busy machine only takes longer."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable, Iterable

from kvtierd.units import procfs
from kvtierd.units.progress import USAGE_SECONDS, has_worked

MIN_SAMPLES = 4  # of usage, within the time that may pass without progress


class Patience:
    """Runs out after ``idle_seconds`` without progress, and after ``longest_seconds`` whatever happens."""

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

    def note_state(self, state: Hashable) -> None:
        """A state is progress the first time only: going round in circles is none."""
        if state not in self._states:
            self._states.add(state)
            self._progress_at = self._clock()

    def note_work(self, pids: Iterable[int]) -> None:
        """The work of one of these processes, with those below it, is progress."""
        now = self._clock()
        passed_seconds = now - self._sampled_at
        if passed_seconds < min(USAGE_SECONDS, self._idle_seconds / MIN_SAMPLES):
            return
        usage = {pid: procfs.usage(pid) for pid in pids}
        sampled_twice = usage.keys() & self._usage.keys()
        if any(has_worked(self._usage[pid], usage[pid], passed_seconds) for pid in sampled_twice):
            self._progress_at = now
        self._usage = usage
        self._sampled_at = now

    def why_over(self) -> str:
        """Why it has run out; "" while it has not."""
        now = self._clock()
        if now - self._started_at >= self._longest_seconds:
            return f"not within {self._longest_seconds:g} s"
        if now - self._progress_at >= self._idle_seconds:
            return f"no progress for {self._idle_seconds:g} s"
        return ""
