"""Makes a file that exists in memory only."""

from __future__ import annotations

import os

_MFD_CLOEXEC = 1


def memory_file(name: str) -> int:
    """The descriptor of a new file. A Python that was built for an old C library, as conda's is, lacks the call."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    import ctypes

    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
