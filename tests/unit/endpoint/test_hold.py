"""Calls that are held in a switchover: on one link, and in endpoint processes before fake MetaServices."""

import asyncio
import math
from unittest.mock import AsyncMock

import psutil
import pytest

from kvtierd.endpoint.clients import ClientProcess, ProcessIdentity
from kvtierd.endpoint.connect.dial import CLUSTER_HANDSHAKES, HopError
from kvtierd.endpoint.connect.watcher import HOLD_DELAY_SECONDS, MetaWatcher
from kvtierd.endpoint.relay.actions import DropServer, FinishClient, LinkTimes, Mode, SendClient, SendServer
from kvtierd.endpoint.relay.link import Link
from kvtierd.endpoint.state.machine import EndpointState
from kvtierd.endpoint.targets import PeerTarget
from kvtierd.errors import EndpointError
from kvtierd.memcache import framing
from kvtierd.memcache.framing import Opcode
from tests.support.endpoint_lab import EndpointCluster, answer_of, exist
from tests.support.waiting import until

# A pool holder of MemCache 1.3.0 that reconnects with one blob.
SEGMENT = (
    "00000500"
    + "00" * 12
    + "010000000000000001000100000000000000000000000000000101000000000000000000000400000000"
)
BLOB = "010000006b0a00000000000000000000000000000100000000010001000f27000000000000001000000000000000"
REPLAY = framing.encode_frame(Opcode.REGISTER, 3, bytes.fromhex(SEGMENT + "0100000000000000" + BLOB))
LAST = framing.encode_frame(Opcode.REGISTER, 4, bytes.fromhex(SEGMENT) + bytes(9))
MISS = SendClient(framing.miss_answer(Opcode.IS_EXIST, 1, 1))


def link_in(mode):
    return Link(ClientProcess(ProcessIdentity(42, 7)), mode, 0.0, LinkTimes())


def leaving_with_a_held_call(now):
    link = link_in(Mode.HOLD)
    assert link.on_client_data(exist(1), 0.0) == []
    assert link.on_server_lost(0.01) == [DropServer()]
    link.cut(now)
    return link


@pytest.mark.parametrize(
    ("mode", "at_once", "at_the_limit"),
    [(Mode.SERVE, [SendServer(exist(1))], []), (Mode.RECOVER, [MISS], []), (Mode.HOLD, [], [MISS])],
)
def test_a_held_call_follows_its_client_and_gets_the_mode_of_the_next_link(mode, at_once, at_the_limit):
    old = leaving_with_a_held_call(0.03)
    assert old.set_mode(mode, 0.03) == []
    assert old.tick(0.03) == [FinishClient()]
    new = Link(old.client, mode, 0.04, LinkTimes())
    assert new.tick(0.05) == at_once
    assert new.tick(0.081) == at_the_limit


def test_a_call_that_would_expire_between_two_links_is_answered_before():
    assert leaving_with_a_held_call(0.07).tick(0.07) == [MISS]


@pytest.mark.parametrize(("calls_again", "at"), [(True, 0.101), (False, 0.121)])
def test_after_a_miss_the_link_waits_for_the_next_call_before_it_closes(calls_again, at):
    link = leaving_with_a_held_call(0.07)
    assert link.tick(0.07) == [MISS]
    assert link.tick(0.09) == []
    if calls_again:
        link.on_client_data(exist(2), 0.09)
    assert link.tick(at) == [FinishClient()]
    assert len(link.client.carried_requests) == calls_again


def test_a_link_asks_for_a_tick_when_its_held_call_expires():
    link = link_in(Mode.HOLD)
    assert link.tick_in_seconds(0.0) == LinkTimes().settle
    link.on_client_data(exist(1), 0.0)
    assert link.tick(0.01) == []
    assert link.tick_in_seconds(0.01) == LinkTimes().tick
    assert link.tick_in_seconds(0.075) == pytest.approx(0.005)
    assert link.tick(0.08) == [MISS]
    link.set_mode(Mode.SERVE, 0.09)
    assert link.tick_in_seconds(0.09) == math.inf


def test_a_provider_is_registered_when_its_last_request_is_answered():
    link, seen = link_in(Mode.HOLD), []
    for sequence, request in ((3, REPLAY), (4, LAST)):
        link.on_client_data(request, 0.0)
        seen.append(link.is_registered)
        link.on_server_data(framing.error_answer(Opcode.REGISTER, sequence, 0, 0), 0.0)
        seen.append(link.is_registered)
    assert seen == [False, False, False, True]
    link.on_server_lost(0.0)
    assert not link.is_registered


@pytest.mark.parametrize("has_registered", [True, False])
def test_a_provider_that_loses_the_server_in_its_replay_has_time_to_give_that_up(has_registered):
    link = link_in(Mode.SERVE)
    link.on_client_data(LAST, 0.0)
    if has_registered:
        link.on_server_data(framing.error_answer(Opcode.REGISTER, 4, 0, 0), 0.0)
    link.on_server_lost(0.0)
    link.cut(0.0)
    assert (FinishClient() in link.tick(0.1)) == has_registered
    assert (FinishClient() in link.tick(0.5) + link.tick(0.6)) != has_registered


@pytest.mark.parametrize("event", [Link.resume_replication, Link.on_client_lost])
def test_a_delayed_reply_reaches_the_server(event):
    link, reply = link_in(Mode.SERVE), framing.error_answer(Opcode.REPLICATE, 9, 0, 0)
    link.delay_replication()
    link.on_server_data(framing.encode_frame(Opcode.REPLICATE, 9, bytes(8)), 0.0)
    assert link.owes_replication
    assert link.on_client_data(reply + exist(1), 0.0) == [SendServer(exist(1))]
    assert link.has_delayed_reply
    assert event(link)[0] == SendServer(reply)


