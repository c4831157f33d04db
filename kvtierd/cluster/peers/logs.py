"""Carries a unit's output to a peer, in batches of lines."""

from collections.abc import AsyncGenerator, Iterable, Iterator
from typing import Protocol

from kvtierd.base.line_batches import group_lines
from kvtierd.cluster.peers.limits import accept, to_line
from kvtierd.cluster.v1 import peers_pb2 as pb

MAX_LINES = 10_000  # past lines of one call
MAX_LOG_STREAMS = 8  # that a node serves at once, so that readers leave room for the calls of an election


class ReadLogs(Protocol):
    """Yields lists of a unit's last lines as other nodes may see them, and with ``follow`` of the new ones.

    Raises ``KvtierError``.
    """

    def __call__(self, unit: str, lines: int, *, follow: bool) -> AsyncGenerator[list[str]]: ...


def lines_to_wire(lines: Iterable[str], *, batched: bool) -> Iterator[pb.PeerLogLine]:
    """Yields the messages for these lines. They are cut first, since a batch is limited by its size."""
    for first, *further in group_lines(map(to_line, lines), batched=batched):
        yield pb.PeerLogLine(text=first, further_lines=further)


def lines_from_wire(wire: pb.PeerLogLine) -> list[str]:
    accept(wire)
    return [wire.text, *wire.further_lines]
