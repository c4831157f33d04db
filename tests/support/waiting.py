"""Waiting for a condition that another process, thread or task brings about."""

import asyncio
import inspect
import os
import time

from kvtierd.errors import KvtierError
from kvtierd.workload.demo import ProgressDeadline

PATIENCE_SECONDS = 30.0  # only a failing test waits this long
SLOWEST_FACTOR = 5  # while the test's processes work, or wait for a processor
LONGEST_SECONDS = SLOWEST_FACTOR * PATIENCE_SECONDS  # for a blocking call, whose progress cannot be seen
POLL_SECONDS = 0.005


def _patience(idle_seconds, limit_seconds, clock):
    if limit_seconds is not None:
        return ProgressDeadline(limit_seconds, limit_seconds, clock)
    return ProgressDeadline(idle_seconds, SLOWEST_FACTOR * idle_seconds, clock)


def wait_until(
    condition, idle_seconds=PATIENCE_SECONDS, what="", max_poll_seconds=0.05, *, limit_seconds=None
):
    """Blocks until ``condition()`` is true, and returns its value.

    It fails after ``idle_seconds`` in which this process and those below it did not work, and after five times as long
    in any case. ``limit_seconds`` sets a fixed limit instead, for a test that is about that limit.

    A ``KvtierError`` counts as false, since the daemon may be away. ``what`` explains a failure; it may be a function.
    """
    patience = _patience(idle_seconds, limit_seconds, time.monotonic)
    pause_seconds = POLL_SECONDS
    while True:
        try:
            if value := condition():
                return value
            last_error = ""
        except KvtierError as error:
            last_error = f"\n{error}"
        if limit_seconds is None:
            patience.sample_usage([os.getpid()])
        assert not patience.expiry_reason(), (
            f"{patience.expiry_reason()}: {what() if callable(what) else what}{last_error}"
        )
        time.sleep(min(pause_seconds, max_poll_seconds))  # real time: the shared poll
        pause_seconds = min(1.5 * pause_seconds, 10.0)


def seconds_until(condition, limit_seconds, what=""):
    """Returns how long the condition took to come true, and fails after ``limit_seconds``."""
    started = time.monotonic()
    wait_until(condition, what=what, limit_seconds=limit_seconds)
    return time.monotonic() - started


async def until(condition, limit_seconds=None, describe=str, *, idle_seconds=PATIENCE_SECONDS):
    """The same on the running loop and its clock. ``condition`` may be async; ``describe()`` explains a failure."""
    patience = _patience(idle_seconds, limit_seconds, asyncio.get_running_loop().time)
    while True:
        value = condition()
        if inspect.isawaitable(value):
            value = await value
        if value:
            return value
        if limit_seconds is None:
            patience.sample_usage([os.getpid()])
        assert not patience.expiry_reason(), f"{patience.expiry_reason()}: {describe()}"
        await asyncio.sleep(POLL_SECONDS)  # real time: the shared poll
