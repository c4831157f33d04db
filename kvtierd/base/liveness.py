"""Tells a process that runs from a zombie, which stays in ``/proc`` for ever where process 1 reaps no orphans."""

from __future__ import annotations

from pathlib import Path

_STATE_FIELD = 0  # counted from the end of the command, which may hold spaces and parentheses
_THREADS_FIELD = 17


def is_zombie(stat: str | None) -> bool:
    """Returns whether this content of ``/proc/PID/stat`` shows a process that has ended with all its threads."""
    fields = (stat or "").rpartition(")")[2].split()
    if len(fields) <= _THREADS_FIELD:
        return False
    # The state is the first thread's. Sockets and devices stay open until the last thread has ended.
    return fields[_STATE_FIELD] in "ZXx" and fields[_THREADS_FIELD] in {"0", "1"}


def is_running(pid: int) -> bool:
    """Returns whether a process has this id and has not ended."""
    try:
        return not is_zombie(Path(f"/proc/{pid}/stat").read_text(errors="replace"))
    except (FileNotFoundError, ProcessLookupError):
        return False
    except OSError:  # it is there, but /proc hides the processes of other users
        return True
