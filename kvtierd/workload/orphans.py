"""Kills and reaps the processes that the demo has started. Process 1 of a container may reap no orphans."""

import contextlib
import os
import signal
import time

from kvtierd.base.processes import Stat
from kvtierd.units import procfs
from kvtierd.units.subreaper import become_subreaper

KILL_TIMEOUT_SECONDS = 30.0
POLL_SECONDS = 0.02


class OrphanReaper:
    """Makes this process a subreaper, which adopts orphaned descendants. Each unit's shim is orphaned at once."""

    def __init__(self) -> None:
        # A shell may have given it children: the reader in ``kvtierctl demo > >(tee log)`` is one.
        self._inherited = {stat.pid for stat in procfs.descendants([os.getpid()], procfs.process_table())}
        become_subreaper()

    def kill_all(self) -> None:
        """Kills and reaps all new children, and then their adopted descendants, for at most 30 seconds."""
        deadline = time.monotonic() + KILL_TIMEOUT_SECONDS
        while (children := self._new_children()) and time.monotonic() < deadline:
            for child in children:
                with contextlib.suppress(ChildProcessError, PermissionError):
                    procfs.send_signal(child, signal.SIGKILL)
                    os.waitpid(child.pid, os.WNOHANG)
            time.sleep(POLL_SECONDS)

    def _new_children(self) -> list[Stat]:
        """Returns the children of this process, except processes that existed when the reaper was created."""
        processes = procfs.process_table().values()
        return [stat for stat in processes if stat.ppid == os.getpid() and stat.pid not in self._inherited]
