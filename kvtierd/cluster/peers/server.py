"""The gRPC server for peers, with the standard health service.

It accepts only configured nodes with a matching certificate, limits message size, streams and call rate, and logs a
refusal once per peer and cause.
"""

import asyncio
import contextlib
import dataclasses
import random
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from typing import Any, NoReturn

import grpc
import structlog
from grpc_health.v1 import _async as health_async
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvtierd.base.clock import boottime_seconds, unix_seconds
from kvtierd.base.events import Event
from kvtierd.base.tasks import run_shielded
from kvtierd.cluster.certificates.tls import PeerTls
from kvtierd.cluster.election.messages import AnyMessage, LeaseRefusal, VoteRefusalReason
from kvtierd.cluster.peers.events import events_to_wire
from kvtierd.cluster.peers.facts import NodeFacts, PoolDrain
from kvtierd.cluster.peers.forwarding import ForwardedCall, reply_to_pieces
from kvtierd.cluster.peers.leader_cache import LeaderCache
from kvtierd.cluster.peers.limits import MAX_MESSAGE_BYTES, accept, malformed_error
from kvtierd.cluster.peers.link import PeerLink
from kvtierd.cluster.peers.logs import MAX_LINES, MAX_LOG_STREAMS, ReadLogs, lines_to_wire
from kvtierd.cluster.peers.refusals import RefusalCounter
from kvtierd.cluster.peers.transport import HEARTBEAT_SECONDS, SENDER_KEY, SERVER_OPTIONS, SERVICE
from kvtierd.cluster.peers.wire import (
    decode,
    election_from_wire,
    election_to_wire,
    error_to_wire,
    facts_from_wire,
    facts_to_wire,
    view_from_wire,
    view_to_wire,
)
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.cluster.v1 import peers_pb2_grpc
from kvtierd.errors import ClusterError, KvtierError

SLOW_WATCHER_SECONDS = 5.0  # a watcher that has not taken a view by then is dropped
MAX_ADDED_PEERS = 64  # while the server runs; its limit on calls leaves room for them
# The newest ones count: of a peer that connects again the old one may not have ended yet.
STREAMS_PER_PEER = 2
CALLS_PER_SECOND = 50.0  # of one peer; an election makes a few
BURST_CALLS = 200.0
UNREAD_SECONDS = 2.0  # a call of which no message has come by then: too large, or cut off

Context = grpc.aio.ServicerContext[Any, Any]
_log = structlog.get_logger(__name__)

CHECK_INTERVAL_SECONDS = 5.0  # a node calls as soon as it is connected
MAX_ADDRESSES = 4096
UNKNOWN_CALLER = "(unknown)"


@dataclasses.dataclass(frozen=True, slots=True)
class HolderChange:
    """The master's request to add a pool holder, to remove an added one, or to resize an engine.

    Attributes:
        sender: The master, as it says, and by its certificate.
        epoch: Under which it is the master.
        token: A request that is repeated has the same.
        reason: Why, in words.
        add_bytes: The memory of the one to add; 0: none.
        remove_unit: The unit to remove; "": none.
        resize_unit: The engine that is to restart with ``add_bytes`` in all, in place of a new holder; "": none.
    """

    sender: str
    epoch: int
    token: str
    reason: str
    add_bytes: int = 0
    remove_unit: str = ""
    resize_unit: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class RevisionHandlers:
    """Each takes a request's body and returns the reply's. ``exchange`` also gets the peer, or ``None`` for kvtierctl."""

    exchange: Callable[[str | None, bytes], Awaitable[bytes]]
    preview: Callable[[bytes], Awaitable[bytes]]
    history: Callable[[bytes], Awaitable[bytes]]


