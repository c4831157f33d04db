"""Notices that an engine has failed on an edit which nobody applied, has it started again, and reports it.

``decision.why_edit_is_left_out`` then gives that start the last good revision. An edit is applied by ``apply``, and
by an operator's ``restart`` or ``start`` of the engine. A boot or a crash only happens to bring it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

from kvtierd.base.wording import listed, unit_name
from kvtierd.cluster.peers.facts import Attempt
from kvtierd.node.restart_queue import Restart, RestartTarget
from kvtierd.node.state import Node
from kvtierd.rollout import halts
from kvtierd.rollout.attempts import DOWN_STATES, Attempts
from kvtierd.rollout.decision import why_edit_is_left_out
from kvtierd.rollout.edits import UnappliedEdit, find_edit, is_edit_to_blame, settings_id
from kvtierd.rollout.history import UnitHistory
from kvtierd.rollout.revision import Change, Revision
from kvtierd.rollout.turn import Stage
from kvtierd.units.lifecycle import without_advice
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

LEFT_OUT = (
    "it was started without its change"  # the reason of a request that a start has queued, not an operator
)


class UnappliedEdits:
    """Call ``round`` after that of ``Attempts``.

    Args:
        edited_files: Returns the settings files that differ from those of the last good settings.
    """

    def __init__(self, node: Node, attempts: Attempts, edited_files: Callable[[], list[Path]] = list) -> None:
        self._node = node
        self._attempts = attempts
        self._edited_files = edited_files
        self._started_again: dict[str, UnappliedEdit] = {}

    def round(self) -> None:
        """Records the requests of operators and the failures, and ends the wait of an engine that goes back."""
        for unit, history, planned in self._engines():
            self._record_requests(unit, history, planned)
            view = self._node.view(unit)
            if view is not None and view.state in DOWN_STATES and not history.runs_old:
                self._record_failure(view, history)
                self._start_again(unit, history, planned)
        self._attempts.publish()

    def record_apply(self) -> None:
        """Records that an operator has applied the settings in force."""
        for _, history, planned in self._engines():
            is_changed = history.good is not None and not planned.spec.accepts(history.good.spec.digest)
            history.record_applied(settings_id(planned) if is_changed else "")
            history.record_edit(None)
        self._attempts.publish()

    def is_applied(self, planned: Revision) -> bool:
        """Whether an operator has asked for the revision that the engine is about to get."""
        unit = planned.spec.id
        history = self._attempts.history.of(unit)
        self._record_requests(unit, history, planned)
        if unit in self._attempts.stopped:
            history.record_applied(settings_id(planned))
        return history.applied == settings_id(planned)

    def record_start(self, revision: Revision, change: Change | None) -> None:
        """Records the edit that a start would bring, unless it was applied. The peers have just been asked."""
        unit = revision.spec.id
        history = self._attempts.history.of(unit)
        good = history.good
        if good is None or good.spec.id != unit or change is None or self.is_applied(revision):
            history.record_edit(None)
            return
        edit = history.edit
        if edit is None or edit.change != change.fingerprint:
            # Without a record of the edit, a release before 0.5.0 has made the last start, perhaps for an apply.
            is_of_unknown_origin = edit is None and history.tried_change == change
            edit = None if is_of_unknown_origin else find_edit(good, revision, change)
        history.record_edit(edit)
        if failure := self._failure_of_partner(revision, change):
            history.record_failed_edit(f"its part on {failure.node} has failed: {failure.cause}")

    def left_out(self) -> set[str]:
        """Returns the engines that have gone back, and whose edit is still planned."""
        return {unit for unit, history, _ in self._failed_edits() if history.runs_old}

    def problems(self) -> list[str]:
        """Names each edit that has failed, with its file and the ways out."""
        halted = {restart.unit for restart in self._node.restarts.halted()}  # these are problems already
        failed = [each for each in self._failed_edits() if each[0] not in halted]
        return [self._describe(unit, history, edit) for unit, history, edit in failed]

    def _engines(self) -> Iterator[tuple[str, UnitHistory, Revision]]:
        for unit, history in self._attempts.history.engines.items():
            planned = self._attempts.planned(unit)
            if planned is not None and planned.spec.kind == "engine":
                yield unit, history, planned

    def _failed_edits(self) -> Iterator[tuple[str, UnitHistory, UnappliedEdit]]:
        for unit, history, planned in self._engines():
            edit = history.edit
            if edit is not None and edit.failure and edit.settings_id == settings_id(planned):
                yield unit, history, edit

    def _record_requests(self, unit: str, history: UnitHistory, planned: Revision) -> None:
        view = self._node.view(unit)
        requests = [restart for restart in self._node.restarts.pending() if restart.unit == unit]
        if any(_is_operators(restart) and not restart.is_fulfilled_by(view) for restart in requests):
            history.record_applied(settings_id(planned))

    def _record_failure(self, view: UnitView, history: UnitHistory) -> None:
        """Blames the edit for a start that has failed. An engine that waits for its cards has not been started."""
        tried = history.starting
        good = history.good
        if tried is None or good is None or self._attempts.was_start_interrupted(view):
            return
        if is_edit_to_blame(good, tried, has_given_up=view.state is UnitState.FAILED):
            history.record_failed_edit(without_advice(view.reason))

    def _start_again(self, unit: str, history: UnitHistory, planned: Revision) -> None:
        edit = history.edit
        # Only once, since a start whose old revision is gone gets the edit again.
        if edit is None or self._started_again.get(unit) is edit:
            return
        if why_edit_is_left_out(history, settings_id(planned)):
            self._started_again[unit] = edit
            self._node.supervisor.request_start(unit)

    def _failure_of_partner(self, revision: Revision, change: Change) -> Attempt | None:
        """Returns the failure of another part with this change. The parts of an engine must go back together."""
        peers = self._attempts.history.peers
        reported = [each for name in self._node.spanned_nodes(revision.spec) for each in peers.get(name, ())]
        failures = [each for each in reported if each.unit == revision.spec.id and each.stage == Stage.FAILED]
        return next((failure for failure in failures if halts.repeats(change, failure)), None)

    def _describe(self, unit: str, history: UnitHistory, edit: UnappliedEdit) -> str:
        places = []
        ways_back = []
        if edit.settings:
            files = self._edited_files() or [self._node.settings_file]
            places.append(f"{listed(edit.settings)} in {listed([str(file) for file in files])}")
            ways_back.append("kvtierctl rollback --last-good takes the edit back")
        if edit.options and history.good is not None:
            places.append(f"{listed(edit.options)} in {history.good.option_file}")
        ways_out = "; or ".join([*ways_back, "correct the file and run kvtierctl apply"])
        outcome = ""
        if history.runs_old:
            outcome = ", and has gone back to its last good revision"
        elif edit.secrets:
            outcome = (
                f", and does not go back by itself, which would undo the change of {listed(edit.secrets)}"
            )
        return (
            f"{unit_name(unit)} has failed on an edit that nobody applied{outcome}: {' and '.join(places)}"
            f" ({edit.failure}); {ways_out}"
        )


def _is_operators(restart: Restart) -> bool:
    """Whether an operator has asked for the planned revision by this request."""
    return not restart.automatic and restart.target is RestartTarget.PLANNED and restart.reason != LEFT_OUT
