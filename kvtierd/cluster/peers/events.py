"""Chooses the events that fit into one answer to a peer."""

from collections.abc import Sequence

from kvtierd.base.events import Event
from kvtierd.cluster.peers.limits import MAX_EVENTS, MAX_MESSAGE_BYTES, accept
from kvtierd.cluster.peers.wire import decode_accepted, encode
from kvtierd.cluster.v1 import peers_pb2 as pb

_MAX_PAYLOAD_BYTES = MAX_MESSAGE_BYTES - 1024


def events_to_wire(events: Sequence[Event], last: int, after_id: int) -> pb.PeerEventsReply:
    """Returns a reply with the newest events after ``after_id`` that fit into one message, oldest first.

    The reply has at most ``MAX_EVENTS``, and at most ``last`` unless that is 0.
    """
    limit = min(last or MAX_EVENTS, MAX_EVENTS)
    taken: list[pb.PeerEvent] = []
    free_bytes = _MAX_PAYLOAD_BYTES
    for event in reversed([e for e in events if e.id > after_id][-limit:]):
        wire = encode(pb.PeerEvent, event)
        free_bytes -= wire.ByteSize() + 8
        if free_bytes < 0:
            break
        taken.append(wire)
    return pb.PeerEventsReply(events=reversed(taken))


def events_from_wire(reply: pb.PeerEventsReply) -> list[Event]:
    """Returns the reply's events, oldest first. Raises ``cluster.malformed``."""
    return [decode_accepted(Event, wire) for wire in accept(reply).events]
