"""Which revisions a node takes, and who may ask it about them."""

import asyncio
import base64
import os
from types import SimpleNamespace

import grpc
import pytest

from kvtierd.base.events import EventLog
from kvtierd.cli.revisions.nodes import ClusterNodes
from kvtierd.cluster.certificates.authority import (
    CertificateAuthority,
    make_authority,
    write_certificate_and_key,
)
from kvtierd.cluster.certificates.tls import PeerTls
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.cluster.peers.server import RevisionHandlers, RpcHandlers
from kvtierd.cluster.v1 import peers_pb2, peers_pb2_grpc
from kvtierd.errors import ClusterError
from kvtierd.node.history.entries import Entry
from kvtierd.node.history.store import HistoryStore
from kvtierd.revisions import ledger as ledger_module
from kvtierd.revisions.ledger import KEPT_REVISIONS, LATE_FAILURE_SECONDS, Ledger
from kvtierd.revisions.model import Content, History, HostStage, Offer, RevisionFailure, SignedRevision
from kvtierd.revisions.signature import sign_revision
from kvtierd.settings.copies import FileCopy
from tests.unit.cluster import peer_lab
from tests.unit.revisions.revision_lab import make_revision

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def keys(tmp_path_factory):
    directory = tmp_path_factory.mktemp("keys")
    ca = make_authority(directory)
    issued = ca.issue("a", "lab")
    write_certificate_and_key(
        directory / "node.pem", issued.certificate_pem, directory / "node.key", issued.key_pem
    )
    return SimpleNamespace(directory=directory, ca=ca, other=make_authority(directory / "other"), node=issued)


@pytest.fixture
def node(keys, tmp_path):
    (tmp_path / "ca.pem").write_bytes((keys.directory / "ca.pem").read_bytes())
    cluster = SimpleNamespace(name="lab", tls=SimpleNamespace(ca=tmp_path / "ca.pem"))
    holder = SimpleNamespace(cluster=cluster)
    return restarted(
        SimpleNamespace(state_dir=tmp_path, events=EventLog(tmp_path), settings=holder, membership=holder)
    )


def restarted(node):
    node.history = HistoryStore(node.state_dir, node.state_dir / "s.toml", node.events.report_damaged_file)
    return node


async def offer(ledger, revision, ca):
    signed = sign_revision(revision, ca.sign)
    await ledger.accept(Offer(signed=(signed,)))
    return signed


@pytest.mark.parametrize("position", [0, 1])
async def test_a_damaged_revision_in_the_file_stops_neither_the_daemon_nor_its_history(keys, node, position):
    ledger = Ledger(node)
    payload = [await offer(ledger, make_revision(number), keys.ca) for number in (1, 2)][position].payload
    node.history.settings = node.history.settings.with_accepted(Entry(at_unix_seconds=0, digest="kept"), {})
    node.history.save()
    file = node.state_dir / "history.json"
    file.write_text(file.read_text().replace(payload, payload[:40] + payload[40:].swapcase()))
    damaged = file.read_text()
    assert (Ledger(restarted(node)).history().rows, node.history.settings.in_force.digest) == ((), "kept")
    await offer(Ledger(node), make_revision(3), keys.ca)
    assert [copy.read_text() for copy in node.state_dir.glob("history.json.damaged-*")] == [damaged]


async def test_no_node_can_forge_a_revision_or_bring_one_of_another_cluster(keys, node):
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    ledger = Ledger(node)
    good = sign_revision(make_revision(1), keys.ca.sign)
    node_as_ca = CertificateAuthority(keys.node.certificate, load_pem_private_key(keys.node.key_pem, None))
    # An operator may well have put the whole chain into ca.pem.
    node.settings.cluster.tls.ca.write_bytes(
        (keys.directory / "ca.pem").read_bytes() + keys.node.certificate_pem
    )
    by_node = sign_revision(make_revision(1), node_as_ca.sign)
    forgeries = [
        (by_node, "revision.not-trusted"),
        (sign_revision(make_revision(1), keys.other.sign), "revision.not-trusted"),
        (SignedRevision(payload=by_node.payload, signature=good.signature), "revision.not-trusted"),
        (SignedRevision(payload=good.payload, signature="not base64"), "revision.not-trusted"),
        (sign_revision(make_revision(1, cluster="staging"), keys.ca.sign), "revision.other-cluster"),
    ]
    for signed, code in forgeries:
        with pytest.raises(ClusterError) as caught:
            await ledger.accept(Offer(signed=(signed,)))
        assert caught.value.stable_code == code
    await offer(ledger, make_revision(0), keys.ca)  # a draft
    assert ledger.revision is None

    await ledger.accept(Offer(signed=(good,)))
    assert ledger.revision.number == 1


async def test_an_older_revision_is_not_taken_again_even_by_the_next_daemon(keys, node):
    await offer(Ledger(node), make_revision(2, "new = 1"), keys.ca)
    ledger = Ledger(restarted(node))
    await offer(ledger, make_revision(1, "old = 1"), keys.ca)
    assert ledger.revision.content.text == "new = 1"
    assert (node.state_dir / "history.json").stat().st_mode & 0o077 == 0


