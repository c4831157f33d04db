"""Tells a process that runs from a zombie, which stays in ``/proc`` for ever where process 1 reaps no orphans."""

from pathlib import Path

from kvtierd.base.processes import parse_stat


def is_zombie(stat: str | None) -> bool:
    """Returns whether this content of ``/proc/PID/stat`` shows a process that has ended with all its threads."""
    try:
        return parse_stat((stat or "").encode()).all_threads_ended
    except ValueError, IndexError:
        return False


def is_running(pid: int) -> bool:
    """Returns whether a process has this id and has not ended."""
    try:
        return not is_zombie(Path(f"/proc/{pid}/stat").read_text(errors="replace"))
    except FileNotFoundError, ProcessLookupError:
        return False
    except OSError:  # it is there, but /proc hides the processes of other users
        return True