@pytest.mark.slow
async def test_a_hold_opens_nothing_before_the_providers_have_registered(tmp_path):
    cluster = EndpointCluster(tmp_path, "a")
    try:
        await cluster.start()
        node = cluster["a"]
        for requests, mode in (([REPLAY, LAST], "serve"), ([REPLAY], "recover")):
            old = await node.client()
            await old.ask(LAST)
            await node.control.hold(60)
            cluster.fake.kill()
            await node.control.wait_gone()
            await cluster.fake.start()
            await old.ended()
            new = await node.client()
            for request in requests:
                await new.ask(request)
            await node.control.release(serve=True)
            assert (await node.control.status())["mode"] == mode
        with pytest.raises(EndpointError) as refused:
            await node.control.hold(60)
        assert refused.value.stable_code == "endpoint.not-held"
        await node.control.serve()
        await node.control.hold(0.2)
        with pytest.raises(EndpointError):
            await node.control.wait_gone()  # until the hold expires
        assert answer_of(await (await node.client()).ask(exist(100))) == 0
    finally:
        await cluster.close()


@pytest.mark.slow
async def test_a_peer_that_follows_before_the_successor_has_taken_over_is_not_refused(tmp_path):
    cluster = EndpointCluster(tmp_path, "abc")
    try:
        await cluster.start()
        successor, peer = cluster["b"], cluster["c"]
        for node in (successor, peer):
            await node.control.hold(60)
        await peer.control.set_target({"peer": successor.name}, epoch=2)
        status = await successor.until(lambda s: s["inbound"]["peers"])  # it has the peer's hello
        assert (status["epoch_seen"], status["inbound"]["refused"]) == (1, {})
        await successor.control.set_target(cluster.local, epoch=2)
        await peer.until(lambda s: s["backend"]["reachable"])
    finally:
        await cluster.close()


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize("held", [False, True])
async def test_the_old_master_is_checked_later_while_calls_are_held(held):
    state, dialer = EndpointState(PeerTarget("a")), AsyncMock()
    state.record_meta_found(0.0)
    if held:
        state.begin_hold(until=math.inf)
    dialer.open.side_effect = HopError("closed")
    watching = asyncio.create_task(MetaWatcher(state, dialer, 1.0, lambda: None).run())
    await asyncio.sleep(HOLD_DELAY_SECONDS / 2)
    assert dialer.open.called is not held
    await asyncio.sleep(HOLD_DELAY_SECONDS)
    assert not state.meta.reachable
    watching.cancel()


# -- connections to the successor that are opened before the hold


@pytest.fixture
async def three(tmp_path):
    """Node a is the master, b its successor. Not started yet."""
    cluster = EndpointCluster(tmp_path, "abc")
    cluster["b"].config["handshake_seconds"] = 60
    yield cluster
    await cluster.close()


def ports_to(node, peer):
    """The local ports of the node's connections to the peer."""
    connections = psutil.Process(node.process.pid).net_connections("tcp")
    return {c.laddr.port for c in connections if c.raddr == (peer.ip, peer.peer_port)}


async def move_to_b(cluster, client):
    """Returns the client's next connection."""
    await cluster["b"].control.set_target(cluster.local, epoch=2)
    await cluster["b"].until(lambda s: s["backend"]["reachable"])
    await cluster["c"].control.set_target({"peer": "node-b"}, epoch=2)
    await client.ended()
    return await cluster["c"].client()


@pytest.mark.slow
async def test_a_client_moves_over_a_connection_that_was_opened_before(three):
    await three.start()
    client = await three["c"].client()
    await three["c"].control.preconnect("node-b")
    before = ports_to(three["c"], three["b"])
    assert len(before) == 2, "the client's and the health check's"
    moved = await move_to_b(three, client)
    assert ports_to(three["c"], three["b"]) < before
    assert (await three["b"].control.status())["inbound"]["refused"] == {}
    assert (await moved.ask(LAST)).sequence == 4


@pytest.mark.slow
@pytest.mark.parametrize("ends", ["before", "after"])
async def test_a_successor_that_restarts_is_dialled_as_usual(three, ends):
    await three.start()
    client = await three["c"].client()
    if ends == "before":
        three["b"].kill()
    await three["c"].control.preconnect("node-b")
    three["b"].kill()
    three["b"].launch()
    await three["b"].until(lambda s: s["inbound"]["listen_error"] == "")
    assert (await (await move_to_b(three, client)).ask(LAST)).sequence == 4


@pytest.mark.slow
async def test_a_host_opens_only_its_share_and_closes_what_it_does_not_use(three):
    peers = three["c"].config["peers"]
    peers += [{"name": f"more-{n}", "address": f"127.0.9.{n}:1"} for n in range(3, CLUSTER_HANDSHAKES // 2)]
    await three.start()
    clients = [await three["c"].client() for _ in range(3)]
    for _ in range(2):
        await three["c"].control.preconnect("node-b")
        assert 0 < len(ports_to(three["c"], three["b"])) <= 2
    await until(lambda: not ports_to(three["c"], three["b"]))
    assert answer_of(await clients[0].ask(exist(1))) == 0
    with pytest.raises(EndpointError) as refused:
        await three["c"].control.preconnect("node-z")
    assert refused.value.stable_code == "endpoint.request"


@pytest.mark.slow
async def test_the_master_s_quarantine_makes_lookups_miss_on_all_nodes(three):
    await three.start()
    clients = [await three[name].client() for name in "ac"]
    for sequence, on in enumerate((True, False), start=1):
        await three["a"].control.quarantine(on=on)
        assert (await three["a"].control.status())["quarantined"] is on
        assert [answer_of(await client.ask(exist(sequence))) != 0 for client in clients] == [on, on]
