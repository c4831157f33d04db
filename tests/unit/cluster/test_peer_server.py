"""The peers' server over real gRPC: who gets in, what is bounded, what is counted and logged once."""

import asyncio
import contextlib
import types

import grpc
import pytest
import trustme
from grpc_health.v1 import health_pb2, health_pb2_grpc
from structlog.testing import capture_logs

from kvtierd.base import tasks
from kvtierd.base.events import Event
from kvtierd.base.releases import PREVIOUS_RELEASE
from kvtierd.cli import voters
from kvtierd.cluster.certificates import bundle
from kvtierd.cluster.certificates.tls import PeerTls
from kvtierd.cluster.certificates.validation import probe_tls_trust
from kvtierd.cluster.election.messages import EpochAnswer, EpochQuery, LeaseRefusal, VoteRefusalReason
from kvtierd.cluster.leadership import ClusterView, LeadershipState
from kvtierd.cluster.peers import server as module
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.forwarding import MAX_REPLY_BYTES, ForwardedCall
from kvtierd.cluster.peers.limits import MAX_MESSAGE_BYTES
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.cluster.peers.wire import election_to_wire
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.cluster.v1 import peers_pb2_grpc
from kvtierd.errors import ClusterError, UnitError
from kvtierd.gateway.wire import (
    confirmation_from_wire,
    confirmation_to_wire,
    report_from_wire,
    report_to_wire,
)
from kvtierd.gateway.workers import Confirmation, EngineEntry, WorkerReport
from kvtierd.plan.gateway import Worker
from tests.support.mentions import raises_code
from tests.support.waiting import PATIENCE_SECONDS, until
from tests.unit.cluster.certificates_lab import CLUSTER, put, yesterday
from tests.unit.cluster.peer_lab import free_port, settings

pytestmark = pytest.mark.slow

NAMES = ("a", "b", "c")


class Served:
    """Node a serves; ``caller(name)`` calls it as that node."""

    def __init__(self, directory, ca, port, **more):
        self.directory, self.ca, self.port, self.more = directory, ca, port, more
        self.stack = contextlib.AsyncExitStack()
        chosen = self.settings("a")
        self.network = PeerNetwork(chosen, "a", PeerTls(chosen), facts=lambda: NodeFacts("a", hash_seed="0"))

    def settings(self, name, ca=None, **issue):
        if self.ca is None:
            return settings(NAMES, self.port, **self.more)
        tls = self.directory / f"{name}-{len(list(self.directory.iterdir()))}"
        put(tls, ca or self.ca, name, **issue)
        return settings(NAMES, self.port, tls=tls, **self.more)

    @property
    def refused(self):
        return self.network.refusals.counts

    def caller(self, name, *, options=(), **issue):
        channel = PeerTls(self.settings(name, **issue)).channel(
            "a", options=[("grpc.use_local_subchannel_pool", 1), *options]
        )
        self.stack.push_async_callback(channel.close)
        return types.SimpleNamespace(stub=peers_pb2_grpc.PeersStub(channel), channel=channel)

    def link_of(self, name, **issue):
        """The network of another node, for its link to a; it does not serve."""
        chosen = self.settings(name, **issue)
        network = PeerNetwork(chosen, name, PeerTls(chosen), facts=lambda: NodeFacts(name))
        self.stack.push_async_callback(network.close)
        return network


@contextlib.asynccontextmanager
async def serving(directory, ca, **more):
    served = Served(directory, ca, free_port(len(NAMES)), **more)
    await served.network.server.start()
    try:
        yield served
    finally:
        await served.stack.aclose()
        await served.network.close()


@pytest.fixture
def ca():
    return trustme.CA()


@pytest.fixture
async def plain(tmp_path):
    async with serving(tmp_path, None) as served:
        yield served


@pytest.fixture
async def secure(tmp_path, ca):
    async with serving(tmp_path, ca) as served:
        yield served


def hello(node="b", cluster=CLUSTER, **more):
    return pb.HelloRequest(cluster=cluster, facts=pb.NodeFacts(node=node, **more))


async def status_of(call):
    with pytest.raises(grpc.aio.AioRpcError) as raised:
        await call
    return raised.value.code()


QUERY = EpochQuery(CLUSTER, "digest", "b", 0, 7)
DENIED = grpc.StatusCode.PERMISSION_DENIED


# -- what it answers


