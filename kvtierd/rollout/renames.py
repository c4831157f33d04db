"""Makes the rename of an engine a restart: the old unit runs on until it has the turn, and the new one follows it."""

from __future__ import annotations

from collections.abc import Sequence

from kvtierd.base.wording import unit_name
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.plan.model import UnitSpec
from kvtierd.rollout.attempts import Attempts, is_alone
from kvtierd.units.unit_state import UnitState


class Renames:
    """A new engine counts as the successor of a removed one that still runs, if they have the same model and role."""

    def __init__(self, node: Node, attempts: Attempts) -> None:
        self._node = node
        self._attempts = attempts

    def units(self, planned: Sequence[UnitSpec]) -> Sequence[UnitSpec]:
        """Queues the renames, and returns the units to run now: ``planned`` itself if no rename is under way."""
        node = self._node
        removed = node.supervisor.running_digests().keys() - {spec.id for spec in planned}
        successors = self._successors(sorted(removed), planned) if removed and not is_alone(node) else {}
        self._queue_requests(successors)
        if not removed:
            return planned
        good_revisions = filter(None, (self._attempts.history.find(unit).good for unit in successors))
        kept = [node.supervisor.running_spec(good.spec) for good in good_revisions]
        # A successor needs the ports and cards of its predecessor, also while that is stopping.
        waiting = {*successors.values(), *(spec.id for spec in planned if self._predecessor(spec) in removed)}
        return [*(spec for spec in planned if spec.id not in waiting), *kept] if waiting else planned

    def _predecessor(self, spec: UnitSpec) -> str | None:
        good = self._attempts.history.find(spec.id).good
        return good.spec.id if good is not None else None

    def _successors(self, removed: list[str], planned: Sequence[UnitSpec]) -> dict[str, str]:
        """Pairs removed engines with new ones."""
        new = [spec.id for spec in planned if spec.kind == "engine" and self._is_new(spec.id)]
        successors = {}
        for unit in removed:
            alike = [candidate for candidate in new if self._is_successor(candidate, unit)]
            if alike:
                successors[unit] = alike[0]
                new.remove(alike[0])
        return successors

    def _is_successor(self, candidate: str, unit: str) -> bool:
        good = self._attempts.history.find(unit).good
        revision = self._attempts.planned(candidate)
        view = self._node.view(unit)
        if good is None or revision is None or view is None or view.state is UnitState.STOPPING:
            return False
        return not good.services.isdisjoint(revision.services)

    def _is_new(self, unit: str) -> bool:
        history = self._attempts.history.find(unit)
        return history.good is None and history.starting is None and self._node.view(unit) is None

    def _queue_requests(self, successors: dict[str, str]) -> None:
        queued = set()
        for restart in self._node.restarts.pending():
            if restart.successor and successors.get(restart.unit) != restart.successor:
                restart.end("dropped", "it is not being renamed any more")
            elif restart.successor:
                queued.add(restart.unit)
        for unit in successors.keys() - queued:
            reason = f"it is renamed to {unit_name(successors[unit])}"
            self._node.queue_restart(Restart(unit, "settings", reason, successor=successors[unit]))
