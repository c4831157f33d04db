"""A disk's health as smartctl reports it, and how long the disk lasts at a given rate of writes."""

import dataclasses

from kvtierd.base.wording import pluralize


@dataclasses.dataclass(frozen=True, slots=True)
class DiskHealth:
    """A disk's SMART figures. ``None`` is a figure that it does not report; ``problem`` says why there is none at all.

    Attributes:
        passed: The disk does not report that it fails. A temperature or another warning alone is no failure.
        temperature_ok: It is within the limits that the disk itself sets.
        warnings: What else the disk complains of, which is also the reason if it fails.
    """

    passed: bool | None = None
    wear_used_percent: int | None = None  # of the rated endurance; may exceed 100
    written_bytes: int | None = None  # since the disk was made
    problem: str | None = None
    temperature_ok: bool | None = None
    warnings: tuple[str, ...] = ()
    media_errors: int | None = None  # NVMe only, since the disk was made


def describe_complaints(health: DiskHealth) -> str:
    """Returns everything that the disk reports as wrong in one line, or ""."""
    texts = list(health.warnings)
    if health.temperature_ok is False:
        texts.append("its temperature is outside its limits")
    if health.media_errors:
        texts.append(f"it has had {pluralize(health.media_errors, 'media error')}")
    return "; ".join(texts)


def life_left_days(health: DiskHealth, written_bytes_per_day: float) -> float | None:
    """Returns the days until the rated endurance is used up, if a byte wears the disk as much as it has so far.

    Disks count wear in whole percent, so the next percent is assumed and the estimate errs on the short side.
    ``None`` without writes, and until the disk reports its first percent.
    """
    used = health.wear_used_percent
    if used is not None and used >= 100:
        return 0.0
    if not used or not health.written_bytes or written_bytes_per_day <= 0:
        return None
    return health.written_bytes * (99 - used) / (used + 1) / written_bytes_per_day
