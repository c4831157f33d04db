"""Says after Ctrl-C what a verb leaves going on or undone, and which command continues."""

from kvtierd.cli.common import print_text

_notice_lines: list[str] = []


def set_interrupt_notice(remains: str, hint: str = "") -> None:
    """Sets the message to print after Ctrl-C: what remains, and what to do.

    A verb calls this before each step that changes something.
    """
    _notice_lines[:] = [f"kvtierctl: interrupted: {remains}"]
    if hint:
        _notice_lines.append(f"  do:  {hint}")


def print_interrupt_notice() -> None:
    """Prints on stderr what ``set_interrupt_notice`` has set last; nothing for a verb that only reads."""
    if _notice_lines:
        print_text("", *_notice_lines, error=True)  # the terminal has left ^C on the present line


def clear_interrupt_notice() -> None:
    _notice_lines.clear()
