"""Aligns periodic work to multiples of its period, so that one wake-up of the process serves all that is due.

A deadline of "now + period" also slips: a loop with the same period often comes just too early, and skips a turn.
"""

from __future__ import annotations

import asyncio

_sleepers: dict[tuple[asyncio.AbstractEventLoop, float], list[asyncio.Future[None]]] = {}


def next_tick(now_seconds: float, period_seconds: float) -> float:
    """The next multiple of the period; now if the period is zero."""
    return (now_seconds // period_seconds + 1) * period_seconds if period_seconds else now_seconds


def seconds_to_tick(period_seconds: float) -> float:
    """The time until the next multiple of the period on the event loop's clock."""
    now = asyncio.get_running_loop().time()
    return next_tick(now, period_seconds) - now


async def sleep_to_tick(period_seconds: float) -> None:
    """Sleeps until the next multiple of the period. Tasks that wait for the same time share one timer."""
    loop = asyncio.get_running_loop()
    at_seconds = next_tick(loop.time(), period_seconds)
    if (loop, at_seconds) not in _sleepers:
        _sleepers[loop, at_seconds] = []
        loop.call_at(at_seconds, _wake, loop, at_seconds)
    woken = loop.create_future()
    _sleepers[loop, at_seconds].append(woken)
    await woken


def _wake(loop: asyncio.AbstractEventLoop, at_seconds: float) -> None:
    for woken in _sleepers.pop((loop, at_seconds)):
        if not woken.cancelled():
            woken.set_result(None)
