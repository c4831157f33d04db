"""Bounds MemFabric's traces: every process that joins the pool writes one of up to 10 MiB, and none is ever removed."""

import contextlib
import os
import re

from kvtierd.base.openat import open_directory

KEPT_TRACES = 64  # twice the engine processes and pool holders of a large host
PRUNE_SECONDS = 600.0
_TRACE_NAME = re.compile(r"ptracer_\d+\.dat")


def prune_traces(emulation_root: str | None) -> None:
    """Deletes all of MemFabric's trace files but the newest ``KEPT_TRACES``, and ignores errors.

    The process id in a name may be a container's, so it does not tell who has ended.
    """
    logs = "/var/log" if emulation_root is None else f"{emulation_root}/log"
    with contextlib.suppress(OSError), open_directory(f"{logs}/memfabric_hybrid") as directory:
        written = {}
        for name in filter(_TRACE_NAME.fullmatch, os.listdir(directory)):  # noqa: PTH208 - a descriptor
            with contextlib.suppress(OSError):
                written[name] = os.lstat(name, dir_fd=directory).st_mtime_ns
        for name in sorted(written, key=written.__getitem__)[:-KEPT_TRACES]:
            with contextlib.suppress(OSError):
                os.unlink(name, dir_fd=directory)
