"""Finds the engines that have lost the pool to their guard, or run with an outdated one or none. See ``EnginePatch``."""

from collections.abc import Callable, Mapping

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.wording import unit_name
from kvtierd.cluster.peers.facts import PartRun
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan, UnitSpec

NOT_LOADED = "it has not loaded kvtierd's pool guard"
POOL_LOST = ProblemKind(
    "engine.pool-lost", "An engine serves without the pool, since its guard does not work."
)
OUTDATED_GUARD = ProblemKind(
    "engine.outdated-guard",
    "An engine can answer wrongly until its restart, which brings a mended pool guard.",
)


class GuardWatch:
    """Keeps ``Node.guards`` up to date. The healer takes the late saves from there.

    Args:
        other_parts: Returns a unit's parts on other nodes; ``None`` stands for one that is not reported.
    """

    def __init__(self, node: Node, other_parts: Callable[[str], Mapping[str, PartRun | None]]) -> None:
        self._node = node
        self._other_parts = other_parts

    def run_round(self, plan: NodePlan) -> None:
        """Reads the reports, and adds an event for each engine that has lost or regained the pool."""
        node = self._node
        guards = node.guards
        engines = [node.supervisor.running_spec(unit) for unit in plan.units if unit.kind == "engine"]
        guarded = [spec for spec in engines if spec.pool_guard is not None]
        for spec in guarded:
            guards.track(spec)
        guards.refresh()
        for unit in guards.runs.keys() - {spec.id for spec in engines}:
            if node.view(unit) is None and not guards.has_new_late_saves(unit):
                guards.remove(unit)

        earlier = guards.lost
        guards.lost = {}
        for spec in guarded:
            view = node.view(spec.id)
            if view is None or not view.started:
                continue
            run = (spec.id, view.instance)
            if cause := self._why_no_pool(spec):
                guards.lost[run] = cause
            if cause and run not in earlier:
                node.events.add(
                    "error", "engine.pool-lost", f"it serves without the pool: {cause}", unit=spec.id
                )
            elif run in earlier and not cause:
                node.events.add("info", "engine.pool-regained", "it uses the pool again", unit=spec.id)

    def _why_no_pool(self, spec: UnitSpec) -> str:
        """Returns why a started engine with a guard has no pool, or ""."""
        guards = self._node.guards
        if guards.is_left_over(spec.id):
            return f"the last report of its guard, {guards.path_of(spec.id)}, could not be removed"
        report = guards.report_of(spec.id)
        if report.cause or report.in_effect:
            return report.cause
        return NOT_LOADED if self._has_loaded_model(spec) else ""

    def _has_loaded_model(self, spec: UnitSpec) -> bool:
        """Returns whether a started engine is known to be past the point at which its guard takes over."""
        if spec.talk is None or spec.talk.base_url is not None:
            return True
        # A part without HTTP counts as started while it still waits for its head.
        others = self._other_parts(spec.id).values()
        return bool(others) and all(run is not None and run.state in {"ready", "degraded"} for run in others)

    def problems(self) -> list[Problem]:
        """Returns a problem for each engine that serves without the pool for the sake of its guard, or needs a newer one."""
        without_pool = [
            POOL_LOST(f"{unit} serves without the pool", cause=cause, hint=self._advise(unit), unit=unit)
            for (unit, _), cause in sorted(self._node.guards.lost.items())
        ]
        return without_pool + self._find_outdated_guards()

    def _find_outdated_guards(self) -> list[Problem]:
        """An upgrade restarts no engine, so each keeps the guard that it was started with."""
        node = self._node
        problems = []
        for planned in node.plan.units if node.plan else ():
            wanted = planned.pool_guard
            if wanted is None or not wanted.harm_of_earlier:
                continue
            running = node.supervisor.running_spec(planned).pool_guard
            if running is not None and running.revision < wanted.revision:
                problems.append(
                    OUTDATED_GUARD(
                        f"{planned.id} can answer wrongly",
                        cause=f"it runs with the {wanted.name} of an earlier kvtierd, so {wanted.harm_of_earlier}",
                        hint=f"run kvtierctl restart {unit_name(planned.id)}",
                        unit=planned.id,
                    )
                )
        return problems

    def _advise(self, unit: str) -> str:
        name = unit_name(unit)
        if self._node.guards.is_left_over(unit):
            return f"remove it, and run kvtierctl restart {name}"
        if not self._node.guards.report_of(unit).cause:  # no guard has reported
            return (
                f"kvtierctl logs {name} may say why, and kvtierctl apply writes the guard's files again;"
                f" then run kvtierctl restart {name}"
            )
        return (
            f"kvtierctl restart {name} tries again. If the cause returns, upgrade kvtierd and its plugins,"
            ' or write args.l3 = "off" for this engine'
        )

    def notes(self) -> list[str]:
        """Returns a note for each engine that has the pool without the guard which its next start would bring."""
        node = self._node
        notes = []
        for planned in node.plan.units if node.plan else ():
            guard = planned.pool_guard
            running = node.supervisor.running_spec(planned) if guard else planned
            if guard and running.uses_pool and running.pool_guard is None:
                notes.append(
                    f"{planned.id} was started without kvtierd's {guard.name}, so {guard.harm};"
                    f" kvtierctl restart {unit_name(planned.id)} brings it"
                )
        return notes
