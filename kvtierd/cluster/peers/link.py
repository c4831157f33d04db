"""The gRPC client for one peer, with its last contact, facts and error."""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Callable, Sequence
from typing import Any, cast

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from kvtierd.base.clock import boottime_seconds, monotonic_seconds, unix_seconds
from kvtierd.base.events import Event
from kvtierd.base.problems import Problem
from kvtierd.base.releases import judge_releases
from kvtierd.cluster.certificates.tls import PeerTls
from kvtierd.cluster.election.messages import AnyMessage
from kvtierd.cluster.leadership import ClusterView
from kvtierd.cluster.peers.events import events_from_wire
from kvtierd.cluster.peers.facts import ClockOffset, NodeFacts, PoolDrain, ShutdownNotice
from kvtierd.cluster.peers.forwarding import MAX_REPLY_BYTES, ForwardedCall
from kvtierd.cluster.peers.limits import accept, check_seconds, malformed_error
from kvtierd.cluster.peers.logs import lines_from_wire
from kvtierd.cluster.peers.refusals import RefusalCounter
from kvtierd.cluster.peers.transport import KEEPALIVE_SECONDS, SENDER_KEY, channel_options
from kvtierd.cluster.peers.wire import (
    accept_summary,
    election_from_wire,
    election_to_wire,
    encode,
    facts_from_wire,
    view_from_wire,
)
from kvtierd.cluster.v1 import peers_pb2 as pb
from kvtierd.cluster.v1 import peers_pb2_grpc
from kvtierd.errors import ClusterError

MAX_ANSWERS = 16  # to one election message
HEALTH_CHECK_SECONDS = 3600.0  # a call that fails later queues a new health check
MAX_QUICK_FORWARDS = 3  # at once, so that they leave streams of the shared connection to an election
# The replies that can carry a ``KvtierError``.
FailableReply = (
    pb.TakeOverReply
    | pb.PrepareReply
    | pb.SwitchoverStepReply
    | pb.ChangeHoldersReply
    | pb.DrainPoolReply
    | pb.PeerLogLine
    | pb.PeerForwardPiece
    | pb.RevisionReply
)

_SHUTDOWN_TEXTS: dict[str, str] = {
    ShutdownNotice.HOST: "it was stopped on purpose, with its kvtierd",
    ShutdownNotice.DAEMON: "its kvtierd was stopped on purpose, and its units run without supervision",
}
# The causes of ``classify_rpc_error`` that may show a running daemon. A shutdown notice does not explain them.
_SIGNS_OF_LIFE = frozenset({"refused", "tls", "hung-up"})


@dataclasses.dataclass(frozen=True, slots=True)
class OfferedView:
    """A view as a peer sent it; ``view`` is ``None`` when it knows of no master."""

    view: ClusterView | None
    revision: int
    age_seconds: float


@dataclasses.dataclass(frozen=True, slots=True)
class HeartbeatReply:
    """A peer's answer to a hello."""

    facts: NodeFacts
    offer: OfferedView
    summary: pb.NodeSummary | None