async def test_hello_is_answered_with_facts_view_and_times_and_both_sides_note_the_contact(secure):
    secure.network.leader_cache.publish(ClusterView(4, "a", "10.0.0.1"))
    secure.network.leadership = LeadershipState("master", 4, "a")
    other = secure.link_of("b")
    link = other.links["a"]
    assert await other.send_heartbeats(["a", "c"], 5.0) == {"a"}
    assert (link.facts.hash_seed, link.facts.role, link.facts.epoch) == ("0", "master", 4)
    assert other.leader_cache.newest == ClusterView(4, "a", "10.0.0.1")
    assert abs(link.clock.seconds) < 1.0
    assert link.last_contact_seconds is not None
    mine = secure.network.links["b"]
    assert mine.facts.node == "b"
    assert secure.network.contact("b").last_contact_seconds < PATIENCE_SECONDS
    assert "cannot" not in other.contact("c").problem
    assert other.contact("c").problem


async def test_a_hello_and_its_reply_have_only_the_receivers_digest_of_keys(secure, monkeypatch):
    other = secure.link_of("b")
    for network in (secure.network, other):
        facts = NodeFacts("", gateway_key_digests={name: f"for {name}" for name in NAMES})
        monkeypatch.setattr(network, "_facts", lambda facts=facts: facts)
    assert await other.send_heartbeats(["a"], 5.0) == {"a"}
    assert other.links["a"].facts.gateway_key_digests == {"b": "for b"}
    assert secure.network.links["b"].facts.gateway_key_digests == {"a": "for a"}


async def test_a_view_in_a_hello_is_news_for_the_server_too(secure):
    other = secure.link_of("b")
    other.leader_cache.offer(ClusterView(9, "c"), 3, 0.0, "c")
    await other.send_heartbeats(["a"], 5.0)
    assert secure.network.leader_cache.newest == ClusterView(9, "c")
    assert secure.network.leader_cache.entry.revision == 3


async def test_an_election_message_goes_to_the_elector_and_its_answers_come_back(secure):
    async def elect(message):
        assert message == QUERY
        return [EpochAnswer(CLUSTER, "digest", "a", 3, 7, True, 1.2)]

    secure.network.handlers.elect = elect
    other = secure.link_of("b")
    assert await other.elect("a", QUERY, 5.0) == [EpochAnswer(CLUSTER, "digest", "a", 3, 7, True, 1.2)]


async def test_a_voter_with_other_settings_is_counted_and_logged_once(secure):
    async def elect(message):
        return [LeaseRefusal(CLUSTER, "digest", "a", 0, 7, VoteRefusalReason.DIGEST_DIFFERS)]

    secure.network.handlers.elect = elect
    other = secure.link_of("b")
    with capture_logs() as logs:
        for _ in range(5):
            await other.elect("a", QUERY, 5.0)
    assert secure.refused == {("b", "digest-differs"): 5}
    assert len(logs) == 1
    assert "list of voters" in logs[0]["why"]


async def test_a_voter_that_does_not_vote_says_why(secure):
    async def elect(message):
        raise ClusterError("this voter does not vote at present: no space", code="cluster.no-vote")

    secure.network.handlers.elect = elect
    other = secure.link_of("b")
    with pytest.raises(ClusterError) as raised:
        await other.elect("a", QUERY, 5.0)
    assert "no space" in raised.value.why
    assert "no space" in other.contact("a").problem


async def test_answers_that_are_from_somebody_else_are_refused_by_the_link(secure):
    async def elect(message):
        return [EpochAnswer(CLUSTER, "digest", "c", 3, 7, True, 1.2)]

    secure.network.handlers.elect = elect
    other = secure.link_of("b")
    with pytest.raises(ClusterError, match="from c"):
        await other.elect("a", QUERY, 5.0)
    assert other.refusals.counts == {("a", "malformed-answer"): 1}


async def test_taking_over_and_its_refusal_cross_with_code_reason_and_hint(secure):
    async def take_over(sender, epoch):
        if epoch == 1:
            raise ClusterError("a cannot", why="paused", hint="resume", code="cluster.unfit")
        return epoch + 1

    secure.network.handlers.take_over = take_over
    other = secure.link_of("b")
    assert await other.take_over("a", 4, 5.0) == 5
    with pytest.raises(ClusterError) as raised:
        await other.take_over("a", 1, 5.0)
    error = raised.value
    assert (error.stable_code, error.message, error.why, error.hint) == (
        "cluster.unfit", "a cannot", "paused", "resume",
    )  # fmt: skip


@pytest.mark.parametrize(
    ("error", "failures"), [(KeyError("x"), ["KeyError: 'x'"]), (ClusterError("no"), [])]
)
@pytest.mark.parametrize(("verb", "arguments"), [("take_over", ()), ("change_holders", ("token", "reason"))])
async def test_only_an_unexpected_error_is_a_failure_after_the_caller_hung_up(
    secure, monkeypatch, verb, arguments, error, failures
):
    monkeypatch.setattr(tasks, "_failures", {})
    calls = []
    changes = []

    async def fail_after_the_call():
        changes.append(asyncio.current_task())
        await until(calls[0].done)
        raise error

    def handler(*_):
        calls.append(asyncio.current_task())
        return fail_after_the_call()

    setattr(secure.network.handlers, verb, handler)
    ask = getattr(secure.link_of("b").link("a"), verb)
    caller = asyncio.create_task(ask(4, *arguments, PATIENCE_SECONDS))
    await until(lambda: changes)
    caller.cancel()
    await asyncio.wait([caller, *changes])
    assert not changes[0].cancelled()
    assert [failure.error for failure in tasks._failures.values()] == failures


