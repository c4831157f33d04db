"""Scrapes the engines' metrics every ``[observe] interval`` and follows their output."""

from __future__ import annotations

import asyncio
import time

from kvtierd.base.http import ConnectionPool, keep_connections
from kvtierd.node.state import Node
from kvtierd.engines.scraper import ScrapeTarget
from kvtierd.engines.output import watch_output
from kvtierd.plan.model import NodePlan
from kvtierd.base.tasks import next_tick


class EngineMonitor:
    """Keeps ``node.observer`` and ``node.lines`` up to date.

    ``pool`` holds the scrapes' connections. Probes do not use it: they must show that an engine accepts new ones.
    """

    def __init__(self, node: Node, pool: ConnectionPool) -> None:
        self._pool = pool
        self._node = node
        self._scraping: asyncio.Task[None] | None = None
        self._next_seconds = 0.0

    def round(self, plan: NodePlan) -> None:
        """Starts a scrape in the background when one is due."""
        node = self._node
        if time.monotonic() < self._next_seconds or (self._scraping and not self._scraping.done()):
            return
        self._next_seconds = next_tick(time.monotonic(), node.settings.observe.interval)
        targets = {}
        units = [node.supervisor.running_spec(unit) for unit in plan.units if unit.plugin]
        for unit in units:
            view = node.view(unit.id)
            driver = node.plugins.drivers.get(unit.plugin or "")
            if view and driver and unit.metrics_url and view.state in {"ready", "degraded"}:
                targets[unit.id] = ScrapeTarget(unit.id, unit.metrics_url, driver)
        keep_connections(*(target.url for target in targets.values()), pool=self._pool)
        self._scraping = asyncio.create_task(node.observer.scrape(targets))
        watch_output(node.lines, node.supervisor, units, node.plugins.drivers.get)

    async def close(self) -> None:
        if self._scraping is not None:
            self._scraping.cancel()
        keep_connections(pool=self._pool)
        await self._node.lines.close()
