"""Watches the daemon's own directories for room, and writes the events that had to wait for it."""

import asyncio
import os
from typing import Final

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.wording import pluralize
from kvtierd.node.state import Node

FULL_BYTES: Final = 1024 * 1024  # with less room than this, the next few writes fail
_CONSEQUENCES: Final = {
    "state": "changed settings cannot be applied",
    "logs": "what units write is lost",
    "runtime": "units may not start",
}
DIRECTORY_FULL: Final = ProblemKind("state.full", "The state, log or runtime directory has no room left.")
EVENTS_UNWRITTEN: Final = ProblemKind(
    "state.events-unwritten", "Events cannot be written to the state directory."
)


class StorageWatch:
    """Finds full state, log and runtime directories. Looks in a thread, since a file system can hang."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._full: list[str] = []

    async def check(self) -> None:
        """Notes which directories are full, and writes the events that could not be written before."""
        self._full = await asyncio.to_thread(self._full_directories)
        self._node.events.flush()

    def problems(self) -> list[Problem]:
        """Returns a problem for each directory that was full at the last check, and for unwritten events."""
        paths = self._node.settings.paths
        problems = []
        for name in self._full:
            path = getattr(paths, name)
            message = f"the {name} directory {path} is full, so {_CONSEQUENCES[name]}"
            problems.append(DIRECTORY_FULL(message, hint="free some space there", subject=path))
        unwritten = self._node.events.unwritten
        if unwritten and "state" not in self._full:
            message = f"{pluralize(unwritten, 'event')} could not be written to {paths.state} yet"
            problems.append(EVENTS_UNWRITTEN(message, hint="check that it is writable", subject=paths.state))
        return problems

    def _full_directories(self) -> list[str]:
        """Returns which of "state", "logs" and "runtime" are full."""
        return [name for name in _CONSEQUENCES if _is_full(getattr(self._node.settings.paths, name))]


def _is_full(directory: str) -> bool:
    """Returns whether the file system has less than ``FULL_BYTES`` or no inode left; False on an error."""
    try:
        usage = os.statvfs(directory)
    except OSError:
        return False
    # A file system without a limit reports totals of 0.
    no_blocks = usage.f_blocks > 0 and usage.f_bavail * usage.f_frsize < FULL_BYTES
    return no_blocks or (usage.f_files > 0 and usage.f_favail == 0)