async def test_preparing_and_its_refusal_cross_with_code_reason_and_hint(secure):
    asked = []

    async def prepare(sender, epoch, seconds):
        asked.append((sender, epoch, seconds))
        if epoch == 1:
            raise ClusterError("it does not come up", why="port taken", code="cluster.not-fit")

    other = secure.link_of("b")
    with pytest.raises(ClusterError, match="cannot become the master"):
        await other.link("a").prepare(4, 40.0, 5.0)
    secure.network.handlers.prepare = prepare
    await other.link("a").prepare(4, 40.0, 5.0)
    with pytest.raises(ClusterError) as raised:
        await other.link("a").prepare(1, 40.0, 5.0)
    assert (raised.value.stable_code, raised.value.why) == ("cluster.not-fit", "port taken")
    with pytest.raises(ClusterError):
        await other.link("a").prepare(4, 3600.0, 5.0)  # nobody is given an hour without a lease
    assert asked == [("b", 4, 40.0), ("b", 1, 40.0)]


async def test_what_happened_is_told_to_a_peer_and_to_nobody_else(secure):
    events = [Event(n, 5.0, "info", "k", "", f"event {n}") for n in (1, 2, 3)]
    secure.network.handlers.events = lambda: events
    other = secure.link_of("b")
    assert await other.links["a"].fetch_events(0, 1, 5.0) == events[1:]
    caller = secure.caller("x")
    request = pb.PeerEventsRequest(cluster=CLUSTER, sender="x")
    assert await status_of(caller.stub.Events(request, timeout=PATIENCE_SECONDS)) == DENIED


async def test_logs_go_to_a_few_readers_among_the_peers_and_to_nobody_else(secure, monkeypatch):
    monkeypatch.setattr("kvtierd.cluster.peers.server.MAX_LOG_STREAMS", 1)
    closed = asyncio.Event()

    async def logs(unit, lines, *, follow):
        if unit != "e":
            raise ClusterError("there is no such unit", hint="units: e", code="unit.unknown")
        yield [f"{lines} lines\x1b"]
        if follow:
            try:
                await asyncio.Future()
            finally:
                closed.set()

    async def read(unit):
        return [line async for line in link.stream_logs(unit, 10**6, PATIENCE_SECONDS, follow=False)]

    secure.network.handlers.logs = logs
    link = secure.link_of("b").links["a"]
    assert await read("e") == [["10000 lines\\x1b"]]
    with pytest.raises(ClusterError) as raised:
        await read("f")
    assert (raised.value.stable_code, raised.value.hint) == ("unit.unknown", "units: e")

    follower = link.stream_logs("e", 1, PATIENCE_SECONDS, follow=True)
    await anext(follower)
    with pytest.raises(ClusterError, match="readers of its logs"):
        await read("e")
    await follower.aclose()
    await closed.wait()
    assert await read("e")

    request = pb.PeerLogsRequest(cluster=CLUSTER, sender="x", unit="e")
    assert await status_of(secure.caller("x").stub.Logs(request, timeout=PATIENCE_SECONDS).read()) == DENIED


async def test_logs_travel_in_batches_that_fit_a_message_unless_the_peer_reads_none(secure):
    output = ["\N{GRINNING FACE}" * 2000] * 100

    async def logs(_unit, _lines, *, follow):
        yield output

    secure.network.handlers.logs = logs
    link = secure.link_of("b").links["a"]
    batches = [batch async for batch in link.stream_logs("e", 100, PATIENCE_SECONDS, follow=False)]
    assert [line for batch in batches for line in batch] == output
    assert len(batches) < 10

    request = pb.PeerLogsRequest(cluster=CLUSTER, sender="b", unit="e")
    call = secure.caller("b").stub.Logs(request, timeout=PATIENCE_SECONDS)
    assert [message.text async for message in call] == output


async def test_a_node_without_elections_refuses_them(secure):
    caller = secure.caller("b")
    assert await status_of(caller.stub.Elect(election_to_wire(QUERY), timeout=PATIENCE_SECONDS)) == DENIED
    assert (
        await status_of(
            caller.stub.TakeOver(pb.TakeOverRequest(cluster=CLUSTER, sender="b"), timeout=PATIENCE_SECONDS)
        )
        == DENIED
    )
    assert secure.refused == {("b", "no-elections"): 1, ("b", "no-take-over"): 1}


