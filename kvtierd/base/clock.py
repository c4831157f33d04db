"""The clock for leases: it is never stepped and keeps counting during suspend."""

from __future__ import annotations

import time


def boottime_seconds() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)
