"""The lease deadline of a guarded unit: a one-line file that the daemon writes and the guard reads.

``<boot id> <seconds of CLOCK_BOOTTIME>``. Unlike a connection, a file works for a guard of another user, survives
restarts of the daemon, and is the same for all readers. Standard library only: the keeper of a shim imports this.
"""

from __future__ import annotations

import contextlib
import os
import time

POLL_SECONDS = 0.2  # how often a guard reads the file; the deadline itself is enforced to the millisecond
MAX_LINE_BYTES = 256
_BOOT_ID = "/proc/sys/kernel/random/boot_id"


def now_seconds() -> float:
    """The clock of all deadlines: it cannot be set, and keeps running while the host is suspended."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def write_deadline(path: str, until_seconds: float) -> None:
    """Atomically sets the deadline; one in the past kills the unit now.

    Raises:
        OSError: it cannot be written; the deadline before this one holds.
    """
    unfinished = f"{path}.new"
    with open(unfinished, "w", encoding="ascii") as file:  # noqa: PTH123
        file.write(f"{_boot_id()} {until_seconds:.6f}\n")
    os.replace(unfinished, path)  # noqa: PTH105


def read_deadline(path: str) -> float | None:
    """The deadline in CLOCK_BOOTTIME seconds; ``None`` if the file is missing, invalid or from another boot."""
    with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:  # noqa: PTH123
        boot, _, seconds = file.read(MAX_LINE_BYTES).decode("ascii").partition(" ")
        if boot == _boot_id():
            return float(seconds)
    return None


def _boot_id() -> str:
    with open(_BOOT_ID, encoding="ascii") as file:  # noqa: PTH123
        return file.read().strip()
