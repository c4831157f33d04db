"""Converts events to and from protobuf for peers, with size limits and validation."""

from __future__ import annotations

from collections.abc import Sequence

from kvtierd.base.events import Event, Severity
from kvtierd.base.readable import readable
from kvtierd.cluster.peers.wire import MAX_MESSAGE_BYTES, MAX_TEXT_CHARS, malformed, seconds, text
from kvtierd.cluster.v1 import peers_pb2 as pb

MAX_EVENTS = 200  # of one node in one answer
_MAX_PAYLOAD_BYTES = MAX_MESSAGE_BYTES - 1024
_SEVERITIES: dict[str, Severity] = {"info": "info", "warning": "warning", "error": "error"}


def events_to_wire(events: Sequence[Event], last: int, after_id: int) -> pb.PeerEventsReply:
    """The newest of them that fit into one message."""
    limit = min(last or MAX_EVENTS, MAX_EVENTS)
    taken: list[pb.PeerEvent] = []
    free_bytes = _MAX_PAYLOAD_BYTES
    for event in reversed([e for e in events if e.id > after_id][-limit:]):
        wire = pb.PeerEvent(
            id=event.id,
            at_unix_seconds=event.at_unix_seconds,
            severity=event.severity,
            kind=event.kind,
            unit=event.unit,
            message=one_line(event.message),
        )
        free_bytes -= wire.ByteSize() + 8
        if free_bytes < 0:
            break
        taken.append(wire)
    return pb.PeerEventsReply(events=reversed(taken))


def events_from_wire(reply: pb.PeerEventsReply) -> list[Event]:
    """Oldest first. Raises ``ClusterError`` ``cluster.malformed``."""
    if len(reply.events) > MAX_EVENTS:
        raise malformed(f"{len(reply.events)} events")
    events = []
    for wire in reply.events:
        if (severity := _SEVERITIES.get(wire.severity)) is None:
            raise malformed(f"a severity {wire.severity[:40]!r}")
        events.append(
            Event(
                wire.id,
                seconds("at", wire.at_unix_seconds),
                severity,
                text("kind", wire.kind),
                text("unit", wire.unit),
                text("message", wire.message),
            )
        )
    return events


def one_line(message: str) -> str:
    """Removes control characters and truncates, as the receiver requires."""
    shown = "".join(c if c.isprintable() else " " for c in readable(message))
    return shown if len(shown) <= MAX_TEXT_CHARS else shown[: MAX_TEXT_CHARS - 1] + "…"
