"""Lets the reading verbs show what is on disk when the daemon does not answer or the settings are not valid."""

import contextlib
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from kvtierd.base.wording import state_sentence
from kvtierd.cli.common import (
    DEFAULT_SOCKET,
    explicit_socket,
    load_selected_settings,
    print_text,
    settings_path,
    warn,
)
from kvtierd.errors import DaemonUnreachableError, SettingsError, StateError, UnitError, UsageError

if TYPE_CHECKING:
    from kvtierd.doctor.stored_node import StoredNode
    from kvtierd.settings import Settings


def find_stored_node(settings: Path | None) -> StoredNode:
    """Returns what the node of the selected settings has on disk."""
    from kvtierd.doctor.stored_node import StoredNode
    from kvtierd.settings import check_settings

    file = settings_path(settings)[0].absolute()
    return StoredNode.find(file, check_settings(file)[0])


@contextlib.contextmanager
def show_without_daemon(
    settings: Path | None, socket: Path | None, show: Callable[[StoredNode], None]
) -> Iterator[None]:
    """Calls ``show`` if the block finds no daemon. The block's error is raised all the same, with its exit code."""
    try:
        yield
    except DaemonUnreachableError, SettingsError:
        node = find_stored_node(settings)
        runtime = node.directories["runtime"]
        named = explicit_socket(socket)
        # A socket elsewhere belongs to another node than these settings do.
        if runtime is not None and (named is None or named.absolute() == runtime / DEFAULT_SOCKET.name):
            with _warn_of_unknown():
                show(node)
        raise


@contextlib.contextmanager
def _warn_of_unknown() -> Iterator[None]:
    try:
        yield
    except (StateError, UnitError, UsageError) as error:
        warn(f"not shown: {error.message_with_reason()}")


def print_stored_state(node: StoredNode, unit: str, last_events: int) -> None:
    """Prints whether the units have a process, and the last events; with a ``unit``, only its own."""
    from kvtierd.plan.units import resolve_unit

    known_ids = node.unit_ids()
    if not known_ids and not node.events():  # kvtierd has never run here
        return
    ids = [resolve_unit(unit, known_ids)] if unit else known_ids
    print_text("units, from the disk; without kvtierd it is unknown whether they work:")
    try:
        states = node.unit_states()
        lines = [state_sentence(unit_id, state) for unit_id, state in states.items() if unit_id in ids]
    except StateError as error:
        lines = [f"unknown: {error.message_with_reason()}"]
    print_text(*(f"  {line}" for line in lines or ["none is planned"]), "", "last events:")
    events = [event for event in node.events() if not unit or event.unit in ids]
    for event in events[-last_events:]:
        stamp = time.strftime("%m-%d %H:%M:%S", time.localtime(event.at_unix_seconds))
        subject = f"{event.unit}: " if event.unit and not unit else ""
        print_text(f"  {stamp}  {subject}{event.message}")


def find_state_directory(option: Path | None, loaded: Settings | None) -> Path:
    """Returns the state directory of the loaded settings, or else the one that their file intends. Raises ``StateError``."""
    return Path(loaded.paths.state) if loaded else find_stored_node(option).directory("state")


def load_settings_for_reading(option: Path | None) -> Settings | None:
    """Returns the selected settings. If they are not valid, warns and returns those last applied, or else ``None``.

    With ``None``, a verb shows what needs no settings and exits with 1, since its answer is incomplete.
    Raises ``InvalidSettingsError`` if the file is missing and has left no settings behind: its name may be mistyped.
    """
    from kvtierd.settings.load import InvalidSettingsError

    try:
        return load_selected_settings(option)
    except InvalidSettingsError as error:
        earlier = find_stored_node(option).earlier_settings()
        if not earlier and error.problems[0].code == "missing-file":
            raise
        instead = "going by those that were last applied" if earlier else "what they name is unknown"
        warn(f"the settings cannot be used; {instead}: {error.summary()}")
        return earlier[-1] if earlier else None
