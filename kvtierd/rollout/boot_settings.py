"""Chooses the settings that a daemon starts with: those in its file, or after a boot with an invalid file, earlier ones.

Nothing is written here, so the service that reserves hugepages before the daemon makes the same choice.
"""

import os
from pathlib import Path
from typing import NamedTuple

from kvtierd.base.wording import join_names
from kvtierd.cluster.certificates.validation import resolve_node_name
from kvtierd.errors import KvtierError, SettingsError
from kvtierd.node.history.entries import Entry, SettingsHistory, voters_of
from kvtierd.node.history.reading import find_state_directory, is_history_of, read_history
from kvtierd.node.host_setup import load_stored_plan
from kvtierd.node.state import FallbackSettings
from kvtierd.rollout.boot_record import BootRecord
from kvtierd.rollout.edits import guarded_settings
from kvtierd.settings import Settings, load_settings
from kvtierd.settings.copies import load_copies
from kvtierd.settings.difference import setting_values
from kvtierd.settings.load import InvalidSettingsError
from kvtierd.settings.runtime_dir import find_node_value

LAST_GOOD_COMMAND = "kvtierctl rollback --last-good"
INVALID_FILE_HINT = (
    f"restore the last good settings with {LAST_GOOD_COMMAND}, or correct the file; then start kvtierd"
)
_NO_STATE_HINT = f"correct the file, or restore it with {LAST_GOOD_COMMAND} --state DIR; then start kvtierd"
_OTHER_NODE_HINT = (
    "correct the file, and start kvtierd; kvtierctl rollback would bring the other node's settings"
)


class StartSettings(NamedTuple):
    """The settings that a daemon starts with. ``fallback`` is ``None`` if they come from the file."""

    settings: Settings
    fallback: FallbackSettings | None = None

    def record_start(self) -> None:
        """Records this start in ``boot.json``. The caller holds the lock of the runtime directory."""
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
            return _choose_fallback(main_file, invalid.summary(), has_network=has_network)
        except KvtierError as obstacle:
            invalid.why = f"no earlier settings are taken in their place: {obstacle.message}"
            invalid.hint = obstacle.hint
        raise


def _choose_fallback(main_file: Path, mistake: str, *, has_network: bool) -> StartSettings:
    """Returns the last good settings, or the last applied ones if the good ones undo a guarded change.

    Raises ``SettingsError`` if no fallback is allowed.
    """
    if not os.access(main_file, os.F_OK):
        raise SettingsError("the file may have been removed on purpose", hint=INVALID_FILE_HINT)
    state, history = _find_history(main_file)
    good = history.good[-1]
    settings = _load_entry(main_file, good, state)
    if not BootRecord(Path(settings.paths.runtime)).allows_fallback():
        raise SettingsError("only the first start after a boot does that", hint=INVALID_FILE_HINT)

    fallback = FallbackSettings(good.files, mistake, "the last settings that proved good", LAST_GOOD_COMMAND)
    if guarded := _guarded_changes(good, settings, history):
        # The node then goes on as it did before the boot.
        why = f"those that proved good would take back the change of {join_names(guarded)}"
        applied = history.applied[-1]
        settings = _load_entry(main_file, applied, state)
        if _guarded_changes(applied, settings, history):
            hint = f"correct the file, and start kvtierd; only if that change may go, run {LAST_GOOD_COMMAND} instead"
            raise SettingsError(why, hint=hint)
        which = f"the settings that were last applied ({why})"
        fallback = FallbackSettings(applied.files, mistake, which, f"kvtierctl rollback --to {applied.id}")
    _refuse_other_node(main_file, settings, has_network=has_network)
    return StartSettings(settings, fallback)


def _find_history(main_file: Path) -> tuple[Path, SettingsHistory]:
    """Returns the state directory and its history, which has settings that proved good. Raises ``SettingsError``."""
    try:
        state = find_state_directory(main_file)
        history = read_history(state, main_file)
    except KvtierError as error:
        raise SettingsError(error.message_with_reason(), hint=_NO_STATE_HINT) from None
    if not history.good:
        raise SettingsError(f"{state} has none that proved good", hint=_NO_STATE_HINT)
    if not is_history_of(history, main_file):
        raise SettingsError(f"{state} is the state of {history.settings_file}", hint=_OTHER_NODE_HINT)
    return state, history


def _load_entry(main_file: Path, entry: Entry, state: Path) -> Settings:
    """Returns the settings in a history entry's copies of the files.

    Raises ``SettingsError`` if they are invalid or name another state directory.
    """
    try:
        settings = load_copies(main_file, entry.files)
    except InvalidSettingsError as error:  # by a variable, or for this version of kvtierd
        hint = "correct the mistake, and start kvtierd; kvtierctl rollback --list shows older settings"
        raise SettingsError(f"they are not valid either ({error.summary()})", hint=hint) from None
    if Path(settings.paths.state).resolve() != state.resolve():
        raise SettingsError(f"{state} is a copy of {settings.paths.state}", hint=_OTHER_NODE_HINT)
    return settings


def _guarded_changes(entry: Entry, settings: Settings, history: SettingsHistory) -> list[str]:
    """Returns the names of the differences from the settings last in force that only an operator may undo.

    ``settings`` are those of ``entry``. If the values in force were not recorded, any other entry counts as guarded.
    """
    in_force = history.in_force.snapshot
    if in_force is None:
        return [] if entry.digest == history.in_force.digest else ["settings that kvtierd has no record of"]
    guarded = guarded_settings(setting_values(settings), in_force.values)
    has_other_voters = bool(history.voters) and voters_of(settings) != history.voters
    return [*guarded, "the voters"] if has_other_voters else guarded


def _refuse_other_node(main_file: Path, settings: Settings, *, has_network: bool) -> None:
    """Raises ``SettingsError`` if the stored state belongs to a node of another name.

    This node's name comes from the invalid file, or else from the host. Without ``has_network``, a node that is named
    by its address is not checked.
    """
    written = {key: find_node_value(main_file, key, os.environ) for key in ("name", "address")}
    is_named_by_address = not written["name"] and bool(settings.cluster.peers)
    if is_named_by_address and not has_network:
        return
    name = resolve_node_name(settings.model_copy(update={"node": settings.node.model_copy(update=written)}))
    plan = load_stored_plan(settings, lambda _: None)
    for stored_name in (resolve_node_name(settings), plan.node if plan is not None else name):
        if stored_name != name:
            why = f"{settings.paths.state} is the state of node {stored_name}, and this is {name}"
            raise SettingsError(why, hint=_OTHER_NODE_HINT)
