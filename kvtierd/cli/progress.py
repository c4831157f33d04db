"""Progress messages on stderr."""

import sys
import time
from collections.abc import Callable
from typing import Any

from kvtierd.cli.common import print_text


class ProgressLine:
    """A progress line on stderr: updated in place on a terminal, otherwise one line per change.

    Entering the context returns the function that shows a message.
    """

    def __init__(self, *, quiet: bool) -> None:
        self._quiet = quiet
        self._is_tty = sys.stderr.isatty()
        self._last_message = ""
        self._status: Any = None
        self._started = time.monotonic()

    @property
    def is_on_terminal(self) -> bool:
        """Whether output goes to a terminal, where frequent updates are acceptable."""
        return self._is_tty and not self._quiet

    def __enter__(self) -> Callable[[str], None]:
        if self._is_tty and not self._quiet:
            from kvtierd.cli.console import Console

            self._status = Console(stderr=True).status("")
        return self._show_message

    def __exit__(self, *_: object) -> None:
        if self._status is not None:
            self._status.stop()

    def _show_message(self, text: str) -> None:
        """Shows the message unless quiet or unchanged. An empty message removes the line from a terminal."""
        if self._quiet or text == self._last_message:
            return
        self._last_message = text
        if self._status is not None:
            if text:
                self._status.update(self._status.console.render_str(text))
                self._status.start()
            else:
                self._status.stop()
        elif text:
            print_text(f"[{time.monotonic() - self._started:5.1f}s] {text}", error=True)
