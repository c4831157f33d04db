"""Notices when the settings in force have been applied and when they have proved good, and stores their history."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import GOOD_SETTINGS
from kvtierd.base.tasks import Job, suppress_and_log, write_in_thread
from kvtierd.errors import StateError
from kvtierd.node.state import Node
from kvtierd.plan.model import UnitSpec
from kvtierd.rollout.boot_record import BootRecord
from kvtierd.rollout.good_settings import (
    GoodSettings,
    LoadedContents,
    RecentSettings,
    SettingsHistory,
    settings_digest,
    voters_of,
)
from kvtierd.rollout.records import RolloutRecord
from kvtierd.rollout.revision import POOL_KINDS, UNREADABLE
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
    """Maintains the settings history in ``good-settings.json``.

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
        self._file = StateFile(
            node.state_dir / GOOD_SETTINGS.name, GOOD_SETTINGS, node.events.report_damaged_file
        )
        self._saved = self._file.load(SettingsHistory.from_stored, SettingsHistory())
        self.history = self._saved
        self.job = Job("save the settings that proved good")
        self._write_lock = asyncio.Lock()
        self._last_inputs: object = None
        self._retry_at_seconds = 0.0
        self._has_accepted_file = False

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
        seen = (node.settings_copies, node.only_reloaded, node.plan, units, recorded_runs, service)
        if seen != self._last_inputs:
            self._refresh_history()
            self._last_inputs = seen
        if self.history is not self._saved and monotonic_seconds() >= self._retry_at_seconds:
            self.job.start(self._try_to_save)

    async def close(self) -> None:
        await self.job.close()

    def edited_files(self) -> list[Path]:
        """Returns the files in which the settings in force differ from the last good ones."""
        main_file = self._node.settings_file
        good = contents_by_path(main_file, self.history.entries[-1].files) if self.history.entries else {}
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
        self._refresh_history()
        self.history = change(self.history)
        self._refresh_history()  # settings that are no longer bad may have proved good
        await self._save()

    async def _try_to_save(self) -> None:
        """Saves the history. A failed write is ignored, and defers the next try by ``RETRY_SECONDS``."""
        self._retry_at_seconds = monotonic_seconds() + RETRY_SECONDS
        with suppress_and_log("save the good settings", StateError):  # the status reports a full directory
            await self._save()
            self._retry_at_seconds = 0.0

    async def _save(self) -> None:
        """Writes the history if it differs from the saved one. Raises ``StateError``."""
        async with self._write_lock:  # or an older history could be written last
            history = self.history
            if history != self._saved:
                await write_in_thread(self._file.write, history.model_dump(mode="json"))
            self._saved = history

    def _refresh_history(self) -> None:
        """Records in memory the settings in force, and whether they are applied, have proved good or are bad."""
        node = self._node
        if not node.settings_copies:
            return  # this daemon has not accepted any settings yet
        units = node.plan.units if node.plan is not None else ()
        engines = {unit.id: self._loaded_contents(unit) for unit in units if unit.kind == "engine"}
        facts = {
            "settings_file": str(node.settings_file),
            "voters": self.history.voters if node.membership.pending_change else voters_of(node.settings),
            "weights_ids": {unit: loaded.weights_id for unit, loaded in engines.items()},
        }
        self.history = self.history.with_in_force(settings_digest(node.settings)).model_copy(update=facts)
        self._update_down_units()
        settings = GoodSettings(
            at_unix_seconds=unix_seconds(),
            digest=self.history.in_force,
            files=node.settings_copies,
            units={unit.id: unit.digest for unit in units},
            engines=engines,
        )
        resize_waits = node.plan is not None and node.plan.pool.pending_bytes > 0
        is_complete = not resize_waits and not node.membership.pending_change
        unproved = [unit for unit in units if not self._has_proved_settings(unit)]
        awaits_apply = node.only_reloaded and (resize_waits or self._has_stale_unit(units))
        if not awaits_apply:
            took_effect = is_complete and not any(map(self._is_part_of_change, unproved))
            self.history = self.history.with_applied(
                RecentSettings(**dict(settings), took_effect=took_effect)
            )
        # An unproved unit of the pool was down before the change too, or else ``_was_down_before`` refuses below.
        was_pool_down = any(unit.kind in POOL_KINDS for unit in unproved)
        if (changed_unix_seconds := self._bad_change_unix_seconds()) is not None:
            self.history = self.history.without_proof_since(changed_unix_seconds - NOTICE_SECONDS)
            # Or the settings would prove good once their clients have given up.
            if _is_lasting_outage(changed_unix_seconds) and self.history.entry_in_force is None:
                self.history = self.history.with_verdict(self.history.change, is_bad=True)
        elif (
            is_complete
            and (was_pool_down or self._is_pool_up())
            and all(map(self._was_down_before, unproved))
        ):
            self.history = self.history.with_good(settings)

    def _update_down_units(self) -> None:
        """Adds the units that are down under good settings to ``already_down``, and removes ready or unplanned ones.

        A unit that goes down under unproved settings may be their victim, and is not added.
        """
        views = self._node.supervisor.views()
        down = set(self.history.already_down)
        if self.history.entry_in_force is not None:
            down |= {view.id for view in views if view.state in DOWN_STATES}
        down -= {view.id for view in views if view.state is UnitState.READY}
        if (plan := self._node.plan) is not None:
            down &= {unit.id for unit in plan.units}
        self.history = self.history.model_copy(update={"already_down": tuple(sorted(down))})

    def _was_down_before(self, unit: UnitSpec) -> bool:
        """Whether the unit is down for a reason of its own: it failed under good settings, and has not changed since."""
        entries = self.history.entries
        view = self._node.view(unit.id)
        if unit.id not in self.history.already_down or not entries or view is None:
            return False
        # While it starts, its weights may not have been read yet.
        return view.state is not UnitState.STARTING and self._matches_entry(unit, entries[-1])

    def _has_stale_unit(self, units: Sequence[UnitSpec]) -> bool:
        """Whether a unit that has changed since the last applied settings still runs as it did."""
        last_applied = self.history.last_applied
        if last_applied is None:
            return False
        running = self._node.supervisor.running_digests()
        changed = [unit for unit in units if not unit.accepts(last_applied.units.get(unit.id, ""))]
        return any(unit.id in running and not unit.accepts(running[unit.id]) for unit in changed)

    def _is_part_of_change(self, unit: UnitSpec) -> bool:
        """Whether the unit is new or planned differently than under the settings before those in force."""
        history = self.history
        earlier = [each for each in (*history.entries, *history.recent) if each.digest != history.in_force]
        return not earlier or not unit.accepts(earlier[-1].units.get(unit.id, ""))

    def _has_proved_settings(self, unit: UnitSpec) -> bool:
        """Returns whether the unit is ready with its planned specification, and does not turn clients away.

        A stopped unit counts if it is on standby, or ran like this under good settings.
        """
        supervisor = self._node.supervisor
        view = supervisor.view(unit.id)
        if view is None:
            return False
        if view.state is UnitState.STOPPED:
            is_standby = unit.kind != "engine" and supervisor.is_suspended(unit.id)
            return is_standby or any(self._matches_entry(unit, entry) for entry in self.history.entries)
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
        engine = self._changes.get_or_add(unit.id)
        revision = engine.starting or engine.good
        if revision is None:
            return LoadedContents()
        contents = revision.contents
        images = {} if contents.image in {"", UNREADABLE} else {revision.image: contents.image}
        return LoadedContents(paths=contents.real_paths, images=images, weights_id=contents.weights)

    def _matches_entry(self, unit: UnitSpec, entry: GoodSettings) -> bool:
        """Returns whether the entry has the unit's present specification and, for an engine, weights and image."""
        has_same_weights = unit.kind != "engine" or entry.engines.get(unit.id) == self._loaded_contents(unit)
        return has_same_weights and unit.accepts(entry.units.get(unit.id, ""))