async def test_the_health_service_answers(secure):
    stub = health_pb2_grpc.HealthStub(secure.caller("b").channel)
    for service in ("", "kvtierd.v1.Peers"):
        answer = await stub.Check(health_pb2.HealthCheckRequest(service=service), timeout=PATIENCE_SECONDS)
        assert answer.status == health_pb2.HealthCheckResponse.SERVING


# -- who gets in


async def test_a_node_that_is_not_listed_is_refused_whatever_it_says(secure):
    caller = secure.caller("x")
    with capture_logs() as logs:
        assert await status_of(caller.stub.Hello(hello("x"), timeout=PATIENCE_SECONDS)) == DENIED
        assert await status_of(caller.stub.Hello(hello("x"), timeout=PATIENCE_SECONDS)) == DENIED
        assert await status_of(caller.stub.Hello(hello("b"), timeout=PATIENCE_SECONDS)) == DENIED
    assert sorted(cause for _, cause in secure.refused) == ["not-listed", "not-that-node"]
    assert sum(secure.refused.values()) == 3
    assert len(logs) == 2
    assert all("b" not in peer for peer, _ in secure.refused)  # not counted against the honest node


async def test_a_node_may_not_speak_for_another_one(secure):
    caller = secure.caller("c")
    assert await status_of(caller.stub.Elect(election_to_wire(QUERY), timeout=PATIENCE_SECONDS)) == DENIED
    call = caller.stub.WatchView(pb.WatchRequest(cluster=CLUSTER, sender="b"), timeout=PATIENCE_SECONDS)
    assert await status_of(call.read()) == DENIED


async def test_a_node_of_another_cluster_is_refused_by_name_even_without_tls(plain):
    caller = plain.caller("b")
    assert await status_of(caller.stub.Hello(hello(cluster="test"), timeout=PATIENCE_SECONDS)) == DENIED
    assert plain.refused == {("b", "cluster-differs"): 1}
    assert await status_of(caller.stub.Hello(hello("x"), timeout=PATIENCE_SECONDS)) == DENIED


async def test_the_node_itself_is_no_peer(plain):
    assert await status_of(plain.caller("a").stub.Hello(hello("a"), timeout=PATIENCE_SECONDS)) == DENIED


@pytest.mark.parametrize("wrong", ["authority", "expired", "none", "plain"])
async def test_a_caller_without_a_right_certificate_gets_no_call_through_and_is_counted(secure, wrong, ca):
    if wrong == "none":
        credentials = grpc.ssl_channel_credentials(ca.cert_pem.bytes())
        options = [("grpc.ssl_target_name_override", f"a.{CLUSTER}.kvtierd")]
        channel = grpc.aio.secure_channel(f"127.0.77.1:{secure.port}", credentials, options=options)
    elif wrong == "plain":
        channel = grpc.aio.insecure_channel(f"127.0.77.1:{secure.port}")
    elif wrong == "authority":
        # It trusts the right authority, but its own certificate is signed by another one.
        channel = _channel_with(secure, trustme.CA(), ca)
    else:
        channel = _channel_with(secure, ca, ca, expires_at=yesterday())
    secure.stack.push_async_callback(channel.close)
    stub = peers_pb2_grpc.PeersStub(channel)
    with capture_logs() as logs:
        for _ in range(2):
            assert (
                await status_of(stub.Hello(hello(), timeout=PATIENCE_SECONDS)) == grpc.StatusCode.UNAVAILABLE
            )
        secure.network.server.handshakes.record_failures()
        secure.network.server.handshakes.record_failures()
        secure.network.server.handshakes.record_failures()
    assert set(secure.refused) == {("(unknown)", "no-handshake")}
    assert len(logs) == 1
    assert "certificate" in logs[0]["why"]


def _channel_with(served, ca, trusted, **issue):
    issued = ca.issue_cert("b", f"b.{CLUSTER}.kvtierd", not_after=issue.get("expires_at"))
    credentials = grpc.ssl_channel_credentials(
        trusted.cert_pem.bytes(), issued.private_key_pem.bytes(), issued.cert_chain_pems[0].bytes()
    )
    options = [("grpc.ssl_target_name_override", f"a.{CLUSTER}.kvtierd")]
    return grpc.aio.secure_channel(f"127.0.77.1:{served.port}", credentials, options=options)


async def test_good_callers_are_not_counted_as_failed_handshakes(secure):
    for _ in range(3):
        other = secure.link_of("b")
        assert await other.send_heartbeats(["a"], 5.0) == {"a"}
        assert await other.send_heartbeats(["a"], 5.0) == {"a"}
    stub = health_pb2_grpc.HealthStub(secure.caller("c").channel)
    await stub.Check(health_pb2.HealthCheckRequest(), timeout=PATIENCE_SECONDS)
    for _ in range(3):
        secure.network.server.handshakes.record_failures()
    assert secure.refused == {}


