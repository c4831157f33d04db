"""The lease deadline of a guarded unit: a one-line file that the daemon writes and the guard reads.

``<boot id> <seconds of CLOCK_BOOTTIME>``. Unlike a connection, a file works for a guard of another user, survives
restarts of the daemon, and is the same for all readers. It imports little, since each shim loads it.
"""

import contextlib
import os

from kvtierd.base.clock import kernel_boot_id

POLL_SECONDS = 0.2  # how often a guard reads the file; the deadline itself is enforced to the millisecond
MAX_LINE_BYTES = 256


def write_deadline(path: str, until_seconds: float) -> None:
    """Atomically sets the deadline; one in the past kills the unit now.

    Raises:
        OSError: it cannot be written; the deadline before this one holds.
    """
    unfinished = f"{path}.new"
    with open(unfinished, "w", encoding="ascii") as file:  # noqa: PTH123
        file.write(f"{kernel_boot_id()} {until_seconds:.6f}\n")
    os.replace(unfinished, path)  # noqa: PTH105


def read_deadline(path: str) -> float | None:
    """Returns the deadline in CLOCK_BOOTTIME seconds; ``None`` if the file is missing, invalid or of another boot."""
    with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:  # noqa: PTH123
        boot, _, seconds = file.read(MAX_LINE_BYTES).decode("ascii").partition(" ")
        if boot == kernel_boot_id():
            return float(seconds)
    return None
