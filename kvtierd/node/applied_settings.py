"""Remembers the settings in force, those that stale units still run with, and the last changes.

After a reload or a restart of the daemon, neither the settings file nor the plan tells what a stale unit's restart will
change. Values are stored with their secrets masked, so they can be compared and shown but not restored.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from pydantic import Field

from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import APPLIED_SETTINGS
from kvtierd.base.tasks import suppressed
from kvtierd.errors import StateError
from kvtierd.plan.record import Record
from kvtierd.plan.units import engine_id
from kvtierd.settings.difference import SettingDifference, SettingValue, value_differences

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


class _Replaced(Record):
    revision: SettingsSnapshot
    digests: dict[str, str]  # of the units that were still running with it, by id

    def users(self, running: Mapping[str, str]) -> dict[str, str]:
        """Those of ``digests`` that run with it even now."""
        return {unit: digest for unit, digest in self.digests.items() if running.get(unit) == digest}


class _Stored(Record):
    in_force: SettingsSnapshot | None = None
    replaced: tuple[_Replaced, ...] = ()  # oldest first
    changes: tuple[AppliedChange, ...] = ()  # oldest first


class AppliedSettings:
    """Keeps ``applied-settings.json``. Each ``running`` argument holds the digests of the running units, by id."""

    def __init__(self, state_dir: Path, warn: Callable[[str], object]) -> None:
        self._file = StateFile(state_dir / APPLIED_SETTINGS.name, APPLIED_SETTINGS, warn)
        self._stored = self._file.load(_Stored.from_stored, _Stored())
        self._saved = self._stored

    @property
    def in_force(self) -> SettingsSnapshot | None:
        """The settings that a daemon has last accepted."""
        return self._stored.in_force

    def differences(self, new: SettingsSnapshot, running: Mapping[str, str]) -> list[SettingDifference]:
        """What ``new`` changes for the daemon or for a running unit. Of several old values, the oldest is named."""
        in_force = self._stored.in_force
        if in_force is None:
            return []
        by_key = {found.key: found for found in value_differences(in_force.values, new.values)}
        for replaced in reversed(self._stored.replaced):
            units = replaced.users(running)
            for found in value_differences(replaced.revision.values, new.values):
                if any(_may_concern(unit, found.key) for unit in units):
                    by_key[found.key] = found
        return [by_key[key] for key in sorted(by_key)]

    def served_names(self, running: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
        """By unit, the names that each engine answers to now."""
        in_force = self._stored.in_force
        names = dict(in_force.served_names) if in_force else {}
        for replaced in self._stored.replaced:
            for unit in replaced.users(running):
                names[unit] = replaced.revision.served_names.get(unit, ())
        return names

    def changes(self, unit: str = "") -> list[AppliedChange]:
        """The last changes, oldest first: all, or what of them may concern one unit."""
        if not unit:
            return list(self._stored.changes)
        changes = []
        for change in self._stored.changes:
            concerning = tuple(found for found in change.differences if _may_concern(unit, found.key))
            if concerning and (unit in change.units or any(_is_own(unit, each.key) for each in concerning)):
                changes.append(change.model_copy(update={"differences": concerning}))
        return changes

    def put_in_force(
        self,
        new: SettingsSnapshot,
        stale: Mapping[str, str],
        changed_units: Collection[str],
        at_unix_seconds: float,
    ) -> None:
        """Records that ``new`` is in force. Call ``save`` afterwards.

        Args:
            stale: The digests of the running units that do not have the new settings yet, by id.
            changed_units: The units that are planned differently than before.
        """
        before = self._stored
        replaced = [
            _Replaced(revision=each.revision, digests=users)
            for each in before.replaced
            if (users := each.users(stale))
        ]
        changes = list(before.changes)
        if before.in_force and (found := value_differences(before.in_force.values, new.values)):
            known_units = {unit for each in replaced for unit in each.digests}
            if newly_stale := {unit: digest for unit, digest in stale.items() if unit not in known_units}:
                replaced.append(_Replaced(revision=before.in_force, digests=newly_stale))
            units = tuple(sorted(changed_units))
            changes.append(
                AppliedChange(at_unix_seconds=at_unix_seconds, differences=tuple(found), units=units)
            )
        self._stored = _Stored(in_force=new, replaced=tuple(replaced), changes=tuple(changes[-MAX_CHANGES:]))

    def save(self) -> None:
        """Writes what has changed. No unit needs the file to run, so a full disk refuses no settings for its sake."""
        stored = self._stored
        if stored != self._saved:
            with suppressed("save the applied settings", StateError):
                self._file.write(stored.model_dump(mode="json"))
                self._saved = stored


def _is_own(unit: str, key: str) -> bool:
    """Whether the setting is in this engine's table."""
    return key.startswith(f"engine.{unit.removeprefix(engine_id(''))}.")


def _may_concern(unit: str, key: str) -> bool:
    """Any setting may, except that the table of one engine does not concern another."""
    is_engine = unit.startswith(engine_id(""))
    return not is_engine or not key.startswith("engine.") or _is_own(unit, key)
