"""Finds the engines that serve with other weights or another image than their settings name, and await no restart."""

import dataclasses
from collections.abc import Callable

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.tasks import Job
from kvtierd.base.wording import unit_name
from kvtierd.node.history.entries import UNREADABLE
from kvtierd.node.restart_queue import RestartTarget
from kvtierd.node.state import Node
from kvtierd.node.stores.identities import IdentityStore, format_identity_paths
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.revision import Contents, Revision, lacks_weights
from kvtierd.rollout.revision_reader import READ_AGAIN_SECONDS, with_contents
from kvtierd.rollout.turn import FAILED_STAGES

IDLE_READ_SECONDS = 60.0  # while nothing differs; each read starts processes
GRACE_SECONDS = 60.0  # for the operator to go from the switch of a link to the restart

STALE_WEIGHTS = ProblemKind(
    "engine.stale-weights",
    "An engine runs other weights or another image than its settings name, and no restart is pending.",
)

_Run = tuple[str, str | None]  # a unit and its instance


@dataclasses.dataclass(frozen=True, slots=True)
class _Finding:
    """What a run lacks of the revision ``planned``, and from when on that is a problem."""

    planned: Revision
    difference: str
    due_seconds: float


def describe_difference(running: Revision, planned: Revision) -> str:
    """Returns which of the planned weights and image the running revision lacks; "" if none is known to differ."""
    differences = []
    # A stated id and the id of files say nothing about each other.
    are_ids_alike = bool(running.weights.stated) == bool(planned.weights.stated)
    can_compare_weights = are_ids_alike and not lacks_weights(running, planned)
    if can_compare_weights and _are_known_to_differ(running.contents.weights, planned.contents.weights):
        differences.append(f"other weights than those in {format_identity_paths(planned.weights)}")
    if _are_known_to_differ(running.contents.image, planned.contents.image):
        differences.append(f"another image than {planned.image} now is")
    return " and ".join(differences)


def _are_known_to_differ(first_id: str, second_id: str) -> bool:
    return first_id != second_id and {first_id, second_id}.isdisjoint({"", UNREADABLE})


class StaleWeights:
    """Compares what each engine has loaded with what it would load now. Restarts nothing: a copy may be half done.

    Stores nothing, since the node's history has what each engine has loaded.

    Args:
        reverted_engines: Returns the engines that have gone back from a failed edit, which is a problem already.
    """

    def __init__(
        self,
        node: Node,
        attempts: AttemptTracker,
        identities: IdentityStore,
        reverted_engines: Callable[[], set[str]],
    ) -> None:
        self.job = Job("compare the engines' weights with their settings")
        self._node = node
        self._attempts = attempts
        self._identities = identities
        self._reverted_engines = reverted_engines
        self._findings: dict[_Run, _Finding] = {}
        # The runs that get no grace at their next read: the adopted ones, and those that have awaited a restart.
        self._overdue: set[_Run] | None = None
        self._last_read_seconds = monotonic_seconds()

    def run_round(self) -> None:
        """Starts a read if one is due, and at once for a run that was adopted or whose restart has been dropped."""
        serving = self._serving_runs()
        if self._overdue is None:
            self._overdue = set(self._recorded_runs())
        idle = serving - self._runs_awaiting_restart(serving)
        self._overdue = (self._overdue & self._recorded_runs()) | (serving - idle)
        has_findings = not idle.isdisjoint(self._findings)
        interval_seconds = READ_AGAIN_SECONDS if has_findings else IDLE_READ_SECONDS
        is_due = monotonic_seconds() >= self._last_read_seconds + interval_seconds
        overdue = idle & self._overdue
        if (is_due or overdue) and self.job.start(self._compare, idle, overdue):
            self._overdue -= overdue

    def problems(self) -> list[Problem]:
        """Returns a problem for each engine that lacks its weights or image beyond the grace."""
        if not self._findings:
            return []
        serving = self._serving_runs()
        idle = serving - self._runs_awaiting_restart(serving)
        reverted = self._reverted_engines()
        problems = []
        for run, finding in self._findings.items():
            unit, _ = run
            is_current = run in idle and finding.planned == self._attempts.planned_revision(unit)
            if is_current and unit not in reverted and monotonic_seconds() >= finding.due_seconds:
                name = unit_name(unit)
                message = f"{name} runs {finding.difference}, and no restart is pending"
                hint = f"kvtierctl restart {name} brings the change; or put back what it runs with"
                problems.append(STALE_WEIGHTS(message, hint=hint, unit=unit))
        return problems

    def _recorded_runs(self) -> set[_Run]:
        """Returns the run with which each unit has last served."""
        return {(unit, record.good_instance) for unit, record in self._attempts.record.engines.items()}

    def _serving_runs(self) -> set[_Run]:
        """Returns the runs of engines that serve, and whose revision is recorded."""
        views = self._node.supervisor.views()
        serving = {(view.id, view.instance) for view in views if view.kind == "engine" and view.serving}
        return serving & self._recorded_runs()

    def _runs_awaiting_restart(self, runs: set[_Run]) -> set[_Run]:
        """Returns the runs that a restart will bring their planned revision, asked for here or for another part."""
        node = self._node
        units = {each.unit for each in node.restarts.pending() if each.target is RestartTarget.PLANNED}
        for name, attempts in self._attempts.record.peers.items():
            for attempt in attempts:
                planned = self._attempts.planned_revision(attempt.unit)
                is_other_part = planned is not None and name in node.spanned_nodes(planned.spec)
                if is_other_part and attempt.stage not in FAILED_STAGES:
                    units.add(attempt.unit)
        return {(unit, instance) for unit, instance in runs if unit in units}

    async def _compare(self, runs: set[_Run], overdue: set[_Run]) -> None:
        """Reads what these runs would load now, once for those that load the same, and replaces the findings."""
        self._last_read_seconds = monotonic_seconds()
        contents: dict[object, Contents] = {}
        findings = {}
        for run in sorted(runs):
            unit, _ = run
            running = self._attempts.record.get_or_empty(unit).good
            planned = self._attempts.planned_revision(unit)
            if running is None or planned is None:
                continue
            source = (planned.weights.weights, planned.weights.stated, planned.image, planned.spec.user)
            if source not in contents:
                contents[source] = (await with_contents(planned, self._identities)).contents
            difference = describe_difference(
                running, planned.model_copy(update={"contents": contents[source]})
            )
            if difference:
                findings[run] = _Finding(
                    planned, difference, self._due_seconds(run, is_overdue=run in overdue)
                )
        self._findings = findings

    def _due_seconds(self, run: _Run, *, is_overdue: bool) -> float:
        """Returns from when on the run's difference is a problem."""
        if is_overdue:
            return monotonic_seconds()
        earlier = self._findings.get(run)
        return earlier.due_seconds if earlier else monotonic_seconds() + GRACE_SECONDS
