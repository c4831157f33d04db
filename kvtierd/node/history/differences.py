"""Says what the entries of a history have changed, and what new settings would change for the running units.

After a reload or a restart of the daemon, neither the settings file nor the plan tells what a stale unit's restart will
change. Each ``running`` argument has the running units' digests, by id.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from kvtierd.base.wording import unit_name
from kvtierd.node.history.entries import Entry, SettingsHistory, SettingsSnapshot
from kvtierd.plan.units import engine_id
from kvtierd.settings.copies import load_copies
from kvtierd.settings.difference import (
    SettingDifference,
    diff_setting_values,
    diff_settings,
    difference_lines,
)
from kvtierd.settings.load import InvalidSettingsError


def find_differences(
    history: SettingsHistory, new: SettingsSnapshot, running: Mapping[str, str]
) -> list[SettingDifference]:
    """Returns the settings that ``new`` changes for the daemon or for a running unit, sorted by name.

    Of several old values, the oldest is named. The result is empty if no settings are recorded as in force.
    """
    by_key = {}
    for entry in reversed(history.entries):
        units = entry.units_still_running(running)
        for found in diff_setting_values(entry.snapshot.values, new.values) if entry.snapshot else ():
            if entry is history.in_force or any(_may_concern(unit, found.key) for unit in units):
                by_key[found.key] = found
    return [by_key[key] for key in sorted(by_key)]


def find_served_names(history: SettingsHistory, running: Mapping[str, str]) -> dict[str, tuple[str, ...]]:
    """Returns the model names that each engine answers to now, by unit. A stale engine has its old names."""
    names = dict(snapshot.served_names) if (snapshot := history.in_force.snapshot) else {}
    for entry in history.entries:
        for unit in entry.units_still_running(running):
            names[unit] = entry.snapshot.served_names.get(unit, ()) if entry.snapshot else ()
    return names


def list_changes(history: SettingsHistory, unit: str = "") -> list[Entry]:
    """Returns the entries that have changed a setting; with ``unit``, only with the differences that may concern it.

    An entry that touched neither that unit's plan nor its ``[[engine]]`` table is left out.
    """
    changes = []
    for entry in history.entries:
        concerning = tuple(found for found in entry.differences if _may_concern(unit, found.key))
        has_own_setting = any(_is_engines_own_setting(unit, each.key) for each in concerning)
        if concerning and (not unit or unit in entry.changed_units or has_own_setting):
            changes.append(entry.model_copy(update={"differences": concerning}))
    return changes


def describe_history(history: SettingsHistory, main_file: Path) -> dict[str, Any]:
    """Returns what ``kvtierctl history`` and ``rollback --list`` show, as JSON. Secrets are masked."""
    rows = [
        {
            "id": entry.id,
            "at": entry.at_unix_seconds,
            "source": entry.source,
            "revision": entry.revision or None,
            "outcome": entry.outcome,
            "has_files": bool(entry.files),
            "changes": difference_lines(entry.differences) + _describe_other_contents(earlier, entry),
        }
        for earlier, entry in zip(history.entries[:1] + history.entries, history.entries, strict=False)
    ]
    good = history.good
    good_rows = [
        {"id": entry.id, "at": entry.good_unix_seconds, "changes": _compare(main_file, good[-1], entry)}
        for entry in good
    ]
    in_force = history.good_in_force
    return {"history": rows[::-1], "entries": good_rows[::-1], "in_force": in_force and in_force.id}


def _compare(main_file: Path, old: Entry, new: Entry) -> list[str]:
    try:
        found = diff_settings(load_copies(main_file, old.files), load_copies(main_file, new.files))
    except InvalidSettingsError:
        return ["they cannot be compared, because this version of kvtierd does not accept them"]
    return difference_lines(found) + _describe_other_contents(old, new)


def _describe_other_contents(old: Entry, new: Entry) -> list[str]:
    return [
        f"{unit_name(unit)} ran with other weights or another image: "
        + ", ".join((new.engines[unit].paths | new.engines[unit].images).values())
        for unit in new.find_other_contents(old.engines)
    ]


def _is_engines_own_setting(unit: str, key: str) -> bool:
    """Returns whether the setting ``key`` is in the ``[[engine]]`` table of ``unit``."""
    return key.startswith(f"engine.{unit.removeprefix(engine_id(''))}.")


def _may_concern(unit: str, key: str) -> bool:
    """Returns whether the setting may affect the unit; false only for an engine and another engine's setting."""
    is_engine = unit.startswith(engine_id(""))
    return not is_engine or not key.startswith("engine.") or _is_engines_own_setting(unit, key)
