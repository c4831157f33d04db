"""Frees the memory of closed connections.

They end in reference cycles, and Python schedules its collector by the number of objects, unaware of the TLS buffers
behind them. A process that allocates as little as a relay would hold on to them for hundreds of reconnections.
"""

import asyncio
import contextlib
import ctypes
import gc
import time

MIN_INTERVAL_SECONDS = 5.0
MAX_PROCESSOR_SHARE = 0.0001  # a collection holds up all calls, so with many connections it is rare


def collect_garbage_regularly() -> None:
    """Collects garbage and trims the heap, now and periodically. Call ``gc.freeze`` first, which makes it cheap."""
    began = time.thread_time()
    gc.collect()
    with contextlib.suppress(AttributeError):  # not glibc
        ctypes.pythonapi.malloc_trim(0)
    pause_seconds = max(MIN_INTERVAL_SECONDS, (time.thread_time() - began) / MAX_PROCESSOR_SHARE)
    asyncio.get_running_loop().call_later(pause_seconds, collect_garbage_regularly)
