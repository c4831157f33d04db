"""Rows that compare a time with the time of a reference. The two are measured in turns."""

import statistics
import time
from collections.abc import Callable

from bench.report import Row

Pairs = list[tuple[float, float]]  # seconds: kvtierd's, then the reference's


def ratio_row(what: str, pairs: Pairs, reference: str) -> Row:
    """Returns a row without a verdict. The ratio of two different programs depends on the processor."""
    seconds = statistics.median(own for own, _ in pairs)
    return Row(what, f"{_duration(seconds)} = {_median_ratio(pairs):.2f} x {reference}")


def ratio_guard(what: str, pairs: Pairs, reference: str, at_most: float) -> Row:
    """Returns a row that holds the ratio to a bound. The reference must be the last release, or a timer."""
    measured = ratio_row(what, pairs, reference).measured
    return Row(what, measured, f"<= {at_most:g} x", _median_ratio(pairs) <= at_most)


def _median_ratio(pairs: Pairs) -> float:
    """Returns the median of the pairs' ratios, so that a disturbance of a few pairs does not count."""
    return statistics.median(own / other for own, other in pairs)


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
    """Ordinary Python, as the reference for work that has no plain counterpart."""
    records = [{"name": f"rank-{number}", "share": number * 37 % 101 / 101} for number in range(2000)]
    records.sort(key=lambda record: record["share"])
    "\n".join(f"{record['name']} {record['share']:.3f}" for record in records)
