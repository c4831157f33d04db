"""Lets the demo end and reap all that it has started. Process 1 of a container may reap no orphans."""

from __future__ import annotations

import contextlib
import os
import signal
import time

from kvtierd.units import procfs
from kvtierd.units.subreaper import become_subreaper

END_SECONDS = 30.0
POLL_SECONDS = 0.02


class Orphans:
    """Makes this process the parent of every process below it that loses its own, as each unit's shim does at once."""

    def __init__(self) -> None:
        # A shell may have given it children: the reader in ``kvtierctl demo > >(tee log)`` is one.
        self._inherited = {stat.pid for stat in procfs.descendants([os.getpid()], procfs.process_table())}
        become_subreaper()

    def end_all(self) -> None:
        """Kills and reaps all new children, and then theirs, which have become its own."""
        deadline = time.monotonic() + END_SECONDS
        while (children := self._children()) and time.monotonic() < deadline:
            for child in children:
                with contextlib.suppress(ChildProcessError, PermissionError):
                    procfs.send_signal(child, signal.SIGKILL)
                    os.waitpid(child.pid, os.WNOHANG)
            time.sleep(POLL_SECONDS)

    def _children(self) -> list[procfs.Stat]:
        processes = procfs.process_table().values()
        return [stat for stat in processes if stat.ppid == os.getpid() and stat.pid not in self._inherited]
