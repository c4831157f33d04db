"""Says after Ctrl-C what a verb leaves going on or undone, and which command continues."""

from __future__ import annotations

from kvtierd.cli.common import print_text

_lines: list[str] = []


def if_interrupted(remains: str, hint: str = "") -> None:
    """Sets what Ctrl-C leaves from now on. A verb calls this before each step that changes something."""
    _lines[:] = [f"kvtierctl: interrupted: {remains}"]
    if hint:
        _lines.append(f"  do:  {hint}")


def report_interruption() -> None:
    """Prints what ``if_interrupted`` has set last; nothing for a verb that only reads."""
    if _lines:
        print_text("", *_lines, error=True)  # the terminal has left ^C on the present line


def forget_interruption() -> None:
    _lines.clear()