class PeerLink:
    """Calls to one peer. Every call has a deadline; the channel is opened with the first one.

    All calls but forwarded ones that wait share that channel, so ``close`` and a renewed certificate end those under
    way. ``PeerNetwork`` closes its links; other users do not.

    Args:
        node: This node.
        name: The peer, as the settings name it.
        max_backoff_seconds: Between attempts to connect; short for voters, on whom an election waits.
        keepalive_seconds: Between pings, while a call is under way.

    Attributes:
        problem: Why the last call failed, in words; "" when it did not.
        last_contact_seconds: When it last answered or called, of CLOCK_BOOTTIME; ``None``: never.
        answered_seconds: When a call to it last succeeded.
        facts_at_seconds: When the peer last sent its facts.
        facts: The facts that the peer last sent; ``None`` also if its release is too old.
    """

    def __init__(
        self,
        node: str,
        cluster: str,
        name: str,
        security: PeerTls,
        refusals: RefusalCounter,
        *,
        max_backoff_seconds: float = 5.0,
        keepalive_seconds: float = KEEPALIVE_SECONDS,
        now: Callable[[], float] = boottime_seconds,
    ) -> None:
        self.name = name
        self.problem = ""
        self.last_contact_seconds: float | None = None
        self.answered_seconds: float | None = None
        self.facts_at_seconds: float | None = None
        self.facts: NodeFacts | None = None
        self.clock = ClockOffset()
        self._too_old: Problem | None = None
        self._node = node
        self._cluster = cluster
        self._security = security
        self._refusals = refusals
        self._now = now
        self._channel: grpc.aio.Channel | None = None
        self._methods: Any = None
        self._pending_health_check: grpc.aio.Call | None = None
        # The reload count of the certificates that the channel was opened with; -1 before the first channel.
        self._generation = -1
        self._max_backoff_seconds = max_backoff_seconds
        self._keepalive_seconds = keepalive_seconds
        self._metadata = ((SENDER_KEY, node),)
        self._quick_forwards = asyncio.Semaphore(MAX_QUICK_FORWARDS)

    @property
    def is_stopped(self) -> bool:
        """Whether calls fail because the peer was stopped on purpose, with all its units."""
        return self.problem == _SHUTDOWN_TEXTS[ShutdownNotice.HOST]

    @property
    def too_old(self) -> Problem | None:
        """The refusal of the peer's release. It lapses while the peer cannot be reached, since it may be gone for good."""
        return None if self.problem else self._too_old

    def record_contact(self, facts: NodeFacts | None = None) -> None:
        """Records the time of a reply or a call from the peer, and the peer's facts if given and not too old."""
        self.last_contact_seconds = self._now()
        if facts is None:
            return
        self._too_old = judge_releases({self.name: facts.version})
        self.facts = None if self._too_old else facts
        self.facts_at_seconds = None if self._too_old else self._now()

    # -- calls; all raise ClusterError: cluster.unreachable, cluster.refused, cluster.malformed

    async def elect(self, message: AnyMessage, timeout_seconds: float) -> list[AnyMessage]:
        """Sends an election message and returns the peer's validated answers.

        Raises ``ClusterError`` if the call fails, or the answers are malformed, too many or from another sender.
        """
        reply = await self._call("Elect", election_to_wire(message), pb.ElectionReply, timeout_seconds)
        if len(reply.answers) > MAX_ANSWERS:
            raise self._record_malformed(malformed_error(f"{len(reply.answers)} answers"))
        answers = [self._parse_reply(election_from_wire, answer) for answer in reply.answers]
        for answer in answers:
            if answer.sender != self.name:
                raise self._record_malformed(
                    malformed_error(f"an answer that says it is from {answer.sender}")
                )
        return answers

    async def hello(self, request: pb.HelloRequest, timeout_seconds: float) -> HeartbeatReply:
        """Sends a heartbeat, records the peer's facts and clock offset, and returns the reply.

        Raises ``ClusterError`` if the call fails, or the reply is malformed or names another node.
        """
        asked_unix_seconds = unix_seconds()
        started = monotonic_seconds()
        reply = await self._call("Hello", request, pb.HelloReply, timeout_seconds)
        elapsed = monotonic_seconds() - started
        heartbeat = self._parse_reply(_heartbeat_reply_from_wire, reply)
        if heartbeat.facts.node != self.name:
            raise self._record_malformed(malformed_error(f"it says it is {heartbeat.facts.node}"))
        self.record_contact(heartbeat.facts)
        self.clock.add_sample(
            asked_unix_seconds, reply.received_unix_seconds, reply.sent_unix_seconds, elapsed
        )
        return heartbeat

    async def take_over(self, under_epoch: int, timeout_seconds: float) -> int:
        """Asks the peer to succeed this node as the master, and returns the new epoch, which the peer has on disk.

        Raises ``ClusterError`` if the call fails or the peer refuses.
        """
        request = pb.TakeOverRequest(cluster=self._cluster, sender=self._node, epoch=under_epoch)
        reply = await self._call("TakeOver", request, pb.TakeOverReply, timeout_seconds)
        # Epochs begin at 1. A refusal leaves the field unset.
        if reply.epoch == 0:
            raise _error_from_reply(reply)
        return self._parse_reply(accept, reply).epoch

    async def prepare(self, under_epoch: int, seconds: float, timeout_seconds: float) -> None:
        """Asks the peer to start a standby MetaService, which may run for ``seconds``; returns when that answers.

        Raises ``ClusterError`` if the call fails or the peer reports an error.
        """
        request = pb.PrepareRequest(
            cluster=self._cluster, sender=self._node, epoch=under_epoch, seconds=seconds
        )
        reply = await self._call("Prepare", request, pb.PrepareReply, timeout_seconds)
        if reply.code:
            raise _error_from_reply(reply)

    async def switchover_step(self, under_epoch: int, step: str, to: str, timeout_seconds: float) -> None:
        """Has the peer take one step of a switchover; returns when it is complete.

        Raises the peer's ``ClusterError``.
        """
        request = pb.SwitchoverStepRequest(
            cluster=self._cluster, sender=self._node, epoch=under_epoch, step=step, successor=to
        )
        reply = await self._call("SwitchoverStep", request, pb.SwitchoverStepReply, timeout_seconds)
        if reply.code:
            raise _error_from_reply(reply)

    async def drain_pool(self, step: str, drain: PoolDrain, timeout_seconds: float) -> None:
        """Has the peer take one step of a drain; returns when it is complete.

        Raises the peer's ``ClusterError``.
        """
        request = encode(pb.DrainPoolRequest, drain, cluster=self._cluster, sender=self._node, step=step)
        reply = await self._call("DrainPool", request, pb.DrainPoolReply, timeout_seconds)
        if reply.code:
            raise _error_from_reply(reply)

    async def exchange_revision(self, body: bytes, timeout_seconds: float) -> bytes:
        """Sends this node's offer and returns the peer's. Raises ``ClusterError``.

        A failure is not recorded as the link's problem, which the heartbeats keep up to date.
        """
        request = pb.RevisionRequest(cluster=self._cluster, sender=self._node, body=body)
        methods = await self._ensure_stub()
        try:
            reply = await methods.ExchangeRevision(request, timeout=timeout_seconds, metadata=self._metadata)
        except grpc.aio.AioRpcError as error:
            raise describe_failed_revision_call(self.name, error, timeout_seconds) from None
        except asyncio.CancelledError:
            self._raise_if_link_closed()
            raise
        return body_of(reply)

    async def change_holders(
        self,
        under_epoch: int,
        token: str,
        reason: str,
        timeout_seconds: float,
        *,
        add_bytes: int = 0,
        remove_unit: str = "",
        resize_unit: str = "",
    ) -> tuple[str, int]:
        """Has the peer add or remove a pool holder, or resize an engine; then returns the unit and its memory in bytes.

        ``add_bytes`` is the engine's new total with ``resize_unit``, and is ignored with ``remove_unit``. ``token``
        identifies a repeated request. Raises ``ClusterError`` if the call fails or the peer reports an error.
        """
        request = encode(
            pb.ChangeHoldersRequest,
            cluster=self._cluster,
            sender=self._node,
            epoch=under_epoch,
            token=token,
            reason=reason,
            resize_unit=resize_unit,
        )
        if remove_unit:
            request.remove_unit = remove_unit
        else:
            request.add_bytes = add_bytes
        reply = await self._call("ChangeHolders", request, pb.ChangeHoldersReply, timeout_seconds)
        if reply.code:
            raise _error_from_reply(reply)
        accept(reply)
        return reply.unit, reply.memory_bytes

    async def fetch_events(self, last: int, after_id: int, timeout_seconds: float) -> list[Event]:
        """Returns the peer's newest events after ``after_id``, oldest first; at most ``last`` unless that is 0."""
        request = pb.PeerEventsRequest(cluster=self._cluster, sender=self._node, last=last, after_id=after_id)
        reply = await self._call("Events", request, pb.PeerEventsReply, timeout_seconds)
        return self._parse_reply(events_from_wire, reply)

    async def stream_logs(
        self, unit: str, lines: int, timeout_seconds: float, *, follow: bool
    ) -> AsyncGenerator[list[str]]:
        """Yields lists of the output lines of a unit on the peer.

        Raises ``ClusterError`` if the call fails or the peer reports an error.

        With ``follow`` there is no time limit: close the generator (``aclosing``) to disconnect.
        """
        request = encode(
            pb.PeerLogsRequest,
            cluster=self._cluster,
            sender=self._node,
            unit=unit,
            lines=lines,
            follow=follow,
            batched=True,
        )
        methods = await self._ensure_stub()
        call = methods.Logs(request, timeout=None if follow else timeout_seconds, metadata=self._metadata)
        try:
            async for message in call:
                if message.code:
                    raise _error_from_reply(message)
                yield self._parse_reply(lines_from_wire, message)
        except grpc.aio.AioRpcError as error:
            raise self._record_failure("Logs", error, timeout_seconds) from None
        except asyncio.CancelledError:
            self._raise_if_link_closed()
            raise
        finally:
            call.cancel()

    async def forward(
        self, call: ForwardedCall, timeout_seconds: float, *, waits: bool
    ) -> bytes | ClusterError:
        """Has the peer run a control call, and returns the serialized reply or the error that the peer has sent.

        Raises ``ClusterError`` if the peer cannot be asked.

        A call that ``waits`` may last an hour. It gets a connection of its own, so that it takes no stream from an
        election, and outlasts a renewed certificate.
        """
        try:
            async with asyncio.timeout(timeout_seconds):
                if waits:
                    async with self._open_channel() as channel:
                        methods = peers_pb2_grpc.PeersStub(channel)  # type: ignore[no-untyped-call]
                        return await self._forward_on(methods, call, timeout_seconds)
                async with self._quick_forwards:
                    return await self._forward_on(await self._ensure_stub(), call, timeout_seconds)
        except TimeoutError:
            # Not the link's problem: the caller has chosen the time, and it may be short.
            raise ClusterError(
                f"{self.name} does not answer",
                why=self.problem or f"no answer within {timeout_seconds:g} s",
                hint="see kvtierctl peers there and here",
                code="cluster.unreachable",
            ) from None

    async def _forward_on(
        self, methods: Any, call: ForwardedCall, timeout_seconds: float
    ) -> bytes | ClusterError:
        """Makes the call of ``forward`` with this stub, and joins the reply's pieces."""
        request = encode(pb.PeerForwardRequest, call, cluster=self._cluster, sender=self._node)
        # The caller's timeout comes first. This one ends the work on the peer if the cancellation is lost.
        stream = methods.Forward(request, timeout=timeout_seconds + 1, metadata=self._metadata)
        reply = bytearray()
        try:
            async for piece in stream:
                if failure := append_piece(reply, piece):
                    return failure
        except grpc.aio.AioRpcError as error:
            raise self._record_failure("Forward", error, timeout_seconds) from None
        except asyncio.CancelledError:
            self._raise_if_link_closed()
            raise
        finally:
            stream.cancel()
        return bytes(reply)

    async def report_workers[Reply](
        self,
        request: pb.ReportWorkersRequest,
        read: Callable[[pb.ReportWorkersReply], Reply],
        timeout_seconds: float,
    ) -> Reply:
        """Reports this node's engines, and returns what ``read`` makes of the reply.

        Sets the cluster and the sender in ``request``.
        """
        request.cluster = self._cluster
        request.sender = self._node
        reply = await self._call("ReportWorkers", request, pb.ReportWorkersReply, timeout_seconds)
        return self._parse_reply(read, reply)

    async def report_accesses(self, request: pb.ReportAccessesRequest, timeout_seconds: float) -> int:
        """Sends a sample of accesses to the master and returns the sampling level for the next sample.

        Sets the cluster and the sender in ``request``.
        """
        request.cluster = self._cluster
        request.sender = self._node
        reply = await self._call("ReportAccesses", request, pb.ReportAccessesReply, timeout_seconds)
        return reply.level

    async def watch(self, timeout_seconds: float) -> AsyncGenerator[OfferedView]:
        """Yields the peer's current view and then each update; raises ``ClusterError`` on failure or timeout.

        Close the generator (``aclosing``) to disconnect.
        """
        request = pb.WatchRequest(cluster=self._cluster, sender=self._node)
        call = (await self._ensure_stub()).WatchView(
            request, timeout=timeout_seconds, metadata=self._metadata
        )
        try:
            async for view in call:
                self.record_contact()
                self.problem = ""
                if view.cluster != self._cluster:
                    raise self._record_malformed(malformed_error(f"a view of cluster {view.cluster[:40]!r}"))
                yield self._parse_reply(_offer_from_wire, view)
        except grpc.aio.AioRpcError as error:
            raise self._record_failure("WatchView", error, timeout_seconds) from None
        except asyncio.CancelledError:
            self._raise_if_link_closed()
            raise
        finally:
            call.cancel()

    async def close(self) -> None:
        """Disconnects; the next call connects again (with new certificates, if they have been renewed)."""
        # Forgotten before the await, so that a call that comes meanwhile does not use the closing channel.
        channel = self._channel
        self._channel = None
        self._methods = None
        if self._pending_health_check is not None:
            self._pending_health_check.cancel()
        if channel is not None:
            await channel.close(None)

    # -- internals

    async def _ensure_stub(self) -> Any:
        """Returns the gRPC stub, on a new channel if none is open or the certificates have been reloaded.

        If no channel can be opened, records the ``ClusterError`` as the link's problem and raises that error.
        """
        generation = self._security.generation
        if self._methods is None or generation != self._generation:
            await self.close()  # a channel keeps the certificate that it began with
            self._channel = self._open_channel()
            self._methods = peers_pb2_grpc.PeersStub(self._channel)  # type: ignore[no-untyped-call]
            self._generation = generation
        return self._methods

    def _open_channel(self) -> grpc.aio.Channel:
        """Returns a new channel to the peer. A ``ClusterError`` is recorded as the link's problem and raised again."""
        options = channel_options(
            max_backoff_seconds=self._max_backoff_seconds, keepalive_seconds=self._keepalive_seconds
        )
        try:
            return self._security.channel(self.name, options=options)
        except ClusterError as error:
            self.problem = error.message
            self._refusals.record(self.name, "own-certificate", error.message, what="peer not called")
            raise

    async def _call[Reply](
        self, method: str, request: Any, reply: type[Reply], timeout_seconds: float
    ) -> Reply:
        """Makes a unary call, records the outcome on the link, and returns the reply or raises ``ClusterError``."""
        methods = await self._ensure_stub()
        try:
            answer = await getattr(methods, method)(request, timeout=timeout_seconds, metadata=self._metadata)
        except grpc.aio.AioRpcError as error:
            raise self._record_failure(method, error, timeout_seconds) from None
        except asyncio.CancelledError:
            self._raise_if_link_closed()
            raise
        self.record_contact()
        self.problem = ""
        self.answered_seconds = self._now()
        return cast("Reply", answer)

    def _raise_if_link_closed(self) -> None:
        """Raises ``ClusterError`` in place of a caught ``CancelledError``, unless the current task is being cancelled.

        gRPC also raises ``CancelledError`` when the channel is closed under a call, as for a renewed certificate.
        """
        task = asyncio.current_task()
        if task is not None and not task.cancelling():
            raise ClusterError(
                f"the link to {self.name} was closed",
                hint="run the command again",
                code="cluster.unreachable",
            ) from None

    def _parse_reply[Wire, Reply](self, read: Callable[[Wire], Reply], wire: Wire) -> Reply:
        """Returns ``read(wire)``; a ``ClusterError`` is recorded as a malformed reply and raised again."""
        try:
            return read(wire)
        except ClusterError as error:
            raise self._record_malformed(error) from None

    def _record_malformed(self, error: ClusterError) -> ClusterError:
        """Records a malformed reply as the link's problem and as a refusal, and returns ``error`` to be raised."""
        self.problem = error.message
        self._refusals.record(self.name, "malformed-answer", error.message, what="answer refused")
        return error

    def _queue_health_check(self) -> None:
        """Starts a health check that waits for the connection, unless one is waiting. The answer is ignored.

        After a failure gRPC connects again by itself, which may be long before the next heartbeat. The peer would
        take that connection without a call for a failed handshake.
        """
        is_waiting = self._pending_health_check is not None and not self._pending_health_check.done()
        if self._channel is None or is_waiting:
            return
        health = health_pb2_grpc.HealthStub(self._channel)
        request = health_pb2.HealthCheckRequest()
        self._pending_health_check = health.Check(request, timeout=HEALTH_CHECK_SECONDS, wait_for_ready=True)

    def _record_failure(
        self, method: str, error: grpc.aio.AioRpcError, timeout_seconds: float
    ) -> ClusterError:
        """Records a failed call as the link's problem and as a refusal, and returns the error to raise.

        A view stream's timeout is not recorded. Unless the peer refused the call, a health check is queued.
        """
        code, cause, why = classify_rpc_error(error, timeout_seconds)
        if code == "cluster.refused":
            self.record_contact()
        else:
            self._queue_health_check()
        if self.facts is not None and cause not in _SIGNS_OF_LIFE:
            why = _SHUTDOWN_TEXTS.get(self.facts.farewell, why)
        if not (method == "WatchView" and cause == "timeout"):  # streams are reopened from time to time
            self.problem = why
            self._refusals.record(self.name, f"call-{cause}", why, what="call to a peer failed")
        return ClusterError(
            f"{self.name} " + ("refuses the call" if code == "cluster.refused" else "cannot be reached"),
            why=why,
            hint="see kvtierctl peers there and here",
            code=code,
        )


