"""Lets the relay use the memory of one body again for the next."""

import contextlib
import ctypes
from typing import Final

MAX_HEAP_BLOCK_BYTES: Final = 4 * 1024**2  # a larger one goes back to the kernel when it is freed
KEPT_FREE_BYTES: Final = 8 * 1024**2
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3


def keep_freed_memory() -> None:
    """By itself, glibc gives a body's pages back after each request, and the next takes a fault for each."""
    with contextlib.suppress(AttributeError):  # another C library
        set_option = ctypes.CDLL(None).mallopt
        set_option(_M_MMAP_THRESHOLD, MAX_HEAP_BLOCK_BYTES)
        set_option(_M_TRIM_THRESHOLD, KEPT_FREE_BYTES)
