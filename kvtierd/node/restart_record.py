"""What the next daemon must know about restarts: how many there were, and that an apply has not finished."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import RESTARTS
from kvtierd.base.tasks import suppressed
from kvtierd.base.wording import listed
from kvtierd.errors import StateError
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.units.unit_state import UnitState


class _Record(NamedTuple):
    automatic: dict[str, int]
    """By unit, the restarts that no operator asked for."""
    applying: list[str]
    """The digests of the plan that an apply is putting into force; empty if none is."""


class RestartRecord:
    """Lasts until a reboot.

    Args:
        restart_changed: Queues the restarts that ``apply`` makes for a plan.
    """

    def __init__(self, node: Node, restart_changed: Callable[[NodePlan], None]) -> None:
        self._node = node
        self._restart_changed = restart_changed
        self._file = StateFile(node.runtime / RESTARTS.name, RESTARTS, node.events.damaged)
        self._saved = self._file.load(_parse, _Record({}, []))
        self._earlier_counts = self._saved.automatic
        self._interrupted = self._saved.applying

    def automatic_restarts(self) -> dict[str, int]:
        """By unit, the restarts that no operator asked for; units without any are left out."""
        views = self._node.supervisor.views()
        counts = {v.id: self._earlier_counts.get(v.id, 0) + v.automatic_restarts for v in views}
        return {unit: count for unit, count in counts.items() if count}

    def round(self, plan: NodePlan) -> None:
        """Goes on with the last daemon's apply when that is safe, and saves what has changed."""
        if self._interrupted and self._node.plan_state.accepted:
            self._resume(plan)
        applying = any(r.pending and r.requester == "settings" for r in self._node.restarts.requests)
        record = _Record(self.automatic_restarts(), _digests(plan) if applying else self._interrupted)
        if record != self._saved:
            with suppressed("save the record of restarts", StateError):  # the status reports a full directory
                # The names of ``_Record``'s fields are the file's keys, which ``_parse`` reads in the next daemon.
                self._file.write(record._asdict())
                self._saved = record

    def _resume(self, plan: NodePlan) -> None:
        """Waits for the units that have the new settings, since those may be what keeps one from starting."""
        node = self._node
        changed = self._interrupted != _digests(plan)
        views = [view for view in node.supervisor.views() if view.state is not UnitState.STOPPED]
        if not changed and not all(view.started or view.state is UnitState.PLANNED for view in views):
            return
        self._interrupted = []
        if not changed and any(view.stale for view in views):
            node.events.add("info", "daemon.apply-resumed", "the restarts that the last apply had left go on")
            self._restart_changed(plan)

    def notes(self) -> list[str]:
        """Says which restarts are under way, and which units wait for an apply."""
        node = self._node
        views = node.supervisor.views()
        under_way = {r.unit for r in node.restarts.requests if r.pending}
        # A unit that does not come up is a problem, not a note.
        under_way -= {v.id for v in views if v.state in {UnitState.BACKOFF, UnitState.FAILED}}
        if self._interrupted:
            under_way |= {v.id for v in views if v.stale or v.state is UnitState.STARTING}
        notes = [f"restarts are under way: {listed(sorted(under_way))}"] if under_way else []
        if stale := [view.id for view in views if view.stale and view.id not in under_way]:
            notes.append(
                f"changed settings are not in force for {listed(stale)}; kvtierctl apply restarts what changed"
            )
        return notes


def _digests(plan: NodePlan) -> list[str]:
    return [unit.digest for unit in plan.units]


def _parse(content: dict[str, Any]) -> _Record:
    counts = {unit: int(count) for unit, count in content["automatic"].items()}
    return _Record(counts, list(content["applying"]))
