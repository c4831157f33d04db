"""Progress messages on stderr."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any

from kvtierd.cli.common import print_text


class progress:  # noqa: N801 - used like a function
    """A progress line: updated in place on a terminal, otherwise one line per change."""

    def __init__(self, *, quiet: bool) -> None:
        self._quiet = quiet
        self._terminal = sys.stderr.isatty()
        self._last = ""
        self._status: Any = None
        self._started = time.monotonic()

    @property
    def terminal(self) -> bool:
        """Whether output goes to a terminal, where frequent updates are acceptable."""
        return self._terminal and not self._quiet

    def __enter__(self) -> Callable[[str], None]:
        if self._terminal and not self._quiet:
            from kvtierd.cli.console import Console

            self._status = Console(stderr=True).status("")
        return self._say

    def __exit__(self, *_: object) -> None:
        if self._status is not None:
            self._status.stop()

    def _say(self, text: str) -> None:
        if self._quiet or text == self._last:
            return
        self._last = text
        if self._status is not None:
            if text:
                self._status.update(self._status.console.render_str(text))
                self._status.start()
            else:
                self._status.stop()
        elif text:
            print_text(f"[{time.monotonic() - self._started:5.1f}s] {text}", error=True)
