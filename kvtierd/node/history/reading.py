"""Finds and reads a node's history without its daemon, whether or not its settings are valid."""

import os
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

from kvtierd.base.openat import strict_opener
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import HISTORY
from kvtierd.errors import SettingsError, StateError
from kvtierd.node.history.entries import SettingsHistory
from kvtierd.node.history.migration import EARLIER_FILES, add_earlier_files
from kvtierd.node.planning.inputs import DEFAULT_SETTINGS
from kvtierd.settings import PathsSettings, Settings, check_settings
from kvtierd.settings.runtime_dir import find_directory

PATH_VARIABLES = {
    "state": "KVTIERD_PATHS__STATE",
    "runtime": "KVTIERD_PATHS__RUNTIME",
    "logs": "KVTIERD_PATHS__LOGS",
}
EDIT_BY_HAND_HINT = "edit the settings by hand, and run kvtierctl apply"


def find_path(
    main_file: Path, settings: Settings | None, name: str, skipped: Collection[Path] = ()
) -> Path | None:
    """Returns the directory of a key of ``[paths]``; without valid ``settings``, the one that their file intends.

    ``None`` if that cannot be told and the file is not the default one. ``skipped`` is as in ``find_directory``.
    """
    if settings is not None:
        return Path(getattr(settings.paths, name))
    default = getattr(PathsSettings(), name)
    override = os.environ.get(PATH_VARIABLES[name])
    if intended := find_directory(main_file, name, default, override, skipped):
        return intended
    return Path(default) if main_file == DEFAULT_SETTINGS else None


def find_state_directory(main_file: Path) -> Path:
    """Returns the state directory that the settings intend, even if the settings are invalid.

    Raises ``SettingsError`` if that cannot be told and the file is not the default settings file.
    """
    if state := find_path(main_file, check_settings(main_file)[0], "state"):
        return state
    raise SettingsError(
        f"{main_file} no longer says where this node's directories are",
        hint="name the daemon's socket with --socket or, if it is down, its state directory with --state",
        code="rollback.no-state",
    )


def is_history_of(history: SettingsHistory, main_file: Path) -> bool:
    """Returns whether the history was kept for this settings file. An empty history fits any file."""
    recorded = Path(history.settings_file or main_file)
    return (recorded.parent.resolve(), recorded.name) == (main_file.parent.resolve(), main_file.name)


def read_history(state_dir: Path, main_file: Path) -> SettingsHistory:
    """Returns the entries in this state directory, also if no daemon of this release has run there yet.

    Settings name the commands that units run, so a file that somebody else can have written raises ``SettingsError``. A
    damaged file raises ``StateError``.
    """
    file = StateFile(state_dir / HISTORY.name, HISTORY)
    history = _read_private_file(file, lambda parts: SettingsHistory.from_stored(parts.get("settings", {})))
    history = history or SettingsHistory()
    if any(os.path.lexists(state_dir / kind.name) for kind in EARLIER_FILES):
        history, _ = add_earlier_files(history, state_dir, main_file, _read_private_file)
    return history


def _read_private_file[T](file: StateFile, parse: Callable[[dict[str, Any]], T]) -> T | None:
    path = file.path
    refusal = SettingsError(
        f"{path} is not a private file of this user; nothing was changed",
        hint="run this as the user that kvtierd runs as, usually root; the file must have mode 0600",
        code="rollback.not-owner",
    )
    try:
        with open(path, "rb", opener=strict_opener) as stream:
            status = os.fstat(stream.fileno())
            if status.st_uid != os.geteuid() or status.st_mode & 0o022:
                raise refusal
            # Through the descriptor, since the path may have been replaced after the check.
            return StateFile(f"/proc/self/fd/{stream.fileno()}", file.kind).read(parse)
    except FileNotFoundError:
        return None
    except OSError as error:
        refusal.why = error.strerror or ""
        raise refusal from None
    except StateError as error:
        raise StateError(
            f"{path} cannot be used", why=error.why, hint=EDIT_BY_HAND_HINT, code=error.stable_code
        ) from None
