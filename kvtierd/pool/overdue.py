"""Adds an event when a load or a drain has passed its deadline in the endpoint."""

from __future__ import annotations

import time

from kvtierd.base.events import EventLog
from kvtierd.base.wording import counted
from kvtierd.endpoint.control import DRAIN_SECONDS
from kvtierd.endpoint.relay.actions import LOAD_WAIT_SECONDS
from kvtierd.pool.endpoint_status import EndpointStatus


class OverdueWaits:
    """Follows the endpoint's counters. What they showed before this daemon started is not reported again."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._since_unix_seconds = time.time()
        self._last: EndpointStatus | None = None

    def report(self, status: EndpointStatus) -> None:
        before = self._last
        self._last = status
        if before is None and status.started_unix_seconds < self._since_unix_seconds:
            return
        if before is None or before.started_unix_seconds != status.started_unix_seconds:
            before = EndpointStatus()
        if status.overdue_loads > before.overdue_loads:
            self._events.add(
                "error",
                "tier.load-overdue",
                f"{counted(status.overdue_loads - before.overdue_loads, 'load')} from the pool failed:"
                f" no MetaService answered within {LOAD_WAIT_SECONDS:g} s",
            )
        if status.overdue_drains > before.overdue_drains:
            self._events.add(
                "warning",
                "tier.drain-overdue",
                f"loads or saves were still under way after {DRAIN_SECONDS:g} s:"
                " a planned action went ahead, and they may have failed",
            )
