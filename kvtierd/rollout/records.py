"""What this node remembers: each unit's last good revision, and the attempts here and on its peers. Pure."""

import dataclasses
from collections.abc import Iterable

from pydantic import BaseModel, Field

from kvtierd.cluster.peers.facts import MAX_DISPROVED, MAX_FAILED_VALUES, Attempt
from kvtierd.node.history.entries import UNREADABLE
from kvtierd.rollout import halts
from kvtierd.rollout.edits import UnappliedEdit
from kvtierd.rollout.revision import (
    Change,
    Revision,
    change_between,
    is_mere_rename,
)
from kvtierd.rollout.turn import SAME_REVISION_STAGES, Absence, Stage, tries_only_upgrade

MAX_FAILED = 4  # attempts of a unit
MAX_REMOVED = 8  # units
MAX_CAUSE_CHARS = 300
MAX_FORMER_VALUES = 64  # of a unit


class UnitRolloutRecord(BaseModel):
    """One unit's revisions and attempts. Only its methods change it.

    Attributes:
        good, good_instance: The revision and the run that have last served.
        starting, last_instance: The revision of a start that has not served yet, and the run before that start.
        runs_old: Its last start had ``fallback_for`` in place of a change.
        attempt: The attempt that asks for the turn or has it. ``begun``: the unit has been started for it.
        failed: The attempts that have failed.
        last_change: The change that has led to ``good``, until clients have been served with it or turned away.
        clients_instance: The last run that was seen to serve clients.
        applied: The ``edits.settings_id`` that an operator has asked for, until the unit serves with the planned revision.
        edit: What its last start has brought or left out without being asked for.
        former_values: The last values that it has served with and lost by a change, as items of ``Values``.
        retried_failures: The ids of the failures that the change to ``good`` has repeated by name.
    """

    good: Revision | None = None
    good_instance: str | None = None
    starting: Revision | None = None
    last_instance: str | None = None
    runs_old: bool = False
    attempt: Attempt | None = None
    begun: bool = False
    failed: list[Attempt] = Field(default_factory=list)
    last_change: Attempt | None = None
    clients_instance: str | None = None
    applied: str = ""
    edit: UnappliedEdit | None = None
    former_values: tuple[tuple[str, str], ...] = ()
    retried_failures: tuple[str, ...] = ()

    @property
    def attempts(self) -> list[Attempt]:
        """The failed attempts, followed by the open attempt if there is one."""
        return [*self.failed, self.attempt] if self.attempt else self.failed

    @property
    def has_never_served(self) -> bool:
        """Whether the unit has a recorded start but no good revision, and so has nothing to lose.

        An adopted unit without a record may be serving.
        """
        return self.good is None and self.starting is not None

    @property
    def tried_change(self) -> Change | None:
        """The change of a start that has not served yet, or ``None``. The unit is down by that change.

        Weights that were merely missing are none: such a unit can still go on with what it ran with.
        """
        change = self.change_to(self.starting) if self.starting else None
        lacked_only_weights = change is not None and set(change.values.values()) == {UNREADABLE}
        return None if lacked_only_weights else change

    @property
    def tries_only_upgrade(self) -> bool:
        """Whether the open attempt brings a new release's command line, but no new value."""
        return self.attempt is not None and tries_only_upgrade(self.attempt)

    @property
    def turns_clients_away(self) -> bool:
        """Whether the unit is ready with a change that has failed by turning clients away."""
        return any(own.turns_clients_away and own.stage == Stage.FAILED for own in self.failed)

    def failure_with_clients(self, instance: str | None) -> Attempt | None:
        """Returns the change by which this run turns clients away, or ``None``."""
        # A new run's revision is read a moment after it serves, and only then is the last run's failure taken back.
        failures = reversed(self.failed) if instance == self.good_instance else ()
        return next((own for own in failures if own.turns_clients_away and own.stage == Stage.FAILED), None)

    def revision_under_name(self, unit: str) -> Revision | None:
        """Returns the good revision, or that of the last start if the unit has not served since it got this name."""
        is_inherited = self.good is not None and self.good.spec.id != unit
        return self.starting if is_inherited else self.good

    def fallback_for(self, unit: str) -> Revision | None:
        """Returns the revision of a start that must leave a change out: normally the last good revision.

        A renamed engine cannot start under its old name. Its last start stands in, if that was a mere rename.
        """
        last = self.revision_under_name(unit)
        if last is None or self.good is None or last is self.good:
            return self.good
        return last if is_mere_rename(self.good, last) else self.good

    @property
    def attempts_for_peers(self) -> list[Attempt]:
        """The attempts without any hash that a hidden value has gone into."""
        first_ids: dict[tuple[str, str], str] = {}
        told = []
        for attempt in self.attempts:
            # A revision's id has the whole command. Peers only ask whether two attempts try the same.
            first_id = first_ids.setdefault((attempt.revision, attempt.change), attempt.id)
            masked = halts.without_hidden_values(attempt)
            serves_with = masked.change if attempt.serves_with == attempt.change else ""
            revision = first_id if attempt.revision else ""
            told.append(dataclasses.replace(masked, revision=revision, serves_with=serves_with))
        return told

    def is_down_by(self, failure: Attempt) -> bool:
        """Returns whether the unit has been stopped for the values of this failure, and has not served since."""
        if self.starting is not None:
            # Without ``restored_keys``: two units that are down by an earlier value must not wait for each other.
            tried = change_between(self.good, self.starting) if self.good else None
            return tried is not None and halts.repeats_attempt(tried, failure)
        # It could not even be started, as when its new port is taken.
        down = [own for own in self.failed if own.stage == Stage.FAILED]
        as_told = map(halts.without_hidden_values, down)
        return any((own.change, own.values) == (failure.change, failure.values) for own in (*down, *as_told))

    @property
    def loaded(self) -> Revision | None:
        """What it was last started with, even if that start has failed."""
        return self.starting or self.good

    def change_to(self, revision: Revision) -> Change | None:
        """Returns the change from the last good revision; ``None`` if nothing differs or the unit never served."""
        change = change_between(self.good, revision) if self.good else None
        if change is None:
            return None
        restored = frozenset(key for key, _ in change.values.items() & self.former_values)
        return dataclasses.replace(change, restored_keys=restored)

    def record_attempt(self, attempt: Attempt) -> None:
        """Makes this the open attempt, unless the unit is still loading the change of an earlier attempt.

        An attempt with new values does replace the try of a mere upgrade.
        """
        loads_change = self.begun and self.attempt is not None and self.attempt.stage == Stage.TRYING
        brings_first_values = self.tries_only_upgrade and bool(attempt.values)
        if brings_first_values or not loads_change:
            self.attempt = attempt
            self.begun = False

    def release_turn(self) -> None:
        """Drops the open attempt without recording a failure."""
        self.attempt = None
        self.begun = False

    def record_start(self, revision: Revision, tried: Attempt | None, last_instance: str | None) -> None:
        """Records a start with this revision, and marks the open attempt as begun.

        ``tried`` is a new attempt with the start's change, or ``None`` if the start changes nothing. ``tried`` replaces
        the open attempt, but the retry of a failed change leaves none open. A change that is taken back while it loads
        counts as failed.
        """
        trying = self.attempt if self.begun and self.attempt and self.attempt.stage == Stage.TRYING else None
        if trying is not None and tried is None and not self.tries_only_upgrade:
            # Another change in its place would say nothing about it, but the way back does.
            self.record_failure("it was not ready when the change was taken back")
            # The turn lasts until it serves.
            self.attempt = dataclasses.replace(trying, id=f"{trying.id}-back")
        if tried is not None:
            is_retry = any(is_same_try(failure, tried) for failure in self.failed)
            self.attempt = None if is_retry else tried
        elif self.attempt is not None and self.attempt.stage not in SAME_REVISION_STAGES:
            has_turn = self.attempt.stage == Stage.TRYING
            self.attempt = attempt_with(self.attempt, Stage.RESTARTING, None) if has_turn else None
        self.begun = self.attempt is not None
        self.starting = revision
        self.last_instance = last_instance
        self.runs_old = False

    def record_old_start(self, fallback: Revision, last_instance: str | None) -> None:
        """Records a start with the fallback revision in place of the planned revision."""
        self.record_start(fallback, None, last_instance)
        self.runs_old = True

    def record_interrupted_start(self) -> None:
        """Records that the open attempt's start has not been made."""
        self.begun = False

    def record_unread_start(self) -> None:
        """Clears ``starting`` and ``runs_old`` for a start whose planned revision is read once the unit serves."""
        self.starting = None
        self.runs_old = False

    def record_failure(self, cause: str) -> None:
        """Ends the open attempt, and adds it to the failed attempts if it has tried a change."""
        attempt = self.attempt
        self.release_turn()
        if attempt is None or attempt.stage != Stage.TRYING or not attempt.revision:
            return
        self._add_failure(attempt, cause)

    def record_turned_away(self, cause: str) -> None:
        """Moves ``last_change``, if there is one, to the failed attempts: the unit is ready but turns clients away."""
        if self.last_change is not None:
            self._add_failure(dataclasses.replace(self.last_change, turns_clients_away=True), cause)
            self.last_change = None

    def record_clients_served(self) -> None:
        """Records that the last ready run serves clients, and drops the open failures of turning clients away."""
        self.clients_instance = self.good_instance
        self.last_change = None
        self.failed = [
            own for own in self.failed if not (own.turns_clients_away and own.stage == Stage.FAILED)
        ]

    def _add_failure(self, attempt: Attempt, cause: str) -> None:
        """Appends the attempt as failed with this cause. Beyond ``MAX_FAILED``, the second oldest is dropped."""
        failure = dataclasses.replace(attempt, stage=Stage.FAILED, cause=_sanitize_cause(cause))
        self.failed = [*self.failed, failure]
        if len(self.failed) > MAX_FAILED:
            del self.failed[1]  # the first is the one for which others most likely wait

    def record_applied(self, settings_id: str) -> None:
        self.applied = settings_id

    def record_edit(self, edit: UnappliedEdit | None) -> None:
        self.edit = edit

    def record_failed_edit(self, cause: str) -> None:
        """Stores the cause as the failure of the unapplied edit, if there is an edit without a failure."""
        if self.edit is not None and not self.edit.failure:
            self.edit = self.edit.model_copy(update={"failure": _sanitize_cause(cause) or "it has ended"})

    def record_ready(self, revision: Revision, instance: str | None, tried: Attempt | None = None) -> None:
        """Makes the revision of a new serving run the good one, and drops or takes back the unit's failures.

        ``tried`` is a new attempt with the run's change, if the run has one.
        """
        change = self.change_to(revision)
        if change is not None:
            self.last_change = tried
            self._record_former_values(change)
            # Readiness does not disprove a failure that the clients have shown.
            self.failed = [
                f for f in self.failed if f.turns_clients_away or not halts.repeats_attempt(change, f)
            ]
        if change is not None or not self.turns_clients_away:
            self._mark_failures_taken_back(change.fingerprint if change else "")
        if self.begun and self.attempt is not None:
            # The restart keeps the turn until the gateways route to the unit.
            stage = Stage.HEALING if self.attempt.stage == Stage.HEALING else Stage.RESTARTING
            self.attempt = attempt_with(self.attempt, stage, None)
        self.begun = False
        self.good = revision
        self.good_instance = instance
        if not self.runs_old:
            self.applied = ""
            self.edit = None
        self.starting = None

    def _record_former_values(self, change: Change) -> None:
        """Remembers the values of the good revision that this change replaces."""
        before = self.good.all_values if self.good else {}
        replaced = [(key, before[key]) for key in change.values if key in before]
        older = [item for item in self.former_values if item not in replaced]
        self.former_values = (*older, *replaced)[-MAX_FORMER_VALUES:]

    def record_retried_failures(self, failure_ids: Iterable[str]) -> None:
        self.retried_failures = tuple(failure_ids)

    def record_removal(self) -> UnitRolloutRecord:
        """Fails a begun attempt, marks all failures as taken back, and returns a new record of only those.

        The failures stay because a unit's removal from the settings ends no halt.
        """
        if self.begun:
            self.record_failure("it was not ready when it was removed")
        self._mark_failures_taken_back("")
        self.record_absence(Absence.GONE)
        return UnitRolloutRecord(failed=self.failed)

    def record_absence(self, absence: Absence) -> None:
        """Notes in each failure whether the unit is there to try again."""
        if any(failure.absence != absence for failure in self.failed):
            self.failed = [dataclasses.replace(failure, absence=absence) for failure in self.failed]

    def _mark_failures_taken_back(self, serves_with: str) -> None:
        """Moves all failed attempts to ``TAKEN_BACK``, and sets their ``serves_with`` unless it is ""."""
        self.failed = [
            dataclasses.replace(
                attempt, stage=Stage.TAKEN_BACK, serves_with=serves_with or attempt.serves_with
            )
            for attempt in self.failed
        ]


