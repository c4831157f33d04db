"""Waiting for a condition that another process, thread or task brings about."""

import asyncio
import inspect
import time

PATIENCE_SECONDS = 30.0  # only a failing test waits this long
POLL_SECONDS = 0.005


def wait_for(condition, what="the condition"):
    """Blocks until ``condition()`` is true, and returns its value."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (value := condition()):
        assert time.monotonic() < deadline, f"not within {PATIENCE_SECONDS} s: {what}"
        time.sleep(POLL_SECONDS)  # real time: the shared poll
    return value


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
