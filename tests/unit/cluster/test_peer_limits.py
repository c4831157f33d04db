"""No text or list of a node keeps its messages from a peer, and no field is lost on the way."""

import typing

import pytest
from google.protobuf import message_factory

from kvtierd.base.messages import is_map
from kvtierd.cluster.leadership import ClusterView
from kvtierd.cluster.peers.facts import NodeFacts, PartRun, ProofFacts
from kvtierd.cluster.peers.limits import LIMITS, MAX_ENGINES, MAX_MESSAGE_BYTES, MAX_TEXT_CHARS, accept, fit
from kvtierd.cluster.peers.wire import error_to_wire, facts_from_wire, facts_to_wire
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.errors import ClusterError
from kvtierd.gateway.wire import report_from_wire, report_to_wire
from kvtierd.gateway.workers import Confirmation, EngineEntry, WorkerReport

ODD_TEXT = "a\u3000b\n\x1b[2J\t" + "x" * 3000
MESSAGES = pb.DESCRIPTOR.message_types_by_name


def fill_with_text(descriptor):
    """Returns the fields of a message that has the odd text in every place."""

    def value_of(field):
        if field.message_type is not None:
            return fill_with_text(field.message_type)
        return ODD_TEXT if field.type == field.TYPE_STRING else field.default_value or None

    fields = {}
    for field in descriptor.fields:
        if is_map(field):
            value = field.message_type.fields[1]
            fields[field.name] = {ODD_TEXT: value_of(value) or value.default_value}
        elif (value := value_of(field)) is not None:
            fields[field.name] = [value] if field.is_repeated else value
    return fields


def list_texts(value):
    if isinstance(value, str):
        return [value]
    if hasattr(value, "ListFields"):
        parts = [part for field, part in value.ListFields() if field.name not in {"api_key", "certificate"}]
    elif hasattr(value, "items"):
        parts = [*value, *value.values()]
    else:
        parts = [] if isinstance(value, int | float | bytes) else value
    return [text for part in parts for text in list_texts(part)]


@pytest.mark.parametrize("name", [name for name in MESSAGES if name != "ReportAccessesReply"])
def test_sender_and_receiver_make_every_text_the_same_printable_line(name):
    kind = message_factory.GetMessageClass(MESSAGES[name])
    sent, received = (kind(**fill_with_text(MESSAGES[name])) for _ in range(2))
    assert ODD_TEXT in list_texts(sent), "the control"

    assert fit(sent) == accept(received)

    assert all(text.isprintable() and len(text) <= MAX_TEXT_CHARS for text in list_texts(sent))
    assert accept(sent) == received, "a text is not changed twice"


def test_a_full_width_space_in_one_name_costs_no_other_engine_its_report():
    engines = (EngineEntry("n", served_name="通义\u3000千问"), EngineEntry("m", served_name="m"))
    report = report_from_wire(report_to_wire(WorkerReport(engines)))
    assert [entry.served_name for entry in report.engines] == ["通义 千问", "m"]


def test_an_error_with_lines_and_undecodable_bytes_reaches_the_peer():
    reply = error_to_wire(pb.PrepareReply, ClusterError("no /m\udcff", why="one\ntwo", code="a.b"))
    assert (reply.code, reply.problem, reply.why) == ("a.b", "no /m\\udcff", "one\\ntwo")


def test_many_long_texts_are_cut_until_the_facts_fit_into_a_heartbeat():
    long_text = "长" * 5000
    units = [f"kvtier-engine-{number}" for number in range(100)]
    facts = NodeFacts(
        "a",
        proofs=tuple(ProofFacts(unit, detail=long_text) for unit in units),
        part_runs=tuple(PartRun(unit, reason=long_text) for unit in units),
        follower_halts=dict.fromkeys(units, long_text),
    )

    wire = facts_to_wire(facts)

    assert wire.ByteSize() < MAX_MESSAGE_BYTES / 2
    assert [proof.unit for proof in facts_from_wire(wire).proofs] == units[:MAX_ENGINES]


def test_an_engines_key_is_passed_on_whole():
    report = WorkerReport((EngineEntry("e", api_key="k" * 4000),))
    assert report_from_wire(report_to_wire(report)) == report


def test_each_limit_is_of_a_field_that_exists():
    for message, limits in LIMITS.items():
        descriptor = pb.DESCRIPTOR.pool.FindMessageTypeByName(f"{pb.DESCRIPTOR.package}.{message}")
        assert limits.keys() <= set(descriptor.fields_by_name)


def list_lost_fields(record_class, descriptor):
    """Returns the fields of a record, and of those within it, for which the message has none."""
    hints = typing.get_type_hints(record_class)
    lost = []
    for name in getattr(record_class, "model_fields", hints):
        field = descriptor.fields_by_name.get(name)
        if field is None:
            lost.append(f"{record_class.__name__}.{name}")
        elif field.message_type is not None and not is_map(field):
            inner = typing.get_args(hints[name])[0]
            lost += [] if hasattr(inner, "DESCRIPTOR") else list_lost_fields(inner, field.message_type)
    return lost


def test_every_fact_has_its_field_in_the_protocol():
    assert list_lost_fields(ClusterView, pb.View.DESCRIPTOR) == []
    assert list_lost_fields(Confirmation, pb.ReportWorkersReply.DESCRIPTOR) == []
    assert list_lost_fields(WorkerReport, pb.ReportWorkersRequest.DESCRIPTOR) == ["EngineEntry.worker"]
    # The receiver knows these, or must not learn them.
    known = ["Attempt.node", "Attempt.hidden_keys", "ClosedPort.to_accounts", "ClosedPort.to_hosts"]
    known.append("ClosedPort.is_for_handovers")
    assert list_lost_fields(NodeFacts, pb.NodeFacts.DESCRIPTOR) == known
