"""Waits for a change of one file, with inotify."""

from __future__ import annotations

import asyncio
import ctypes
import os
from pathlib import Path

from kvtierd.base.tasks import wait_for_event

_IN_MODIFY = 0x2
_IN_MOVE_SELF = 0x800
_IN_ATTRIB = 0x4  # deleting an open file is IN_ATTRIB
_libc = ctypes.CDLL(None)


class FileWatch:
    """An inotify watch on one file. So that no change is missed, call ``arm``, read the file, then ``wait``."""

    def __init__(self, path: Path) -> None:
        self._path = os.fsencode(path)
        self._fd: int = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._armed = False

    def arm(self) -> None:
        """Watches the file that has the path now. Blocking: call it in a thread."""
        events = _IN_MODIFY | _IN_ATTRIB | _IN_MOVE_SELF
        self._armed = _libc.inotify_add_watch(self._fd, self._path, events) >= 0

    async def wait(self, timeout_seconds: float) -> None:
        """Waits for a change or the timeout; returns at once if the file is missing or inotify's limits are reached."""
        if not self._armed:
            return
        loop = asyncio.get_running_loop()
        changed = asyncio.Event()
        loop.add_reader(self._fd, changed.set)
        try:
            if await wait_for_event(changed, timeout_seconds):
                os.read(self._fd, 4096)
        finally:
            loop.remove_reader(self._fd)

    def close(self) -> None:
        fd = self._fd
        self._fd = -1
        if fd >= 0:
            os.close(fd)
