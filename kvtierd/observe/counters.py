"""PURE: counters that continue across restarts of their source, and their increase over sliding windows.

A restart is detected by a new instance id or by a large drop. Sources can be wrong (a sum read while it changes, a
parsing bug in a driver), so invalid values and small drops are ignored and flagged.
"""

import collections
import dataclasses
import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from kvtierd.observe.snapshot import WINDOWS_SECONDS

MAX_COUNT = 2.0**53
"""Floats lose integer precision above this; no real counter reaches it."""
MAX_NAMES = 512
POINTS_PER_WINDOW = 60
"""Samples kept per window."""
LATE_SECONDS = 10.0
"""A lazy counter starts from zero if it appears at least this long after the source's first sample."""
_MAX_SPAN_RATIO = 1.5
"""A window is invalid if its samples span more than this multiple of its length."""
_MAX_FLAGS = 64
_NUMBER_TYPES = frozenset({int, float, type(None)})  # True equals 1, but is no count


class CounterIncrease(NamedTuple):
    """The increase of each counter between two samples that are ``seconds`` apart."""

    seconds: float
    increase: Mapping[str, float]

    def rate(self, name: str) -> float | None:
        """Returns a counter's increase per second, or ``None`` if unknown."""
        return self.increase[name] / self.seconds if name in self.increase else None

    def rounded_increase(self, name: str) -> int | None:
        """Returns a counter's increase as an integer, or ``None`` if unknown."""
        return round(self.increase[name]) if name in self.increase else None


@dataclasses.dataclass(frozen=True, slots=True)
class _CounterReading:
    raw: float
    total: float


@dataclasses.dataclass(slots=True)
class _RunningTotal:
    """One counter's total across restarts of its source.

    ``raw`` is the highest value of the current instance; ``before`` is the reading before an inferred restart.
    """

    raw: float
    total: float = 0.0
    before: _CounterReading | None = None

    def record_value(self, raw: float, *, restarted: bool) -> str:
        """Adds a raw value's increase to the total, allowing for restarts. Returns what is odd about the value, or "".

        A fall to half or less counts as a restart, unless the next value is back up. A smaller fall is ignored.
        """
        if restarted:
            self.total += raw
            self.raw = raw
            self.before = None
            return ""
        if raw >= self.raw:
            if self.before is not None and raw >= self.before.raw:
                # It never was a restart: the one value in between was wrong.
                self.total = self.before.total + (raw - self.before.raw)
                self.raw = raw
                self.before = None
                return "came back after a fall: the value in between was not counted"
            self.total += raw - self.raw
            self.raw = raw
            self.before = None
            return ""
        if raw > self.raw / 2:
            # A sum read while its parts changed. Counting resumes above the previous maximum.
            return "fell a little without a restart"
        self.before = _CounterReading(self.raw, self.total)
        self.total += raw
        self.raw = raw
        return "fell, as after a restart"


