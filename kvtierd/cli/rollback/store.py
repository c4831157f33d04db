"""Finds and reads a node's history of good settings, whether or not its daemon runs and its settings are valid."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from kvtierd.base.files import DirectoryLock
from kvtierd.base.openat import strict_opener
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import GOOD_SETTINGS
from kvtierd.cli.common import DEFAULT_SETTINGS, DEFAULT_SOCKET, final_warnings, settings_path, socket_path
from kvtierd.control.client import ControlClient
from kvtierd.errors import DaemonUnreachableError, SettingsError, StateError
from kvtierd.rollout.good_settings import SettingsHistory
from kvtierd.settings import check_settings
from kvtierd.settings.load import InvalidSettingsError
from kvtierd.settings.runtime_dir import find_directory
from kvtierd.settings.sources import DEFAULT_STATE_DIRECTORY

BY_HAND = "edit the settings by hand, and run kvtierctl apply"


class HistoryStore:
    """The history of one node. Only its daemon writes it while that runs.

    Attributes:
        main_file: The settings file, as the operator has named it.
        client: ``None`` if the daemon is down.
    """

    def __init__(self, main_file: Path, state: Path, client: ControlClient | None) -> None:
        self.main_file = main_file
        self.client = client
        self._state = state
        self.history = _read(state / GOOD_SETTINGS.name)
        recorded = Path(self.history.settings_file or main_file)
        if (recorded.parent.resolve(), recorded.name) != (main_file.parent.resolve(), main_file.name):
            raise SettingsError(
                f"this node's settings are {recorded}, not {main_file}; nothing was changed",
                hint="name the file to restore with --settings",
                code="rollback.other-file",
            )

    def change_in_force(self) -> int:
        """Returns the number of the change in force now, which may be newer than ``history``."""
        return self.client.save_history().change if self.client is not None else self.history.change

    def begin_return(self, entry_id: int) -> None:
        """Records where a rollback goes, so that the next one goes there too if this one is interrupted."""
        if self.client is not None:
            self.client.save_history(returning_to=entry_id)
            return
        path = self._state / GOOD_SETTINGS.name
        lock = DirectoryLock(self._state)
        try:
            lock.acquire()
            StateFile(path, GOOD_SETTINGS).write(_read(path).returning_to(entry_id).model_dump(mode="json"))
        except StateError as error:
            if error.stable_code != "state.locked":
                raise
            raise DaemonUnreachableError(
                f"a kvtierd works on {self._state}, but does not answer; nothing was changed",
                hint="try again; if [paths] runtime was edited, name the daemon's socket with --socket",
            ) from None
        finally:
            lock.release()


@contextlib.contextmanager
def open_history(
    settings: Path | None, socket: Path | None, state: Path | None = None
) -> Iterator[HistoryStore]:
    """The arguments are kvtierctl's options. ``state`` counts only if the daemon is down."""
    main_file = settings_path(settings)[0].absolute()
    try:
        socket = socket_path(settings, socket)
    except InvalidSettingsError:
        socket = DEFAULT_SOCKET if main_file == DEFAULT_SETTINGS else None
    final_warnings.clear()  # they are about the files that a rollback replaces
    with contextlib.ExitStack() as stack:
        client = None
        if socket is not None:
            with contextlib.suppress(DaemonUnreachableError):
                daemon = stack.enter_context(ControlClient(socket))
                state = Path(daemon.save_history().state_directory)
                client = daemon
        yield HistoryStore(main_file, state or _state_directory(main_file), client)


def _state_directory(main_file: Path) -> Path:
    settings, _ = check_settings(main_file)
    if settings is not None:
        return Path(settings.paths.state)
    if intended := find_directory(
        main_file, "state", DEFAULT_STATE_DIRECTORY, os.environ.get("KVTIERD_PATHS__STATE")
    ):
        return intended
    if main_file == DEFAULT_SETTINGS:
        return Path(DEFAULT_STATE_DIRECTORY)
    raise SettingsError(
        f"{main_file} no longer says where this node's directories are",
        hint="name the daemon's socket with --socket or, if it is down, its state directory with --state",
        code="rollback.no-state",
    )


def _read(path: Path) -> SettingsHistory:
    """Settings name the commands that units run, so they are taken only from a file that nobody else can have written."""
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
            checked = StateFile(f"/proc/self/fd/{stream.fileno()}", GOOD_SETTINGS)
            return checked.read(SettingsHistory.from_stored) or SettingsHistory()
    except FileNotFoundError:
        return SettingsHistory()
    except OSError as error:
        refusal.why = error.strerror or ""
        raise refusal from None
    except StateError as error:
        raise StateError(
            f"{path} cannot be used", why=error.why, hint=BY_HAND, code=error.stable_code
        ) from None