@dataclasses.dataclass(slots=True)
class RpcHandlers:
    """The callbacks behind the RPCs. An RPC whose handler is ``None`` in this mode is refused.

    ``forward`` gets the peer, or ``None`` for kvtierctl.
    """

    facts: Callable[[], NodeFacts] = lambda: NodeFacts("")
    elect: Callable[[AnyMessage], Awaitable[Sequence[AnyMessage]]] | None = None
    take_over: Callable[[str, int], Awaitable[int]] | None = None
    prepare: Callable[[str, int, float], Awaitable[None]] | None = None
    switchover_step: Callable[[str, int, str, str], Awaitable[None]] | None = None
    events: Callable[[], Sequence[Event]] = tuple
    logs: ReadLogs | None = None
    forward: Callable[[str | None, ForwardedCall], Awaitable[bytes]] | None = None
    summary: Callable[[], pb.NodeSummary | None] = lambda: None
    change_holders: Callable[[HolderChange], Awaitable[tuple[str, int]]] | None = None
    report_workers: Callable[[str, pb.ReportWorkersRequest], Awaitable[pb.ReportWorkersReply]] | None = None
    report_accesses: Callable[[pb.ReportAccessesRequest], int] = lambda request: request.level
    drain_pool: Callable[[str, PoolDrain], Awaitable[None]] | None = None
    revisions: RevisionHandlers | None = None


class _TokenBucket:
    """Limits one peer's call rate."""

    def __init__(self, now: float) -> None:
        self._tokens = BURST_CALLS
        self._refilled_at = now

    def take(self, now: float) -> bool:
        """Refills the bucket and takes one token. Returns false if none is left."""
        self._tokens = min(BURST_CALLS, self._tokens + (now - self._refilled_at) * CALLS_PER_SECOND)
        self._refilled_at = now
        if self._tokens < 1.0:
            return False
        self._tokens -= 1.0
        return True


class _UnreadCallDetector(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]  # not subscriptable when it runs
    """Counts calls whose request never arrives; gRPC rejects oversized messages without reporting them."""

    def __init__(self, refusals: RefusalCounter) -> None:
        self._refusals = refusals

    async def intercept_service(self, continuation: Any, details: grpc.HandlerCallDetails) -> Any:
        """Returns the call's handler; for a peer RPC, starts a timer that records a refusal if no request arrives."""
        handler = await continuation(details)
        if handler is None or not details.method.startswith(f"/{SERVICE}/"):
            return handler
        senders = [str(value) for key, value in details.invocation_metadata or () if key == SENDER_KEY]
        who = senders[0][:64] if senders else "(unknown)"
        why = f"no message within {UNREAD_SECONDS:g} s: larger than {MAX_MESSAGE_BYTES} bytes, or cut off"
        waiting = asyncio.get_running_loop().call_later(
            UNREAD_SECONDS, self._refusals.record, who, "unreadable", why
        )
        read = handler.request_deserializer

        def cancel_timer_and_deserialize(data: bytes) -> Any:
            waiting.cancel()
            return read(data)

        return handler._replace(request_deserializer=cancel_timer_and_deserialize)


