"""Arrival processes: non-decreasing start times in seconds since the start of the run. No I/O."""

import itertools
import random
from collections.abc import Iterable, Iterator


def constant(rate: float) -> Iterator[float]:
    """Yields a start time every ``1 / rate`` seconds, for ever."""
    return (number / rate for number in itertools.count())


def poisson(rate: float, seed: int) -> Iterator[float]:
    """Yields the start times of a Poisson process with ``rate`` per second, which models independent users."""
    rng = random.Random(seed)
    at = 0.0
    while True:
        at += rng.expovariate(rate)
        yield at


def burst(rate: float, size: int) -> Iterator[float]:
    """Yields start times in bursts of ``size`` equal times, spaced to average ``rate`` per second."""
    return (number * size / rate for number in itertools.count() for _ in range(size))


def replay(timestamps: Iterable[float | None], speed: float) -> Iterator[float]:
    """Yields a trace's timestamps relative to the first, divided by ``speed``.

    A request with a missing or decreasing timestamp starts together with its predecessor.
    """
    first: float | None = None
    at = 0.0
    for timestamp in timestamps:
        if timestamp is not None:
            first = timestamp if first is None else first
            at = max(at, (timestamp - first) / speed)
        yield at
