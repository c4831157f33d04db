"""Notices how the settings in force fare, and has the node's history saved."""

from collections.abc import Callable, Sequence
from pathlib import Path

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.tasks import Job, suppress_and_log, write_in_thread
from kvtierd.errors import StateError
from kvtierd.node.history.entries import (
    UNREADABLE,
    Entry,
    EntryOutcome,
    LoadedContents,
    SettingsHistory,
    Source,
    voters_of,
)
from kvtierd.node.state import Node
from kvtierd.plan.model import UnitSpec
from kvtierd.rollout.boot_record import BootRecord
from kvtierd.rollout.records import RolloutRecord
from kvtierd.rollout.revision import POOL_KINDS
from kvtierd.settings.copies import contents_by_path
from kvtierd.traffic.outage import FORGET_SECONDS
from kvtierd.units.unit_state import UnitState

RETRY_SECONDS = 10.0  # after a write has failed
NOTICE_SECONDS = 15.0  # settings may prove good so long before a gateway sees their change
LASTING_OUTAGE_SECONDS = FORGET_SECONDS - 300.0  # the verdict must come before the outage is forgotten
DOWN_STATES = frozenset({UnitState.FAILED, UnitState.BACKOFF, UnitState.DEGRADED})


def _is_lasting_outage(changed_unix_seconds: float | None) -> bool:
    """Returns whether the outage after a change at that time has lasted long enough to call the change bad."""
    if changed_unix_seconds is None:
        return False
    return unix_seconds() - changed_unix_seconds >= LASTING_OUTAGE_SECONDS


