"""Parts of the table of components for what has no component of its own, or is worded from several."""

import dataclasses
from collections.abc import Sequence

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.secrets.redact import redact
from kvtierd.base.tasks import BackgroundTasks, TaskFailure, repeated_failures
from kvtierd.base.wording import join_names, pluralize, unit_name
from kvtierd.daemon.unit_problems import partial_stop_problems, unit_problems
from kvtierd.engines.multi_host import MultiHostEngines
from kvtierd.node.state import Node
from kvtierd.pool.link import PoolLink
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.unapplied_edits import UnappliedEdits
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

MAX_FAILING_TASKS = 5
MAX_ERROR_CHARS = 200

NO_PLAN_YET = ProblemKind("plan.pending", "The daemon has started, and is still making its first plan.")
OTHER_BACKEND = ProblemKind(
    "unit.other-backend", "Units still run under another backend than the settings ask for."
)
TASK_FAILING = ProblemKind("task.failing", "Background work of the daemon or the endpoint keeps failing.")


@dataclasses.dataclass(frozen=True, slots=True)
class PlanPart:
    """The plan in force. ``backend_note`` says why the units' backend is not that of the settings, or is ""."""

    node: Node
    backend_note: str

    def problems(self) -> list[Problem]:
        """Returns why there is no plan, or what the plan and the backend lack of the settings."""
        node = self.node
        plan = node.plan
        problems: list[Problem] = []
        if node.plan_problem:
            problems.append(node.plan_problem)
        elif plan is None and not node.witness:
            hint = "kvtierd's log says what it waits for"
            problems.append(
                NO_PLAN_YET("no plan is in force yet", cause="the first one is being made", hint=hint)
            )
        if self.backend_note:
            hint = "to move them: kvtierctl stop --all, restart kvtierd, kvtierctl start --all"
            problems.append(OTHER_BACKEND(self.backend_note, hint=hint))
        if plan is not None:
            problems += plan.left_out_problems()
            problems += plan.ssd.problems() if plan.ssd else ()
        return problems


@dataclasses.dataclass(frozen=True, slots=True)
class SupervisorPart:
    """The supervisor, with what the rollouts and the other hosts know of its units."""

    node: Node
    attempts: AttemptTracker
    multi_host: MultiHostEngines
    edits: UnappliedEdits

    def problems(self) -> list[Problem]:
        """Describes the units that do not run as planned.

        The failed starts of reverted engines are left out, since their failed edits are problems already.
        """
        views = self.node.supervisor.views()
        # Not for new weights or images: the advice is a rollback, which does not take them back.
        down = [view.id for view in views if view.pid is None or view.start_error]
        down_by_change = set(filter(self.attempts.has_new_settings, down))
        failed_parts = {view.id: self.multi_host.failed_part_nodes(view.id) for view in views}
        reverted_engines = self.edits.reverted_engines()
        judged = [_without_start_error(view) if view.id in reverted_engines else view for view in views]
        return [
            *unit_problems(judged, down_by_change, failed_parts),
            *partial_stop_problems(self._unsuspended_views()),
        ]

    def notes(self) -> list[str]:
        """Returns a line with the command for the engines that an operator has stopped, since no apply starts them."""
        if self.node.is_stopped:
            return ["all units are stopped; kvtierctl start --all"]
        views = self._unsuspended_views()
        names = [
            unit_name(view.id) for view in views if view.kind == "engine" and view.state is UnitState.STOPPED
        ]
        if not names or partial_stop_problems(views):
            return []
        return [f"stopped by an operator: {join_names(names)}; kvtierctl start {' '.join(names)}"]

    async def close(self) -> None:
        await self.node.supervisor.close()

    def _unsuspended_views(self) -> list[UnitView]:
        supervisor = self.node.supervisor
        return [view for view in supervisor.views() if not supervisor.is_suspended(view.id)]


def _without_start_error(view: UnitView) -> UnitView:
    return dataclasses.replace(view, start_error="", earlier_start_error="")


@dataclasses.dataclass(frozen=True, slots=True)
class HugepagesPart:
    """The node's hugepages, whose state is replaced by each reservation."""

    node: Node

    def problems(self) -> list[Problem]:
        return self.node.hugepages.problems()


@dataclasses.dataclass(frozen=True, slots=True)
class PausePart:
    """An operator's pause of the node."""

    node: Node

    def notes(self) -> list[str]:
        """Returns one line with the operator's reason if the node is paused, else no line."""
        reason = self.node.paused  # "" is a pause without one
        if reason is None:
            return []
        return [f"paused by an operator{': ' if reason else ''}{reason}; kvtierctl resume"]

    def change_notes(self) -> list[str]:
        return self.notes()


@dataclasses.dataclass(frozen=True, slots=True)
class TasksPart:
    """The daemon's own background tasks, and the failures of all background work."""

    tasks: BackgroundTasks
    pool: PoolLink

    def problems(self) -> list[Problem]:
        """Describes the steps and the background work that keep failing, in the daemon and in the endpoint."""
        problems = _describe_failures(repeated_failures(), log="kvtierd's log")
        if (endpoint := self.pool.status) is not None:
            problems += _describe_failures(endpoint.failing_tasks, log="kvtierctl logs endpoint")
        return problems

    def cancel(self) -> None:
        self.tasks.cancel()


def _describe_failures(failures: Sequence[TaskFailure], *, log: str) -> list[Problem]:
    """Describes background work that keeps failing. ``log`` says where its tracebacks are.

    Secrets are masked, and the failures beyond ``MAX_FAILING_TASKS`` are only counted.
    """
    problems = []
    for failure in failures[:MAX_FAILING_TASKS]:
        error = redact(failure.error)[:MAX_ERROR_CHARS]  # masked first: a cut secret may not be recognised
        message = f'the task "{failure.name}" has failed {failure.count} times in a row'
        hint = f"look for its name in {log}, and if the host is not the cause, report it with kvtierctl support-bundle"
        problems.append(TASK_FAILING(message, cause=error, hint=hint, subject=failure.name))
    if unlisted := failures[MAX_FAILING_TASKS:]:
        problems.append(TASK_FAILING(pluralize(len(unlisted), "more failing task"), hint=f"{log} names them"))
    return problems