def attempt_with(attempt: Attempt, stage: Stage, change: Change | None) -> Attempt:
    """Returns a copy of the attempt at this stage, with this change or with none.

    Only ``MAX_FAILED_VALUES`` of the change's values are kept.
    """
    if change is None:
        return dataclasses.replace(attempt, stage=stage, revision="", change="", values={}, hidden_keys=())
    # Weights that were missing are no value to halt: beside them, the other values would never match again.
    readable = {key: value for key, value in change.values.items() if value != UNREADABLE}
    values = readable or change.values
    return dataclasses.replace(
        attempt,
        stage=stage,
        services=tuple(sorted(change.services)),
        revision=change.revision,
        change=change.fingerprint,
        # With only some of them, a failure halts more changes, never fewer.
        values=dict(sorted(values.items())[:MAX_FAILED_VALUES]),
        hidden_keys=tuple(sorted(change.hidden_keys)),
    )


def _sanitize_cause(cause: str) -> str:
    """Returns the cause without unprintable characters, cut to ``MAX_CAUSE_CHARS``."""
    return "".join(filter(str.isprintable, cause))[:MAX_CAUSE_CHARS]


def is_same_try(failure: Attempt, tried: Attempt) -> bool:
    """Returns whether ``failure`` is at the stage ``FAILED``, with the revision and change of ``tried``."""
    return (failure.stage, failure.revision, failure.change) == (Stage.FAILED, tried.revision, tried.change)


