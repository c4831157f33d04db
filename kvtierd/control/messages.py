"""Converts control messages to JSON values. Does not import gRPC, to keep kvtierctl's startup fast."""

from typing import Any


def message_dict(message: Any) -> dict[str, Any]:
    """Returns a protobuf message as JSON values: proto field names, unset optional scalars as null, numbers as numbers.

    An unset nested message becomes an object with its defaults, not null. Enums stay numbers.
    """
    fields: dict[str, Any] = {}
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        if field.is_repeated:
            fields[field.name] = [message_dict(v) if field.message_type else v for v in value]
        elif field.message_type:
            fields[field.name] = message_dict(value)
        elif field.has_presence and not message.HasField(field.name):
            fields[field.name] = None
        else:
            fields[field.name] = value
    return fields
