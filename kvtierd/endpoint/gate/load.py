"""Measures the load of the gate's thread, and decides when it stays overloaded. Pure."""

from __future__ import annotations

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


class LoadMeter:
    """The share of the time in which the thread is busy.

    That is its processor time or, if it is more, the wall time within the gate, which includes waiting for a core.

    Attributes:
        gate_seconds: The wall time that the thread has spent within the gate. The caller adds to it.
    """

    def __init__(self) -> None:
        self.gate_seconds = 0.0
        self._last: _Clocks | None = None
        self._loads: collections.deque[float] = collections.deque(maxlen=AVERAGED_SAMPLES)
        self._overloads: collections.deque[bool] = collections.deque(maxlen=WINDOW_SAMPLES)

    @property
    def load(self) -> float:
        """From 0 to 1, over the last seconds."""
        return sum(self._loads) / AVERAGED_SAMPLES

    @property
    def stays_overloaded(self) -> bool:
        return sum(self._overloads) >= OVERLOADED_SAMPLES

    def sample(self, now: float, cpu_seconds: float, replayed_keys: int) -> None:
        """Takes a sample, if one is due. ``cpu_seconds`` is the thread's clock, and ``replayed_keys`` the gate's count."""
        last = self._last
        if last is not None and now < last.wall_seconds + SAMPLE_SECONDS:
            return
        self._last = _Clocks(now, cpu_seconds, self.gate_seconds, replayed_keys)
        if last is None:
            return
        seconds = now - last.wall_seconds
        gate_share = (self.gate_seconds - last.gate_seconds) / seconds
        cpu_share = (cpu_seconds - last.cpu_seconds) / seconds
        load = min(1.0, max(cpu_share, gate_share))
        self._loads.append(load)
        # The replay of a large pool fills the thread for many seconds, and is what the gate is there for.
        is_replaying = replayed_keys != last.replayed_keys
        self._overloads.append(load >= FULL_LOAD and gate_share >= MIN_GATE_SHARE and not is_replaying)
