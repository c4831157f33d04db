"""The daemon's clocks, and the boot to which their values belong.

The functions read the system's clocks, unless the caller runs under another :class:`Clock`, as a simulation
does. Each unit's shim imports this module, so it imports nothing that costs memory.
"""

import contextvars
import time

UNCONFIRMED_SECONDS = 1e9  # the age of a view that no master has confirmed since this node was started


class Clock:
    """The system's clocks. A simulation overrides all four methods."""

    def monotonic_seconds(self) -> float:
        return time.monotonic()

    def boottime_seconds(self) -> float:
        return time.clock_gettime(time.CLOCK_BOOTTIME)

    def unix_seconds(self) -> float:
        return time.time()

    def boot_id(self) -> str:
        # Not pathlib, which would cost each unit's shim 1 MB.
        with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:  # noqa: PTH123
            return file.read().strip()


_SYSTEM_CLOCK = Clock()
_clock: contextvars.ContextVar[Clock] = contextvars.ContextVar("clock", default=_SYSTEM_CLOCK)


def context_with_clock(clock: Clock) -> contextvars.Context:
    """Returns a copy of the current context in which this module's functions read ``clock``.

    Use it with ``Context.run`` or ``create_task(..., context=...)``. Tasks and callbacks started there inherit it.
    """
    context = contextvars.copy_context()
    context.run(_clock.set, clock)
    return context


def monotonic_seconds() -> float:
    """Returns the time for deadlines and durations. This clock is never set, and stops while the host is suspended."""
    return _clock.get().monotonic_seconds()


def boottime_seconds() -> float:
    """Returns the time since boot. This clock is never set, and keeps counting while the host is suspended."""
    return _clock.get().boottime_seconds()


def unix_seconds() -> float:
    """Returns the time of day, for records and for people. This clock may be set, and differs between hosts."""
    return _clock.get().unix_seconds()


def kernel_boot_id() -> str:
    """Returns the kernel's random id of this boot. Raises ``OSError``."""
    return _clock.get().boot_id()
