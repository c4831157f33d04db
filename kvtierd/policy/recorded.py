"""Converts snapshots to and from JSON Lines, to record a node and replay a policy on the recording.

``None`` and default values are omitted. Unknown keys are ignored, so recordings of later versions can be read; a
value of the wrong type is an error.
"""

from __future__ import annotations

import collections.abc
import dataclasses
import functools
import json
import types
import typing
from typing import Any

from kvtierd.errors import StateError
from kvtierd.observe.snapshot import Snapshot


def snapshot_to_json(snapshot: Snapshot) -> dict[str, Any]:
    """The snapshot as JSON values."""
    stored = _plain(snapshot)
    assert isinstance(stored, dict)
    return stored


def snapshot_line(snapshot: Snapshot) -> str:
    """The snapshot as one line of JSON, without the newline."""
    return json.dumps(snapshot_to_json(snapshot), separators=(",", ":"))


def snapshot_from_json(stored: Any) -> Snapshot:
    """The inverse of ``snapshot_to_json``.

    Raises:
        StateError: ``state.picture-unreadable``: which value is wrong.
    """
    try:
        snapshot = _object(Snapshot, stored, "")
    except (KeyError, TypeError, ValueError) as error:
        raise StateError(
            f"a recorded snapshot cannot be read: {error}", code="state.picture-unreadable"
        ) from error
    assert isinstance(snapshot, Snapshot)
    return snapshot


def read_line(line: str, number: int) -> Snapshot:
    """One line of a recording.

    Raises:
        StateError: ``state.picture-unreadable``, with the line's number.
    """
    try:
        return snapshot_from_json(json.loads(line))
    except (StateError, ValueError, RecursionError) as error:
        reason = error.message if isinstance(error, StateError) else str(error)
        raise StateError(
            f"line {number} is not a recorded snapshot",
            why=reason,
            hint="a recording has one snapshot as JSON on every line",
            code="state.picture-unreadable",
        ) from error


def _plain(value: Any) -> Any:
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        found = {}
        for field in dataclasses.fields(value):
            each = getattr(value, field.name)
            if each is not None and each != _default(field):
                found[field.name] = _plain(each)
        return found
    if isinstance(value, collections.abc.Mapping):
        return {str(key): _plain(each) for key, each in value.items()}
    if isinstance(value, tuple):
        return [_plain(each) for each in value]
    return value


def _default(field: dataclasses.Field[Any]) -> Any:
    if field.default is not dataclasses.MISSING:
        return field.default
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    return dataclasses.MISSING


@functools.cache
def _fields(kind: type) -> dict[str, Any]:
    hints = typing.get_type_hints(kind)
    return {field.name: hints[field.name] for field in dataclasses.fields(kind)}


def _object(kind: type, stored: Any, where: str) -> Any:
    if not isinstance(stored, dict):
        raise TypeError(f"{where or 'the snapshot'} is not an object")
    values = {
        name: _value(hint, stored[name], f"{where}.{name}".lstrip("."))
        for name, hint in _fields(kind).items()
        if name in stored
    }
    return kind(**values)


def _value(hint: Any, stored: Any, where: str) -> Any:
    origin, inner = typing.get_origin(hint), typing.get_args(hint)
    if origin in {typing.Union, types.UnionType}:
        return (
            None if stored is None else _value(next(i for i in inner if i is not type(None)), stored, where)
        )
    if dataclasses.is_dataclass(hint):
        return _object(typing.cast("type", hint), stored, where)
    if origin is tuple:
        if not isinstance(stored, list):
            raise TypeError(f"{where} is not a list")
        return tuple(_value(inner[0], each, f"{where}[{i}]") for i, each in enumerate(stored))
    if origin is collections.abc.Mapping:
        if not isinstance(stored, dict):
            raise TypeError(f"{where} is not an object")
        return {
            (int(key) if inner[0] is int else key): _value(inner[1], each, f"{where}.{key}")
            for key, each in stored.items()
        }
    if hint is float and isinstance(stored, int) and not isinstance(stored, bool):
        return float(stored)
    if not isinstance(stored, hint) or (isinstance(stored, bool) and hint is not bool):
        raise TypeError(f"{where} is {stored!r}, not {hint.__name__}")
    return stored
