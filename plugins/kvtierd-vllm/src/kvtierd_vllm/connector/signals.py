"""Preserves the engine's signal handlers during MemCache's ``init``.

``init`` replaces the handlers of SIGTERM and other signals in native code and swallows the signals while it hangs, so
the engine could only be killed. The original handlers are restored periodically during ``init`` and once after it,
with libc's ``sigaction`` because Python allows that only in the main thread.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import signal
import threading
from collections.abc import Iterator
from typing import Final

_log = logging.getLogger(__name__)
_PRESERVED_SIGNALS: Final = (
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGABRT,
    signal.SIGSEGV,
)
_PERIOD_SECONDS: Final = 0.05
# struct sigaction takes 152 bytes on x86_64 and aarch64 (glibc, musl); it is copied as it is, never looked into.
_SIGACTION_BYTES: Final = 512


class _SavedSignalHandlers:
    """A copy of this process' handlers."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._saved = {number: self._read_sigaction(number) for number in _PRESERVED_SIGNALS}

    def _read_sigaction(self, number: int) -> bytes:
        """Returns the signal's raw ``struct sigaction``; empty if it cannot be read."""
        now = ctypes.create_string_buffer(_SIGACTION_BYTES)
        return now.raw if self._libc.sigaction(int(number), None, now) == 0 else b""

    def restore(self) -> list[str]:
        """Restores the handlers; returns the names of the signals whose handler had changed."""
        changed = []
        for number, saved in self._saved.items():
            if saved and self._read_sigaction(number) != saved:
                self._libc.sigaction(int(number), ctypes.create_string_buffer(saved, _SIGACTION_BYTES), None)
                changed.append(number.name)
        return changed


@contextlib.contextmanager
def kept_handlers() -> Iterator[None]:
    """Preserves the current signal handlers during and after the block. Works in any thread."""
    handlers = _SavedSignalHandlers()
    over = threading.Event()
    restored_signals: set[str] = set()

    def watch() -> None:
        while not over.wait(_PERIOD_SECONDS):
            restored_signals.update(handlers.restore())

    watcher = threading.Thread(target=watch, name="kvtierd-signals", daemon=True)
    watcher.start()
    try:
        yield
    finally:
        over.set()
        watcher.join()
        restored_signals.update(handlers.restore())
        if restored_signals:
            _log.info(
                "kvtierd: put back handlers that MemCache had replaced: %s",
                ", ".join(sorted(restored_signals)),
            )
