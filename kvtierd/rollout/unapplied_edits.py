"""Notices that an engine has failed on an edit which nobody applied, has it started again, and reports it.

``decision.why_edit_is_left_out`` then gives that start the last good revision. An edit is applied by ``apply``, and
by an operator's ``restart`` or ``start`` of the engine. A boot or a crash only happens to bring it.
"""

from collections.abc import Callable, Iterator
from pathlib import Path

from kvtierd.base.problems import Problem, ProblemKind
from kvtierd.base.wording import join_names, unit_name
from kvtierd.cluster.peers.facts import Attempt
from kvtierd.node.state import Node
from kvtierd.rollout import halts
from kvtierd.rollout.attempts import DOWN_STATES, AttemptTracker
from kvtierd.rollout.decision import why_edit_is_left_out
from kvtierd.rollout.edits import UnappliedEdit, find_edit, is_edit_to_blame, settings_id
from kvtierd.rollout.records import UnitRolloutRecord
from kvtierd.rollout.revision import Change, Revision
from kvtierd.rollout.turn import Stage
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

EDIT_FAILED = ProblemKind(
    "engine.unapplied-edit-failed", "An engine has failed on an edit that nobody applied."
)


class UnappliedEdits:
    """Tracks each engine's unapplied edit. Call ``run_round`` after the round of ``AttemptTracker``.

    Args:
        edited_files: Returns the settings files that differ from those of the last good settings.
    """

    def __init__(
        self, node: Node, attempts: AttemptTracker, edited_files: Callable[[], list[Path]] = list
    ) -> None:
        self._node = node
        self._attempts = attempts
        self._edited_files = edited_files
        self._started_again: dict[str, UnappliedEdit] = {}

    def run_round(self) -> None:
        """Records operators' requests and failed edits, and starts at once an engine that must go back.

        Also saves and publishes the rollout record.
        """
        for unit, record, planned in self._planned_engines():
            self._record_requests(unit, record, planned)
            view = self._node.view(unit)
            if view is not None and view.state in DOWN_STATES and not record.runs_old:
                self._record_failure(view, record)
                self._start_again(unit, record, planned)
        self._attempts.publish()

    def record_apply(self) -> None:
        """Marks the settings in force as applied, forgets all unapplied edits, and saves the rollout record."""
        for _, record, planned in self._planned_engines():
            is_changed = record.good is not None and not planned.spec.accepts(record.good.spec.digest)
            record.record_applied(settings_id(planned) if is_changed else "")
            record.record_edit(None)
        self._attempts.publish()

    def update_applied(self, planned: Revision) -> bool:
        """Records an operator's restart or start as applying this revision; returns whether it is applied."""
        unit = planned.spec.id
        record = self._attempts.record.get_or_add(unit)
        self._record_requests(unit, record, planned)
        if unit in self._attempts.stopped_units:
            record.record_applied(settings_id(planned))
        return record.applied == settings_id(planned)

    def record_start(self, revision: Revision, change: Change | None) -> None:
        """Records the unapplied edit that a start would bring, or clears the recorded edit if there is none.

        The edit counts as failed at once if another part of the engine has failed with it. The peers have just been
        asked.
        """
        unit = revision.spec.id
        record = self._attempts.record.get_or_add(unit)
        good = record.good
        if good is None or good.spec.id != unit or change is None or self.update_applied(revision):
            record.record_edit(None)
            return
        edit = record.edit
        if edit is None or edit.change != change.fingerprint:
            # The last start has tried this change, and no edit is recorded: an apply may have asked for it.
            is_of_unknown_origin = edit is None and record.tried_change == change
            edit = None if is_of_unknown_origin else find_edit(good, revision, change)
        record.record_edit(edit)
        if failure := self._failure_of_partner(revision, change):
            record.record_failed_edit(f"its part on {failure.node} has failed: {failure.cause}")

    def reverted_engines(self) -> set[str]:
        """Returns the engines that have gone back to their old revision, and whose failed edit is still planned."""
        return {unit for unit, record, _ in self._failed_edits() if record.runs_old}

    def problems(self) -> list[Problem]:
        """Returns a problem with the file and the ways out for each failed edit, unless the engine's restart is halted."""
        # Halted restarts are problems already.
        halted = {restart.unit for restart in self._node.restarts.halted_requests()}
        failed = [each for each in self._failed_edits() if each[0] not in halted]
        return [self._describe_failed_edit(unit, record, edit) for unit, record, edit in failed]

    def _planned_engines(self) -> Iterator[tuple[str, UnitRolloutRecord, Revision]]:
        """Yields the id, record and planned revision of each planned engine that has a record."""
        for unit, record in self._attempts.record.engines.items():
            planned = self._attempts.planned_revision(unit)
            if planned is not None and planned.spec.kind == "engine":
                yield unit, record, planned

    def _failed_edits(self) -> Iterator[tuple[str, UnitRolloutRecord, UnappliedEdit]]:
        """Yields the id, record and edit of each engine whose failed edit is still planned."""
        for unit, record, planned in self._planned_engines():
            edit = record.edit
            if edit is not None and edit.failure and edit.settings_id == settings_id(planned):
                yield unit, record, edit

    def _record_requests(self, unit: str, record: UnitRolloutRecord, planned: Revision) -> None:
        """Marks the planned settings as applied if an operator's restart of the unit is still unfulfilled."""
        view = self._node.view(unit)
        requests = [restart for restart in self._node.restarts.pending() if restart.unit == unit]
        if any(restart.applies_change and not restart.is_fulfilled_by(view) for restart in requests):
            record.record_applied(settings_id(planned))

    def _record_failure(self, view: UnitView, record: UnitRolloutRecord) -> None:
        """Marks the edit as failed if it is to blame for the failed start.

        An engine that waits for its cards has not been started.
        """
        tried = record.starting
        good = record.good
        if tried is None or good is None or self._attempts.was_start_interrupted(view):
            return
        if is_edit_to_blame(good, tried, has_given_up=view.state is UnitState.FAILED):
            record.record_failed_edit(view.cause)

    def _start_again(self, unit: str, record: UnitRolloutRecord, planned: Revision) -> None:
        """Requests a start, once for each edit, of an engine whose failed edit will be left out."""
        edit = record.edit
        # Only once, since a start whose old revision is gone gets the edit again.
        if edit is None or self._started_again.get(unit) is edit:
            return
        if why_edit_is_left_out(record, settings_id(planned)):
            self._started_again[unit] = edit
            self._node.supervisor.request_start(unit)

    def _failure_of_partner(self, revision: Revision, change: Change) -> Attempt | None:
        """Returns the failure of another part with this change. The parts of an engine must go back together."""
        peers = self._attempts.record.peers
        reported = [each for name in self._node.spanned_nodes(revision.spec) for each in peers.get(name, ())]
        failures = [each for each in reported if each.unit == revision.spec.id and each.stage == Stage.FAILED]
        return next((failure for failure in failures if halts.repeats_attempt(change, failure)), None)

    def _describe_failed_edit(self, unit: str, record: UnitRolloutRecord, edit: UnappliedEdit) -> Problem:
        """Returns what was edited in which file, the failure, and the remedies."""
        places = []
        ways_back = []
        if edit.settings:
            files = self._edited_files() or [self._node.settings_file]
            places.append(f"{join_names(edit.settings)} in {join_names([str(file) for file in files])}")
            ways_back.append("kvtierctl rollback --last-good takes the edit back")
        if edit.options and record.good is not None:
            places.append(f"{join_names(edit.options)} in {record.good.option_file}")
        ways_out = "; or ".join([*ways_back, "correct the file and run kvtierctl apply"])
        outcome = ""
        if record.runs_old:
            outcome = ", and has gone back to its last good revision"
        elif edit.secrets:
            outcome = (
                f", and does not go back by itself, which would undo the change of {join_names(edit.secrets)}"
            )
        return EDIT_FAILED(
            f"{unit_name(unit)} has failed on an edit that nobody applied{outcome}",
            cause=f"{' and '.join(places)} ({edit.failure})",
            hint=ways_out,
            unit=unit,
        )
