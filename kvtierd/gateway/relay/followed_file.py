"""Follows a file that the daemon replaces."""

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import Final

POLL_SECONDS: Final = 0.2


class FollowedFile[T]:
    """The last content of a file that could be parsed."""

    def __init__(self, path: Path, parse: Callable[[bytes], T], default: T) -> None:
        self.content = default
        self._path = path
        self._parse = parse
        self._version: object = None

    def refresh(self) -> bool:
        """Returns whether there is new content."""
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            status = self._path.stat()
            version = (status.st_ino, status.st_mtime_ns, status.st_size)
            if version != self._version:
                self.content = self._parse(self._path.read_bytes())
                self._version = version
                return True
        return False
