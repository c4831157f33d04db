"""Finds the engines whose ``config`` file has been edited since their start. Only an apply restarts them for that."""

from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import Job
from kvtierd.base.wording import join_names, unit_name
from kvtierd.node.state import Node
from kvtierd.plan.model import NodePlan
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.revision_reader import READ_AGAIN_SECONDS, read_options


class EditedOptions:
    """Reads the files only for an apply or a status, since each read starts a process."""

    def __init__(self, node: Node, attempts: AttemptTracker) -> None:
        self.job = Job("read the engines' config files")
        self._node = node
        self._attempts = attempts
        self._edited_runs: dict[str, str | None] = {}  # by unit, the run that lacks the edit
        self._next_read_seconds = 0.0

    async def find_engines(self, plan: NodePlan) -> set[str]:
        """Returns the engines whose ``config`` file has other options than at their last start."""
        edited = set()
        for spec in plan.units:
            record = self._attempts.record.get_or_empty(spec.id)
            started = record.starting or record.good
            if started is None or started.contents.options is None:
                continue
            options = await read_options(started)
            if options is not None and options != started.contents.options:
                edited.add(spec.id)
        return edited

    async def refresh(self) -> None:
        """Updates the note unless that was just done, and waits only briefly, since a mount may hang."""
        plan = self._node.plan
        if plan is None or monotonic_seconds() < self._next_read_seconds:
            return
        self._next_read_seconds = monotonic_seconds() + READ_AGAIN_SECONDS
        await self.job.start_and_wait_briefly(self._record_edited_runs, plan)

    def notes(self) -> list[str]:
        """Returns a line for the running engines that lack an edit, and that no restart is about to bring it to."""
        node = self._node
        restarting = {restart.unit for restart in node.restarts.pending()}
        names = [
            unit_name(view.id)
            for view in node.supervisor.views()
            if view.serving and view.id not in restarting and self._edited_runs.get(view.id) == view.instance
        ]
        if not names:
            return []
        return [
            f"an edit of the config file is not in force for {join_names(names)}; kvtierctl apply brings it"
        ]

    async def _record_edited_runs(self, plan: NodePlan) -> None:
        # Before the reads: a run that starts meanwhile may have the edit.
        runs = {spec.id: self._node.supervisor.instance(spec.id) for spec in plan.units}
        self._edited_runs = {unit: runs[unit] for unit in await self.find_engines(plan)}
