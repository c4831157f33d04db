"""Computes which share of a client's saves and loads has worked, from the counts in its reports."""

from collections.abc import Iterable

MIN_SHARE = 0.9
MINUTE_SECONDS = 60
PAUSE_SECONDS = 20  # the longest documented pause without a problem: a drain whose daemon has died
MIN_BLOCKS_PER_SECOND = (
    4  # a client tries over 100 of each ability, unless its calls hang or its lookups miss
)

Counts = dict[int, tuple[int, int]]
"""For each second of the monotonic clock, the blocks that were tried and those that worked."""


def counts_of(reports: list[dict], ability: str) -> Counts:
    """Adds up the reports of the processes that were one client, one after the other."""
    counts: Counts = {}
    for report in reports:
        for second, (tried, worked) in report["counts"].get(ability, {}).items():
            tried_before, worked_before = counts.get(int(second), (0, 0))
            counts[int(second)] = tried_before + tried, worked_before + worked
    return counts


def share_in(counts: Counts, seconds: Iterable[int]) -> float:
    """Returns the share that worked in these seconds. Trying next to nothing counts as failing."""
    rows = [counts.get(second, (0, 0)) for second in seconds]
    tried_blocks = sum(tried for tried, _ in rows)
    worked_blocks = sum(worked for _, worked in rows)
    return worked_blocks / max(tried_blocks, MIN_BLOCKS_PER_SECOND * len(rows))


def share_in_minute(counts: Counts, first_second: int) -> float:
    """Returns the share that worked in a minute, without its worst stretch, which may be a documented pause."""
    minute = list(range(first_second, first_second + MINUTE_SECONDS))
    pause_starts = range(MINUTE_SECONDS - PAUSE_SECONDS + 1)
    return max(share_in(counts, minute[:start] + minute[start + PAUSE_SECONDS :]) for start in pause_starts)
