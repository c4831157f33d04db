"""Asks the engines for their load, and often only while requests wait for their turn."""

import asyncio
import math
import time
import weakref
from collections.abc import Callable
from typing import Final

from kvtierd.base.tasks import wait_for_event
from kvtierd.gateway.relay.choice import Lane
from kvtierd.gateway.relay.engine import Engine
from kvtierd.gateway.relay.engine_list import EngineList
from kvtierd.gateway.relay.gauges import join_loads
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.room import Load

WANTED_SECONDS: Final = 0.1  # between two questions, while a request waits for the engine
BUSY_SECONDS: Final = 1.0
SILENT_SECONDS: Final = 5.0  # for an engine that has told nothing


class LoadWatch:
    """Gives each lane's load to ``report``, with the seconds since the engine was asked."""

    def __init__(
        self,
        engines: EngineList,
        is_wanted: Callable[[Engine], bool],
        report: Callable[[Lane, Load, float], None],
    ) -> None:
        self._engines = engines
        self._is_wanted = is_wanted
        self._report = report
        self._asking: dict[Engine, asyncio.Task[None]] = {}
        self._asked_seconds: weakref.WeakKeyDictionary[Engine, float] = weakref.WeakKeyDictionary()
        self._has_news = asyncio.Event()

    def wake(self) -> None:
        """Tells it that a request has begun to wait, or that the engines have changed."""
        self._has_news.set()

    async def run(self) -> None:
        """Runs until cancelled."""
        while True:
            self._has_news.clear()
            self._ask_due_engines()
            await asyncio.sleep(WANTED_SECONDS)
            if not any(map(self._is_wanted, self._engines.listed)):
                await wait_for_event(self._has_news, BUSY_SECONDS - WANTED_SECONDS)

    def _ask_due_engines(self) -> None:
        now_seconds = time.monotonic()
        for engine in self._engines.listed:
            age_seconds = now_seconds - self._asked_seconds.get(engine, -math.inf)
            if engine.is_healthy and engine not in self._asking and self._is_due(engine, age_seconds):
                self._asked_seconds[engine] = now_seconds
                self._asking[engine] = asyncio.create_task(self._ask(engine))

    def _is_due(self, engine: Engine, age_seconds: float) -> bool:
        if not engine.lanes[0].tells_load:
            return age_seconds >= SILENT_SECONDS
        if self._is_wanted(engine):
            return True
        is_busy = any(lane.open_requests for lane in engine.lanes)
        return is_busy and age_seconds >= BUSY_SECONDS - WANTED_SECONDS

    async def _ask(self, engine: Engine) -> None:
        try:
            loads, asked_seconds = await engine.ask_for_loads()
        except OSError, RefusalError:
            # Without its gauges, an engine counts as having room, so that no request waits for a guess.
            engine.set_tells_load(tells_load=False)
            return
        finally:
            del self._asking[engine]
        if loads and len(engine.lanes) == 1:
            loads = [join_loads(loads)]
        engine.set_tells_load(tells_load=len(loads) == len(engine.lanes))
        for lane, load in zip(engine.lanes, loads, strict=False):
            self._report(lane, load, time.monotonic() - asked_seconds)
