"""Polls this host's disks: the kernel's write counters at every poll, smartctl once an hour or after a bad result."""

import asyncio
import collections
import dataclasses
import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from kvtierd.host.disks import written_bytes
from kvtierd.host.view import HostView
from kvtierd.observe.snapshot import DiskSnapshot
from kvtierd.plan.model import SsdDisk
from kvtierd.pool.ssd.health import DiskHealth, describe_complaints, life_left_days
from kvtierd.pool.ssd.smart import read_health
from kvtierd.quantities import HOUR_SECONDS

DAY_SECONDS: Final = 24 * HOUR_SECONDS
MIN_SPAN_SECONDS: Final = 60.0
SPACING_SECONDS: Final = 600.0
RECHECK_SECONDS: Final = 120.0  # so that an alert rests on several readings, and ends soon after its cause


class _WriteCount(NamedTuple):
    at_seconds: float
    written_bytes: int


class _DiskSamples:
    """One disk's latest SMART reading, and a day of its write counts."""

    def __init__(self) -> None:
        self.health = DiskHealth()
        self.health_due_seconds = -math.inf
        # Whether the last reading gave a verdict; ``None`` if none ever has.
        self.smart_up: bool | None = None
        self.written_bytes: int | None = None
        self.bytes_per_day: float | None = None
        self.span_seconds = 0.0
        self._points: collections.deque[_WriteCount] = collections.deque()

    def record_health(self, now_seconds: float, health: DiskHealth) -> None:
        """Stores a SMART reading, and schedules the next: in an hour, or sooner after a bad result.

        A disk that no longer gives a verdict keeps its last figures and a failure, but does not count as healthy.
        """
        if health.passed is not None:
            self.smart_up = True
        elif self.smart_up is not None:
            self.smart_up = False
            health = dataclasses.replace(
                self.health,
                passed=False if self.health.passed is False else None,
                temperature_ok=None,
                problem=health.problem or "the disk does not report its health",
            )
        self.health = health
        bad = False in (self.smart_up, health.passed, health.temperature_ok)
        self.health_due_seconds = now_seconds + (RECHECK_SECONDS if bad else HOUR_SECONDS)

    def record_written_bytes(self, now_seconds: float, written: int | None) -> None:
        """Records the kernel's write counter and updates ``bytes_per_day``. A missing or lower count starts anew."""
        points = self._points
        if written is None or written < (self.written_bytes or 0):  # the device was gone
            points.clear()
        self.written_bytes = written
        self.bytes_per_day = None
        self.span_seconds = 0.0
        if written is None:
            return
        if not points or now_seconds - points[-1].at_seconds >= SPACING_SECONDS:
            points.append(_WriteCount(now_seconds, written))
        # The newest point that is at least a day old stays, so the span covers a whole day and ``points[0]`` exists.
        while len(points) > 1 and points[1].at_seconds <= now_seconds - DAY_SECONDS:
            points.popleft()
        self.span_seconds = now_seconds - points[0].at_seconds
        if self.span_seconds >= MIN_SPAN_SECONDS:
            self.bytes_per_day = (written - points[0].written_bytes) * DAY_SECONDS / self.span_seconds


class DiskWatch:
    """Keeps a day of samples for each disk in use. A disk that is off is not touched."""

    def __init__(self, view: HostView) -> None:
        self._view = view
        self._samples_by_disk: dict[SsdDisk, _DiskSamples] = {}

    async def poll(self, disks: Sequence[SsdDisk], now_seconds: float) -> None:
        """Reads the write counter of each disk in use, runs smartctl where that is due, and forgets other disks."""
        self._samples_by_disk = {
            d: self._samples_by_disk.get(d) or _DiskSamples() for d in disks if not d.off
        }
        for disk, samples in self._samples_by_disk.items():
            samples.record_written_bytes(
                now_seconds, await asyncio.to_thread(written_bytes, self._view, disk.path)
            )
        for disk, samples in self._samples_by_disk.items():
            if now_seconds >= samples.health_due_seconds:
                samples.record_health(now_seconds, await read_health(self._view, disk.path))

    def snapshot(self, disk: SsdDisk) -> DiskSnapshot:
        """Returns a disk's writes, health and remaining life as of the last poll; all unknown for a disk not polled.

        The remaining life counts the writes to all polled partitions of the drive.
        """
        samples = self._samples_by_disk.get(disk) or _DiskSamples()
        # The partitions of a drive wear it together.
        drive_bytes_per_day = sum(
            other.bytes_per_day or 0.0
            for d, other in self._samples_by_disk.items()
            if _drive_identity(d) == _drive_identity(disk)
        )
        return DiskSnapshot(
            name=disk.name,
            unit=disk.unit,
            size_bytes=disk.size_bytes,
            off=disk.off,
            written_bytes=samples.written_bytes,
            written_bytes_per_day=samples.bytes_per_day,
            measured_seconds=samples.span_seconds,
            healthy=samples.health.passed,
            wear_used_percent=samples.health.wear_used_percent,
            life_left_days=life_left_days(samples.health, drive_bytes_per_day),
            health_problem=samples.health.problem or "",
            smart_up=samples.smart_up,
            temperature_ok=samples.health.temperature_ok,
            media_errors=samples.health.media_errors,
            complaints=describe_complaints(samples.health),
        )


def _drive_identity(disk: SsdDisk) -> str:
    """Returns the identity of the whole drive, also for a partition."""
    # A partition's identity is its drive's, followed by "@" and a suffix.
    return disk.identity.rsplit("@", 1)[0]
