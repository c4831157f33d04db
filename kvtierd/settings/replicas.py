"""Makes an engine of each list in ``devices = [[0, 1], [2, 3]]``, while the settings are validated. Pure.

A replica's name and port follow from its own list and the table's other keys, never from the other lists.
"""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Final

from pydantic import AfterValidator, ValidationError
from pydantic_core import InitErrorDetails, PydanticCustomError

from kvtierd.base.wording import pluralize
from kvtierd.settings.engine import EngineSection, EngineSettings, ReplicaOrigin
from kvtierd.settings.replica_names import replica_name
from kvtierd.settings.section import MAX_NAME_CHARS, MAX_PORT, MIN_PORT

TABLE_ERROR: Final = "engine_table"
"""The type of pydantic's error for keys that do not fit together. Its context has a ``hint``."""


class _TableError(Exception):
    """A key of one table does not fit its other keys, or another table."""

    def __init__(self, key: str, message: str, hint: str) -> None:
        super().__init__(message)
        self.key = key
        self.context = {"message": message, "hint": hint}


def expand_engine_tables(tables: Sequence[EngineSection]) -> tuple[EngineSettings, ...]:
    """Returns the engines of all tables in order. Raises ``ValidationError`` with the place of each wrong key."""
    engines: list[EngineSettings] = []
    errors = []
    for position, table in enumerate(tables):
        try:
            of_table = _expand_table(table)
            _check_names_are_free(table, of_table, tables[:position], engines)
        except _TableError as error:
            kind = PydanticCustomError(TABLE_ERROR, "{message}", error.context)
            errors.append(InitErrorDetails(type=kind, loc=(position, error.key), input=None))
        else:
            engines += of_table
    if errors:
        raise ValidationError.from_exception_data("engine", errors)
    return tuple(engines)


if TYPE_CHECKING:
    Engines = tuple[EngineSettings, ...]
else:
    # Validation, hints and the reference go by the tables as they are written; all other code gets the engines.
    Engines = Annotated[tuple[EngineSection, ...], AfterValidator(expand_engine_tables)]


def _expand_table(table: EngineSection) -> list[EngineSettings]:
    if isinstance(table, EngineSettings):
        return [table]
    device_lists = [devices for devices in table.devices if isinstance(devices, tuple)]
    if not device_lists:
        _check_single_engine(table)
        return [_build_engine(table)]
    if isinstance(table.port, tuple) and len(table.port) != len(device_lists):
        raise _TableError(
            "port",
            f"it has {pluralize(len(table.port), 'port')}, but devices has {pluralize(len(device_lists), 'list')}",
            "write a port for each list, in the same order; or one number, to which each replica adds its lowest device",
        )
    return [_build_replica(table, position, devices) for position, devices in enumerate(device_lists)]


def _check_single_engine(table: EngineSection) -> None:
    """Raises ``_TableError`` if a table with one list of devices has a value that is for replicas."""
    brackets = "give devices a list for each replica, as in [[0, 1], [2, 3]]"
    if table.base_device is not None:
        raise _TableError("base_device", "it is only for replicas", f"remove it, or {brackets}")
    if isinstance(table.port, tuple):
        raise _TableError("port", "a list of ports is only for replicas", f"write one number, or {brackets}")


def _build_replica(table: EngineSection, position: int, devices: tuple[int, ...]) -> EngineSettings:
    """Returns the engine of the list at this position. Raises ``_TableError`` if its name or port is out of range."""
    base_device = table.base_device or 0
    name = replica_name(table.name, devices, base_device)
    if len(name) > MAX_NAME_CHARS:
        raise _TableError(
            "name",
            f"the replica on devices {list(devices)} would have a name of {len(name)} characters",
            f"shorten it: a name has at most {MAX_NAME_CHARS}, with the ending {name.removeprefix(table.name)}",
        )
    offset = min(devices) - base_device
    origin = ReplicaOrigin(table.name, has_base_device=table.base_device is not None, port_offset=offset)
    own: dict[str, Any] = {"name": name, "devices": devices, "origin": origin}
    if isinstance(table.port, tuple):
        own["port"] = table.port[position]
    elif table.port is not None:
        own["port"] = table.port + offset
        if not MIN_PORT <= own["port"] <= MAX_PORT:
            raise _TableError(
                "port",
                f"the replica on devices {list(devices)} would have port {own['port']}",
                f"choose another: ports are from {MIN_PORT} to {MAX_PORT}",
            )
    return _build_engine(table, **own)


def _build_engine(table: EngineSection, **own: Any) -> EngineSettings:
    """Returns an engine with the table's validated values and its own. It keeps which keys the operator has written."""
    written = table.model_fields_set - {"base_device"}
    values: dict[str, Any] = dict(table) | {"base_device": None} | own
    return EngineSettings.model_construct(written, **values)


def _check_names_are_free(
    table: EngineSection,
    engines: Sequence[EngineSettings],
    earlier_tables: Sequence[EngineSection],
    earlier_engines: Sequence[EngineSettings],
) -> None:
    """Raises ``_TableError`` if an earlier table has this table's name, or an engine with the name of one of its own."""
    if any(earlier.name == table.name for earlier in earlier_tables):
        raise _TableError("name", f"two engines are named {table.name!r}", "give one of them another name")
    earlier_by_name = {earlier.name: earlier for earlier in earlier_engines}
    for engine in engines:
        if other := earlier_by_name.get(engine.name):
            replica = engine if engine.name != engine.table_name else other
            raise _TableError(
                "name",
                f"two engines are named {engine.name!r}",
                f"one is the replica of {replica.table_name!r} on devices {list(replica.devices)};"
                " give the other another name",
            )


def find_accidental_renames(
    old: Sequence[EngineSettings], new: Sequence[EngineSettings]
) -> Iterator[tuple[EngineSettings, EngineSettings]]:
    """Yields each engine, before and after, that keeps its table and devices and yet gets another name.

    That happens when one list of devices becomes several, or the reverse. A written ``base_device`` shows that the name is
    meant. Both directions are judged alike, so the way back from an accepted change is open.
    """
    old_by_place = {(engine.table_name, engine.devices): engine for engine in old}
    for after in new:
        before = old_by_place.get((after.table_name, after.devices))
        if before is None or before.name == after.name:
            continue
        is_meant = any(engine.origin and engine.origin.has_base_device for engine in (before, after))
        if not is_meant:
            yield before, after