class PeerServer(peers_pb2_grpc.PeersServicer):
    """Serves the other nodes until closed.

    Each RPC authenticates its caller, then translates between protobuf and ``RpcHandlers``.

    Args:
        host, port: Where to listen; port 0 takes a free one.
        links: By name, all peers of the settings but this node: who may call, and where it is noted that they did.
    """

    def __init__(
        self,
        cluster: str,
        host: str,
        port: int,
        *,
        handlers: RpcHandlers,
        leader_cache: LeaderCache,
        links: Mapping[str, PeerLink],
        security: PeerTls,
        refusals: RefusalCounter,
        now: Callable[[], float] = boottime_seconds,
        new_server: Callable[..., grpc.aio.Server] = grpc.aio.server,
    ) -> None:
        self._address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        self._security = security
        self.handshakes = HandshakeMonitor(lambda: security.handshakes, refusals)
        self._cluster = cluster
        self._handlers = handlers
        self._leader_cache = leader_cache
        self._links = links
        self._refusals = refusals
        self._now = now
        self._buckets: dict[str, _TokenBucket] = {}
        self._log_streams = 0
        # By peer, an event for each open stream, oldest first. Setting it ends the stream before its next write.
        self.streams: dict[str, list[asyncio.Event]] = {}
        self._server = new_server(
            options=SERVER_OPTIONS,
            interceptors=(_UnreadCallDetector(refusals),),
            # Room for each peer's streams and two other calls, and 64 to spare. It cannot be raised later, so
            # ``Membership`` asks for a restart when more than ``MAX_ADDED_PEERS`` are added.
            maximum_concurrent_rpcs=64 + (STREAMS_PER_PEER + 2) * (len(links) + MAX_ADDED_PEERS),
        )
        self._health = _PeerHealthServicer(self.handshakes)
        self.port = port
        peers_pb2_grpc.add_PeersServicer_to_server(self, self._server)  # type: ignore[no-untyped-call]
        health_pb2_grpc.add_HealthServicer_to_server(self._health, self._server)

    async def start(self) -> None:
        """Binds the port, starts the server and marks the health service as serving.

        Raises:
            ClusterError: ``cluster.listen``, ``certs.*``.
        """
        self.port = self._security.add_port(self._server, self._address)
        await self._server.start()
        for service in ("", SERVICE):
            await self._health.set(service, health_pb2.HealthCheckResponse.SERVING)

    async def close(self, grace_seconds: float = 0.2) -> None:
        """Ends streams and stops listening."""
        with contextlib.suppress(grpc.aio.UsageError):
            await self._health.enter_graceful_shutdown()
        await self._server.stop(grace_seconds)

    async def Elect(self, request: pb.ElectionMessage, context: Context) -> pb.ElectionReply:  # noqa: N802
        """Passes the message to the elector and returns the answers; records refusals that show wrong settings."""
        # The cluster's name and the digest are checked by the elector: it answers why it does not count this vote.
        peer = await self._admit_caller(context, request.sender)
        if self._handlers.elect is None:
            await self._refuse_call(context, peer, "no-elections", "this node takes no part in elections")
        try:
            answers = await self._handlers.elect(election_from_wire(request))
        except ClusterError as error:
            await self._abort_with_error(context, peer, error)
        for answer in answers:
            if isinstance(answer, LeaseRefusal) and answer.reason in _MISCONFIGURATION_TEXTS:
                self._refusals.record(peer, answer.reason.value, _MISCONFIGURATION_TEXTS[answer.reason])
        return pb.ElectionReply(answers=[election_to_wire(answer) for answer in answers])

    async def Hello(self, request: pb.HelloRequest, context: Context) -> pb.HelloReply:  # noqa: N802
        """Records the caller's facts and view, and returns this node's facts, view, clock and requested summary."""
        received = unix_seconds()
        peer = await self._admit_caller(context, request.facts.node, request.cluster)
        try:
            facts = facts_from_wire(request.facts)
            view = view_from_wire(request.view)
        except ClusterError as error:
            await self._abort_with_error(context, peer, error)
        # ``_admit_caller`` has found the link, and suspends only to refuse, so no reload can have removed it since.
        self._links[peer].record_contact(facts)
        self._leader_cache.offer(view, request.view.revision, request.view.age_seconds, peer)
        return pb.HelloReply(
            facts=facts_to_wire(self._handlers.facts().for_peer(peer)),
            view=self._cached_view_to_wire(),
            summary=self._handlers.summary() if request.wants_summary else None,
            received_unix_seconds=received,
            sent_unix_seconds=unix_seconds(),
        )

    async def TakeOver(self, request: pb.TakeOverRequest, context: Context) -> pb.TakeOverReply:  # noqa: N802
        """Makes this node the master after the caller (mode static); the reply has the new epoch or the error."""
        peer = await self._admit_master(context, request.sender, request.cluster)
        if self._handlers.take_over is None:
            await self._refuse_call(
                context, peer, "no-take-over", "this cluster's master is not named by hand"
            )
        try:
            # Shielded: gRPC cancels this call when the peer gives up, but an epoch that is written must take effect.
            epoch = await run_shielded("taking over as master", self._handlers.take_over(peer, request.epoch))
        except KvtierError as error:
            return error_to_wire(pb.TakeOverReply, error)
        return pb.TakeOverReply(epoch=epoch)

    async def Prepare(self, request: pb.PrepareRequest, context: Context) -> pb.PrepareReply:  # noqa: N802
        """Has this node start a standby MetaService; the reply is empty or carries the error."""
        peer = await self._admit_master(context, request.sender, request.cluster)
        if self._handlers.prepare is None:
            await self._refuse_call(context, peer, "no-prepare", "this node cannot become the master")
        try:
            seconds = accept(request).seconds
            if not seconds:
                raise malformed_error("a permit without a time")
        except ClusterError as error:
            await self._abort_with_error(context, peer, error)
        try:
            await self._handlers.prepare(peer, request.epoch, seconds)
        except KvtierError as error:
            return error_to_wire(pb.PrepareReply, error)
        return pb.PrepareReply()

    async def SwitchoverStep(  # noqa: N802
        self, request: pb.SwitchoverStepRequest, context: Context
    ) -> pb.SwitchoverStepReply:
        """Runs one step of a switchover on this node; the reply is empty or carries the error."""
        peer = await self._admit_master(context, request.sender, request.cluster)
        if self._handlers.switchover_step is None:
            await self._refuse_call(context, peer, "no-switchover", "this node has no clients to move")
        try:
            await self._handlers.switchover_step(peer, request.epoch, request.step, request.successor)
        except KvtierError as error:
            return error_to_wire(pb.SwitchoverStepReply, error)
        return pb.SwitchoverStepReply()

    async def DrainPool(self, request: pb.DrainPoolRequest, context: Context) -> pb.DrainPoolReply:  # noqa: N802
        """Runs one step of a pool drain on this node; the reply is empty or carries the error."""
        peer = await self._admit_caller(context, request.sender, request.cluster)
        if self._handlers.drain_pool is None:
            await self._refuse_call(context, peer, "no-drain", "this node has no clients to drain")
        try:
            drain = decode(PoolDrain, request)
            await self._handlers.drain_pool(request.step, drain)
        except KvtierError as error:
            return error_to_wire(pb.DrainPoolReply, error)
        return pb.DrainPoolReply()

    async def Events(self, request: pb.PeerEventsRequest, context: Context) -> pb.PeerEventsReply:  # noqa: N802
        await self._admit_caller(context, request.sender, request.cluster)
        return events_to_wire(self._handlers.events(), request.last, request.after_id)

    async def Logs(self, request: pb.PeerLogsRequest, context: Context) -> None:  # noqa: N802
        """Streams a unit's output to the caller; an error is sent as the last message."""
        peer = await self._admit_caller(context, request.sender, request.cluster)
        link = self._links[peer]
        try:
            async with contextlib.aclosing(self._stream_log_lines(request)) as messages:
                async for message in messages:
                    if self._links.get(peer) is not link:  # a reload has removed the peer
                        return
                    await context.write(message)
        except KvtierError as error:
            await context.write(error_to_wire(pb.PeerLogLine, error))

    async def _stream_log_lines(self, request: pb.PeerLogsRequest) -> AsyncGenerator[pb.PeerLogLine]:
        """Yields messages with the unit's output lines, of which at most ``MAX_LINES`` are past ones.

        Raises ``ClusterError`` if the node has no units or too many readers.
        """
        if self._handlers.logs is None:
            raise ClusterError("that node has no units", code="cluster.no-logs")
        if self._log_streams >= MAX_LOG_STREAMS:
            raise ClusterError(
                f"that node serves {MAX_LOG_STREAMS} readers of its logs already",
                hint="end one of them, or run kvtierctl logs there",
                code="cluster.logs-busy",
            )
        unit = accept(request).unit
        output = self._handlers.logs(unit, min(request.lines, MAX_LINES), follow=request.follow)
        self._log_streams += 1
        try:
            async with contextlib.aclosing(output):
                async for lines in output:
                    for message in lines_to_wire(lines, batched=request.batched):
                        yield message
        finally:
            self._log_streams -= 1

    async def Forward(self, request: pb.PeerForwardRequest, context: Context) -> None:  # noqa: N802
        """Runs a control call for the caller and streams the reply; an error is sent as the only message."""
        if request.sender:
            peer = await self._admit_master(context, request.sender, request.cluster)
        else:
            peer = None
            await self._admit_operator(context)
        if self._handlers.forward is None:
            caller = peer or _strip_port(context.peer())
            await self._refuse_call(
                context, caller, "no-forwarding", "this node takes no commands from peers"
            )
        call = decode(ForwardedCall, request)
        try:
            reply = await self._handlers.forward(peer, call)
        except KvtierError as error:
            await context.write(error_to_wire(pb.PeerForwardPiece, error))
            return
        for piece in reply_to_pieces(reply):
            await context.write(piece)

    async def ChangeHolders(  # noqa: N802
        self, request: pb.ChangeHoldersRequest, context: Context
    ) -> pb.ChangeHoldersReply:
        """Adds or removes a pool holder, or resizes an engine; the reply has the unit and its memory, or the error.

        The change goes on if the caller disconnects.
        """
        peer = await self._admit_master(context, request.sender, request.cluster)
        if self._handlers.change_holders is None:
            await self._refuse_call(context, peer, "no-holders", "this node holds nothing of the pool")
        try:
            change = decode(HolderChange, request, sender=peer)
        except ClusterError as error:
            await self._abort_with_error(context, peer, error)
        try:
            # Shielded, so that a master that disconnects or times out does not leave the change half done.
            unit, memory_bytes = await run_shielded(
                "changing pool holders", self._handlers.change_holders(change)
            )
        except KvtierError as error:
            return error_to_wire(pb.ChangeHoldersReply, error)
        return pb.ChangeHoldersReply(unit=unit, memory_bytes=memory_bytes)

    async def ReportWorkers(  # noqa: N802
        self, request: pb.ReportWorkersRequest, context: Context
    ) -> pb.ReportWorkersReply:
        """Passes the caller's engines to the gateway's handler; replies ``running=False`` without a handler."""
        peer = await self._admit_caller(context, request.sender, request.cluster)
        if self._handlers.report_workers is None:
            return pb.ReportWorkersReply(running=False)
        try:
            return await self._handlers.report_workers(peer, request)
        except ClusterError as error:
            await self._abort_with_error(context, peer, error)

    async def ReportAccesses(  # noqa: N802
        self, request: pb.ReportAccessesRequest, context: Context
    ) -> pb.ReportAccessesReply:
        """Passes the caller's sample of accesses to the handler, and returns the sampling level for the next."""
        peer = await self._admit_caller(context, request.sender, request.cluster)
        try:
            return pb.ReportAccessesReply(level=self._handlers.report_accesses(request))
        except ClusterError as error:
            await self._abort_with_error(context, peer, error)

    async def ExchangeRevision(  # noqa: N802
        self, request: pb.RevisionRequest, context: Context
    ) -> pb.RevisionReply:
        if request.sender:
            peer = await self._admit_caller(context, request.sender, request.cluster)
        else:
            peer = None
            await self._admit_operator(context)
        return await self._answer_about_revisions(lambda handlers: handlers.exchange(peer, request.body))

    async def PreviewRevision(  # noqa: N802
        self, request: pb.RevisionRequest, context: Context
    ) -> pb.RevisionReply:
        await self._admit_operator(context)
        return await self._answer_about_revisions(lambda handlers: handlers.preview(request.body))

    async def RevisionHistory(  # noqa: N802
        self, request: pb.RevisionRequest, context: Context
    ) -> pb.RevisionReply:
        await self._admit_operator(context)
        return await self._answer_about_revisions(lambda handlers: handlers.history(request.body))

    async def _answer_about_revisions(
        self, answer: Callable[[RevisionHandlers], Awaitable[bytes]]
    ) -> pb.RevisionReply:
        try:
            if self._handlers.revisions is None:
                raise ClusterError("that node takes no revisions", code="revision.unsupported")
            return pb.RevisionReply(body=await answer(self._handlers.revisions))
        except KvtierError as error:
            return error_to_wire(pb.RevisionReply, error)

    async def WatchView(self, request: pb.WatchRequest, context: Context) -> None:  # noqa: N802
        """Streams the cached view at once, after each change and periodically.

        The stream ends if the caller reads too slowly, is removed from the peers or opens too many newer streams.
        """
        peer = await self._admit_caller(context, request.sender, request.cluster)
        # Streams are limited per peer, so one peer cannot displace another's.
        superseded = asyncio.Event()
        peer_streams = self.streams.setdefault(peer, [])
        peer_streams.append(superseded)
        for older in peer_streams[:-STREAMS_PER_PEER]:
            older.set()
        link = self._links[peer]
        try:
            # A reload that removes the peer, or gives its name to another address, takes its link away.
            while not superseded.is_set() and self._links.get(peer) is link:
                # Read before the write, so that ``wait_for_change`` returns at once for a view that comes meanwhile.
                entry = self._leader_cache.entry
                try:
                    async with asyncio.timeout(SLOW_WATCHER_SECONDS):
                        await context.write(self._cached_view_to_wire())
                except TimeoutError:
                    self._refusals.record(
                        peer,
                        "slow",
                        f"it has not taken a view for {SLOW_WATCHER_SECONDS:g} s; its stream is ended",
                    )
                    return
                # Jitter, so that watchers that connected together are not served in bursts.
                await self._leader_cache.wait_for_change(entry, HEARTBEAT_SECONDS * random.uniform(0.8, 1.0))
        finally:
            peer_streams.remove(superseded)
            if not peer_streams:
                self.streams.pop(peer, None)

    def _cached_view_to_wire(self) -> pb.View:
        leader_cache = self._leader_cache
        return view_to_wire(
            self._cluster, leader_cache.newest, leader_cache.entry.revision, leader_cache.age_seconds()
        )

    # -- admission

    async def _admit_caller(self, context: Context, claimed: str, cluster: str | None = None) -> str:
        """Records the contact, and returns the caller's peer name.

        Records a refusal and aborts the call if the caller is not authenticated, is no other listed node, names another
        cluster or calls too often.
        """
        self.handshakes.record_call(context.peer())
        try:
            peer = self._security.identify(context.auth_context(), claimed)
        except ClusterError as error:
            # Not under the name that it claims, which may be an honest peer's.
            await self._refuse_call(
                context, _strip_port(context.peer()), error.stable_code.split(".")[-1], error.message
            )
        if peer not in self._links:  # this node itself, for one
            await self._refuse_call(
                context, peer, "not-listed", f"{peer} is not another node of this cluster"
            )
        if cluster is not None and cluster != self._cluster:
            await self._refuse_call(
                context, peer, "cluster-differs", f"this node belongs to cluster {self._cluster}"
            )
        now = self._now()
        bucket = self._buckets.setdefault(peer, _TokenBucket(now))
        within_rate = bucket.take(now)
        if not within_rate:
            await self._refuse_call(
                context, peer, "too-many-calls", "too many calls", grpc.StatusCode.RESOURCE_EXHAUSTED
            )
        self._links[peer].record_contact()
        return peer

    async def _admit_operator(self, context: Context) -> None:
        """Records a refusal and aborts the call unless the caller has shown the certificate that kvtierctl makes."""
        self.handshakes.record_call(context.peer())
        if not self._security.is_operator(context.auth_context()):
            why = f"the caller is no kvtierctl with the CA's key of cluster {self._cluster}"
            await self._refuse_call(context, _strip_port(context.peer()), "not-the-operator", why)

    async def _admit_master(self, context: Context, claimed: str, cluster: str) -> str:
        """Admits a caller that moves the master or changes units, which a peer of too old a release may not do.

        Its other calls are answered: they keep one master, and its engines in service.
        """
        peer = await self._admit_caller(context, claimed, cluster)
        if refusal := self._links[peer].too_old:
            await self._refuse_call(context, peer, "too-old", refusal.text)
        return peer

    async def _refuse_call(
        self,
        context: Context,
        peer: str,
        cause: str,
        why: str,
        status: grpc.StatusCode = grpc.StatusCode.PERMISSION_DENIED,
    ) -> NoReturn:
        """Records the refusal and aborts the call with ``status``."""
        self._refusals.record(peer, cause, why)
        await context.abort(status, why)
        raise AssertionError  # abort always raises

    async def _abort_with_error(self, context: Context, peer: str, error: ClusterError) -> NoReturn:
        """Aborts the call: as a recorded INVALID_ARGUMENT for a malformed request, else as FAILED_PRECONDITION."""
        if error.stable_code == "cluster.malformed":
            await self._refuse_call(
                context, peer, "malformed", error.message, grpc.StatusCode.INVALID_ARGUMENT
            )
        await context.abort(grpc.StatusCode.FAILED_PRECONDITION, error.message)
        raise AssertionError  # abort always raises