@pytest.mark.parametrize(
    ("issue", "cause", "says"),
    [
        ({"expires_at": yesterday()}, "call-tls", "has expired"),
        ({"names": ("c", f"c.{CLUSTER}.kvtierd")}, "call-tls", "is another node's"),
        ({"ca": "other"}, "call-tls", "not signed by the cluster's CA"),
    ],
)
async def test_a_server_with_a_wrong_certificate_is_not_believed_and_logged_once(
    tmp_path, ca, issue, cause, says
):
    async with serving(tmp_path, ca) as served:
        if issue.pop("ca", None):
            issue["ca"] = trustme.CA()
        # Another server at b's address, with what should not be believed.
        chosen = served.settings("b", **issue)
        other = PeerNetwork(chosen, "b", PeerTls(chosen))
        try:
            await other.server.start()
            with capture_logs() as logs:
                for _ in range(3):
                    assert await served.network.send_heartbeats(["b"], 3.0) == set()
        finally:
            await other.close()
        assert served.refused == {("b", cause): 3}
        assert says in served.network.contact("b").problem
        assert len(logs) == 1


# -- what is bounded


async def test_a_message_that_is_too_large_is_refused_counted_and_logged_once(secure, monkeypatch):
    monkeypatch.setattr(module, "UNREAD_SECONDS", 0.3)
    caller = secure.caller("b", options=[("grpc.max_send_message_length", -1)])
    large = hello(version="x" * (MAX_MESSAGE_BYTES + 1))
    with capture_logs() as logs:
        for _ in range(3):
            metadata = (("kvtierd-node", "b"),)
            status = await status_of(caller.stub.Hello(large, timeout=1, metadata=metadata))
            assert status in {grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.DEADLINE_EXCEEDED}
        await until(lambda: secure.refused == {("b", "unreadable"): 3})
    assert secure.refused == {("b", "unreadable"): 3}
    assert len(logs) == 1
    assert "262144 bytes" in logs[0]["why"]
    assert (await caller.stub.Hello(hello(), timeout=PATIENCE_SECONDS)).facts.node == "a"


async def test_messages_that_no_kvtierd_would_send_are_counted_and_logged_once(secure):
    caller = secure.caller("b")
    with capture_logs() as logs:
        for request in (hello(uptime_seconds=-1), hello(clean_epoch=2**60), hello(epoch=2**60)):
            status = await status_of(caller.stub.Hello(request, timeout=PATIENCE_SECONDS))
            assert status == grpc.StatusCode.INVALID_ARGUMENT
    assert secure.refused == {("b", "malformed"): 3}
    assert len(logs) == 1


async def test_a_peer_that_calls_without_end_is_slowed_down_and_others_are_not(secure, monkeypatch):
    monkeypatch.setattr(module, "BURST_CALLS", 10.0)
    monkeypatch.setattr(module, "CALLS_PER_SECOND", 5.0)
    caller = secure.caller("b")
    statuses = []
    for _ in range(20):
        try:
            await caller.stub.Hello(hello(), timeout=PATIENCE_SECONDS)
        except grpc.aio.AioRpcError as error:
            statuses.append(error.code())
    assert statuses
    assert set(statuses) == {grpc.StatusCode.RESOURCE_EXHAUSTED}
    assert secure.refused == {("b", "too-many-calls"): len(statuses)}
    await secure.caller("c").stub.Hello(hello("c"), timeout=PATIENCE_SECONDS)


async def views_of(call, count):
    async with asyncio.timeout(PATIENCE_SECONDS):
        return [await call.read() for _ in range(count)]


async def test_a_watcher_gets_what_there_is_each_change_and_signs_of_life(secure, monkeypatch):
    monkeypatch.setattr(module, "HEARTBEAT_SECONDS", 0.1)
    call = secure.caller("b").stub.WatchView(
        pb.WatchRequest(cluster=CLUSTER, sender="b"), timeout=PATIENCE_SECONDS
    )
    (nothing,) = await views_of(call, 1)
    assert (nothing.cluster, nothing.epoch) == (CLUSTER, 0)
    secure.network.leader_cache.publish(ClusterView(3, "a", why="x"))
    while not (view := (await views_of(call, 1))[0]).epoch:
        pass
    assert (view.epoch, view.master, view.why, view.revision, view.age_seconds) == (3, "a", "x", 1, 0.0)
    again = await views_of(call, 3)
    assert all((v.epoch, v.revision) == (3, 1) for v in again)
    secure.network.leader_cache.withdraw()
    while (await views_of(call, 1))[0].age_seconds <= 0.2:  # until the deadline of the call
        pass
    call.cancel()


