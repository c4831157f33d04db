"""When an engine's node keeps the way without the door, and what it then tells."""

import pytest

from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.errors import ClusterError
from kvtierd.gateway.direct_way import next_caller, report_for
from kvtierd.gateway.identity import find_certificate, load_or_make_identity, make_identity
from kvtierd.gateway.wire import confirmation_from_wire, report_from_wire, report_to_wire
from kvtierd.gateway.workers import Caller, Confirmation, DoorReport, EngineEntry, WorkerReport
from tests.support.mentions import raises_code

FROM_0_7_0 = confirmation_from_wire(pb.ReportWorkersReply(running=True))
NO_ANSWER = Confirmation(problem="it is down")


@pytest.mark.parametrize(
    ("was_direct", "answer", "is_direct"),
    [
        (False, FROM_0_7_0, True),
        (False, Confirmation(way="direct"), True),
        (True, Confirmation(way="door"), False),
        (True, Confirmation(way="undecided"), True),
        (False, Confirmation(way="undecided"), False),
        (True, NO_ANSWER, True),
        (False, NO_ANSWER, False),
    ],
)
def test_only_a_gateway_that_asks_opens_it_and_only_one_that_came_through_ends_it(
    was_direct, answer, is_direct
):
    assert next_caller(Caller("known", was_direct), answer) == Caller("known", is_direct)


@pytest.mark.parametrize(("caller", "key"), [(Caller(), None), (Caller(is_direct=True), "k" * 16)])
def test_an_engines_key_travels_only_on_the_direct_way(caller, key):
    report = WorkerReport(
        (EngineEntry("e", api_key="k" * 16),), door=DoorReport(1, find_certificate(make_identity()))
    )
    heard = report_from_wire(report_to_wire(report_for(report, caller)))
    assert (heard.engines[0].api_key, heard.door, heard.is_door_only) == (key, report.door, key is None)


def test_a_peer_cannot_name_a_certificate_that_is_none():
    with raises_code(ClusterError, "cluster.malformed"):
        report_from_wire(report_to_wire(WorkerReport(door=DoorReport(1, "AAAA"))))
    with raises_code(ClusterError, "cluster.malformed"):
        confirmation_from_wire(pb.ReportWorkersReply(certificate="no base64"))


def test_an_identity_is_kept_unless_it_is_damaged_or_a_link_to_another_key(tmp_path):
    file = tmp_path / "identity.pem"
    file.write_bytes(content := make_identity())
    assert load_or_make_identity(file) == content
    (link := tmp_path / "link.pem").symlink_to(file)
    assert load_or_make_identity(link) != content
    file.write_bytes(content[100:])
    assert find_certificate(load_or_make_identity(file)) != find_certificate(content)
