"""Guards that compare a time with that of a reference, which is measured in turns with it and runs no code of kvtierd."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable

from bench.report import Row

Pairs = list[tuple[float, float]]  # seconds: kvtierd's, then the reference's


def ratio_guard(what: str, pairs: Pairs, reference: str, at_most: float) -> Row:
    """Holds the median of the pairs' ratios to a bound, so that a disturbance of a few pairs does not count."""
    ratio = statistics.median(own / other for own, other in pairs)
    seconds = statistics.median(own for own, _ in pairs)
    return Row(
        what, f"{_duration(seconds)} = {ratio:.2f} x {reference}", f"<= {at_most:g} x", ratio <= at_most
    )


def _duration(seconds: float) -> str:
    if seconds < 0.002:
        return f"{seconds * 1e6:.0f} us"
    if seconds < 0.1:
        return f"{seconds * 1e3:.1f} ms"
    return f"{seconds:.2f} s"


def cpu_seconds_of(work: Callable[[], object]) -> float:
    started = time.process_time()
    work()
    return time.process_time() - started


def in_turns(work: Callable[[], object], reference: Callable[[], object], rounds: int) -> Pairs:
    return [(cpu_seconds_of(work), cpu_seconds_of(reference)) for _ in range(rounds)]


def yardstick() -> None:
    """Ordinary Python, as the reference for work that has no plain counterpart. Changing it voids their bounds."""
    records = [{"name": f"rank-{number}", "share": number * 37 % 101 / 101} for number in range(2000)]
    records.sort(key=lambda record: record["share"])
    "\n".join(f"{record['name']} {record['share']:.3f}" for record in records)
