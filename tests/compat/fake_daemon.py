"""A fake control service that answers every RPC with all fields of the reply filled in."""

import contextlib
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass

from tests.compat.grpc_names import files

SERVICE = "Control"


def filled(kind: Any, texts: Mapping[str, str]) -> Any:
    """A message with a value in every field, one in every list; ``texts`` by field names, for those that hold JSON."""
    message = GetMessageClass(kind)()
    for field in kind.fields:
        if field.message_type:
            value = filled(field.message_type, texts)
            if field.is_repeated:
                getattr(message, field.name).append(value)
            else:
                getattr(message, field.name).CopyFrom(value)
        else:
            value = texts.get(field.name, "x") if field.type == field.TYPE_STRING else 1
            value = b"x" if field.type == field.TYPE_BYTES else value
            if field.is_repeated:
                getattr(message, field.name).append(value)
            else:
                setattr(message, field.name, value)
    return message


def _handler(method: Any, reply: Any) -> grpc.RpcMethodHandler:
    forms = {
        "request_deserializer": GetMessageClass(method.input_type).FromString,
        "response_serializer": lambda message: message.SerializeToString(),
    }
    if method.server_streaming:
        return grpc.unary_stream_rpc_method_handler(lambda request, context: iter([reply]), **forms)
    return grpc.unary_unary_rpc_method_handler(lambda request, context: reply, **forms)


@contextlib.contextmanager
def fake_daemon(socket: Path, texts: Mapping[str, str]) -> Iterator[None]:
    service = next(f.services_by_name[SERVICE] for f in files() if SERVICE in f.services_by_name)
    handlers = {
        method.name: _handler(method, filled(method.output_type, texts)) for method in service.methods
    }
    server = grpc.server(ThreadPoolExecutor(2))
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler(service.full_name, handlers)])
    server.add_insecure_port(f"unix:{socket}")
    server.start()
    try:
        yield
    finally:
        server.stop(None).wait()
