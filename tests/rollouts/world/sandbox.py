"""An audit hook that keeps a run away from the real host, and that lets a write of a file fail, or kill its daemon.

A hook cannot be removed, so each run has a process of its own.
"""

import os
import sys
from pathlib import Path

FORBIDDEN_EVENTS = frozenset(
    {
        "socket.__new__",
        "socket.getaddrinfo",
        "socket.gethostbyname",
        "subprocess.Popen",
        "os.system",
        "os.exec",
        "os.fork",
        "os.posix_spawn",
        "os.kill",
        "os.killpg",
        "signal.pthread_kill",
        "_thread.start_new_thread",
    }
)
_WRITING_EVENTS = frozenset({"open", "os.rename", "os.remove", "os.mkdir", "os.symlink"})


class ProcessKilled(BaseException):
    """Unwinds the callback in which a daemon was killed, before that callback writes anything else."""


def _resolve(name, directory_descriptor):
    directory = os.readlink(f"/proc/self/fd/{directory_descriptor}") if directory_descriptor >= 0 else ""
    return Path(directory, os.fsdecode(name))


def install_sandbox(scheduler, report_escape):
    """Makes each forbidden call fail, and reports the call."""

    def audit(event, arguments):
        loop = scheduler.current
        if event in FORBIDDEN_EVENTS and loop is not None:
            report_escape(event)
            raise PermissionError(f"a simulation must not use {event}")
        if event not in _WRITING_EVENTS or not hasattr(loop, "before_replacing_file"):
            return
        is_reading = event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR)
        if not loop.is_alive and not is_reading:
            raise ProcessKilled
        if event == "os.rename":
            _, target, _, directory_descriptor = arguments
            loop.before_replacing_file(_resolve(target, directory_descriptor))

    sys.addaudithook(audit)
