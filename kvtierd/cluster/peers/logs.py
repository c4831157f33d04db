"""Converts a unit's output to and from protobuf for peers, with size limits and validation."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from typing import Protocol

from kvtierd.cluster.peers.events import sanitize_line
from kvtierd.cluster.peers.wire import validate_text
from kvtierd.cluster.v1 import peers_pb2 as pb

MAX_LINES = 10_000  # past lines of one call
MAX_LOG_STREAMS = 8  # that a node serves at once, so that readers leave room for the calls of an election


class ReadLogs(Protocol):
    """Yields a unit's last lines as other nodes may see them, and with ``follow`` the new ones. Raises ``KvtierError``."""

    def __call__(self, unit: str, lines: int, *, follow: bool) -> AsyncGenerator[str]: ...


def line_to_wire(line: str) -> pb.PeerLogLine:
    """Returns the protobuf form of a line, without colours, escaped and cut to ``MAX_TEXT_CHARS``."""
    return pb.PeerLogLine(text=sanitize_line(line))


def line_from_wire(wire: pb.PeerLogLine) -> str:
    """Returns the line's validated text. Raises ``ClusterError`` (``cluster.malformed``)."""
    return validate_text("a line", wire.text)
