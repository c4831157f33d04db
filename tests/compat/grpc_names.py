"""kvtierd's gRPC services as their descriptors have them: methods, fields with numbers and types, enums."""

import importlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool
from google.protobuf.descriptor import EnumDescriptor, FieldDescriptor, FileDescriptor

import kvtierd

SCALARS = {
    getattr(FieldDescriptor, f"TYPE_{word.upper()}"): word
    for word in (
        "double", "float", "int32", "int64", "uint32", "uint64", "sint32", "sint64", "fixed32", "fixed64", "sfixed32",
        "sfixed64", "bool", "string", "bytes",
    )
}  # fmt: skip


def files() -> Iterator[FileDescriptor]:
    """Those of kvtierd's own packages, wherever the generated modules are."""
    root = Path(kvtierd.__path__[0])
    for path in sorted(root.rglob("*_pb2.py")):
        name = ".".join(path.relative_to(root.parent).with_suffix("").parts)
        file = importlib.import_module(name).DESCRIPTOR
        if file.package.startswith("kvtierd"):
            yield file


def grpc_names() -> dict[str, Any]:
    """By full names. Fields go by their numbers, since their names are not sent."""
    found: dict[str, Any] = {"methods": {}, "messages": {}, "enums": {}}
    for file in files():
        for service in file.services_by_name.values():
            for method in service.methods:
                found["methods"][f"/{service.full_name}/{method.name}"] = {
                    "takes": ("stream " if method.client_streaming else "") + method.input_type.full_name,
                    "gives": ("stream " if method.server_streaming else "") + method.output_type.full_name,
                }
        for message in file.message_types_by_name.values():
            _add_message(message, found)
        for enum in file.enum_types_by_name.values():
            _add_enum(enum, found)
    return found


def without_retired(messages: dict[str, Any]) -> dict[str, Any]:
    """The recorded messages that still exist, without the fields whose numbers are reserved by now."""
    kept = {}
    for name in messages.keys() & grpc_names()["messages"].keys():
        today = descriptor_pb2.DescriptorProto()
        descriptor_pool.Default().FindMessageTypeByName(name).CopyToProto(today)
        reserved = {number for span in today.reserved_range for number in range(span.start, span.end)}
        kept[name] = {
            number: types for number, types in messages[name].items() if int(number) not in reserved
        }
    return kept


def _add_message(message: Any, found: dict[str, Any]) -> None:
    found["messages"][message.full_name] = {
        str(field.number): _field_types(field) for field in message.fields
    }
    for inner in message.nested_types:
        _add_message(inner, found)
    for enum in message.enum_types:
        _add_enum(enum, found)


def _add_enum(enum: EnumDescriptor, found: dict[str, Any]) -> None:
    found["enums"][enum.full_name] = {value.name: {"number": value.number} for value in enum.values}


def _field_types(field: Any) -> list[str]:
    kind = field.message_type or field.enum_type
    word = kind.full_name if kind else SCALARS[field.type]
    can_be_unset = not field.is_repeated and field.has_presence and not field.message_type
    return [f"list of {word}" if field.is_repeated else word, *(["unset"] if can_be_unset else [])]
