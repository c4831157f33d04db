"""Protects a clean-up from being interrupted."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator


@contextlib.contextmanager
def ignore_stop_signals() -> Iterator[None]:
    """Ignores SIGINT, SIGTERM and SIGHUP within the block. Does nothing outside the main thread."""
    with contextlib.ExitStack() as restore:
        if threading.current_thread() is threading.main_thread():
            for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
                previous_handler = signal.signal(number, signal.SIG_IGN)
                restore.callback(signal.signal, number, previous_handler)
        yield
