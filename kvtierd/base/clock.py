"""The clock of leases and deadlines, and the boot to which its values belong."""

from __future__ import annotations

import time


def boottime_seconds() -> float:
    """The time since boot. This clock is never set, and keeps counting while the host is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def kernel_boot_id() -> str:
    """The kernel's random id of this boot. Raises ``OSError``."""
    # Not pathlib, which would cost each unit's keeper 1 MB.
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:  # noqa: PTH123
        return file.read().strip()