class Counters:
    """The counters of one source, by name. ``increase_over`` accepts the lengths in ``windows_seconds``."""

    def __init__(self, windows_seconds: tuple[int, ...] = WINDOWS_SECONDS) -> None:
        self._counters: dict[str, _RunningTotal] = {}
        self._instance: str | None = None
        self._at_seconds = self._began_seconds = -math.inf
        self._rings = {window: _WindowSamples(window) for window in windows_seconds}
        # The points in the rings refer to this mapping. Replace it: a change in place would alter old samples.
        self._totals: dict[str, float] = {}
        self._valid_values: dict[str, object] | None = None  # the last sample, unless it was flagged
        self._late: set[str] = set()  # lazy counters that count as zero in the samples before their first
        self._flags: collections.OrderedDict[str, None] = collections.OrderedDict()
        self.flagged = 0

    @property
    def flags(self) -> tuple[str, ...]:
        """Up to 64 distinct problems with values, as ``name: description``, newest last."""
        return tuple(self._flags)

    @property
    def at_seconds(self) -> float | None:
        """The time of the latest sample, if any."""
        return None if self._at_seconds == -math.inf else self._at_seconds

    def total(self, name: str) -> int | None:
        """Returns the increase since the counter's first sample; ``None`` if it had none."""
        counter = self._counters.get(name)
        return None if counter is None else round(counter.total)

    def record_sample(
        self,
        at_seconds: float,
        instance: str | None,
        values: Mapping[str, object],
        *,
        lazy: Collection[str] = (),
    ) -> dict[str, float]:
        """Records one sample.

        Args:
            at_seconds: Monotonic time. A sample that is not newer than the previous one is ignored.
            instance: The source's instance id; with ``None`` only a drop reveals a restart.
            values: The raw values. ``None`` is unknown; any other value that is not a count is flagged.
            lazy: Counters that the source exports only after their first increment.

        Returns:
            Each counter's increase since the previous sample, except for new counters that do not start from zero.
            It can be negative, when a fall turns out not to have been a restart.
        """
        if not math.isfinite(at_seconds) or at_seconds <= self._at_seconds:
            if at_seconds != self._at_seconds:
                self._flag_value("time", f"went back or is invalid ({at_seconds!r})")
            return {}
        restarted = instance is not None and self._instance is not None and instance != self._instance
        if instance is not None:
            self._instance = instance
        if restarted or self._at_seconds == -math.inf:
            self._began_seconds = at_seconds
        self._at_seconds = at_seconds
        is_unchanged = values == self._valid_values and _NUMBER_TYPES.issuperset(map(type, values.values()))
        if is_unchanged and not restarted:
            self._add_point()
            return dict.fromkeys(self._totals, 0.0)
        flagged_before = self.flagged
        increase: dict[str, float] = {}
        new_totals: dict[str, float] = {}
        for name, value in values.items():
            if value is None:
                continue
            raw, wrong = _parse_count(value)
            if wrong:
                self._flag_value(name, wrong)
                continue
            counter = self._counters.get(name)
            if counter is None:
                if len(self._counters) >= MAX_NAMES:
                    self._flag_value("names", f"more than {MAX_NAMES}: the rest is left out")
                    continue
                counter = self._counters[name] = _RunningTotal(raw)
                if name in lazy and at_seconds - self._began_seconds >= LATE_SECONDS:
                    counter.total = raw
                    increase[name] = raw
                    self._late.add(name)
            else:
                before = counter.total
                problem = counter.record_value(raw, restarted=restarted)
                if problem:
                    self._flag_value(name, problem)
                increase[name] = counter.total - before
            new_totals[name] = counter.total
        if restarted:  # counters that the new instance has not reported yet start from zero
            for name, counter in self._counters.items():
                if name not in new_totals:
                    counter.raw = 0.0
                    counter.before = None
        if new_totals != self._totals:  # the points of an idle source share one mapping
            self._totals = new_totals
        self._valid_values = dict(values) if self.flagged == flagged_before else None
        self._add_point()
        return increase

    def _add_point(self) -> None:
        """Adds the present totals to the samples of every window."""
        point = _Point(self._at_seconds, self._totals)
        for ring in self._rings.values():
            ring.add(point)

    def increase_over(self, window_seconds: int, now_seconds: float) -> CounterIncrease | None:
        """Returns the counters' increase in the last ``window_seconds``, which must be a length given at construction.

        Returns ``None`` if the window is not full yet, or the source went silent. A counter that was not known at both
        ends of the window is left out.
        """
        ring = self._rings[window_seconds]
        ends = ring.first_and_last(now_seconds)
        if ends is None:
            return None
        first, last = ends
        if first.totals is last.totals:
            return CounterIncrease(last.at_seconds - first.at_seconds, dict.fromkeys(last.totals, 0.0))
        increase = {
            # An undone restart can take back what was counted before the window began.
            name: max(0.0, total - first.totals.get(name, 0.0))
            for name, total in last.totals.items()
            if name in first.totals or name in self._late
        }
        return CounterIncrease(last.at_seconds - first.at_seconds, increase)

    def _flag_value(self, name: str, what: str) -> None:
        """Counts an implausible value and adds its description to ``flags``, which keeps the newest 64."""
        self.flagged += 1
        text = f"{name[:80]}: {what}"
        self._flags.pop(text, None)
        self._flags[text] = None
        while len(self._flags) > _MAX_FLAGS:
            self._flags.popitem(last=False)


class _Point(NamedTuple):
    at_seconds: float
    totals: Mapping[str, float]


class _WindowSamples:
    """The samples of one window, at least 1/60 of it apart, so that memory does not depend on the sampling rate."""

    def __init__(self, window_seconds: int) -> None:
        self._window = window_seconds
        self._spacing = window_seconds / POINTS_PER_WINDOW
        self._points: collections.deque[_Point] = collections.deque(
            maxlen=int(POINTS_PER_WINDOW * _MAX_SPAN_RATIO) + 2
        )
        self._last: _Point | None = None

    def add(self, point: _Point) -> None:
        """Records the newest point, stores it if it is far enough from the last, and drops points that are too old."""
        self._last = point
        # Accept a slightly early sample: timers jitter.
        if not self._points or point.at_seconds - self._points[-1].at_seconds >= 0.9 * self._spacing:
            self._points.append(point)
        # Keep one sample at or before the window's start as the baseline.
        while len(self._points) > 1 and self._points[1].at_seconds <= point.at_seconds - self._window:
            self._points.popleft()

    def first_and_last(self, now_seconds: float) -> tuple[_Point, _Point] | None:
        """Returns the points at both ends of the window; ``None`` if they are stale, or span too little or too much."""
        last = self._last
        if last is None or not 0 <= now_seconds - last.at_seconds <= self._window / 2:
            return None
        first = self._points[0]
        span = last.at_seconds - first.at_seconds
        if not self._window <= span <= self._window * _MAX_SPAN_RATIO:
            return None
        return first, last


def _parse_count(value: object) -> tuple[float, str]:
    """Returns ``(count, "")`` for an int or float from 0 to ``MAX_COUNT``, else ``(0.0, problem)``.

    A bool or a string is no count.
    """
    if type(value) is int and 0 <= value <= MAX_COUNT:  # nearly always
        return float(value), ""
    if isinstance(value, bool) or not isinstance(value, int | float):
        return 0.0, "is not a number"
    try:
        raw = float(value)
    except OverflowError:
        return 0.0, "is too large to be a count"
    if not math.isfinite(raw):
        return 0.0, "is NaN or infinite"
    if raw < 0:
        return 0.0, "is negative"
    if raw > MAX_COUNT:
        return 0.0, "is too large to be a count"
    return raw, ""