# The refusals that show a mistake in the settings, and are logged. The others are normal in an election.
_MISCONFIGURATION_TEXTS = {
    VoteRefusalReason.DIGEST_DIFFERS: "its list of voters, clock drift or kill margin is not the same as here",
    VoteRefusalReason.CLUSTER_DIFFERS: "it belongs to a cluster of another name",
    VoteRefusalReason.NOT_A_VOTER: "it takes part in elections, but is not one of the voters here",
    VoteRefusalReason.LEASE: "the length of its lease is out of range",
}


class _PeerHealthServicer(health_async.HealthServicer):  # type: ignore[misc]  # it has no types
    """The standard health service; its callers count as successful handshakes."""

    def __init__(self, handshakes: HandshakeMonitor) -> None:
        super().__init__()
        self._handshakes = handshakes

    async def Check(self, request: Any, context: Context) -> Any:  # noqa: N802
        """Answers a health check, and counts the caller as a successful handshake."""
        self._handshakes.record_call(context.peer())
        return await super().Check(request, context)

    async def Watch(self, request: Any, context: Context) -> None:  # noqa: N802
        """Streams the health status, and counts the caller as a successful handshake."""
        self._handshakes.record_call(context.peer())
        await super().Watch(request, context)


def _strip_port(address: str) -> str:
    return address.rpartition(":")[0] or address


