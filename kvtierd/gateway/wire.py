"""Converts worker reports and their confirmations to and from protobuf."""

from typing import get_args

from kvtierd.base.messages import to_message
from kvtierd.base.secrets.files import MAX_BYTES, is_secret
from kvtierd.cluster.peers.limits import accept, malformed_error
from kvtierd.cluster.peers.wire import check_histograms, decode, decode_accepted, encode
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.gateway.identity import is_certificate
from kvtierd.gateway.workers import Confirmation, EngineEntry, WorkerReport, is_well_formed
from kvtierd.plan.gateway import Worker
from kvtierd.plan.model import Handover
from kvtierd.plan.network.addresses import MAX_PORT


def report_to_wire(report: WorkerReport) -> pb.ReportWorkersRequest:
    return encode(pb.ReportWorkersRequest, report, engines=map(_entry_to_wire, report.engines))


def _entry_to_wire(entry: EngineEntry) -> pb.ReportedEngine:
    """One message has the fields of both the entry and its worker."""
    if entry.worker is None:
        return to_message(pb.ReportedEngine, entry)
    return to_message(pb.ReportedEngine, entry, entry.worker, role=entry.worker.role)


def report_from_wire(request: pb.ReportWorkersRequest) -> WorkerReport:
    """Raises ``cluster.malformed``, since one bad worker would make a gateway refuse its whole list."""
    accept(request)
    ids = [wire.id for wire in request.engines if wire.id]
    if len(set(ids)) != len(ids):
        raise malformed_error("two workers with one id")
    engines = tuple(_entry_from_wire(wire, request.sender) for wire in request.engines)
    door = request.door
    if request.HasField("door") and not (0 < door.port <= MAX_PORT and is_certificate(door.certificate)):
        raise malformed_error("the port or the certificate of its door")
    return decode_accepted(WorkerReport, request, engines=engines)


def _entry_from_wire(wire: pb.ReportedEngine, sender: str) -> EngineEntry:
    fits_into_header = is_secret(wire.api_key) and len(wire.api_key) <= MAX_BYTES
    if wire.api_key and not fits_into_header:
        raise malformed_error("an engine's key")
    worker = _worker_from_wire(wire, sender) if wire.id else None
    return decode_accepted(EngineEntry, wire, worker=worker)


def _worker_from_wire(wire: pb.ReportedEngine, sender: str) -> Worker:
    # A later release may know more kinds.
    handover = wire.handover if wire.handover in get_args(Handover) else ""
    worker = decode_accepted(Worker, wire, handover=handover, bootstrap_port=wire.bootstrap_port or None)
    if not is_well_formed(worker, sender):
        raise malformed_error(f"the id or the address of worker {wire.id[:80]!r}")
    return worker


def confirmation_to_wire(answer: Confirmation) -> pb.ReportWorkersReply:
    return encode(pb.ReportWorkersReply, answer)


def confirmation_from_wire(reply: pb.ReportWorkersReply) -> Confirmation:
    """Raises ``cluster.malformed``."""
    confirmation = decode(Confirmation, reply)
    check_histograms(reply.traffic)
    if reply.certificate and not is_certificate(reply.certificate):
        raise malformed_error("its gateway's certificate")
    return confirmation
