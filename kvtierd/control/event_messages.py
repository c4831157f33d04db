"""Converts events to the control service's messages."""

from kvtierd.base.events import Event
from kvtierd.control.v1 import control_pb2 as pb


def event_message(event: Event, node: str = "") -> pb.Event:
    return pb.Event(
        id=event.id,
        at=event.at_unix_seconds,
        severity=event.severity,
        kind=event.kind,
        unit=event.unit,
        message=event.message,
        node=node,
    )
