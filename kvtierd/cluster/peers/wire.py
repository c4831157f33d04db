"""The codec between peers: it copies fields by name, within the table of ``limits``.

So a new fact needs only its field in the record and in peers.proto. This file has the few whose two forms differ.
"""

import copy
import dataclasses
import functools
from collections.abc import Sequence
from typing import Any, Final

from google.protobuf.message import Message

from kvtierd.base.messages import from_message, to_message
from kvtierd.cluster.election import messages as election
from kvtierd.cluster.leadership import ClusterView
from kvtierd.cluster.peers.facts import Attempt, HostMemory, NodeFacts, PlacedEngine
from kvtierd.cluster.peers.limits import (
    MAX_MESSAGE_BYTES,
    MAX_PLACEMENTS,
    accept,
    check_seconds,
    fit,
    malformed_error,
)
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.errors import KvtierError

# A heartbeat's reply also has a view and a summary.
_MAX_ENCODED_BYTES: Final = MAX_MESSAGE_BYTES // 2
_SHORTER_TEXT_CHARS: Final = (512, 128)
_CACHED_SENDERS: Final = 128  # the hosts of the largest pool


def encode[M: Message](kind: type[M], *records: object, **given: Any) -> M:
    """Returns what ``to_message`` does, within the limits. Texts are cut further if it would be too large to send."""
    message = fit(to_message(kind, *records, **given))
    for max_chars in _SHORTER_TEXT_CHARS:
        if message.ByteSize() > _MAX_ENCODED_BYTES:
            fit(message, max_chars)
    return message


def decode[R](kind: type[R], message: Message, **given: Any) -> R:
    """Returns what ``from_message`` does, of a peer's message. Raises ``cluster.malformed``."""
    return decode_accepted(kind, accept(message), **given)


def decode_accepted[R](kind: type[R], message: Message, **given: Any) -> R:
    """Does the same for a message that ``accept`` has passed, or a part of one."""
    try:
        return from_message(kind, message, **given)
    except ValueError:
        raise malformed_error(f"its {message.DESCRIPTOR.name} has an invalid value") from None


def error_to_wire[M: Message](kind: type[M], error: KvtierError) -> M:
    """Returns a reply that carries the error with its code and hint, so that the gRPC call itself succeeds."""
    return encode(kind, code=error.stable_code, problem=error.message, why=error.why, hint=error.hint)


# -- elections

_CLASS_OF_BODY: Final[dict[str, type[election.AnyMessage]]] = {
    "probe": election.Probe,
    "willing": election.PreVoteGranted,
    "request": election.LeaseRequest,
    "grant": election.Grant,
    "refusal": election.LeaseRefusal,
    "release": election.Release,
    "epoch_query": election.EpochQuery,
    "epoch_answer": election.EpochAnswer,
}
_BODY_OF_CLASS: Final = {kind: body for body, kind in _CLASS_OF_BODY.items()}


def election_to_wire(message: election.AnyMessage) -> pb.ElectionMessage:
    """The envelope gets the fields that all kinds have, and the body the others."""
    return encode(pb.ElectionMessage, message, **{_BODY_OF_CLASS[type(message)]: message})


def election_from_wire(wire: pb.ElectionMessage) -> election.AnyMessage:
    """Raises ``cluster.malformed``."""
    body = wire.WhichOneof("body")
    if body is None:
        raise malformed_error("it says nothing")
    envelope = dataclasses.asdict(decode(election.Message, wire))
    return decode_accepted(_CLASS_OF_BODY[body], getattr(wire, body), **envelope)


# -- views and facts
#
# A node at rest sends the same ones in each heartbeat, but for a few fields. So the rest is converted only once.


def view_to_wire(cluster: str, view: ClusterView | None, revision: int, age_seconds: float) -> pb.View:
    """``None`` gives epoch 0, which means that no master is known."""
    if view is None:
        return pb.View(cluster=cluster)
    wire = pb.View(cluster=cluster, revision=revision, age_seconds=age_seconds)
    wire.MergeFrom(_encode_view(view))
    return wire


@functools.lru_cache(maxsize=2)
def _encode_view(view: ClusterView) -> pb.View:
    return encode(pb.View, view)


