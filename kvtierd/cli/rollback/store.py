"""Finds and reads a node's history, whether or not its daemon runs and its settings are valid."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from kvtierd.base.files import DirectoryLock
from kvtierd.cli.common import (
    DEFAULT_SETTINGS,
    DEFAULT_SOCKET,
    final_warnings,
    settings_path,
    socket_path,
    warn,
)
from kvtierd.control.client import ControlClient
from kvtierd.errors import DaemonUnreachableError, SettingsError, StateError
from kvtierd.node.history.reading import find_state_directory, is_history_of, read_history
from kvtierd.node.history.store import HistoryStore
from kvtierd.settings.load import InvalidSettingsError


class SettingsHistoryAccess:
    """kvtierctl's access to a node's settings history. While the daemon runs, only the daemon writes the file.

    Attributes:
        main_file: The settings file, as the operator has named it.
        client: ``None`` if the daemon is down.
    """

    def __init__(self, main_file: Path, state: Path, client: ControlClient | None) -> None:
        """Reads the history. Raises ``SettingsError`` if the history belongs to another settings file."""
        self.main_file = main_file
        self.client = client
        self._state = state
        self.history = read_history(state, main_file)
        if not is_history_of(self.history, main_file):
            raise SettingsError(
                f"this node's settings are {self.history.settings_file}, not {main_file}; nothing was changed",
                hint="name the file to restore with --settings",
                code="rollback.other-file",
            )

    def fetch_change_number(self) -> int:
        """Returns the number of the change in force now, which may be newer than ``history``.

        A running daemon saves the settings history when asked.
        """
        return self.client.save_history().change if self.client is not None else self.history.in_force.id

    def record_rollback_target(self, entry_id: int) -> None:
        """Records where a rollback goes, so that the next one goes there too if this one is interrupted.

        Without a client, writes the history file itself, and raises ``DaemonUnreachableError`` if a daemon holds the
        state directory.
        """
        if self.client is not None:
            self.client.save_history(returning_to=entry_id)
            return
        lock = DirectoryLock(self._state)
        try:
            lock.acquire()
            stored = HistoryStore(self._state, self.main_file, warn)
            stored.settings = stored.settings.with_values(returned_to=entry_id)
            stored.save()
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
def open_settings_history(
    settings: Path | None, socket: Path | None, state: Path | None = None
) -> Iterator[SettingsHistoryAccess]:
    """Yields access to the node's settings history, which a running daemon is first asked to save.

    The arguments are kvtierctl's options. ``state`` counts only if the daemon is down. Clears ``final_warnings``.
    Raises ``SettingsError`` if the history belongs to another settings file.
    """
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
        yield SettingsHistoryAccess(main_file, state or find_state_directory(main_file), client)
