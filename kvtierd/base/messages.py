"""Copies records to and from protobuf messages, by the names of their fields. Pure.

A record is a dataclass, a named tuple or a pydantic model. A field that only one side has is left out.
"""

import enum
import functools
import types
import typing
from collections.abc import Callable, Mapping
from typing import Any, Literal

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

_Convert = Callable[[Any], Any]


def is_map(field: FieldDescriptor) -> bool:
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def to_message[M: Message](kind: type[M], *records: object, **given: Any) -> M:
    """Returns a message with the ``given`` fields, and each other one from the first record that has it.

    ``None`` leaves a field unset. Text that protobuf refuses, such as the undecodable bytes of a file name, is escaped.
    """
    return kind(**_collect_fields(kind.DESCRIPTOR, records, given))


def _collect_fields(descriptor: Any, records: tuple[object, ...], given: Mapping[str, Any]) -> dict[str, Any]:
    writers = _find_writers(descriptor)
    values = dict(given)
    for record in records:
        record_class: type = type(record)
        for name in _list_shared_names(descriptor, record_class):
            if name not in values:
                values[name] = getattr(record, name)
    return {name: writers[name](value) for name, value in values.items() if value is not None}


@functools.cache
def _list_shared_names(descriptor: Descriptor, record_class: type) -> tuple[str, ...]:
    """Returns the message's fields that the record has, as fields or properties. A method is neither."""
    tables = (getattr(record_class, name, ()) for name in ("__dataclass_fields__", "_fields", "model_fields"))
    declared = set().union(*tables)
    return tuple(
        name
        for name in descriptor.fields_by_name
        if name in declared or isinstance(getattr(record_class, name, None), property)
    )


@functools.cache
def _find_writers(descriptor: Descriptor) -> dict[str, _Convert]:
    return {field.name: _make_writer(field) for field in descriptor.fields}


def _make_writer(field: Any) -> _Convert:
    if is_map(field):
        write_key, write_value = map(_make_value_writer, field.message_type.fields)
        return lambda table: {write_key(key): write_value(value) for key, value in table.items()}
    write = _make_value_writer(field)
    return (lambda values: list(map(write, values))) if field.is_repeated else write


def _make_value_writer(field: Any) -> _Convert:
    if field.type == FieldDescriptor.TYPE_STRING:
        return _escape_invalid_utf8
    if field.message_type is None:
        return unchanged

    def write_record(value: object) -> Any:
        return value if isinstance(value, Message) else _collect_fields(field.message_type, (value,), {})

    return write_record


def _escape_invalid_utf8(text: str) -> str:
    return text if text.isascii() else text.encode(errors="backslashreplace").decode()


def unchanged(value: Any) -> Any:
    """Returns the value, for a field that needs no conversion."""
    return value


def from_message[R](kind: type[R], message: Message, **given: Any) -> R:
    """Returns a record with the ``given`` fields, and each other one from the message.

    An unset field becomes ``None`` if its type allows that and protobuf can tell.

    Raises:
        ValueError: A value is none of its enum or ``Literal``, or the record refuses it.
    """
    record_class: type = kind
    readers = _find_readers(message.DESCRIPTOR, record_class)
    return kind(**{name: read(message) for name, read in readers.items() if name not in given}, **given)


@functools.cache
def _find_readers(descriptor: Descriptor, record_class: type) -> dict[str, _Convert]:
    hints = typing.get_type_hints(record_class)
    shared = (field for field in descriptor.fields if field.name in hints)
    return {field.name: _make_reader(field, hints[field.name]) for field in shared}


def _make_reader(field: Any, hint: Any) -> _Convert:
    is_optional = typing.get_origin(hint) in {types.UnionType, typing.Union}
    if is_optional:
        (hint,) = set(typing.get_args(hint)) - {types.NoneType}
    convert = _make_converter(hint)
    name = field.name
    if is_optional and field.has_presence:
        return lambda message: convert(getattr(message, name)) if message.HasField(name) else None
    return lambda message: convert(getattr(message, name))


def _make_converter(hint: Any) -> _Convert:
    origin = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    if origin is tuple:
        convert = _make_converter(arguments[0])
        return lambda values: tuple(map(convert, values))
    if origin is Mapping:
        return dict
    if origin is Literal:
        return functools.partial(_check_choice, arguments)
    if issubclass(hint, enum.Enum):
        return typing.cast("_Convert", hint)
    if issubclass(hint, str | bytes | int | float | Message):
        return unchanged
    return functools.partial(from_message, hint)


def _check_choice(choices: tuple[str, ...], value: str) -> str:
    if value not in choices:
        raise ValueError(f"{value[:40]!r} is none of {', '.join(choices)}")
    return value
