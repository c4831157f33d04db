"""Adds events for what the endpoint has counted: passed deadlines, failed relay processes and dropped blocks."""

from __future__ import annotations

import time

from kvtierd.base.events import EventLog
from kvtierd.base.wording import counted
from kvtierd.endpoint.control import DRAIN_SECONDS
from kvtierd.endpoint.relay.actions import LOAD_WAIT_SECONDS
from kvtierd.pool.endpoint_status import EndpointStatus, GateStatus


class EndpointEvents:
    """Follows the endpoint's counters. What they showed before this daemon started is not reported again."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._since_unix_seconds = time.time()
        self._last: EndpointStatus | None = None
        self._discarded_keys = 0  # not reported yet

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
        if status.relay_failures > before.relay_failures:
            self._events.add(
                "warning",
                "tier.relay-failed",
                "a relay process has ended or frozen, and is replaced; kvtierctl logs endpoint says why",
            )
        self._report_gate(before.gate or GateStatus(), status.gate or GateStatus())

    def _report_gate(self, before: GateStatus, gate: GateStatus) -> None:
        self._discarded_keys += gate.discarded_keys - before.discarded_keys
        if self._discarded_keys and not gate.replaying:
            remedy = "" if gate.on else "; until it is restarted, it loses its blocks whenever it reconnects"
            self._events.add(
                "warning",
                "tier.blocks-dropped",
                f"dropped {counted(self._discarded_keys, 'block')}:"
                f" a provider has reconnected with a list of keys that may be outdated{remedy}",
            )
            self._discarded_keys = 0
        if gate.unguarded_keys and not before.unguarded_keys:
            self._events.add(
                "warning",
                "tier.gate-full",
                "the reuse gate is full: further blocks are served,"
                " but reach no SSD and outlive no restart of the MetaService",
            )