async def test_a_view_learned_from_one_peer_is_served_to_another_with_its_age(secure):
    secure.network.leader_cache.offer(ClusterView(3, "c"), 5, 12.0, "c")
    call = secure.caller("b").stub.WatchView(
        pb.WatchRequest(cluster=CLUSTER, sender="b"), timeout=PATIENCE_SECONDS
    )
    (view,) = await views_of(call, 1)
    assert (view.epoch, view.master, view.revision) == (3, "c", 5)
    assert 12.0 <= view.age_seconds < 12.0 + PATIENCE_SECONDS
    call.cancel()


async def test_only_a_peers_newest_streams_stay_open(secure):
    caller = secure.caller("b")
    calls = []
    for _ in range(module.STREAMS_PER_PEER + 3):
        call = caller.stub.WatchView(pb.WatchRequest(cluster=CLUSTER, sender="b"), timeout=PATIENCE_SECONDS)
        await views_of(call, 1)
        calls.append(call)
    secure.network.leader_cache.publish(ClusterView(3, "a"))  # those that are over notice with the next view
    for call in calls[:3]:
        async with asyncio.timeout(PATIENCE_SECONDS):
            while await call.read() is not grpc.aio.EOF:
                pass
    assert sum(map(len, secure.network.server.streams.values())) == module.STREAMS_PER_PEER
    for call in calls[3:]:
        assert not call.done()
        call.cancel()


@pytest.mark.parametrize("name_is_reused", [False, True])
async def test_a_removed_peer_gets_no_further_view(secure, monkeypatch, name_is_reused):
    monkeypatch.setattr(module, "HEARTBEAT_SECONDS", 10 * PATIENCE_SECONDS)
    calls = {}
    for name in "bc":
        request = pb.WatchRequest(cluster=CLUSTER, sender=name)
        calls[name] = secure.caller(name).stub.WatchView(request, timeout=PATIENCE_SECONDS)
        await views_of(calls[name], 1)
    settings = secure.network.settings
    remaining = tuple(peer for peer in settings.peers if peer.name != "b")
    await secure.network.change_peers(settings.model_copy(update={"peers": remaining}))
    if name_is_reused:
        await secure.network.change_peers(settings)
    secure.network.leader_cache.publish(ClusterView(3, "a"))
    assert await calls["b"].read() is grpc.aio.EOF
    assert (await calls["c"].read()).epoch == 3
    calls["c"].cancel()


async def test_a_watcher_that_goes_away_leaves_nothing_behind(secure):
    call = secure.caller("b").stub.WatchView(
        pb.WatchRequest(cluster=CLUSTER, sender="b"), timeout=PATIENCE_SECONDS
    )
    await views_of(call, 1)
    assert sum(map(len, secure.network.server.streams.values())) == 1
    call.cancel()
    await until(lambda: not secure.network.server.streams)


async def test_a_watcher_that_does_not_take_what_it_gets_is_dropped_others_go_on(secure, monkeypatch):
    monkeypatch.setattr(module, "SLOW_WATCHER_SECONDS", 0.5)
    small_window = [
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", 4096),
    ]  # full after a few views
    slow = secure.caller("b", options=small_window).stub.WatchView(
        pb.WatchRequest(cluster=CLUSTER, sender="b"), timeout=60
    )
    quick = secure.caller("c").stub.WatchView(pb.WatchRequest(cluster=CLUSTER, sender="c"), timeout=60)
    await views_of(slow, 1)
    last = 0
    with capture_logs() as logs:
        async with asyncio.timeout(30):
            while ("b", "slow") not in secure.refused:
                last += 1
                secure.network.leader_cache.publish(ClusterView(3, "a", why=f"{last} " + "x" * 2000))
                while (await quick.read()).revision < last:
                    pass
    assert secure.refused == {("b", "slow"): 1}
    assert len(logs) == 1
    await until(lambda: sum(map(len, secure.network.server.streams.values())) == 1)
    quick.cancel()
    slow.cancel()


async def test_a_port_that_is_taken_is_an_error_that_names_the_settings(plain):
    second = PeerNetwork(plain.settings("a"), "a", PeerTls(plain.settings("a")))
    try:
        with pytest.raises(ClusterError) as raised:
            await second.server.start()
        assert raised.value.stable_code == "cluster.listen"
        assert "port" in raised.value.hint
    finally:
        await second.close()


