"""A disk's health as smartctl reports it, and how long the disk lasts at a given rate of writes."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True, slots=True)
class DiskHealth:
    """``None`` stands for a figure that the disk does not report; ``problem`` says why there is none at all."""

    passed: bool | None = None
    wear_used_percent: int | None = None  # of the rated endurance; may exceed 100
    written_bytes: int | None = None  # since the disk was made
    problem: str | None = None


def life_left_days(health: DiskHealth, written_bytes_per_day: float) -> float | None:
    """Days until the rated endurance is used up, if a byte wears the disk as much as it has so far.

    Disks count wear in whole percent, so the next percent is assumed and the estimate errs on the short side.
    ``None`` without writes, and until the disk reports its first percent.
    """
    used = health.wear_used_percent
    if used is not None and used >= 100:
        return 0.0
    if not used or not health.written_bytes or written_bytes_per_day <= 0:
        return None
    return health.written_bytes * (99 - used) / (used + 1) / written_bytes_per_day
