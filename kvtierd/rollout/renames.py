"""Makes the rename of an engine a restart: the old unit stays in the plan until it has the turn."""

from collections.abc import Mapping, Sequence

from kvtierd.base.wording import unit_name
from kvtierd.node.restart_queue import Restart
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.rollout.attempts import AttemptTracker, is_single_engine_node
from kvtierd.rollout.revision import Revision, planned_revision
from kvtierd.rollout.successors import pair_renamed
from kvtierd.settings import Settings
from kvtierd.units.unit_state import UnitState


class EngineRenames:
    """Keeps a renamed engine's old unit in the plan, and its successor from starting, until its turn.

    In the plan, the old unit is routed to, watched, healed and restarted like any other engine.
    """

    def __init__(self, node: Node, attempts: AttemptTracker) -> None:
        self._node = node
        self._record = attempts.record
        self._old_units: dict[str, UnitSpec] = {}
        node.extend_plan = self._extend_plan

    def run_round(self) -> None:
        """Keeps the plan's old units up to date, queues a restart for each rename, and drops cancelled renames."""
        self._node.set_plan(self._node.plan)
        self._queue_requests()

    def units_to_run(self, planned: Sequence[UnitSpec]) -> Sequence[UnitSpec]:
        """Returns ``planned`` with the old units in place of waiting successors; the same object if none waits."""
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

    def preview_successors(self, settings: Settings, plan: NodePlan) -> dict[str, str]:
        """Returns the successor of each engine that would await its rename under a plan that is not in force."""
        removed = self._removed_engines({spec.id for spec in plan.units})
        return self._find_successors(removed, plan, settings) if removed else {}

    def _extend_plan(self, plan: NodePlan) -> NodePlan:
        """Updates ``node.successors``, and returns the plan with the engines that await their rename.

        Returns the very same object if the plan has just those.
        """
        node = self._node
        included = {spec.id: spec for spec in plan.units if spec is self._old_units.get(spec.id)}
        applied = [spec for spec in plan.units if spec.id not in included]
        applied_ids = {spec.id for spec in applied}
        self._skip_unstarted_successors(applied_ids, plan)
        removed = self._removed_engines(applied_ids)
        node.successors = (
            self._find_successors(removed, plan, node.settings)
            if removed and not is_single_engine_node(node)
            else {}
        )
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

    def _skip_unstarted_successors(self, planned: set[str], plan: NodePlan) -> None:
        """Passes the turn on from a successor that is renamed again, or back, before it has started."""
        for unit, record in list(self._record.engines.items()):
            good = record.good
            if unit in planned or good is None or record.revision_under_name(unit) is not None:
                continue
            first_name = good.spec.id
            successor = (
                first_name
                if first_name in planned
                else self._find_successors({first_name: good}, plan, self._node.settings).get(first_name)
            )
            if successor is not None:
                self._record.record_rename(unit, successor)

    def _removed_engines(self, planned: set[str]) -> dict[str, Revision]:
        """Returns the revision of each engine that the settings lack, and whose stop has not begun."""
        removed = {}
        for unit, record in sorted(self._record.engines.items()):
            revision = record.revision_under_name(unit)
            if unit in planned or revision is None or revision.spec.kind != "engine":
                continue
            view = self._node.view(unit)
            if view is None or view.state is UnitState.STOPPED:
                continue
            is_running = view.pid is not None and view.state is not UnitState.STOPPING
            is_restarting = unit in self._node.successors or record.attempt is not None
            if is_running or is_restarting:
                removed[unit] = revision
        return removed

    def _find_successors(
        self, removed: Mapping[str, Revision], plan: NodePlan, settings: Settings
    ) -> dict[str, str]:
        """Returns the successor of each removed engine that can run on beside the rest of the plan.

        Returns none if a running pool member does not fit the plan, or the engines' pool memory shrinks.
        """
        node = self._node
        # The successors could not join the pool before all old units have left it.
        if node.incompatible_members(plan) or self._does_memory_shrink(plan):
            return {}
        new_specs = [spec for spec in plan.units if spec.kind == "engine" and self._is_new(spec.id)]
        return pair_renamed(removed, [planned_revision(spec, plan, settings) for spec in new_specs])

    def _does_memory_shrink(self, plan: NodePlan) -> bool:
        """Returns whether engines provide the pool's memory, and a running one has more than any will get."""
        providers = [spec.id for spec in plan.units if spec.kind == "engine" and plan.pool.is_provider(spec)]
        planned_bytes = max(map(plan.pool.rank_bytes, providers), default=None)
        members = self._node.pool_members().items()
        return planned_bytes is not None and any(
            pool.rank_bytes(unit) > planned_bytes for (unit, _), pool in members
        )

    def _has_predecessor(self, spec: UnitSpec) -> bool:
        """Returns whether the unit takes another's place, and has not been started yet."""
        record = self._record.get_or_empty(spec.id)
        return record.good is not None and record.good.spec.id != spec.id and record.starting is None

    def _is_new(self, unit: str) -> bool:
        """Returns whether the unit has no recorded revision, and the supervisor does not know it."""
        record = self._record.get_or_empty(unit)
        return record.good is None and record.starting is None and self._node.view(unit) is None

    def _queue_requests(self) -> None:
        """Queues a restart for each rename that has none, and drops the requests of cancelled renames."""
        successors = self._node.successors
        queued = set()
        for restart in self._node.restarts.pending():
            if restart.successor and successors.get(restart.unit) != restart.successor:
                restart.mark_ended("dropped", "it is not being renamed any more")
            elif restart.successor:
                queued.add(restart.unit)
        for unit in sorted(successors.keys() - queued):
            reason = f"it is renamed to {unit_name(successors[unit])}"
            self._node.queue_restart(Restart(unit, "settings", reason, successor=successors[unit]))