_REFUSAL_CODES = {
    grpc.StatusCode.PERMISSION_DENIED,
    grpc.StatusCode.FAILED_PRECONDITION,
    grpc.StatusCode.INVALID_ARGUMENT,
    grpc.StatusCode.RESOURCE_EXHAUSTED,
    grpc.StatusCode.UNIMPLEMENTED,
}


def classify_rpc_error(error: grpc.aio.AioRpcError, timeout_seconds: float) -> tuple[str, str, str]:
    """Classifies a failed call as (error code, short cause, explanation).

    ``timeout_seconds`` is only quoted in the explanation of a timeout.
    """
    status = error.code()
    details = (error.details() or "").strip()
    if status == grpc.StatusCode.DEADLINE_EXCEEDED:
        return "cluster.unreachable", "timeout", f"no answer within {timeout_seconds:g} s"
    if status in _REFUSAL_CODES:
        return "cluster.refused", "refused", details or status.name
    low = details.lower()
    if status == grpc.StatusCode.CANCELLED:
        return "cluster.unreachable", "down", "it has ended the call"
    for sign, cause, why in _ERROR_PATTERNS:
        if sign in low:
            return "cluster.unreachable", cause, why
    return "cluster.unreachable", "failed", details.rsplit("last error:", 1)[-1].strip() or status.name