async def test_two_texts_under_one_number_are_both_passed_on_until_a_higher_one_comes(keys, node):
    ledger = Ledger(node)
    both = [await offer(ledger, make_revision(1, text), keys.ca) for text in ("one = 1", "other = 1")]
    assert ledger.has_rival
    assert [signed.id for signed in ledger.offer(Offer()).signed] == [signed.id for signed in both]
    await offer(ledger, make_revision(2), keys.ca)
    assert not ledger.has_rival


async def test_a_cluster_that_is_made_anew_with_another_ca_begins_at_1_again(keys, node):
    ledger = Ledger(node)
    await offer(ledger, make_revision(7), keys.ca)
    node.settings.cluster.tls.ca.write_bytes((keys.directory / "other/ca.pem").read_bytes())
    await offer(ledger, make_revision(1), keys.other)
    assert [row.number for row in ledger.history().rows] == [1]


@pytest.mark.parametrize(("later_seconds", "is_withdrawn"), [(60, True), (LATE_FAILURE_SECONDS + 60, False)])
async def test_the_way_back_lapses_after_the_rollout(keys, node, monkeypatch, later_seconds, is_withdrawn):
    ledger = Ledger(node)
    signed = await offer(ledger, make_revision(1, takes_back=True), keys.ca)
    await ledger.update_report(stage=HostStage.DONE, is_settled=True)
    monkeypatch.setattr(
        ledger_module, "unix_seconds", lambda: ledger.entry.settled_unix_seconds + later_seconds
    )
    await ledger.accept(Offer(failure=RevisionFailure(revision_id=signed.id, node="b", why="it says so")))
    assert ledger.is_withdrawn == is_withdrawn


async def test_no_value_of_the_settings_reaches_the_events_or_an_offer_in_the_clear(keys, node):
    ledger = Ledger(node)
    await offer(ledger, make_revision(1, "token = 'hunter2'", changes=("env.X: hunter2",)), keys.ca)
    assert "hunter2" not in "".join(event.message for event in node.events.last())
    assert ledger.offer(ledger.offer(None)).signed == ()


async def test_the_history_is_bounded_and_knows_the_file_from_before_a_revision(keys, node):
    ledger = Ledger(node)
    for number in range(1, KEPT_REVISIONS + 3):
        signed = await offer(ledger, make_revision(number), keys.ca)
        if number % 2:
            file = FileCopy.model_construct(
                drop_in="", content=f"before {number}".encode(), mode=0, uid=0, gid=0
            )
            replaced = Entry(
                at_unix_seconds=0, files=(file,), replaced_by=signed.id, replaced_links={"/w": f"/{number}"}
            )
            node.history.settings = node.history.settings.with_replaced(replaced)
    assert len(ledger.history().rows) == KEPT_REVISIONS
    assert ledger.text_for(Content(number=5)) == "before 7"
    assert ledger.links_for(Content(number=5, links={"/w": "/signed"})) == {"/w": "/7"}
    assert ledger.links_for(Content(number=KEPT_REVISIONS + 1, links={"/w": "/signed"})) == {"/w": "/signed"}
    assert ledger.text_for(Content(number=KEPT_REVISIONS + 1)) is None


def test_settings_beyond_the_limit_are_refused_and_those_of_many_engines_are_not(keys):
    engine = '[[engine]]\nname = "e{0}"\nmodel = "/data/weights/m{0}"\nnodes = ["host-{1}"]\nport = {2}\n'
    text = "".join(engine.format(number, number // 8, 8000 + number % 8) for number in range(2000))
    sign_revision(make_revision(2, text, earlier=Content(number=1, text=text)), keys.ca.sign)
    with pytest.raises(ClusterError) as caught:
        sign_revision(make_revision(1, base64.b64encode(os.urandom(100_000)).decode()), keys.ca.sign)
    assert caught.value.stable_code == "revision.too-large"


async def test_only_kvtierctl_with_this_clusters_ca_gets_a_preview_or_the_history(keys):
    async def answer(*_):
        return History().encode()

    cluster = peer_lab.settings(
        ["a", "b"], peer_lab.free_port(2), mode="static", tls=keys.directory, name="lab"
    )
    security = PeerTls(cluster)
    network = PeerNetwork(
        cluster, "a", security, handlers=RpcHandlers(revisions=RevisionHandlers(*[answer] * 3))
    )

    def ask(ca, cluster_of_certificate):
        authority = CertificateAuthority.load(ca)
        own = authority.issue_to_operator(cluster_of_certificate)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(CertificateAuthority, "issue_to_operator", lambda *_: own)
            with ClusterNodes(cluster, keys.directory, keys.directory) as nodes:
                return list(nodes.ask_histories())

    await network.server.start()
    try:
        assert await asyncio.to_thread(ask, keys.directory, "lab") == ["a"]
        for ca, name in ((keys.directory, "staging"), (keys.directory / "other", "lab")):
            with pytest.raises(ClusterError, match="no node of cluster lab answers"):
                await asyncio.to_thread(ask, ca, name)
        async with security.channel("a") as as_a_node:
            stub = peers_pb2_grpc.PeersStub(as_a_node)
            for call in (stub.PreviewRevision, stub.RevisionHistory, stub.ExchangeRevision):
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await call(peers_pb2.RevisionRequest(cluster="lab"), timeout=30)
                assert caught.value.code() == grpc.StatusCode.PERMISSION_DENIED
    finally:
        await network.close()
