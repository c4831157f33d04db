"""Carries a control call to a peer and its reply back. Both are opaque here; the daemon says which calls exist."""

import dataclasses
from collections.abc import Iterator

from kvtierd.cluster.peers.limits import MAX_MESSAGE_BYTES
from kvtierd.cluster.v1 import peers_pb2 as pb

PIECE_BYTES = MAX_MESSAGE_BYTES // 2
MAX_REPLY_BYTES = 7 * 1024 * 1024  # with its envelope, it fits a message of the control service


@dataclasses.dataclass(frozen=True, slots=True)
class ForwardedCall:
    """A call of the control service. ``ForwardRequest`` in control.proto explains the fields."""

    rpc: str
    request: bytes
    user: str = ""
    command_id: str = ""


def reply_to_pieces(reply: bytes) -> Iterator[pb.PeerForwardPiece]:
    """Yields the reply in pieces that each fit a message between peers."""
    for start in range(0, len(reply), PIECE_BYTES):
        yield pb.PeerForwardPiece(data=reply[start : start + PIECE_BYTES])
