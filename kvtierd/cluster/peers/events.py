"""Converts events to and from protobuf for peers, with size limits and validation."""

from __future__ import annotations

from collections.abc import Sequence

from kvtierd.base.events import Event, Severity
from kvtierd.base.sanitize import sanitize
from kvtierd.cluster.peers.wire import (
    MAX_MESSAGE_BYTES,
    MAX_TEXT_CHARS,
    malformed_error,
    validate_seconds,
    validate_text,
)
from kvtierd.cluster.v1 import peers_pb2 as pb

MAX_EVENTS = 200  # of one node in one answer
_MAX_PAYLOAD_BYTES = MAX_MESSAGE_BYTES - 1024
_SEVERITIES: dict[str, Severity] = {"info": "info", "warning": "warning", "error": "error"}


def events_to_wire(events: Sequence[Event], last: int, after_id: int) -> pb.PeerEventsReply:
    """Returns a reply with the newest events after ``after_id`` that fit into one message, oldest first.

    Each event's text is escaped and cut to ``MAX_TEXT_CHARS``.

    The reply has at most ``MAX_EVENTS``, and at most ``last`` unless that is 0.
    """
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
            message=sanitize_line(event.message),
        )
        free_bytes -= wire.ByteSize() + 8
        if free_bytes < 0:
            break
        taken.append(wire)
    return pb.PeerEventsReply(events=reversed(taken))


def events_from_wire(reply: pb.PeerEventsReply) -> list[Event]:
    """Returns the reply's events, oldest first. Raises ``ClusterError`` (``cluster.malformed``)."""
    if len(reply.events) > MAX_EVENTS:
        raise malformed_error(f"{len(reply.events)} events")
    events = []
    for wire in reply.events:
        if (severity := _SEVERITIES.get(wire.severity)) is None:
            raise malformed_error(f"a severity {wire.severity[:40]!r}")
        events.append(
            Event(
                wire.id,
                validate_seconds("at", wire.at_unix_seconds),
                severity,
                validate_text("kind", wire.kind),
                validate_text("unit", wire.unit),
                validate_text("message", wire.message),
            )
        )
    return events


def sanitize_line(message: str) -> str:
    """Returns the text as one printable line, cut to ``MAX_TEXT_CHARS``, as the receiver requires.

    Colours are dropped, control characters are escaped, and a tab becomes a space.
    """
    shown = sanitize(message)
    if not shown.isprintable():
        shown = "".join(c if c.isprintable() else " " for c in shown)
    return shown if len(shown) <= MAX_TEXT_CHARS else shown[: MAX_TEXT_CHARS - 1] + "…"
