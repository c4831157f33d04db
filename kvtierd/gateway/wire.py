"""Converts worker reports and their confirmations to and from protobuf, with size limits and validation."""

from __future__ import annotations

from typing import Any, get_args

from kvtierd.cluster.peers.events import one_line
from kvtierd.cluster.peers.wire import MAX_ENGINES, MAX_MODELS, bounded, checked_traffic, malformed, text
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.gateway.workers import (
    Confirmation,
    EngineCount,
    EngineEntry,
    Listing,
    RestartClaim,
    WorkerReport,
    is_well_formed,
)
from kvtierd.plan.gateway import Worker
from kvtierd.plan.model import Handover

MAX_COUNTS = 64  # models and roles in one confirmation


def report_to_wire(report: WorkerReport) -> pb.ReportWorkersRequest:
    request = pb.ReportWorkersRequest(
        restart=report.restart, retired_names=map(one_line, report.retired_names)
    )
    # The receiver refuses a whole message with more than ``MAX_ENGINES`` or ``MAX_COUNTS``, so senders cut the lists. A
    # peer of an older release applies its own limits.
    for entry in report.engines[:MAX_ENGINES]:
        wire = request.engines.add(
            unit=entry.unit,
            instance=entry.instance,
            listing=entry.listing,
            reason=one_line(entry.reason),
            served_name=entry.served_name,
            role=entry.role,
        )
        if (worker := entry.worker) is not None:
            wire.id = worker.id
            wire.url = worker.url
            wire.model = worker.model
            wire.role = worker.role
            wire.bootstrap_port = worker.bootstrap_port or 0
            wire.local_only = worker.local_only
            wire.handover = worker.handover
    return request


def report_from_wire(request: pb.ReportWorkersRequest) -> WorkerReport:
    """Converts and validates a peer's report.

    Raises ``ClusterError`` if it is malformed, since one bad worker would make a gateway refuse its whole list.
    """
    ids = [wire.id for wire in request.engines if wire.id]
    if len(set(ids)) != len(ids):
        raise malformed("two workers with one id")
    engines = tuple(
        # In the order of the fields of ``EngineEntry``. An empty id means that the engine has no worker.
        EngineEntry(
            text("unit", wire.unit),
            text("instance", wire.instance),
            _worker(wire, request.sender) if wire.id else None,
            _one_of("listing", wire.listing, Listing),
            text("reason", wire.reason),
            text("served_name", wire.served_name),
            text("role", wire.role),
        )
        for wire in bounded("engines", request.engines, MAX_ENGINES)
    )
    retired_names = tuple(text("name", name) for name in bounded("names", request.retired_names, MAX_MODELS))
    return WorkerReport(engines, _one_of("restart", request.restart, RestartClaim), retired_names)


def confirmation_to_wire(answer: Confirmation) -> pb.ReportWorkersReply:
    return pb.ReportWorkersReply(
        routed=answer.routed,
        excluded={worker: one_line(why) for worker, why in answer.excluded.items()},
        running=answer.running,
        problem=one_line(answer.problem),
        turn=answer.turn,
        counts=[count._asdict() for count in answer.counts[:MAX_COUNTS]],
        traffic=answer.traffic,
    )


def confirmation_from_wire(reply: pb.ReportWorkersReply) -> Confirmation:
    """Converts and validates a peer's confirmation. Raises ``ClusterError`` if it is malformed."""
    excluded = {worker: text("reason", why) for worker, why in reply.excluded.items()}
    counts = tuple(
        EngineCount(text("model", count.model), text("role", count.role), count.routed, count.engines)
        for count in bounded("counts", reply.counts, MAX_COUNTS)
    )
    problem = text("problem", reply.problem)
    turn = text("turn", reply.turn)
    traffic = checked_traffic(reply.traffic) if reply.HasField("traffic") else None
    return Confirmation(dict(reply.routed), excluded, reply.running, problem, turn, counts, traffic)


def _worker(wire: pb.ReportedEngine, sender: str) -> Worker:
    worker = Worker(
        id=text("id", wire.id),
        url=text("url", wire.url),
        model=text("model", wire.model),
        role=_one_of("role", wire.role, Worker.model_fields["role"].annotation),
        bootstrap_port=wire.bootstrap_port or None,
        local_only=wire.local_only,
        served_name=text("served_name", wire.served_name),
        # A later release may know more kinds.
        handover=next((kind for kind in get_args(Handover) if kind == wire.handover), ""),
    )
    if not is_well_formed(worker, sender):
        raise malformed(f"the id or the address of worker {wire.id[:80]!r}")
    return worker


def _one_of(what: str, value: str, literal: object) -> Any:
    if value not in get_args(literal):
        raise malformed(f"a {what} {value[:40]!r}")
    return value
