"""Remembers the settings in force, those that stale units still run with, and the last changes.

After a reload or a restart of the daemon, neither the settings file nor the plan tells what a stale unit's restart will
change. Values are stored with their secrets masked, so they can be compared and shown but not restored.
"""

from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from pydantic import Field

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import APPLIED_SETTINGS
from kvtierd.base.tasks import suppress_and_log
from kvtierd.errors import StateError
from kvtierd.plan.record import Record
from kvtierd.plan.units import engine_id
from kvtierd.settings.difference import SettingDifference, SettingValue, diff_setting_values

MAX_CHANGES = 20


class SettingsSnapshot(Record):
    """The settings at one time."""

    values: dict[str, SettingValue]
    served_names: dict[str, tuple[str, ...]] = Field(default_factory=dict)  # by unit


class AppliedChange(Record):
    """Settings that were put in force together, and the units that they changed."""

    at_unix_seconds: float
    differences: tuple[SettingDifference, ...]
    units: tuple[str, ...]


class _ReplacedSettings(Record):
    revision: SettingsSnapshot
    digests: dict[str, str]  # of the units that were still running with it, by id

    def units_still_running(self, running: Mapping[str, str]) -> dict[str, str]:
        """Returns the digests, by unit id, of the units that still run with these replaced settings."""
        return {unit: digest for unit, digest in self.digests.items() if running.get(unit) == digest}


class _AppliedSettingsRecord(Record):
    in_force: SettingsSnapshot | None = None
    replaced: tuple[_ReplacedSettings, ...] = ()  # oldest first
    changes: tuple[AppliedChange, ...] = ()  # oldest first


class AppliedSettings:
    """The store behind ``applied-settings.json``. Each ``running`` argument has the running units' digests, by id."""

    def __init__(self, state_dir: Path, warn: Callable[[str], object]) -> None:
        self._file = StateFile(state_dir / APPLIED_SETTINGS.name, APPLIED_SETTINGS, warn)
        self._stored = self._file.load(_AppliedSettingsRecord.from_stored, _AppliedSettingsRecord())
        self._saved = self._stored

    @property
    def in_force(self) -> SettingsSnapshot | None:
        """The settings that a daemon has last accepted; ``None`` if none are recorded."""
        return self._stored.in_force

    def differences(self, new: SettingsSnapshot, running: Mapping[str, str]) -> list[SettingDifference]:
        """Returns the settings that ``new`` changes for the daemon or for a running unit, sorted by name.

        Of several old values, the oldest is named. The result is empty if no settings are recorded as in force.
        """
        in_force = self._stored.in_force
        if in_force is None:
            return []
        by_key = {found.key: found for found in diff_setting_values(in_force.values, new.values)}
        for replaced in reversed(self._stored.replaced):
            units = replaced.units_still_running(running)
            for found in diff_setting_values(replaced.revision.values, new.values):
                if any(_may_concern(unit, found.key) for unit in units):
                    by_key[found.key] = found
        return [by_key[key] for key in sorted(by_key)]

    def served_names(self, running: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
        """Returns the model names that each engine answers to now, by unit. A stale engine has its old names."""
        in_force = self._stored.in_force
        names = dict(in_force.served_names) if in_force else {}
        for replaced in self._stored.replaced:
            for unit in replaced.units_still_running(running):
                names[unit] = replaced.revision.served_names.get(unit, ())
        return names

    def changes(self, unit: str = "") -> list[AppliedChange]:
        """Returns the last applied changes, oldest first; with ``unit``, only the differences that may concern it.

        A change that touched neither that unit's plan nor its ``[[engine]]`` table is left out.
        """
        if not unit:
            return list(self._stored.changes)
        changes = []
        for change in self._stored.changes:
            concerning = tuple(found for found in change.differences if _may_concern(unit, found.key))
            if concerning and (
                unit in change.units or any(_is_engines_own_setting(unit, each.key) for each in concerning)
            ):
                changes.append(change.model_copy(update={"differences": concerning}))
        return changes

    def put_in_force(
        self,
        new: SettingsSnapshot,
        stale: Mapping[str, str],
        changed_units: Collection[str],
        at_unix_seconds: float,
    ) -> None:
        """Records in memory that ``new`` is in force, what it changed, and which units have replaced settings.

        Call ``save`` afterwards.

        Args:
            stale: The digests of the running units that do not have the new settings yet, by id.
            changed_units: The units that are planned differently than before.
        """
        before = self._stored
        replaced = [
            _ReplacedSettings(revision=each.revision, digests=users)
            for each in before.replaced
            if (users := each.units_still_running(stale))
        ]
        changes = list(before.changes)
        if before.in_force and (found := diff_setting_values(before.in_force.values, new.values)):
            known_units = {unit for each in replaced for unit in each.digests}
            if newly_stale := {unit: digest for unit, digest in stale.items() if unit not in known_units}:
                replaced.append(_ReplacedSettings(revision=before.in_force, digests=newly_stale))
            units = tuple(sorted(changed_units))
            changes.append(
                AppliedChange(at_unix_seconds=at_unix_seconds, differences=tuple(found), units=units)
            )
        self._stored = _AppliedSettingsRecord(
            in_force=new, replaced=tuple(replaced), changes=tuple(changes[-MAX_CHANGES:])
        )

    def save(self) -> None:
        """Writes the file if the record has changed, and suppresses a failure to write.

        No unit needs the file to run, so a full disk refuses no settings for its sake.
        """
        stored = self._stored
        if stored != self._saved:
            with suppress_and_log("save the applied settings", StateError):
                self._file.write(stored.model_dump(mode="json"))
                self._saved = stored


def _is_engines_own_setting(unit: str, key: str) -> bool:
    """Returns whether the setting ``key`` is in the ``[[engine]]`` table of ``unit``."""
    return key.startswith(f"engine.{unit.removeprefix(engine_id(''))}.")


def _may_concern(unit: str, key: str) -> bool:
    """Returns whether the setting may affect the unit; false only for an engine and another engine's setting."""
    is_engine = unit.startswith(engine_id(""))
    return not is_engine or not key.startswith("engine.") or _is_engines_own_setting(unit, key)