async def test_a_master_has_a_pool_holder_added_or_removed(secure):
    asked = []

    async def change_holders(change):
        asked.append(change)
        if change.remove_unit == "kvtier-engine-e":
            raise ClusterError("that is no added pool holder", code="act.not-added")
        return change.remove_unit or "kvtier-pool-added-0", change.add_bytes or 64

    other = secure.link_of("b")
    with pytest.raises(ClusterError):
        await other.link("a").change_holders(4, "t1", "the pool is too small", 5.0, add_bytes=1 << 40)
    secure.network.handlers.change_holders = change_holders
    assert await other.link("a").change_holders(4, "t1", "too small", 5.0, add_bytes=1 << 40) == (
        "kvtier-pool-added-0",
        1 << 40,
    )
    assert await other.link("a").change_holders(4, "t2", "idle", 5.0, remove_unit="kvtier-pool-added-0") == (
        "kvtier-pool-added-0",
        64,
    )
    with pytest.raises(ClusterError, match="no added pool holder") as caught:
        await other.link("a").change_holders(4, "t3", "x", 5.0, remove_unit="kvtier-engine-e")
    assert caught.value.stable_code == "act.not-added"
    assert [(c.sender, c.epoch, c.token, c.add_bytes, c.remove_unit) for c in asked] == [
        ("b", 4, "t1", 1 << 40, ""),
        ("b", 4, "t2", 0, "kvtier-pool-added-0"),
        ("b", 4, "t3", 0, "kvtier-engine-e"),
    ]


def worker_report(**fields):
    worker = Worker(
        **{"id": "b/e/1", "url": "http://[::1]:1", "role": "prefill", "bootstrap_port": 9} | fields
    )
    return WorkerReport(
        (EngineEntry("e", "1", worker, "in", role="prefill"), EngineEntry("f", reason="stopped")), ("old",)
    )


async def test_workers_are_reported_and_a_bad_address_is_refused(tmp_path):
    received, answer = [], Confirmation({"b/e/1": 2}, {"x": "why"})

    async def accept(sender, request):
        received.append((sender, report_from_wire(request)))
        return confirmation_to_wire(answer)

    async with serving(tmp_path, trustme.CA()) as served:
        served.network.handlers.report_workers = accept
        link = served.link_of("b").links["a"]
        assert (
            await link.report_workers(
                report_to_wire(worker_report(local_only=True)), confirmation_from_wire, 30
            )
            == answer
        )
        for odd in ({"url": "no url"}, {"url": "http://b:99999"}, {"url": "http://b:0"}, {"id": "a/e/1"}):
            with pytest.raises(ClusterError):
                await link.report_workers(report_to_wire(worker_report(**odd)), confirmation_from_wire, 30)
    assert received == [("b", worker_report(local_only=True))]


async def test_too_old_a_peer_keeps_its_vote_but_its_facts_and_orders_are_refused(plain):
    async def take_over(_sender, epoch):
        return epoch + 1

    async def elect(_message):
        return []

    network, stub = plain.network, plain.caller("b").stub
    network.handlers.take_over, network.handlers.elect = take_over, elect
    order = pb.TakeOverRequest(cluster=CLUSTER, sender="b", epoch=3)

    await stub.Hello(hello(version=PREVIOUS_RELEASE))
    assert (await stub.Hello(hello(version="0.6.0"))).facts.node == "a"
    (refusal,) = network.too_old_peers()
    assert (refusal.code, refusal.subject, network.link("b").facts) == ("upgrade.too-old", "b", None)
    assert network.contact("b").problem == refusal.text
    assert await status_of(stub.TakeOver(order)) == DENIED
    await stub.Elect(election_to_wire(QUERY))

    await stub.Hello(hello(version=PREVIOUS_RELEASE))
    assert (network.too_old_peers(), network.link("b").facts.version) == ([], PREVIOUS_RELEASE)
    assert (await stub.TakeOver(order)).epoch == 4


async def test_too_old_a_peer_counts_as_alive_and_its_refusal_lapses_when_it_is_gone(plain):
    plain.network.handlers.facts = lambda: NodeFacts("a", version="0.6.0")
    plain.network.handlers.summary = pb.NodeSummary
    network = plain.link_of("b")
    assert await network.send_heartbeats(["a"]) == {"a"}
    assert (await network.heartbeat.ask_facts(), await network.heartbeat.ask_summaries(30)) == ({}, {})
    assert [refusal.subject for refusal in network.too_old_peers()] == ["a"]
    await plain.network.close()
    assert await network.send_heartbeats(["a"]) == set()
    assert network.too_old_peers() == []


async def test_an_idle_connection_whose_peer_has_vanished_is_closed(tmp_path, monkeypatch):
    quick = ("grpc.keepalive_time_ms", "grpc.keepalive_timeout_ms", "grpc.http2.ping_timeout_ms")
    options = dict(module.SERVER_OPTIONS) | dict.fromkeys(quick, 300)
    # Probes of the bandwidth are pings too, which only a new connection gets.
    options |= {"grpc.http2.bdp_probe": 0, "grpc.server_handshake_timeout_ms": 600_000}
    monkeypatch.setattr(module, "SERVER_OPTIONS", tuple(options.items()))
    no_settings, settings_ack = bytes.fromhex("000000040000000000"), bytes.fromhex("000000040100000000")
    async with serving(tmp_path, None) as served:
        reader, writer = await asyncio.open_connection(served.network.settings.peers[0].address, served.port)
        with contextlib.closing(writer), contextlib.suppress(ConnectionResetError):
            writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + no_settings + settings_ack)
            assert b"timeout" in await asyncio.wait_for(reader.read(), 30)  # the reason in its GOAWAY


