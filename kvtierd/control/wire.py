"""Channel options, and the encoding of ``KvtierError`` (code, reason, hint) as gRPC trailing metadata."""

import json
from collections.abc import Iterable
from typing import Any

import grpc
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from kvtierd.errors import ClusterError, KvtierError, UsageError

METADATA_KEY = "kvtierd-error-bin"
MAX_MESSAGE_BYTES = 8 * 1024 * 1024
SIGN_OF_LIFE_SECONDS = 5.0  # between the updates of ApplyAndJudge, at most
CHANNEL_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.enable_http_proxy", 0),
)
MAX_SOCKET_PATH_BYTES = 107  # sockaddr_un


def pack_error(error: KvtierError) -> tuple[tuple[str, bytes], ...]:
    """Returns the trailing metadata that carries the error as JSON."""
    return ((METADATA_KEY, json.dumps(error.as_dict()).encode()),)


def unpack_error(metadata: Iterable[tuple[str, str | bytes]] | None) -> KvtierError | None:
    """Returns the error in the trailing metadata, or ``None``.

    The error's class is lost: ``unit.unknown`` becomes a ``UsageError``, and any other code a plain ``KvtierError``.
    """
    for key, value in metadata or ():
        if key == METADATA_KEY:
            text = value.decode() if isinstance(value, bytes) else value
            fields = json.loads(text)
            return restore_error(fields["code"], fields["message"], fields["why"], fields["hint"])
    return None


def restore_error(code: str, message: str, why: str, hint: str) -> KvtierError:
    """Returns a daemon's error in the class that gives its exit code."""
    kind = UsageError if code == "unit.unknown" else KvtierError
    return kind(message, why=why, hint=hint, code=code)


def parse_message(descriptor: Any, data: bytes) -> Any:
    """Returns the message of this type that was forwarded as ``data``. Raises ``cluster.malformed``."""
    try:
        return GetMessageClass(descriptor).FromString(data)
    except DecodeError:
        raise ClusterError(
            f"a forwarded {descriptor.name} cannot be read",
            hint="kvtierctl peers shows whether the nodes' versions differ",
            code="cluster.malformed",
        ) from None


def status_for(error: KvtierError) -> grpc.StatusCode:
    """Returns NOT_FOUND for a code that ends in ".unknown" or ".missing", else FAILED_PRECONDITION."""
    if error.stable_code.endswith((".unknown", ".missing")):
        return grpc.StatusCode.NOT_FOUND
    return grpc.StatusCode.FAILED_PRECONDITION
