"""Adds events for what the endpoint has counted: passed deadlines, failed relay processes, and the gate's losses."""

import math

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.events import EventLog
from kvtierd.base.held_since import HeldSince
from kvtierd.base.wording import pluralize
from kvtierd.endpoint.control import DRAIN_SECONDS
from kvtierd.endpoint.relay.actions import LOAD_WAIT_SECONDS
from kvtierd.pool.endpoint_status import EndpointStatus, GateStatus

REFUSAL_EVENT_SECONDS = 60.0  # between two events
REFUSAL_GAP_SECONDS = 10.0  # without a refused save, after which refusals count as over
LASTING_REFUSAL_SECONDS = 15.0
UNLINKED_SECONDS = 15.0  # a client that reconnects at all does so within seconds


class EndpointEvents:
    """Follows the endpoint's counters. What they showed before this daemon started is not reported again."""

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._since_unix_seconds = unix_seconds()
        self._last_status: EndpointStatus | None = None
        self._discarded_keys = 0  # not reported yet
        self._refused_saves = 0  # likewise
        self._next_refusal_event_seconds = -math.inf
        # Of the latest run of refusals without a gap.
        self._first_refusal_seconds = self._last_refusal_seconds = -math.inf
        self._unlinked_since: HeldSince[int] = HeldSince()  # by pid

    @property
    def unlinked_pids(self) -> list[int]:
        """The pids of the pool's members that could reach the MetaService, but have had no link for a while."""
        return sorted(self._unlinked_since.lasting(UNLINKED_SECONDS, monotonic_seconds()))

    @property
    def is_refusing_saves(self) -> bool:
        """Whether the gate has been refusing saves for a while, and still does."""
        is_recent = monotonic_seconds() <= self._last_refusal_seconds + REFUSAL_GAP_SECONDS
        return (
            is_recent and self._last_refusal_seconds >= self._first_refusal_seconds + LASTING_REFUSAL_SECONDS
        )

    def report_changes(self, status: EndpointStatus) -> None:
        """Records a new status, and adds events for the failures that the endpoint has counted since the last."""
        before = self._last_status
        self._last_status = status
        self._time_unlinked_clients(status)
        if before is None and status.started_unix_seconds < self._since_unix_seconds:
            return
        if before is None or before.started_unix_seconds != status.started_unix_seconds:
            before = EndpointStatus()
        if status.overdue_loads > before.overdue_loads:
            self._events.add(
                "error",
                "tier.load-overdue",
                f"{pluralize(status.overdue_loads - before.overdue_loads, 'load')} from the pool failed:"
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
        self._report_gate(before.gate, status.gate)

    def _time_unlinked_clients(self, status: EndpointStatus) -> None:
        """Records since when each member has had no link. MemCache never redials one that breaks while it registers."""
        clients = status.clients if status.reachable and status.is_open else ()
        members = [client for client in clients if client.joined and client.connected]
        unlinked = [client for client in members if not client.back and not client.fenced]
        self._unlinked_since.observe([client.pid for client in unlinked if client.pid], monotonic_seconds())

    def _report_gate(self, before: GateStatus, gate: GateStatus) -> None:
        """Adds events for dropped blocks, refused saves, and a reuse gate that has turned itself off or filled up."""
        self._discarded_keys += gate.discarded_keys - before.discarded_keys
        if self._discarded_keys and not gate.replaying:
            remedy = "" if gate.on else "; until it is restarted, it loses its blocks whenever it reconnects"
            self._events.add(
                "warning",
                "tier.blocks-dropped",
                f"dropped {pluralize(self._discarded_keys, 'block')}:"
                f" a provider has reconnected with a list of keys that may be outdated{remedy}",
            )
            self._discarded_keys = 0
        self._report_refusals(gate.refused_saves - before.refused_saves)
        if gate.off_reason and not before.off_reason:
            self._events.add(
                "error", "tier.gate-off", f"the reuse gate has turned itself off: {gate.off_reason}"
            )
        if gate.unguarded_keys and not before.unguarded_keys:
            self._events.add(
                "warning",
                "tier.gate-full",
                "the reuse gate is full: further blocks are served,"
                " but reach no SSD and outlive no restart of the MetaService",
            )

    def _report_refusals(self, new_refusals: int) -> None:
        """Records newly refused saves, and adds a warning event with their count at most once a minute."""
        now = monotonic_seconds()
        if new_refusals > 0:
            if now > self._last_refusal_seconds + REFUSAL_GAP_SECONDS:
                self._first_refusal_seconds = now
            self._last_refusal_seconds = now
            self._refused_saves += new_refusals
        if self._refused_saves and now >= self._next_refusal_event_seconds:
            self._events.add(
                "warning",
                "tier.saves-refused",
                f"the reuse gate refused {pluralize(self._refused_saves, 'save')}: a provider did not answer in time",
            )
            self._refused_saves = 0
            self._next_refusal_event_seconds = now + REFUSAL_EVENT_SECONDS
