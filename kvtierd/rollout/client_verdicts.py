"""Judges the changes of this node by the clients' view: halts one that turns them away, and lifts that once they are served.

Nothing here restarts a unit, and nothing here keeps or restores an API key that a change has removed or replaced.
"""

from typing import Final, NamedTuple

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.node.history.differences import list_changes
from kvtierd.node.state import Node
from kvtierd.rollout.records import RolloutRecord
from kvtierd.settings.difference import could_restore_api_key
from kvtierd.traffic.counts import FAILURES, SERVED, WINDOW_SECONDS, count_in_classes
from kvtierd.traffic.monitor import TrafficMonitor

FIRST_REQUEST_SECONDS: Final = 5.0  # for so long, a changed engine that was in use waits for a request


class BadChange(NamedTuple):
    """A change since which clients are turned away, and what they get."""

    at_unix_seconds: float
    harm: str


class ClientVerdicts:
    """Records whether each changed engine serves its clients or turns them away.

    Call ``run_round`` after the rounds of the traffic monitor and the attempt tracker.
    """

    def __init__(self, node: Node, record: RolloutRecord, traffic: TrafficMonitor) -> None:
        self._node = node
        self._record = record
        self._traffic = traffic

    def run_round(self) -> None:
        """Marks each engine's last change as failed if clients are turned away, or as good once they are served.

        A change is not marked as failed if undoing the change could bring back an old API key.
        """
        for unit, unit_record in self._record.engines.items():
            source = self._traffic.engine_of(unit)
            view = self._node.view(unit)
            if view is None or view.instance != unit_record.good_instance:
                continue
            if evidence := self._node.proofs.why_convicted(unit):
                self._record_failure(unit, evidence, "its change makes the hits wrong")
            # Clients that are served say nothing for the change while the proof speaks against it, or may yet.
            if source is None or evidence or self._node.is_being_proved(unit):
                continue
            record = source.watch.record
            if record.setup.get(self._node.name) != view.instance:
                continue  # the monitor has yet to see this run
            if record.blamed_nodes and source.watch.is_ready:
                if not self._may_restore_api_key(record.failure):
                    self._record_failure(
                        unit, f"its clients get {record.failure}", "its change turns the clients away"
                    )
            elif unit_record.clients_instance != view.instance and source.watch.is_served(
                monotonic_seconds()
            ):
                unit_record.record_clients_served()

    def _record_failure(self, unit: str, cause: str, summary: str) -> None:
        record = self._record.get_or_empty(unit)
        if record.last_change is not None:
            record.record_turned_away(cause)
            text = f"{summary}, and is halted for the other units"
            self._node.events.add("warning", "engine.change-failed", text, unit=unit)

    def awaits_clients(self, unit: str) -> bool:
        """Returns whether a changed engine must keep the turn, since clients or its proof may yet fail the change."""
        source = self._traffic.engine_of(unit)
        record = self._record.get_or_empty(unit)
        has_new_change = record.last_change is not None or record.tried_change is not None
        if not has_new_change:
            return False
        # A conviction fails the change in the next round, and so ends this wait.
        is_failing = record.last_change is not None and bool(self._node.proofs.why_convicted(unit))
        if is_failing or self._node.is_being_proved(unit):
            return True
        if source is None or not source.watch.record.changed_nodes:
            return False
        watch = source.watch
        if not watch.is_ready:
            return True  # the monitor has yet to see it serve
        now = monotonic_seconds()
        responses = watch.responses_since_change(now)
        if count_in_classes(responses, FAILURES) > responses[SERVED]:
            return now - watch.ready_seconds < WINDOW_SECONDS
        return not responses[SERVED] and now - watch.ready_seconds < FIRST_REQUEST_SECONDS

    def has_untried_change(self, unit: str) -> bool:
        """Returns whether the engine runs a change with which no clients have been served or turned away yet."""
        return self._record.get_or_empty(unit).last_change is not None

    def bad_change_unix_seconds(self) -> float | None:
        bad = self.find_bad_change()
        return bad.at_unix_seconds if bad is not None else None

    def find_bad_change(self) -> BadChange | None:
        """Returns this node's earliest one. An outage does not count if undoing it could bring back an old API key."""
        changes = [
            BadChange(unix_seconds() - outage.change_age_seconds, outage.problem.message)
            for outage in self._traffic.outages()
            if self._node.name in outage.changed_nodes and not self._may_restore_api_key(outage.failure)
        ]
        return min(changes, default=None)

    def _may_restore_api_key(self, failure: str) -> bool:
        """Returns whether undoing the last change of settings over this failure could bring back an old API key."""
        changes = list_changes(self._node.history.settings)
        return could_restore_api_key(changes[-1].differences if changes else (), failure)
