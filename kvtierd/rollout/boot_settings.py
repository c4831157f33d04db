"""Chooses the settings that a daemon starts with: those in its file, or after a boot with an invalid file, earlier ones.

Nothing is written here, so the service that reserves hugepages before the daemon makes the same choice.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from kvtierd.base.state_formats import GOOD_SETTINGS
from kvtierd.base.wording import listed
from kvtierd.cluster.certificates.identity import own_name
from kvtierd.errors import KvtierError, SettingsError
from kvtierd.node.applied_settings import AppliedSettings
from kvtierd.node.carry_out import last_plan
from kvtierd.node.state import Fallback
from kvtierd.rollout.boot_record import BootRecord
from kvtierd.rollout.edits import guarded_settings
from kvtierd.rollout.good_settings import GoodSettings, SettingsHistory, voters_of
from kvtierd.rollout.history_file import find_state_directory, is_history_of, read_history
from kvtierd.settings import Settings, load_settings
from kvtierd.settings.copies import load_copies
from kvtierd.settings.difference import setting_values
from kvtierd.settings.load import InvalidSettingsError
from kvtierd.settings.runtime_dir import find_node_value

LAST_GOOD = "kvtierctl rollback --last-good"
WAYS_OUT = f"restore the last good settings with {LAST_GOOD}, or correct the file; then start kvtierd"
_WITHOUT_STATE = f"correct the file, or restore it with {LAST_GOOD} --state DIR; then start kvtierd"
_OF_ANOTHER_NODE = (
    "correct the file, and start kvtierd; kvtierctl rollback would bring the other node's settings"
)


class StartSettings(NamedTuple):
    """``fallback`` is ``None`` if the settings are those in the file."""

    settings: Settings
    fallback: Fallback | None = None

    def record(self) -> None:
        """Tells the next daemon of this start. The caller holds the lock of the runtime directory."""
        BootRecord(Path(self.settings.paths.runtime)).record_start(falls_back=self.fallback is not None)


def choose_settings(main_file: Path, *, has_network: bool = True) -> StartSettings:
    """Returns the settings to start with. Without ``has_network``, the host may lack the address that names it.

    Raises:
        InvalidSettingsError: the file is invalid, and the error says why no earlier settings are taken.
    """
    try:
        return StartSettings(load_settings(main_file))
    except InvalidSettingsError as invalid:
        try:
            return _fall_back(main_file, invalid.summary(), has_network=has_network)
        except KvtierError as obstacle:
            invalid.why = f"no earlier settings are taken in their place: {obstacle.message}"
            invalid.hint = obstacle.hint
        raise


def _fall_back(main_file: Path, mistake: str, *, has_network: bool) -> StartSettings:
    if not os.access(main_file, os.F_OK):
        raise SettingsError("the file may have been removed on purpose", hint=WAYS_OUT)
    state, history = _find_history(main_file)
    good = history.entries[-1]
    settings = _load(main_file, good, state)
    if not BootRecord(Path(settings.paths.runtime)).allows_fallback():
        raise SettingsError("only the first start after a boot does that", hint=WAYS_OUT)

    fallback = Fallback(good.files, mistake, "the last settings that proved good", LAST_GOOD)
    if guarded := _guarded_changes(good, settings, history):
        # The node then goes on as it did before the boot.
        why = f"those that proved good would take back the change of {listed(guarded)}"
        applied = history.last_applied or good
        settings = _load(main_file, applied, state)
        if _guarded_changes(applied, settings, history):
            hint = f"correct the file, and start kvtierd; only if that change may go, run {LAST_GOOD} instead"
            raise SettingsError(why, hint=hint)
        which = f"the settings that were last applied ({why})"
        fallback = Fallback(applied.files, mistake, which, f"kvtierctl rollback --to {applied.id}")
    _refuse_other_node(main_file, settings, has_network=has_network)
    return StartSettings(settings, fallback)


def _find_history(main_file: Path) -> tuple[Path, SettingsHistory]:
    """Returns the state directory and its history, which has settings that proved good. Raises ``SettingsError``."""
    try:
        state = find_state_directory(main_file)
        history = read_history(state / GOOD_SETTINGS.name)
    except KvtierError as error:
        raise SettingsError(error.message_with_reason(), hint=_WITHOUT_STATE) from None
    if not history.entries:
        raise SettingsError(f"{state} has none that proved good", hint=_WITHOUT_STATE)
    if not is_history_of(history, main_file):
        raise SettingsError(f"{state} is the state of {history.settings_file}", hint=_OF_ANOTHER_NODE)
    return state, history


def _load(main_file: Path, entry: GoodSettings, state: Path) -> Settings:
    try:
        settings = load_copies(main_file, entry.files)
    except InvalidSettingsError as error:  # by a variable, or for this version of kvtierd
        hint = "correct the mistake, and start kvtierd; kvtierctl rollback --list shows older settings"
        raise SettingsError(f"they are not valid either ({error.summary()})", hint=hint) from None
    if Path(settings.paths.state).resolve() != state.resolve():
        raise SettingsError(f"{state} is a copy of {settings.paths.state}", hint=_OF_ANOTHER_NODE)
    return settings


def _guarded_changes(entry: GoodSettings, settings: Settings, history: SettingsHistory) -> list[str]:
    """Names what differs between these settings and those last in force, and only an operator may take back."""
    # Not from the history, which lacks settings that were only reloaded.
    in_force = AppliedSettings(Path(settings.paths.state), lambda _: None).in_force
    if in_force is None:
        return [] if entry.digest == history.in_force else ["settings that kvtierd has no record of"]
    guarded = guarded_settings(setting_values(settings), in_force.values)
    has_other_voters = bool(history.voters) and voters_of(settings) != history.voters
    return [*guarded, "the voters"] if has_other_voters else guarded


def _refuse_other_node(main_file: Path, settings: Settings, *, has_network: bool) -> None:
    """Raises ``SettingsError`` unless the invalid file, or else the host, gives the name that the state has."""
    written = {key: find_node_value(main_file, key, os.environ) for key in ("name", "address")}
    is_named_by_address = not written["name"] and bool(settings.cluster.peers)
    if is_named_by_address and not has_network:
        return
    name = own_name(settings.model_copy(update={"node": settings.node.model_copy(update=written)}))
    plan = last_plan(settings, lambda _: None)
    for stored_name in (own_name(settings), plan.node if plan is not None else name):
        if stored_name != name:
            why = f"{settings.paths.state} is the state of node {stored_name}, and this is {name}"
            raise SettingsError(why, hint=_OF_ANOTHER_NODE)