def view_from_wire(wire: pb.View) -> ClusterView | None:
    """Checks the revision and age too, but leaves them out. Raises ``cluster.malformed``."""
    if wire.epoch == 0:
        return None
    if not wire.master:
        raise malformed_error("a view without a master")
    accept(pb.View(revision=wire.revision, age_seconds=wire.age_seconds))
    return _decode_view(_serialize_without(wire, "revision", "age_seconds"))


@functools.lru_cache(maxsize=2)
def _decode_view(data: bytes) -> ClusterView:
    return decode(ClusterView, pb.View.FromString(data))


_last_facts: Final[dict[str, tuple[NodeFacts, pb.NodeFacts]]] = {}  # by node, since facts cannot be hashed


def facts_to_wire(facts: NodeFacts) -> pb.NodeFacts:
    memory = None if facts.memory is None else encode(pb.HostMemory, facts.memory)
    wire = pb.NodeFacts(
        uptime_seconds=facts.uptime_seconds, memory=memory, gateway_key_digests=facts.gateway_key_digests
    )
    lasting = dataclasses.replace(facts, uptime_seconds=0.0, memory=None, gateway_key_digests={})
    wire.MergeFrom(_encode_lasting_facts(lasting))
    return wire


def _encode_lasting_facts(facts: NodeFacts) -> pb.NodeFacts:
    last = _last_facts.get(facts.node)
    if last is not None and last[0] == facts:
        return last[1]
    wire = encode(pb.NodeFacts, facts, placed_engines=_limit_placements(facts.placed_engines))
    # A copy, since the caller may change a table of these facts later.
    _last_facts[facts.node] = (copy.deepcopy(facts), wire)
    return wire


def _limit_placements(engines: Sequence[PlacedEngine]) -> list[PlacedEngine]:
    """Cuts their names of nodes to a limit for all together. The node's own engines come first."""
    limited = []
    room = MAX_PLACEMENTS
    for engine in sorted(engines, key=lambda engine: not engine.served_name):
        limited.append(engine._replace(nodes=engine.nodes[:room]))
        room -= len(limited[-1].nodes)
    return limited


def facts_from_wire(wire: pb.NodeFacts) -> NodeFacts:
    """Raises ``cluster.malformed``. Callers must not change the result's tables."""
    check_seconds("the uptime", wire.uptime_seconds)
    return dataclasses.replace(
        _decode_lasting_facts(_serialize_without(wire, "uptime_seconds", "memory")),
        uptime_seconds=wire.uptime_seconds,
        memory=_memory_from_wire(wire.memory) if wire.HasField("memory") else None,
    )


@functools.lru_cache(maxsize=_CACHED_SENDERS)
def _decode_lasting_facts(data: bytes) -> NodeFacts:
    wire = accept(pb.NodeFacts.FromString(data))
    # No node speaks for another's attempts.
    attempts = tuple(decode_accepted(Attempt, each, node=wire.node) for each in wire.attempts)
    return decode_accepted(NodeFacts, wire, attempts=attempts)


def _memory_from_wire(wire: pb.HostMemory) -> HostMemory:
    room_bytes = wire.room_bytes + wire.shares_room_bytes if wire.HasField("room_bytes") else None
    return decode(HostMemory, wire, room_bytes=room_bytes)


def _serialize_without(wire: Any, *names: str) -> bytes:
    rest = type(wire)()
    rest.CopyFrom(wire)
    for name in names:
        rest.ClearField(name)
    return bytes(rest.SerializeToString(deterministic=True))


# -- summaries and traffic, which stay messages


def accept_summary(wire: pb.NodeSummary) -> pb.NodeSummary:
    """Does what ``accept`` does, and checks what one field's limit cannot."""
    accept(wire)
    if not all(digest for engine in wire.engines for digest in engine.options.values()):
        raise malformed_error("an option without a digest")
    check_histograms(wire.gateway_traffic)
    check_histograms(wire.engine_traffic)
    return wire


def check_histograms(traffic: pb.Traffic) -> None:
    """Raises ``cluster.malformed`` unless each bound has its count."""
    if any(len(row.ttft_counts) != len(row.ttft_bounds_seconds) for row in traffic.models):
        raise malformed_error("a histogram with more or fewer counts than bounds")
