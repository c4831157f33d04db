"""Lets a test act as another user."""

import contextlib
import os


@contextlib.contextmanager
def acting_as(uid, gid):
    """In a default container root lacks CAP_SYS_PTRACE, so only a process's own user can read its environment."""
    uid_before = os.geteuid()
    gid_before = os.getegid()
    try:
        os.setegid(gid)
        os.seteuid(uid)
        yield
    finally:
        os.seteuid(uid_before)
        os.setegid(gid_before)
