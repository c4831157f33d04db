"""Waiting for a condition that another process, thread or task brings about."""

import asyncio
import inspect
import time

from kvtierd.errors import KvtierError

PATIENCE_SECONDS = 30.0  # only a failing test waits this long
POLL_SECONDS = 0.005


def wait_until(condition, seconds=PATIENCE_SECONDS, what="", max_poll_seconds=0.05):
    """Blocks until ``condition()`` is true, and returns its value.

    A ``KvtierError`` counts as false, since the daemon may be away. ``what`` explains a failure; it may be a function.
    """
    deadline, pause_seconds = time.monotonic() + seconds, POLL_SECONDS
    while True:
        try:
            if value := condition():
                return value
            last_error = ""
        except KvtierError as error:
            last_error = f"\n{error}"
        assert time.monotonic() < deadline, (
            f"not within {seconds:g} s: {what() if callable(what) else what}{last_error}"
        )
        time.sleep(min(pause_seconds, max_poll_seconds))  # real time: the shared poll
        pause_seconds = min(1.5 * pause_seconds, 10.0)


def seconds_until(condition, seconds=PATIENCE_SECONDS, what=""):
    """``wait_until``, which returns how long it took."""
    started = time.monotonic()
    wait_until(condition, seconds, what)
    return time.monotonic() - started


async def until(condition, seconds=PATIENCE_SECONDS, describe=str):
    """The same on the running loop and its clock. ``condition`` may be async; ``describe()`` explains a failure."""
    now = asyncio.get_running_loop().time
    deadline = now() + seconds
    while True:
        value = condition()
        if inspect.isawaitable(value):
            value = await value
        if value:
            return value
        assert now() < deadline, f"not within {seconds} s: {describe()}"
        await asyncio.sleep(POLL_SECONDS)  # real time: the shared poll