# gRPC gives what went wrong as text only. A row is (text in lower case, cause, explanation); the first match counts.
_ERROR_PATTERNS: Sequence[tuple[str, str, str]] = (
    ("certificate has expired", "tls", "its certificate has expired, or the clock here is wrong"),
    ("certificate is not yet valid", "tls", "its certificate is not valid yet, or the clock here is wrong"),
    ("hostname verification", "tls", "its certificate is another node's"),
    ("certificate_verify_failed", "tls", "its certificate is not signed by the cluster's CA"),
    ("connection refused", "down", "nothing listens there: kvtierd does not run, or uses another port"),
    ("cancelling all calls", "down", "it is shutting down"),
    ("no route to host", "network", "there is no route to it"),
    ("network is unreachable", "network", "there is no route to it"),
    ("ping timeout", "silent", "it has stopped answering"),
    ("ping_timeout", "silent", "it has stopped answering"),
    # With TLS 1.3 a server judges the client's certificate after the client has taken the handshake for done.
    (
        "socket closed",
        "hung-up",
        "it hung up: it was ended, or it does not accept this node's certificate",
    ),
)


def _error_from_reply(reply: FailableReply) -> ClusterError:
    """Returns the peer's error, by default as ``cluster.refused``."""
    accept(reply)
    return ClusterError(reply.problem, why=reply.why, hint=reply.hint, code=reply.code or "cluster.refused")


