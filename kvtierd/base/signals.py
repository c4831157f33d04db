"""Protects a clean-up from being interrupted."""

import contextlib
import signal
import threading
from collections.abc import Iterable, Iterator

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@contextlib.contextmanager
def ignore_stop_signals(numbers: Iterable[signal.Signals] = STOP_SIGNALS) -> Iterator[None]:
    """Ignores these signals within the block. Does nothing outside the main thread."""
    with contextlib.ExitStack() as restore:
        if threading.current_thread() is threading.main_thread():
            for number in numbers:
                previous_handler = signal.signal(number, signal.SIG_IGN)
                restore.callback(signal.signal, number, previous_handler)
        yield