# -- Counts failed TLS handshakes, which gRPC does not report.
#
# They are inferred from handshakes that began (gRPC fetched the server certificate) and were not followed by a call.
# So whatever in kvtierd connects to a peer must make a call, if only a health check.


class HandshakeMonitor:
    """Compares the number of handshakes with the number of callers.

    Args:
        begun: How many handshakes have begun so far.
    """

    def __init__(self, begun: Callable[[], int], refusals: RefusalCounter) -> None:
        self._count_handshakes = begun
        self._refusals = refusals
        self._callers: dict[str, None] = {}
        # Running totals: callers, handshakes begun by the previous check, and failures accounted for.
        self._caller_count = 0
        self._handshakes_at_last_check = 0
        self._recorded_failures = 0

    def record_call(self, address: str) -> None:
        """Records a call from this address and port; a new address accounts for one successful handshake."""
        if address in self._callers:
            del self._callers[address]
        else:
            self._caller_count += 1
            if len(self._callers) >= MAX_ADDRESSES:
                del self._callers[next(iter(self._callers))]
        self._callers[address] = None

    async def run(self) -> None:
        """Records failed handshakes every few seconds, until cancelled."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_SECONDS)
            self.record_failures()

    def record_failures(self) -> None:
        """Records a refusal for each handshake that began before the previous check and has led to no call."""
        missing = self._handshakes_at_last_check - self._caller_count
        self._handshakes_at_last_check = self._count_handshakes()
        for _ in range(min(missing - self._recorded_failures, 1000)):
            self._refusals.record(
                UNKNOWN_CALLER,
                "no-handshake",
                "TLS handshakes without a call: a missing or rejected certificate, or a port scan",
            )
        self._recorded_failures = max(self._recorded_failures, missing)
