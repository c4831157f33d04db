"""Carries a control call to a peer and its reply back. Both are opaque here; the daemon says which calls exist."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator

from kvtierd.cluster.peers.events import sanitize_line
from kvtierd.cluster.peers.wire import MAX_MESSAGE_BYTES, validate_text
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.errors import KvtierError

PIECE_BYTES = MAX_MESSAGE_BYTES // 2
MAX_REPLY_BYTES = 7 * 1024 * 1024  # with its envelope, it fits a message of the control service
MAX_NAME_CHARS = 64


@dataclasses.dataclass(frozen=True, slots=True)
class ForwardedCall:
    """A call of the control service. ``ForwardRequest`` in control.proto explains the fields."""

    rpc: str
    request: bytes
    user: str = ""
    command_id: str = ""


def call_to_wire(call: ForwardedCall, cluster: str, sender: str) -> pb.PeerForwardRequest:
    """Returns the protobuf form of a call, with its names escaped and cut."""
    return pb.PeerForwardRequest(
        cluster=cluster,
        sender=sender,
        rpc=call.rpc,
        request=call.request,
        user=sanitize_line(call.user)[:MAX_NAME_CHARS],
        command_id=sanitize_line(call.command_id)[:MAX_NAME_CHARS],
    )


def call_from_wire(wire: pb.PeerForwardRequest) -> ForwardedCall:
    """Returns the call with validated names. Raises ``ClusterError`` (``cluster.malformed``)."""
    return ForwardedCall(
        validate_text("rpc", wire.rpc)[:MAX_NAME_CHARS],
        wire.request,
        validate_text("user", wire.user)[:MAX_NAME_CHARS],
        validate_text("command_id", wire.command_id)[:MAX_NAME_CHARS],
    )


def reply_to_pieces(reply: bytes) -> Iterator[pb.PeerForwardPiece]:
    """Yields the reply in pieces that each fit a message between peers."""
    for start in range(0, len(reply), PIECE_BYTES):
        yield pb.PeerForwardPiece(data=reply[start : start + PIECE_BYTES])


def error_to_piece(error: KvtierError) -> pb.PeerForwardPiece:
    """Returns the piece that ends a reply with this error, each of its texts as one line."""
    return pb.PeerForwardPiece(
        code=error.stable_code,
        problem=sanitize_line(error.message),
        why=sanitize_line(error.why),
        hint=sanitize_line(error.hint),
    )
