"""Converts worker reports and their confirmations to and from protobuf, with size limits and validation."""

from __future__ import annotations

from typing import Any, get_args

from kvtierd.base.secrets.files import MAX_BYTES, is_secret
from kvtierd.cluster.peers.events import sanitize_line
from kvtierd.cluster.peers.wire import (
    MAX_ENGINES,
    MAX_MODELS,
    malformed_error,
    validate_count,
    validate_text,
    validate_traffic,
)
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.gateway.workers import (
    Confirmation,
    EngineCount,
    EngineEntry,
    Listing,
    WorkerReport,
    is_well_formed,
)
from kvtierd.plan.gateway import Worker
from kvtierd.plan.model import Handover

MAX_COUNTS = 64  # models and roles in one confirmation
MAX_RANK_PORTS = 256  # of one engine on one host


def report_to_wire(report: WorkerReport) -> pb.ReportWorkersRequest:
    """Converts a report, with only its first ``MAX_ENGINES`` engines. Reasons and retired names are sanitized."""
    request = pb.ReportWorkersRequest(retired_names=map(sanitize_line, report.retired_names))
    # The receiver refuses a whole message with more than ``MAX_ENGINES`` or ``MAX_COUNTS``, so senders cut the lists.
    for entry in report.engines[:MAX_ENGINES]:
        wire = request.engines.add(
            unit=entry.unit,
            instance=entry.instance,
            listing=entry.listing,
            reason=sanitize_line(entry.reason),
            served_name=entry.served_name,
            role=entry.role,
            is_headless=entry.is_headless,
            api_key=entry.api_key,
        )
        if (worker := entry.worker) is not None:
            wire.id = worker.id
            wire.url = worker.url
            wire.model = worker.model
            wire.role = worker.role
            wire.bootstrap_port = worker.bootstrap_port or 0
            wire.local_only = worker.local_only
            wire.handover = worker.handover
            wire.rank_ports.extend(worker.rank_ports)
    return request


def report_from_wire(request: pb.ReportWorkersRequest) -> WorkerReport:
    """Converts and validates a peer's report.

    Raises ``ClusterError`` if it is malformed, since one bad worker would make a gateway refuse its whole list.
    """
    ids = [wire.id for wire in request.engines if wire.id]
    if len(set(ids)) != len(ids):
        raise malformed_error("two workers with one id")
    engines = tuple(
        # In the order of the fields of ``EngineEntry``. An empty id means that the engine has no worker.
        EngineEntry(
            validate_text("unit", wire.unit),
            validate_text("instance", wire.instance),
            _worker_from_wire(wire, request.sender) if wire.id else None,
            _require_literal("listing", wire.listing, Listing),
            validate_text("reason", wire.reason),
            validate_text("served_name", wire.served_name),
            validate_text("role", wire.role),
            wire.is_headless,
            _validate_key(wire.api_key) if wire.HasField("api_key") else None,
        )
        for wire in validate_count("engines", request.engines, MAX_ENGINES)
    )
    retired_names = tuple(
        validate_text("name", name) for name in validate_count("names", request.retired_names, MAX_MODELS)
    )
    return WorkerReport(engines, retired_names)


def confirmation_to_wire(answer: Confirmation) -> pb.ReportWorkersReply:
    """Converts a confirmation, with only its first ``MAX_COUNTS`` counts. Reasons and the problem are sanitized."""
    return pb.ReportWorkersReply(
        routed=answer.routed,
        excluded={worker: sanitize_line(why) for worker, why in answer.excluded.items()},
        running=answer.running,
        problem=sanitize_line(answer.problem),
        counts=[count._asdict() for count in answer.counts[:MAX_COUNTS]],
        traffic=answer.traffic,
    )


def confirmation_from_wire(reply: pb.ReportWorkersReply) -> Confirmation:
    """Converts and validates a peer's confirmation. Raises ``ClusterError`` if it is malformed."""
    excluded = {worker: validate_text("reason", why) for worker, why in reply.excluded.items()}
    counts = tuple(
        EngineCount(
            validate_text("model", count.model),
            validate_text("role", count.role),
            count.routed,
            count.engines,
        )
        for count in validate_count("counts", reply.counts, MAX_COUNTS)
    )
    problem = validate_text("problem", reply.problem)
    traffic = validate_traffic(reply.traffic) if reply.HasField("traffic") else None
    return Confirmation(dict(reply.routed), excluded, reply.running, problem, counts, traffic)


def _worker_from_wire(wire: pb.ReportedEngine, sender: str) -> Worker:
    """Converts a peer's worker. Raises ``ClusterError`` if it is malformed or its id is not the sender's.

    An unknown kind of handover becomes "".
    """
    worker = Worker(
        id=validate_text("id", wire.id),
        url=validate_text("url", wire.url),
        model=validate_text("model", wire.model),
        role=_require_literal("role", wire.role, Worker.model_fields["role"].annotation),
        bootstrap_port=wire.bootstrap_port or None,
        local_only=wire.local_only,
        served_name=validate_text("served_name", wire.served_name),
        # A later release may know more kinds.
        handover=next((kind for kind in get_args(Handover) if kind == wire.handover), ""),
        rank_ports=tuple(validate_count("ports", wire.rank_ports, MAX_RANK_PORTS)),
    )
    if not is_well_formed(worker, sender):
        raise malformed_error(f"the id or the address of worker {wire.id[:80]!r}")
    return worker


def _validate_key(key: str) -> str:
    """Raises ``ClusterError`` for a key that could not be sent in a header."""
    if key and not (is_secret(key) and len(key) <= MAX_BYTES):
        raise malformed_error("an engine's key")
    return key


def _require_literal(field_name: str, value: str, literal: object) -> Any:
    """Returns the value if the ``Literal`` type allows it; otherwise raises ``ClusterError``."""
    if value not in get_args(literal):
        raise malformed_error(f"a {field_name} {value[:40]!r}")
    return value
