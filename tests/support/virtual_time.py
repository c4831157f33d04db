"""An asyncio loop whose time jumps from one thing to do to the next, so that hours of leases take seconds."""

import asyncio
import contextlib
import selectors
import threading
import time

import pytest

from kvtierd.base.tasks import next_tick


class _Jump(selectors.SelectSelector):
    """Instead of waiting, moves the loop's time."""

    loop = None

    def select(self, timeout=None):
        ready = super().select(0)
        if not ready and timeout and timeout > 0:
            self.loop.now += timeout
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """``now`` is its time, in seconds since it was made."""

    def __init__(self):
        self.now = 0.0
        selector = _Jump()
        selector.loop = self
        super().__init__(selector)

    def time(self):
        return self.now


def run_virtually(main):
    """Runs an async function to its end in virtual time."""
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(main)


_gate_of_thread = {}


class Gate(threading.Event):
    """Holds a worker thread, as a slow disk does. Virtual time passes while the thread waits here."""

    def wait(self, timeout=None):
        _gate_of_thread[threading.get_ident()] = self
        try:
            return super().wait(timeout)
        finally:
            del _gate_of_thread[threading.get_ident()]


@contextlib.contextmanager
def virtual_clocks(loop):
    """Puts a running loop and the leases' clock on virtual time, in which work in an executor takes no time."""
    now = next_tick(loop.time(), 60.0)  # periodic work is aligned, so its phase is the same in every run
    jobs = set()
    real_select, real_run, real_clock = loop._selector.select, loop.run_in_executor, time.clock_gettime

    def select(timeout):
        nonlocal now
        held = sum(not gate.is_set() for gate in list(_gate_of_thread.values()))
        if timeout is None or (timeout and len(jobs) > held):
            return real_select(0.001)
        ready = real_select(0)
        now += 1e-4 + (0 if ready else timeout)  # always a little, so that a deadline is passed, not just met
        return ready

    def run_in_executor(*arguments):
        job = real_run(*arguments)
        jobs.add(job)
        job.add_done_callback(jobs.discard)
        return job

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(loop, "time", lambda: now)
        patch.setattr(loop, "run_in_executor", run_in_executor)
        patch.setattr(loop._selector, "select", select)
        patch.setattr(time, "clock_gettime", lambda c: now if c == time.CLOCK_BOOTTIME else real_clock(c))
        yield
