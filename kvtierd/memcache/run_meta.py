#!/usr/bin/env python3
"""Runs MemCache's MetaService so that a failed start is a failed process.

``MetaService.main()`` returns -1 on any start failure and the interpreter would then exit 0. This script exits
0 after SIGTERM, 1 on a failed start (the reason is on stderr, from MemCache) and 78 when the interpreter
that runs it has no usable memcache_hybrid or MemCache's lock file cannot be opened.

It is run by path in the inference engine's interpreter: standard library and memcache_hybrid only, nothing of
kvtierd. MMC_META_CONFIG_PATH in the environment names the configuration.

SIGTERM and SIGINT end the process at once. MemCache's own stop saves nothing, takes four seconds to close its
listeners one by one, and does not end while a rank owes it a reply.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import signal
import sys
import threading
from importlib import metadata
from pathlib import Path

EXIT_FAILED = 1
EXIT_CONFIG = 78  # sysexits EX_CONFIG: retrying cannot fix it
LOCK = Path("/tmp/mmc_meta_service.lock")  # noqa: S108 - MemCache's choice
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)


def lock_problem() -> str | None:
    """Returns why MemCache's existing lock file cannot be opened, or ``None``.

    MemCache says "already running" whatever the reason is.
    """
    try:
        owner = LOCK.lstat().st_uid
    except OSError:
        return None
    try:
        # O_CREAT as in MemCache: with fs.protected_regular it is what fails on another user's file, also for root.
        os.close(os.open(LOCK, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600))
    except OSError as error:
        return f"cannot open its lock file {LOCK} (owner: uid {owner}): {error.strerror}"
    return None


def exit_at_stop_signal() -> None:
    """Blocks SIGTERM and SIGINT, and starts a thread that ends the process at once when either arrives.

    Call it before the library starts its threads. Does nothing with MemCache 1.0.
    """

    def wait_and_exit() -> None:
        """Waits for a stop signal, flushes the C streams, and ends the process with status 0."""
        signal.sigwait(STOP_SIGNALS)
        ctypes.CDLL(None).fflush(None)  # the last second of MemCache's log
        os._exit(0)

    with contextlib.suppress(metadata.PackageNotFoundError):
        if metadata.version("memcache-hybrid").startswith("1.0."):
            return  # its main() keeps the interpreter lock, so no other thread would ever run
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
    threading.Thread(target=wait_and_exit, daemon=True).start()


def main() -> int:
    """Runs the MetaService until it is stopped; returns the exit status."""
    path = os.environ.get("MMC_META_CONFIG_PATH", "")
    if not Path(path).is_file():
        print(f"kvtierd-meta: MMC_META_CONFIG_PATH={path!r} is not a file", file=sys.stderr)
        return EXIT_CONFIG
    # Run by path, the script's directory is first in sys.path: its modules must not shadow the interpreter's own.
    sys.path[:] = [entry for entry in sys.path if Path(entry).resolve() != Path(__file__).resolve().parent]
    exit_at_stop_signal()
    # MemFabric 1.1.5 to 1.2.0 import torch. That would load torch_npu, which needs a driver that may not be here.
    os.environ.setdefault("TORCH_DEVICE_BACKEND_AUTOLOAD", "0")
    try:
        from memcache_hybrid import MetaService
    except (ImportError, OSError, RuntimeError) as error:  # also of its shared libraries, and of torch
        print(f"kvtierd-meta: {sys.executable} has no usable memcache_hybrid: {error}", file=sys.stderr)
        return EXIT_CONFIG
    # A rank takes two descriptors; the usual soft limit is 1024.
    with contextlib.suppress(OSError, ValueError):
        _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    result = MetaService.main()
    if result != 0:
        problem = lock_problem()
        if problem is not None:
            print(f"kvtierd-meta: {problem}", file=sys.stderr)
            return EXIT_CONFIG
        print(
            f"kvtierd-meta: the MetaService failed to start (it returned {result}): see the lines above",
            file=sys.stderr,
        )
        return EXIT_FAILED
    return 0


if __name__ == "__main__":
    sys.exit(main())
