"""The lease guard of a systemd service: kills its main process when the lease expires, even if the daemon is gone.

Started by systemd in the unit's place: it leaves a guard in the unit's control group and becomes the unit's program by
exec, so that the main process is the unit's own. The guard reads the deadline from a file (``guard_file``). It is
watched itself: it feeds systemd's watchdog only up to the deadline, so a guard that is killed or frozen gets the unit
killed as well (``WatchdogSignal=SIGKILL``). Under a shim, the shim is the guard.

Command line (behind the boot line's import root): ``DEADLINE_FILE PROGRAM ARGUMENT...``
"""

import contextlib
import ctypes
import os
import signal
import socket
import sys
import time

from kvtierd.base.clock import boottime_seconds
from kvtierd.units.guard_file import POLL_SECONDS, read_deadline

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import NoReturn

BOOT_GUARD = "import sys; sys.path.append(sys.argv[1]); from kvtierd.units.guard import main; main()"
EXIT_NO_LEASE = 75  # of sysexits.h: a temporary failure
WATCHDOG_SLACK_SECONDS = 0.3  # lets the guard act before the watchdog
PR_SET_PDEATHSIG = 1
# The sd_notify variables are for the guard and are removed from the unit's environment.
GUARD_VARIABLES = ("NOTIFY_SOCKET", "WATCHDOG_USEC", "WATCHDOG_PID")


def guarded_argv(deadline_file: str, argv: tuple[str, ...]) -> tuple[str, ...]:
    """Returns the command line that runs ``argv`` under a lease guard."""
    import kvtierd

    root = os.path.dirname(os.path.dirname(os.path.abspath(kvtierd.__file__)))  # noqa: PTH100, PTH120
    return (sys.executable, "-I", "-S", "-c", BOOT_GUARD, root, deadline_file, *argv)


def main() -> NoReturn:
    """Forks the guard and executes the unit's command, or exits with ``EXIT_NO_LEASE`` without a valid lease.

    ``argv`` is the import root, the deadline's file and the unit's command.
    """
    path, *command = sys.argv[2:]
    until = read_deadline(path)
    if until is None or until <= boottime_seconds():
        print("kvtierd-guard: there is no lease: not started", file=sys.stderr)
        sys.exit(EXIT_NO_LEASE)
    notify = os.environ.get("NOTIFY_SOCKET", "")
    environment = {name: value for name, value in os.environ.items() if name not in GUARD_VARIABLES}
    unit_pid = os.getpid()
    # Blocked before the fork, so that there is no moment in which SIGTERM could end the guard.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # stays blocked in the guard
    if os.fork() == 0:
        try:
            enforce_lease(path, unit_pid, until, notify)
        finally:
            os._exit(0)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    os.execvpe(command[0], command, environment)  # noqa: S606


def enforce_lease(path: str, unit_pid: int, until: float, notify_socket: str) -> None:
    """Polls the deadline file, feeds the watchdog, and kills the unit at the deadline. Returns once the unit ends.

    The unit is the guard's parent, so its process id cannot pass to another process while the guard lives.
    """
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)  # gone at once when the unit is
    with contextlib.suppress(OSError), open("/proc/self/comm", "w", encoding="ascii") as file:  # noqa: PTH123
        file.write("kvtierd-guard")
    feed_watchdog(notify_socket, until)
    # This also covers a unit that ended before the ``prctl`` above.
    while os.getppid() == unit_pid:
        left_seconds = until - boottime_seconds()
        if left_seconds <= 0:
            print(
                "kvtierd-guard: this node holds no lease as the master: killing the unit",
                file=sys.stderr,
                flush=True,
            )
            os.kill(unit_pid, signal.SIGKILL)
            return
        time.sleep(min(left_seconds, POLL_SECONDS))
        new_deadline = read_deadline(path)
        if new_deadline is not None and new_deadline != until:
            until = new_deadline
            feed_watchdog(notify_socket, until)


def feed_watchdog(notify_socket: str, until: float) -> None:
    """Sets systemd's watchdog to expire shortly after the deadline.

    Does nothing without a socket, and ignores send errors.
    """
    if not notify_socket:
        return
    microseconds = max(1, int((until - boottime_seconds() + WATCHDOG_SLACK_SECONDS) * 1_000_000))
    # systemd writes the leading zero byte of an abstract socket's name as "@".
    address = "\0" + notify_socket[1:] if notify_socket.startswith("@") else notify_socket
    # Not fatal: systemd then keeps the previous timeout, which is shorter.
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
        channel.settimeout(POLL_SECONDS)
        channel.sendto(f"WATCHDOG_USEC={microseconds}\nWATCHDOG=1".encode(), address)
