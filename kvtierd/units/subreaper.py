"""Lets a process inherit the orphans below it, which otherwise go to process 1."""

import ctypes

PR_SET_CHILD_SUBREAPER = 36


def become_subreaper() -> bool:
    """Makes the orphans below this process its children. Returns False if refused, as by some emulators."""
    return bool(ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0)
