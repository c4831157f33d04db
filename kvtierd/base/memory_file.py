"""Makes a file that exists in memory only."""

from __future__ import annotations

import os

_MFD_CLOEXEC = 1


def create_memory_file(name: str) -> int:
    """Returns the descriptor of a new file from memfd_create(2), closed on exec. Raises ``OSError``.

    A Python that was built for an old C library, as conda's is, lacks the call and uses ctypes.
    """
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)
    import ctypes

    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