class SettingsRecorder:
    """Gives the entry in force its outcome.

    Args:
        changes: Knows the weights and image that each engine was started with.
        is_pool_up: Returns whether the cluster has a master and the pool works, as far as the settings have either.
        bad_change_unix_seconds: See ``ClientVerdicts``.
    """

    def __init__(
        self,
        node: Node,
        changes: RolloutRecord,
        is_pool_up: Callable[[], bool] = lambda: True,
        bad_change_unix_seconds: Callable[[], float | None] = lambda: None,
    ) -> None:
        self._is_pool_up = is_pool_up
        self._bad_change_unix_seconds = bad_change_unix_seconds
        self._node = node
        self._changes = changes
        self.job = Job("save the history")
        self._last_inputs: object = None
        self._retry_at_seconds = 0.0
        self._has_accepted_file = False

    @property
    def history(self) -> SettingsHistory:
        return self._node.history.settings

    def run_round(self) -> None:
        """Updates the settings history if the node has changed, and saves it in the background.

        Also ends a boot's fallback once the settings in the file have been accepted.
        """
        node = self._node
        if not self._has_accepted_file and node.settings_copies and node.fallback is None:
            self._has_accepted_file = True
            BootRecord(node.runtime_dir).end_fallback()
        units = [(view.id, view.state, view.instance, view.stale) for view in node.supervisor.views()]
        recorded_runs = [
            (engine.good_instance, node.proofs.verdict_of(unit))
            for unit, engine in self._changes.engines.items()
        ]
        changed_unix_seconds = self._bad_change_unix_seconds()
        service = (self._is_pool_up(), changed_unix_seconds is None, _is_lasting_outage(changed_unix_seconds))
        # All that ``_refresh_history`` reads and that can change.
        seen = (
            self.history.in_force.id,
            node.settings_copies,
            node.only_reloaded,
            node.plan,
            units,
            recorded_runs,
            service,
        )
        if seen != self._last_inputs:
            self._refresh_history()
            self._last_inputs = seen
        if not node.history.is_saved and monotonic_seconds() >= self._retry_at_seconds:
            self.job.start(self._try_to_save)

    async def close(self) -> None:
        await self.job.close()

    def edited_files(self) -> list[Path]:
        """Returns the files in which the settings in force differ from the last good ones."""
        main_file = self._node.settings_file
        good = contents_by_path(main_file, self.history.good[-1].files if self.history.good else ())
        in_force = contents_by_path(main_file, self._node.settings_copies)
        return [path for path in in_force | good if in_force.get(path) != good.get(path)]

    def refreshed_history(self) -> SettingsHistory:
        """Returns the history with all that has happened since the last round, which the next one saves."""
        self._refresh_history()
        return self.history

    async def update(
        self, change: Callable[[SettingsHistory], SettingsHistory] = lambda history: history
    ) -> None:
        """Brings the history up to date, changes it and saves it. Raises ``StateError``."""
        self._node.history.settings = change(self.refreshed_history())
        self._refresh_history()  # settings that are no longer bad may have proved good
        await write_in_thread(self._node.history.save)

    async def _try_to_save(self) -> None:
        """Saves the history. A failed write is ignored, and defers the next try by ``RETRY_SECONDS``."""
        self._retry_at_seconds = monotonic_seconds() + RETRY_SECONDS
        with suppress_and_log("save the history", StateError):  # the status reports a full directory
            await write_in_thread(self._node.history.save)
            self._retry_at_seconds = 0.0

    def _refresh_history(self) -> None:
        """Records in memory what the units run with, and whether the settings are applied, have proved good or are bad."""
        node = self._node
        if not node.settings_copies:
            return  # this daemon has not accepted any settings yet
        units = node.plan.units if node.plan is not None else ()
        engines = {unit.id: self._loaded_contents(unit) for unit in units if unit.kind == "engine"}
        history = self._with_new_weights(self.history, engines)
        voters = history.voters if node.membership.pending_change else voters_of(node.settings)
        history = history.with_values(voters=voters, already_down=self._list_down_units(history))
        resize_waits = node.plan is not None and node.plan.pool.pending_bytes > 0
        is_complete = not resize_waits and not node.membership.pending_change
        unproved = [unit for unit in units if not self._has_proved_settings(unit, history)]
        # An unproved unit of the pool was down before the change too, or else ``_was_down_before`` refuses.
        has_pool = any(unit.kind in POOL_KINDS for unit in unproved) or self._is_pool_up()
        is_good = is_complete and has_pool and all(self._was_down_before(unit, history) for unit in unproved)
        outcome = history.in_force.outcome
        if not (node.only_reloaded and (resize_waits or self._has_stale_unit(units, history))):
            has_worked = is_complete and not any(self._is_part_of_change(unit, history) for unit in unproved)
            if outcome in {EntryOutcome.UNAPPLIED, EntryOutcome.APPLIED}:
                outcome = EntryOutcome.READY if has_worked else EntryOutcome.APPLIED
            if is_good or history.in_force.outcome is not EntryOutcome.GOOD:
                digests = {unit.id: unit.digest for unit in units}
                history = history.with_in_force(outcome=outcome, units=digests, engines=engines)
        if (changed_unix_seconds := self._bad_change_unix_seconds()) is not None:
            history = history.without_proof_since(changed_unix_seconds - NOTICE_SECONDS)
            # Or the settings would prove good once their clients have given up.
            if _is_lasting_outage(changed_unix_seconds) and history.good_in_force is None:
                history = history.with_verdict(history.in_force.id, is_bad=True)
        elif is_good:
            history = history.with_in_force(files=node.settings_copies).with_good(unix_seconds())
        node.history.settings = history

    def _with_new_weights(
        self, history: SettingsHistory, engines: dict[str, LoadedContents]
    ) -> SettingsHistory:
        """Adds an entry once an engine has started with other weights or another image than those that have worked."""
        old = history.in_force
        paths = {item for loaded in old.engines.values() for item in loaded.paths.items()}
        # The engines of one link restart one by one, which is one change.
        is_half_switched = len(dict(paths)) < len(paths)
        if not old.has_worked or is_half_switched or not old.find_other_contents(engines):
            return history
        new = Entry(
            at_unix_seconds=unix_seconds(),
            source=Source.WEIGHTS,
            digest=old.digest,
            files=old.files,
            engines=engines,
            snapshot=old.snapshot,
        )
        return history.with_accepted(new, self._node.supervisor.running_digests())

    def _list_down_units(self, history: SettingsHistory) -> tuple[str, ...]:
        """Returns the planned units that went down under good settings, and have not been ready since.

        A unit that goes down under unproved settings may be their victim, and is not added.
        """
        views = self._node.supervisor.views()
        down = set(history.already_down)
        if history.good_in_force is not None:
            down |= {view.id for view in views if view.state in DOWN_STATES}
        down -= {view.id for view in views if view.state is UnitState.READY}
        if (plan := self._node.plan) is not None:
            down &= {unit.id for unit in plan.units}
        return tuple(sorted(down))

    def _was_down_before(self, unit: UnitSpec, history: SettingsHistory) -> bool:
        """Whether the unit is down for a reason of its own: it failed under good settings, and has not changed since."""
        view = self._node.view(unit.id)
        if unit.id not in history.already_down or not history.good or view is None:
            return False
        # While it starts, its weights may not have been read yet.
        return view.state is not UnitState.STARTING and self._matches_entry(unit, history.good[-1])

    def _has_stale_unit(self, units: Sequence[UnitSpec], history: SettingsHistory) -> bool:
        """Whether a unit that has changed since the last applied settings still runs as it did."""
        running = self._node.supervisor.running_digests()
        stale = [unit for unit in units if unit.id in running and not unit.accepts(running[unit.id])]
        return any(
            not unit.accepts(last.units.get(unit.id, "")) for last in history.applied[-1:] for unit in stale
        )

    def _is_part_of_change(self, unit: UnitSpec, history: SettingsHistory) -> bool:
        """Whether the unit is new, or has another plan or other weights than in the entry before the one in force."""
        earlier = [each for each in history.applied if not each.is_same_as(history.in_force)]
        has_old_run = self._node.supervisor.instance(unit.id) in history.in_force.old_runs
        return has_old_run or not earlier or not self._matches_entry(unit, earlier[-1])

    def _has_proved_settings(self, unit: UnitSpec, history: SettingsHistory) -> bool:
        """Returns whether the unit is ready with its planned specification, and does not turn clients away.

        A stopped unit counts if it is on standby, or ran like this under good settings.
        """
        supervisor = self._node.supervisor
        view = supervisor.view(unit.id)
        if view is None:
            return False
        if view.state is UnitState.STOPPED:
            is_standby = unit.kind != "engine" and supervisor.is_suspended(unit.id)
            return is_standby or any(self._matches_entry(unit, entry) for entry in history.good)
        if view.instance in history.in_force.old_runs:
            return False
        if self._changes.get_or_empty(unit.id).turns_clients_away:
            return False  # also when the clients have given up
        if self._node.is_being_proved(unit.id) or self._node.proofs.why_convicted(unit.id):
            return False
        if unit.kind == "engine" and self._changes.get_or_add(unit.id).good_instance != view.instance:
            return False  # the weights of this run are still being read
        # Not ``view.stale``: that is of the old plan until the supervisor's next step.
        return view.ready and unit.accepts(supervisor.running_digests().get(unit.id, ""))

    def _loaded_contents(self, unit: UnitSpec) -> LoadedContents:
        """Returns the weights and image of the engine's last start, even a failed one."""
        revision = self._changes.get_or_empty(unit.id).loaded
        if revision is None:
            return LoadedContents()
        contents = revision.contents
        images = {} if contents.image in {"", UNREADABLE} else {revision.image: contents.image}
        return LoadedContents(paths=contents.real_paths, images=images, weights_id=contents.weights)

    def _matches_entry(self, unit: UnitSpec, entry: Entry) -> bool:
        """Returns whether the entry has the unit's present specification and, for an engine, weights and image."""
        has_same_weights = unit.kind != "engine" or entry.engines.get(unit.id) == self._loaded_contents(unit)
        return has_same_weights and unit.accepts(entry.units.get(unit.id, ""))
