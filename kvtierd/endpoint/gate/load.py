"""Measures the load of the gate's thread, and decides when it stays overloaded. Pure."""

import collections
from typing import NamedTuple

SAMPLE_SECONDS = 1.0
FULL_LOAD = 0.9
MIN_GATE_SHARE = 0.5  # of a sample's time. Turning the gate off would not help a thread that other work fills
# Samples are counted, not seconds, so a stall of any length is one of them.
WINDOW_SAMPLES = 15
OVERLOADED_SAMPLES = 12
AVERAGED_SAMPLES = 5


class _Clocks(NamedTuple):
    wall_seconds: float
    cpu_seconds: float
    gate_seconds: float
    replayed_keys: int

    def gate_share_since(self, earlier: _Clocks) -> float:
        return (self.gate_seconds - earlier.gate_seconds) / (self.wall_seconds - earlier.wall_seconds)

    def load_since(self, earlier: _Clocks) -> float:
        cpu_share = (self.cpu_seconds - earlier.cpu_seconds) / (self.wall_seconds - earlier.wall_seconds)
        return min(1.0, max(cpu_share, self.gate_share_since(earlier)))


class LoadMeter:
    """The share of the time in which the thread is busy.

    That is its processor time or, if it is more, the wall time within the gate, which includes waiting for a core.

    Attributes:
        gate_seconds: The wall time that the thread has spent within the gate. The caller adds to it.
        behind_seconds: The time between the last two ticks if the thread was full in it, else 0.
    """

    def __init__(self) -> None:
        self.gate_seconds = 0.0
        self.behind_seconds = 0.0
        self._at_tick: _Clocks | None = None
        self._at_sample: _Clocks | None = None
        self._loads: collections.deque[float] = collections.deque(maxlen=AVERAGED_SAMPLES)
        self._overloads: collections.deque[bool] = collections.deque(maxlen=WINDOW_SAMPLES)

    @property
    def load(self) -> float:
        """From 0 to 1, over the last seconds."""
        return sum(self._loads) / AVERAGED_SAMPLES

    @property
    def stays_overloaded(self) -> bool:
        return sum(self._overloads) >= OVERLOADED_SAMPLES

    def tick(self, now: float, cpu_seconds: float, replayed_keys: int) -> None:
        """Reads the clocks, and takes a sample if one is due. ``cpu_seconds`` is the thread's clock."""
        clocks = _Clocks(now, cpu_seconds, self.gate_seconds, replayed_keys)
        at_tick = self._at_tick or clocks
        at_sample = self._at_sample = self._at_sample or clocks
        self._at_tick = clocks
        was_full = now > at_tick.wall_seconds and clocks.load_since(at_tick) >= FULL_LOAD
        self.behind_seconds = now - at_tick.wall_seconds if was_full else 0.0
        if now < at_sample.wall_seconds + SAMPLE_SECONDS:
            return
        self._at_sample = clocks
        load = clocks.load_since(at_sample)
        self._loads.append(load)
        is_filled_by_gate = load >= FULL_LOAD and clocks.gate_share_since(at_sample) >= MIN_GATE_SHARE
        # The replay of a large pool fills the thread for many seconds, and is what the gate is there for.
        is_replaying = replayed_keys != at_sample.replayed_keys
        self._overloads.append(is_filled_by_gate and not is_replaying)