# -- what kvtierd does itself is no failed handshake


def failed_handshakes(served):
    for _ in range(2):
        served.network.server.handshakes.record_failures()
    return served.refused.get(("(unknown)", "no-handshake"), 0)


@pytest.mark.parametrize("greets", [True, False], ids=["as it is", "control"])
async def test_a_link_that_connects_again_between_two_heartbeats(tmp_path, ca, greets):
    served = Served(tmp_path, ca, free_port(len(NAMES)))
    async with served.stack, asyncio.timeout(PATIENCE_SECONDS):
        served.stack.push_async_callback(served.network.close)
        other = served.link_of("b")
        link = other.links["a"]
        if not greets:
            link._queue_health_check = lambda: None
        assert await other.send_heartbeats(["a"], 5.0) == set()
        await served.network.server.start()
        while (state := link._channel.get_state()) != grpc.ChannelConnectivity.READY:
            await link._channel.wait_for_state_change(state)
        if greets:
            await link._pending_health_check
        assert failed_handshakes(served) == (0 if greets else 1)


async def test_the_probes_of_certs_install_and_voters_accept(secure):
    cluster = secure.settings("b")
    peer = cluster.peers[0]
    assert await asyncio.to_thread(bundle._probe_peer_trust, cluster, peer) == ""
    assert await asyncio.to_thread(voters._is_peer_listening, cluster, peer)
    assert failed_handshakes(secure) == 0
    assert await asyncio.to_thread(probe_tls_trust, cluster, peer) == ""
    assert failed_handshakes(secure) == 1, "the control: a handshake without a call"
    stranger = secure.settings("b", ca=trustme.CA())
    assert "CA" in await asyncio.to_thread(bundle._probe_peer_trust, stranger, peer)
    assert await asyncio.to_thread(voters._is_peer_listening, stranger, peer)


# -- forwarded control calls


async def answer_forwarded(sender, call):
    if call.rpc == "Fail":
        raise UnitError(f"not for {sender}", why="two\nlines", code="unit.failed")
    return b"x" * int(call.request)


@pytest.mark.parametrize("waits", [False, True])
async def test_a_reply_may_exceed_a_message_but_not_the_limit(tmp_path, waits):
    async with serving(tmp_path, trustme.CA()) as served:
        served.network.handlers.forward = answer_forwarded
        link = served.link_of("b").links["a"]

        async def ask(rpc, size_bytes=0):
            return await link.forward(ForwardedCall(rpc, b"%d" % size_bytes), PATIENCE_SECONDS, waits=waits)

        assert await ask("Status", 1_000_000) == b"x" * 1_000_000
        assert await ask("Status", 0) == b""
        error = await ask("Fail")
        assert (error.stable_code, error.message) == ("unit.failed", "not for b")
        with raises_code(ClusterError, "cluster.malformed"):
            await ask("Status", MAX_REPLY_BYTES + 1)


async def test_waiting_calls_leave_the_link_free_and_end_with_their_caller(tmp_path):
    waiting = []

    async def wait(_sender, call):
        waiting.append(call)
        try:
            await asyncio.Event().wait()
        finally:
            waiting.remove(call)

    async with serving(tmp_path, trustme.CA()) as served:
        served.network.handlers.forward = wait
        other = served.link_of("b")
        link = other.links["a"]
        order = ForwardedCall("ControlUnit", b"")
        # More than a connection has streams.
        calls = [asyncio.create_task(link.forward(order, 600, waits=True)) for _ in range(20)]
        await until(lambda: len(waiting) == 20)
        assert await other.send_heartbeats(["a"], PATIENCE_SECONDS) == {"a"}
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)
        await until(lambda: not waiting)
        with raises_code(ClusterError, "cluster.unreachable"):
            await link.forward(order, 0.05, waits=False)
        assert not link.problem


@pytest.mark.parametrize("served", ["plain", "secure"])
async def test_a_node_cannot_pose_as_the_cas_directory(served, plain, secure):
    served = {"plain": plain, "secure": secure}[served]
    stream = served.caller("b").stub.Forward(pb.PeerForwardRequest(cluster=CLUSTER, rpc="ClusterStatus"))
    assert await status_of(stream.read()) == DENIED
    assert "not-the-operator" in str(served.refused)
