"""Starts the live hit-rate curve when the pool has traffic; until then none of its code is loaded."""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING

from kvtierd.node.state import Node
from kvtierd.observe.curve import PoolCurve
from kvtierd.observe.snapshot import PoolSnapshot

if TYPE_CHECKING:
    from kvtierd.pool.curve.feed import CurveFeed

START_BYTES = 32 * 1024  # in the endpoint's access log
START_LOOKUPS = 500  # at the MetaService


class CurveWatch:
    """The policy controller calls ``poll`` in every step; ``current`` goes into every snapshot."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._since_seconds = time.monotonic()
        self._feed: CurveFeed | None = None
        node.mastership.network.handlers.report_accesses = lambda request: self._started().accept(request)

    def current(self) -> PoolCurve | None:
        node = self._node
        if node.keeper is None:
            return None
        if not node.mastership.is_master:
            return PoolCurve("not-master")
        if node.endpoint is None:
            return PoolCurve("direct")
        if node.endpoint_status is not None and "access_log_bytes" not in node.endpoint_status:
            return PoolCurve("old-endpoint")
        return self._feed.curve if self._feed is not None else PoolCurve("little-traffic")

    def poll(self, pool: PoolSnapshot | None) -> None:
        logged_bytes = (self._node.endpoint_status or {}).get("access_log_bytes")
        lookups = pool.totals.get("looked_up_keys", 0) if pool is not None else 0
        if logged_bytes is not None and (
            self._feed or logged_bytes >= START_BYTES or lookups >= START_LOOKUPS
        ):
            self._started().poll(pool)

    async def close(self) -> None:
        if self._feed is not None and (task := self._feed.task) is not None:
            task.cancel()
            await asyncio.wait([task])

    def _started(self) -> CurveFeed:
        if self._feed is None:
            from kvtierd.pool.curve.feed import CurveFeed

            self._feed = CurveFeed(self._node, self._since_seconds)
        return self._feed
