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
from kvtierd.units.views import UnitView


class _Record(NamedTuple):
    automatic: dict[str, int]
    """By unit, the restarts that no operator asked for."""
    applying: list[str]
    """The digests of the plan that an apply is putting into force; empty if none is."""
    units: list[str]
    """The units that this apply restarts. Up to 0.3.0 they were not stored."""


class RestartRecord:
    """Lasts until a reboot.

    Args:
        restart_changed: Queues the restarts that ``apply`` makes for a plan.
    """

    def __init__(self, node: Node, restart_changed: Callable[[NodePlan], None]) -> None:
        self._node = node
        self._restart_changed = restart_changed
        self._file = StateFile(node.runtime / RESTARTS.name, RESTARTS, node.events.damaged)
        self._saved = self._file.load(_parse, _Record({}, [], []))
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
        requests = self._node.restarts.requests
        applying = {r.unit for r in requests if r.pending and r.requester == "settings"}
        digests = _digests(plan) if applying else self._interrupted
        earlier_units = self._saved.units if digests == self._saved.applying else []
        record = _Record(self.automatic_restarts(), digests, sorted({*applying, *earlier_units}))
        if record != self._saved:
            with suppressed("save the record of restarts", StateError):  # the status reports a full directory
                # The names of ``_Record``'s fields are the file's keys, which ``_parse`` reads in the next daemon.
                self._file.write(record._asdict())
                self._saved = record

    def _resume(self, plan: NodePlan) -> None:
        """Waits for the units that have the new settings, since those may be what keeps one from starting."""
        node = self._node
        changed = self._interrupted != _digests(plan)
        if not changed and self._awaited():
            return
        self._interrupted = []
        if not changed and any(view.stale for view in node.supervisor.views()):
            node.events.add("info", "daemon.apply-resumed", "the restarts that the last apply had left go on")
            self._restart_changed(plan)

    def _awaited(self) -> list[UnitView]:
        """The units for which an interrupted apply waits. One that is down for a reason of its own is not among them."""
        awaited = []
        for view in self._node.supervisor.views():
            if view.started or view.state in {UnitState.STOPPED, UnitState.PLANNED}:
                continue
            # An adopted unit is STARTING until it has been probed, and the queue must know who serves.
            if view.state is UnitState.STARTING or view.id in self._saved.units or not self._saved.units:
                awaited.append(view)
        return awaited

    def notes(self) -> list[str]:
        """Says which restarts are under way, and which units wait for an apply."""
        node = self._node
        views = node.supervisor.views()
        down = {v.id for v in views if v.state in {UnitState.BACKOFF, UnitState.FAILED}}
        halted = {restart.unit for restart in node.restarts.halted()}
        # A unit that does not come up, or whose restart is halted, is a problem and not a note.
        under_way = {r.unit for r in node.restarts.requests if r.pending} - down - halted
        notes = []
        if self._interrupted:
            blocking = [view.id for view in self._awaited() if view.id in down]
            if blocking:
                notes.append(f"the last apply goes on when these units are up: {listed(blocking)}")
            else:
                under_way |= {v.id for v in views if v.stale or v.state is UnitState.STARTING}
        if under_way:
            notes.append(f"restarts are under way: {listed(sorted(under_way))}")
        if stale := [view.id for view in views if view.stale and view.id not in under_way | halted]:
            notes.append(
                f"changed settings are not in force for {listed(stale)}; kvtierctl apply restarts what changed"
            )
        return notes


def _digests(plan: NodePlan) -> list[str]:
    return [unit.digest for unit in plan.units]


def _parse(content: dict[str, Any]) -> _Record:
    counts = {unit: int(count) for unit, count in content["automatic"].items()}
    return _Record(counts, list(content["applying"]), list(content.get("units", [])))
