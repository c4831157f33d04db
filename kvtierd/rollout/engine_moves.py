"""Carries out ``moves``: defers the restart or start of an engine until others have released its ports and devices."""

from collections.abc import Mapping

from kvtierd.base.wording import join_names
from kvtierd.node.restart_queue import Restart, RestartTarget
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.rollout import moves
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.moves import Placement, Placements, PortsAndDevices, ports_and_devices
from kvtierd.rollout.turn import Stage
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView, placeholder_spec


class EngineMoves:
    """Answers which engines of this node wait for the ports or devices of others. It has no state of its own."""

    def __init__(self, node: Node, attempts: AttemptTracker) -> None:
        self._node = node
        self._attempts = attempts

    def why_not_restart(self, restart: Restart) -> str | None:
        """Returns why a running engine must not be stopped for its planned ports and devices yet, or ``None``."""
        view = self._node.view(restart.unit)
        # A renamed engine gets its new place only with its new name.
        keeps_name = restart.unit in self._node.successors and not restart.successor
        keeps_place = restart.is_automatic or restart.target is RestartTarget.RUNNING or keeps_name
        if view is None or view.kind != "engine" or view.pid is None or keeps_place:
            return None
        # Each waiting restart asks in every round, and the placements of many engines are slow to collect.
        if not self._needs_more_than_it_holds(view):
            return None
        placements = self._placements_in_force()
        blockers = moves.find_restart_blockers(restart.unit, placements)
        if not blockers:
            return None
        if restart.unit in moves.find_all_awaited(restart.unit, placements):
            return moves.describe_deadlock(restart.unit, placements)
        return self._describe_wait(blockers, placements)

    def why_not_start(self, spec: UnitSpec) -> str | None:
        """Returns which other engines occupy what a start with ``spec`` needs, or ``None``."""
        blockers = self._find_start_blockers(spec)
        if not blockers:
            return None
        # After a forced restart, the others may in turn wait for this engine to serve.
        if self._is_trying(spec.id):
            return f"it needs {moves.describe_blockers(blockers)}; kvtierctl stop {' '.join(blockers)} lets it start"
        return self._describe_wait(blockers, self._placements_in_force())

    def describe_occupants(self, spec: UnitSpec) -> str:
        """Returns the reason of ``why_not_start`` without advice, or ""."""
        blockers = self._find_start_blockers(spec)
        return f"its change needs {moves.describe_blockers(blockers)}" if blockers else ""

    def find_waiters(self, unit: str) -> set[str]:
        """Returns the engines that cannot get their planned ports and devices before this engine has moved."""
        placements = self._placements_in_force()
        return {other for other in placements if unit in moves.find_all_awaited(other, placements)}

    def preview(self, plan: NodePlan, successors: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
        """Returns why each engine would be deadlocked under this plan, and a note for each other one that would wait."""
        placements = self._placements(plan, successors)
        deadlocks = {
            unit: moves.describe_deadlock(unit, placements) for unit in moves.find_deadlocked(placements)
        }
        notes = []
        for unit in placements:
            blockers = moves.find_restart_blockers(unit, placements)
            if blockers and unit not in deadlocks:
                notes.append(f"{unit} waits for {moves.describe_blockers(blockers)}, and goes afterwards")
        return deadlocks, notes

    def _needs_more_than_it_holds(self, view: UnitView) -> bool:
        """Returns whether the plan in force gives the engine, or its successor, a port or device that it lacks."""
        node = self._node
        planned = node.plan.unit(node.successors.get(view.id, view.id)) if node.plan is not None else None
        return bool(_ports_and_devices_or_none(planned) - _ports_and_devices_or_none(self._held_spec(view)))

    def _find_start_blockers(self, spec: UnitSpec) -> dict[str, PortsAndDevices]:
        return moves.find_start_blockers(spec, self._placements_in_force()) if spec.kind == "engine" else {}

    def _describe_wait(self, blockers: Mapping[str, PortsAndDevices], placements: Placements) -> str:
        """Returns what an engine needs of others, with the command that moves those of them that nobody restarts."""
        why = f"it needs {moves.describe_blockers(blockers)}"
        restarting = {restart.unit for restart in self._node.restarts.pending()}
        idle = [
            name
            for name, overlap in blockers.items()
            if name not in restarting and placements[name].planned and overlap - placements[name].planned
        ]
        return f"{why}; kvtierctl apply restarts {join_names(idle)} first" if idle else why

    def _placements_in_force(self) -> dict[str, Placement]:
        plan = self._node.plan
        return self._placements(plan, self._node.successors) if plan is not None else {}

    def _placements(self, plan: NodePlan, successors: Mapping[str, str]) -> dict[str, Placement]:
        """Returns the placements of the plan's engines and of removed ones. A renamed one has its old name."""
        views = {view.id: view for view in self._node.supervisor.views() if view.kind == "engine"}
        planned_ids = {spec.id for spec in plan.units if spec.kind == "engine"} - set(successors.values())
        placements = {}
        for unit in sorted(views.keys() | planned_ids):
            planned = _ports_and_devices_or_none(plan.unit(successors.get(unit, unit)))
            view = views.get(unit)
            held = _ports_and_devices_or_none(self._held_spec(view) if view else None)
            occupied = held if view is not None and view.pid is not None else frozenset()
            # Or an engine that goes back to its last good revision could get there between this one's stop and start.
            if self._is_trying(unit) and not occupied:
                occupied = planned
            placements[unit] = Placement(held, planned, occupied, is_renamed=unit in successors)
        return placements

    def _held_spec(self, view: UnitView) -> UnitSpec | None:
        """Returns what the engine runs with or, between two runs, last ran with; ``None`` if it holds nothing."""
        if view.pid is not None:
            return self._node.supervisor.running_spec(placeholder_spec(view.id))
        is_given_up = view.state in {UnitState.STOPPED, UnitState.FAILED}
        if is_given_up or view.instance is None or view.id in self._attempts.stopped_units:
            return None
        record = self._attempts.record.get_or_empty(view.id)
        last = record.starting or record.good
        return last.spec if last is not None else None

    def _is_trying(self, unit: str) -> bool:
        """Returns whether the engine has the turn for a change."""
        attempt = self._attempts.record.get_or_empty(unit).attempt
        return attempt is not None and attempt.stage == Stage.TRYING


def _ports_and_devices_or_none(spec: UnitSpec | None) -> PortsAndDevices:
    return ports_and_devices(spec) if spec is not None else frozenset()
