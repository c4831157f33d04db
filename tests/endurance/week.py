"""The simulated week: its load, and the order of its faults. Pure."""

import itertools
import math
import random
from collections.abc import Iterator, Sequence

SPARED = "a"  # no fault kills a process of this node or cuts it off, so they live for the whole run
SPEED = 168  # simulated seconds in a real one
DAY_SECONDS = 86400
DAYS = {"Mon": 0.9, "Tue": 1.0, "Wed": 0.8, "Thu": 1.0, "Fri": 0.7, "Sat": 0.35, "Sun": 0.3}
NIGHT_LOAD = 0.2
STABLE_SHARE = 0.4


def _day(week_seconds: float) -> str:
    return list(DAYS)[int(week_seconds // DAY_SECONDS) % len(DAYS)]


def label(week_seconds: float) -> str:
    hours, minutes = divmod(int(week_seconds % DAY_SECONDS // 60), 60)
    return f"{_day(week_seconds)} {hours:02}:{minutes:02}"


def load_share(week_seconds: float) -> float:
    """The load as a share of the week's peak: highest at noon, low at night and on the weekend."""
    daylight = math.sin(math.pi * week_seconds / DAY_SECONDS) ** 2
    return NIGHT_LOAD + (DAYS[_day(week_seconds)] - NIGHT_LOAD) * daylight


def schedule(count: int, seed: int, *, on_master: Sequence[str], others: Sequence[str]) -> list[str]:
    """The faults in order. The middle of the run spares the master, so that one MetaService grows old.

    Within each group, no kind comes again before all have had their turn.
    """
    rng = random.Random(seed)

    def shuffled(kinds: Sequence[str]) -> Iterator[str]:
        while True:
            yield from rng.sample(kinds, len(kinds))

    middle = list(itertools.islice(shuffled(others), round(count * STABLE_SHARE)))
    ends = list(itertools.islice(shuffled(on_master), count - len(middle)))
    return ends[: len(ends) // 2] + middle + ends[len(ends) // 2 :]
