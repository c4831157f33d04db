"""Makes the rename of an engine a restart: the old unit stays in the plan until it has the turn."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from kvtierd.base.wording import unit_name
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.rollout.attempts import Attempts, is_alone
from kvtierd.rollout.revision import Revision, planned_revision
from kvtierd.rollout.successors import pair_renamed
from kvtierd.units.unit_state import UnitState


class Renames:
    """In the plan, the old unit is routed to, watched, healed and restarted like any other engine."""

    def __init__(self, node: Node, attempts: Attempts) -> None:
        self._node = node
        self._history = attempts.history
        self._old_units: dict[str, UnitSpec] = {}
        node.extend_plan = self._with_old_units

    def round(self) -> None:
        """Brings the plan up to date, and queues a request for each rename."""
        self._node.put_plan(self._node.plan)
        self._queue_requests()

    def units(self, planned: Sequence[UnitSpec]) -> Sequence[UnitSpec]:
        """Returns the units to run now: ``planned`` itself if no rename is under way."""
        node = self._node
        ids = {spec.id for spec in planned}
        # A successor needs the ports and cards of its predecessor, also while that is stopping.
        stopping = node.supervisor.running_digests().keys() - ids
        waiting = {spec.id for spec in planned if stopping and self._has_predecessor(spec)}
        waiting.update(node.successors.values())
        if not waiting:
            return planned
        # A daemon's first round has begun with the stored plan.
        old_units = [spec for spec in self._old_units.values() if spec.id not in ids]
        return [*(spec for spec in planned if spec.id not in waiting), *old_units]

    def _with_old_units(self, plan: NodePlan) -> NodePlan:
        """Returns the plan with the engines that await their rename; the very same object if it has just those."""
        node = self._node
        included = {spec.id: spec for spec in plan.units if spec is self._old_units.get(spec.id)}
        applied = [spec for spec in plan.units if spec.id not in included]
        applied_ids = {spec.id for spec in applied}
        self._pass_on_unused_names(applied_ids, plan)
        removed = self._removed_engines(applied_ids)
        node.successors = self._pair(removed, plan) if removed and not is_alone(node) else {}
        old_units = {unit: removed[unit].spec for unit in node.successors}
        if old_units == included:
            self._old_units = included
            return plan
        self._old_units = old_units
        gateway = plan.gateway
        if gateway is not None:
            workers = {unit: worker for unit, worker in gateway.workers.items() if unit not in included}
            workers |= {unit: worker for unit in old_units if (worker := removed[unit].worker)}
            gateway = gateway.model_copy(update={"workers": workers})
        return plan.model_copy(update={"units": (*applied, *old_units.values()), "gateway": gateway})

    def _pass_on_unused_names(self, planned: set[str], plan: NodePlan) -> None:
        """Passes the turn on from a successor that is renamed again, or back, before it has started."""
        for unit, history in list(self._history.engines.items()):
            good = history.good
            if unit in planned or good is None or history.revision_under(unit) is not None:
                continue
            first_name = good.spec.id
            successor = (
                first_name if first_name in planned else self._pair({first_name: good}, plan).get(first_name)
            )
            if successor is not None:
                self._history.record_rename(unit, successor)

    def _removed_engines(self, planned: set[str]) -> dict[str, Revision]:
        """Returns the revision of each engine that the settings lack, and whose stop has not begun."""
        removed = {}
        for unit, history in sorted(self._history.engines.items()):
            revision = history.revision_under(unit)
            if unit in planned or revision is None or revision.spec.kind != "engine":
                continue
            view = self._node.view(unit)
            if view is None or view.state is UnitState.STOPPED:
                continue
            is_running = view.pid is not None and view.state is not UnitState.STOPPING
            is_restarting = unit in self._node.successors or history.attempt is not None
            if is_running or is_restarting:
                removed[unit] = revision
        return removed

    def _pair(self, removed: Mapping[str, Revision], plan: NodePlan) -> dict[str, str]:
        """Returns the successor of each removed engine that can run on beside the rest of the plan."""
        node = self._node
        # The successors could not join the pool before all old units have left it.
        if node.incompatible_members(plan) or self._does_memory_shrink(plan):
            return {}
        new_specs = [spec for spec in plan.units if spec.kind == "engine" and self._is_new(spec.id)]
        return pair_renamed(removed, [planned_revision(spec, plan, node.settings) for spec in new_specs])

    def _does_memory_shrink(self, plan: NodePlan) -> bool:
        """Whether engines provide the pool's memory, and one that runs has more of it than any will get."""
        providers = [spec.id for spec in plan.units if spec.kind == "engine" and plan.pool.is_provider(spec)]
        planned_bytes = max(map(plan.pool.rank_bytes, providers), default=None)
        members = self._node.pool_members().items()
        return planned_bytes is not None and any(
            pool.rank_bytes(unit) > planned_bytes for (unit, _), pool in members
        )

    def _has_predecessor(self, spec: UnitSpec) -> bool:
        """Whether the unit takes another's place, and has not served yet."""
        history = self._history.find(spec.id)
        return history.good is not None and history.good.spec.id != spec.id and history.starting is None

    def _is_new(self, unit: str) -> bool:
        history = self._history.find(unit)
        return history.good is None and history.starting is None and self._node.view(unit) is None

    def _queue_requests(self) -> None:
        successors = self._node.successors
        queued = set()
        for restart in self._node.restarts.pending():
            if restart.successor and successors.get(restart.unit) != restart.successor:
                restart.end("dropped", "it is not being renamed any more")
            elif restart.successor:
                queued.add(restart.unit)
        for unit in sorted(successors.keys() - queued):
            reason = f"it is renamed to {unit_name(successors[unit])}"
            self._node.queue_restart(Restart(unit, "settings", reason, successor=successors[unit]))
