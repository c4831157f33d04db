"""Keeps the daemon's resident memory small."""

import contextlib
import ctypes
import gc

from kvtierd.base.tasks import sleep_to_tick

TRIM_SECONDS = 30.0
# Above what one scrape of all engines has in flight, little of which is garbage.
GC_THRESHOLD_OBJECTS = 20_000
_M_ARENA_MAX = -8


def share_one_heap() -> None:
    """Stops glibc from giving each thread a heap of its own. Call it before threads start."""
    with contextlib.suppress(AttributeError):  # another C library
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


async def keep_heap_trimmed() -> None:
    """Collects garbage and gives freed memory back to the kernel every ``TRIM_SECONDS``, until cancelled.

    By itself, glibc gives memory back only at the top of a heap. Only a full collection empties Python's free lists,
    which grow to megabytes, and an idle process rarely gets to one.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)  # only glibc has it
    gc.collect()
    gc.freeze()  # later collections skip what the start has loaded
    gc.set_threshold(GC_THRESHOLD_OBJECTS)
    while True:
        if trim is not None:
            trim(0)
        await sleep_to_tick(TRIM_SECONDS)
        gc.collect()
