"""Restarts of the master's daemon on a busy machine: ``python -m bench.master_restarts [COUNT]``.

Three real daemons, a lease of 6 s. Busy processes are added only while the machine's load is under 8. The restarts
follow each other within the long lease of the one before, so each is also checked for a long lease of its own.
"""

import contextlib
import os
import signal
import statistics
import subprocess
import sys
import threading
from collections.abc import Iterator

from bench.report import Row, report_and_exit
from kvtierd.base.clock import boottime_seconds
from tests.support.cluster_lab import Cluster

TARGET_LOAD = 8
SAMPLE_SECONDS = 5.0
BUSY_LOOP = "import os, sys\nwhile os.getppid() == int(sys.argv[1]): pass"  # ends with its parent


@contextlib.contextmanager
def machine_load() -> Iterator[list[float]]:
    """Keeps the load average near ``TARGET_LOAD``; yields its samples, from when it was first reached."""
    samples: list[float] = []
    busy: list[subprocess.Popen[bytes]] = []
    done, reached = threading.Event(), threading.Event()

    def end_one() -> None:
        process = busy.pop()
        process.kill()
        process.wait()

    def regulate() -> None:
        while not done.wait(SAMPLE_SECONDS):
            load = os.getloadavg()[0]
            samples.append(load)
            if load >= TARGET_LOAD - 0.5:
                reached.set()
            if load < TARGET_LOAD and len(busy) < TARGET_LOAD:
                busy.append(subprocess.Popen([sys.executable, "-c", BUSY_LOOP, str(os.getpid())]))
            elif load > TARGET_LOAD and busy:
                end_one()

    thread = threading.Thread(target=regulate)
    thread.start()
    try:
        reached.wait(300)
        del samples[:-1]
        yield samples
    finally:
        done.set()
        thread.join()
        while busy:
            end_one()


def rows(count: int) -> list[Row]:
    """SIGTERM and a new daemon, ``count`` times."""
    kept = extended = 0
    away = []
    with Cluster(3) as lab:
        lab.wait_well(300)
        with machine_load() as loads:
            for number in range(1, count + 1):
                node = lab[lab.wait_well(300)]
                before, began = node.pid("meta-main"), boottime_seconds()
                node.stop_daemon()
                extended += node.guard_deadline_seconds() - began >= 60
                node.start_daemon()
                lab.master(300)
                away.append(boottime_seconds() - began)
                lab.wait_well(300)
                kept += node.pid("meta-main") == before != 0
                print(
                    f"{number}: {kept} kept, {extended} extended, {away[-1]:.1f} s, load {loads[-1]:.1f}",
                    file=sys.stderr,
                )
    load = statistics.median(loads)
    return [
        Row(
            "restarts of the master's daemon: the same MetaService",
            f"{kept} of {count}",
            "all",
            kept == count,
        ),
        Row("  stops that extended the lease", f"{extended} of {count}", "all", extended == count),
        Row(
            "  SIGTERM until master again: median, maximum",
            f"{statistics.median(away):.1f} s, {max(away):.1f} s",
            "< 60 s",
            max(away) < 60,
        ),
        Row(
            "  load: minimum, median, maximum",
            f"{min(loads):.1f}, {load:.1f}, {max(loads):.1f}",
            "about 8 or more",
            load >= TARGET_LOAD - 0.5,
        ),
    ]


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # cleans up
    report_and_exit(rows(int(sys.argv[1]) if len(sys.argv) > 1 else 50))
