"""Judges the changes of this node by the clients' view: halts one that turns them away, and lifts that once they are served.

Nothing here restarts a unit, and nothing here keeps or restores a key that a change has removed or replaced.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.node.state import Node
from kvtierd.rollout.history import ChangeHistory
from kvtierd.settings.difference import may_restore_key
from kvtierd.traffic.counts import FAILURES, SERVED, WINDOW_SECONDS, count_of
from kvtierd.traffic.monitor import TrafficMonitor

FIRST_REQUEST_SECONDS: Final = 5.0  # for so long, a changed engine that was in use waits for a request


class ClientVerdicts:
    """Call ``round`` after those of the traffic monitor and the attempts."""

    def __init__(self, node: Node, history: ChangeHistory, traffic: TrafficMonitor) -> None:
        self._node = node
        self._history = history
        self._traffic = traffic

    def round(self) -> None:
        for unit, history in self._history.engines.items():
            source = self._traffic.engine_of(unit)
            view = self._node.view(unit)
            if source is None or view is None or view.instance != history.good_instance:
                continue
            record = source.watch.record
            if record.setup.get(self._node.name) != view.instance:
                continue  # the monitor has yet to see this run
            if record.blamed_nodes and source.watch.is_ready:
                if not self._may_restore_key(record.failure):
                    self.record_turned_away([unit], f"its clients get {record.failure}")
            elif history.clients_instance != view.instance and source.watch.is_served(monotonic_seconds()):
                history.record_clients_served()

    def record_turned_away(self, units: Collection[str], cause: str) -> None:
        """Counts the last change of each of these engines as failed."""
        for unit in units:
            history = self._history.find(unit)
            if history.last_change is not None:
                history.record_turned_away(cause)
                text = "its change turns the clients away, and is halted for the other units"
                self._node.events.add("warning", "engine.change-failed", text, unit=unit)

    def awaits_clients(self, unit: str) -> bool:
        """Whether a changed engine must keep the turn, since its clients may be about to show that the change is bad."""
        source = self._traffic.engine_of(unit)
        history = self._history.find(unit)
        if source is None or not source.watch.record.changed_nodes:
            return False
        has_new_change = history.last_change is not None or history.tried_change is not None
        if not has_new_change:
            return False
        watch = source.watch
        if not watch.is_ready:
            return True  # the monitor has yet to see it serve
        now = monotonic_seconds()
        responses = watch.since_change(now)
        if count_of(responses, FAILURES) > responses[SERVED]:
            return now - watch.ready_seconds < WINDOW_SECONDS
        return not responses[SERVED] and now - watch.ready_seconds < FIRST_REQUEST_SECONDS

    def bad_change_unix_seconds(self) -> float | None:
        """Returns when this node made the change since which clients are turned away; ``None`` if it made none."""
        outages = [outage for outage in self._traffic.outages() if self._node.name in outage.changed_nodes]
        ages = [outage.change_age_seconds for outage in outages if not self._may_restore_key(outage.failure)]
        return unix_seconds() - max(ages) if ages else None

    def _may_restore_key(self, failure: str) -> bool:
        changes = self._node.applied.changes()
        return may_restore_key(changes[-1].differences if changes else (), failure)