def body_of(reply: pb.RevisionReply) -> bytes:
    """Returns the reply's body, or raises the ``ClusterError`` that it carries."""
    if reply.code:
        raise _error_from_reply(reply)
    return reply.body


def append_piece(reply: bytearray, piece: pb.PeerForwardPiece) -> ClusterError | None:
    """Adds a piece to a forwarded call's reply, or returns the error that it carries. Raises ``cluster.malformed``."""
    if piece.code:
        return _error_from_reply(piece)
    reply += piece.data
    if len(reply) > MAX_REPLY_BYTES:
        raise malformed_error(f"a reply of more than {MAX_REPLY_BYTES} bytes")
    return None


def describe_failed_revision_call(peer: str, error: Any, timeout_seconds: float) -> ClusterError:
    """Returns the error of a call about revisions that has got no reply."""
    code, _, why = classify_rpc_error(error, timeout_seconds)
    return ClusterError(why, hint=f"see kvtierctl peers on {peer}", code=code)


def _offer_from_wire(wire: pb.View) -> OfferedView:
    """Validates and decodes a view with its revision and age. Raises ``cluster.malformed``."""
    return OfferedView(view_from_wire(wire), wire.revision, wire.age_seconds)


def _heartbeat_reply_from_wire(wire: pb.HelloReply) -> HeartbeatReply:
    """Decodes a reply to a hello; the two clock times are validated and left out. Raises ``cluster.malformed``."""
    # Called only to validate: ``hello`` takes both times from the reply itself.
    check_seconds("received", wire.received_unix_seconds)
    check_seconds("sent", wire.sent_unix_seconds)
    summary = accept_summary(wire.summary) if wire.HasField("summary") else None
    return HeartbeatReply(facts_from_wire(wire.facts), _offer_from_wire(wire.view), summary)


async def close_links(links: Sequence[PeerLink]) -> None:
    """Closes the channels of all links, ignoring a channel that gRPC cannot close."""
    for link in links:
        with contextlib.suppress(grpc.aio.UsageError):
            await link.close()