class RolloutRecord(BaseModel):
    """The units' part of the node's history.

    Attributes:
        engines: By unit, also for the pool holders and the MetaService.
        peers: Each other node's attempts as it has last reported them.
        disproved: The ids of the last failures with whose values some unit has served.
    """

    engines: dict[str, UnitRolloutRecord] = Field(default_factory=dict)
    peers: dict[str, tuple[Attempt, ...]] = Field(default_factory=dict)
    disproved: tuple[str, ...] = ()

    def get_or_add(self, unit: str) -> UnitRolloutRecord:
        """Returns the unit's record, which is added if there is none."""
        if unit not in self.engines:
            self.engines[unit] = UnitRolloutRecord()
        return self.engines[unit]

    def get_or_empty(self, unit: str) -> UnitRolloutRecord:
        """Returns the unit's record, or an empty record that is not added."""
        return self.engines.get(unit) or UnitRolloutRecord()

    @property
    def loaded(self) -> dict[str, Revision]:
        return {unit: record.loaded for unit, record in self.engines.items() if record.loaded}

    @property
    def own_attempts(self) -> tuple[Attempt, ...]:
        """The failed and open attempts of all units on this node."""
        return tuple(attempt for engine in self.engines.values() for attempt in engine.attempts)

    def record_disproved(self, failure_id: str) -> None:
        """Adds the failure's id to ``disproved``, which keeps the last ``MAX_DISPROVED``."""
        if failure_id not in self.disproved:
            self.disproved = (*self.disproved, failure_id)[-MAX_DISPROVED:]

    def record_rename(self, unit: str, successor: str) -> None:
        """Passes an engine's good revision, its turn and its failures on to the engine that takes its place."""
        old = self.get_or_add(unit)
        attempt = old.attempt and dataclasses.replace(old.attempt, unit=successor)
        failed = [dataclasses.replace(failure, unit=successor) for failure in old.failed]
        failed = [*self.get_or_empty(successor).failed, *failed][-MAX_FAILED:]
        self.engines[successor] = UnitRolloutRecord(
            good=old.good, attempt=attempt, failed=failed, former_values=old.former_values
        )
        self.engines[unit] = UnitRolloutRecord()

    def keep_only(self, units: set[str]) -> None:
        """Forgets other units, except for the failed attempts of the last few.

        A removed unit's begun change counts as failed, and all its failures as taken back.
        """
        removed = [unit for unit in self.engines if unit not in units]
        for unit in removed:
            self.engines[unit] = self.engines[unit].record_removal()
            if not self.engines[unit].failed or unit not in removed[-MAX_REMOVED:]:
                del self.engines[unit]

    def snapshot(self) -> object:
        """Returns a value that differs after any change, and is cheap enough to compare in every round."""
        return {unit: dict(vars(engine)) for unit, engine in self.engines.items()}, self.peers, self.disproved
