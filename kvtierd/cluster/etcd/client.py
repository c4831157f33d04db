"""A minimal etcd client that uses one member at a time and fails over to the next.

Requests are not retried here, because a failed request may still have been applied. A timeout also closes the
connection: after a partition, TCP's retransmission back-off can last as long as the partition did.

A member that was set up anew on its own looks like an emptied etcd, in which a second master could be elected. So an
answer counts only if it has the cluster id that most endpoints last gave.
"""

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncGenerator, Callable
from pathlib import Path
from typing import Any

import grpc
import structlog

from kvtierd.base.tasks import suppress_and_log
from kvtierd.cluster.etcd.v3 import rpc_pb2 as pb
from kvtierd.cluster.etcd.v3 import rpc_pb2_grpc as _stubs
from kvtierd.settings.cluster import EtcdTlsSettings

stubs: Any = _stubs  # generated without types
_log = structlog.get_logger(__name__)
_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),  # a new channel is a new connection
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.min_reconnect_backoff_ms", 1000),
    ("grpc.max_reconnect_backoff_ms", 1000),
)
# Makes a partitioned member fail fast instead of blocking.
_METADATA = (("hasleader", "true"),)
# Every member would answer the same. Any other code is about the member that was asked, or the way to it: the next one
# is tried. That includes FAILED_PRECONDITION, the answer of a learner since etcd 3.6.
_REFUSAL_CODES = frozenset({
    grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.NOT_FOUND, grpc.StatusCode.ALREADY_EXISTS,
    grpc.StatusCode.OUT_OF_RANGE, grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED,
})  # fmt: skip
_ERRORS = (grpc.aio.AioRpcError, grpc.aio.UsageError, grpc.aio.InternalError, OSError, ValueError)
_UNCONFIRMED = "is not used until more than half of the endpoints answer with its cluster id"


class EtcdError(Exception):
    """A request failed or its outcome is unknown. The text names the member and is for operators.

    ``refused``: etcd rejected it, so nothing was applied, and another member would reject it too.
    """

    def __init__(self, text: str, *, refused: bool = False) -> None:
        super().__init__(text)
        self.refused = refused


class _ClusterIdError(EtcdError):
    """The member has answered, but with a cluster id that is not the accepted one."""


@dataclasses.dataclass(slots=True)
class EtcdMemberContact:
    """The last contact with a member. ``cluster_id`` is ``None`` if it has never answered."""

    problem: str = ""
    cluster_id: int | None = None


class EtcdClient:
    """A gRPC client for one etcd member at a time. All calls come from one asyncio loop."""

    def __init__(
        self, endpoints: tuple[str, ...], tls: EtcdTlsSettings | None, *, attempt_seconds: float
    ) -> None:
        self.contacts = {endpoint: EtcdMemberContact() for endpoint in endpoints}
        # Never empty: ``ClusterSettings`` refuses mode etcd without endpoints.
        self._endpoints = endpoints
        self._tls = tls
        self._attempt_seconds = attempt_seconds
        self._endpoint_index = 0
        self._cluster_id: int | None = None
        # Leads to ``endpoint``, and is shared by requests and the watch: closing it ends them all.
        self._channel: grpc.aio.Channel | None = None

    @property
    def endpoint(self) -> str:
        """The member that is asked next."""
        return self._endpoints[self._endpoint_index]

    async def read(self, request: pb.RangeRequest) -> pb.RangeResponse:
        """Reads a range of etcd keys, skipping members whose cluster id is not accepted. Raises ``EtcdError``."""
        # One attempt per member; ``_accept_answer`` moves to the next. Only the last attempt's wrong id is raised.
        for _ in self._endpoints[1:]:
            with contextlib.suppress(_ClusterIdError):
                return await self._read_from_current_member(request)
        return await self._read_from_current_member(request)

    async def transact(self, request: pb.TxnRequest) -> pb.TxnResponse:
        """Runs a transaction. After an ``EtcdError`` the transaction may still be applied, even later."""
        answer: pb.TxnResponse = await self._call(lambda channel: stubs.KVStub(channel).Txn, request)
        return answer

    async def grant(self, ttl_seconds: int) -> pb.LeaseGrantResponse:
        """Requests a new lease; etcd may grant a longer TTL. Raises ``EtcdError``."""
        answer: pb.LeaseGrantResponse = await self._call(
            lambda channel: stubs.LeaseStub(channel).LeaseGrant, pb.LeaseGrantRequest(TTL=ttl_seconds)
        )
        return answer

    async def revoke(self, lease: int) -> None:
        """Revokes an unused lease. A failure raises nothing, and the lease then expires by itself."""
        request = pb.LeaseRevokeRequest(ID=lease)
        with suppress_and_log("revoking a lease in etcd", EtcdError):
            await self._call(lambda channel: stubs.LeaseStub(channel).LeaseRevoke, request)

    async def keep_alive(self, lease: int) -> pb.LeaseKeepAliveResponse:
        """Renews the lease once; a TTL of 0 in the response means that there is no such lease. Raises ``EtcdError``."""
        request = pb.LeaseKeepAliveRequest(ID=lease)
        endpoint = self.endpoint
        try:
            keeping = stubs.LeaseStub(self._ensure_channel()).LeaseKeepAlive(
                iter([request]), timeout=self._attempt_seconds, metadata=_METADATA
            )
            async for received in keeping:
                keeping.cancel()
                answer: pb.LeaseKeepAliveResponse = received
                await self._accept_answer(endpoint, answer.header.cluster_id)
                return answer
        except _ERRORS as error:
            raise await self._handle_failure(endpoint, error) from None
        raise await self._handle_failure(endpoint, OSError("ended without an answer"))

    async def watch(self, request: pb.WatchRequest) -> AsyncGenerator[pb.WatchResponse]:
        """Yields watch responses until the member or the connection ends. Raises ``EtcdError``."""
        endpoint = self.endpoint
        try:
            watching = stubs.WatchStub(self._ensure_channel()).Watch(metadata=_METADATA)
            try:
                await watching.write(request)
                async for answer in watching:
                    yield answer
            finally:
                watching.cancel()
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            # Nobody cancelled this task: the connection was given up.
            raise EtcdError(f"etcd {endpoint}: given up") from None
        except _ERRORS as error:
            raise EtcdError(f"etcd {endpoint}: {_describe_error(endpoint, error)}") from None

    async def close(self) -> None:
        """Closes the channel, which ends pending requests and the watch. A later request opens a new channel."""
        # Forgotten before the await, so that a request that comes meanwhile opens a new channel.
        channel = self._channel
        self._channel = None
        if channel is not None:
            await channel.close(None)

    # -- internals

    def _ensure_channel(self) -> grpc.aio.Channel:
        """Returns the channel to the current member, opened if needed. Raises ``OSError`` for an unreadable TLS file."""
        if self._channel is None:
            if self._tls is None:
                self._channel = grpc.aio.insecure_channel(self.endpoint, options=_OPTIONS)
            else:
                ca, key, certificate = (
                    Path(path).read_bytes() for path in (self._tls.ca, self._tls.key, self._tls.cert)
                )
                credentials = grpc.ssl_channel_credentials(ca, key, certificate)
                self._channel = grpc.aio.secure_channel(self.endpoint, credentials, options=_OPTIONS)
        return self._channel

    async def _read_from_current_member(self, request: pb.RangeRequest) -> pb.RangeResponse:
        answer: pb.RangeResponse = await self._call(lambda channel: stubs.KVStub(channel).Range, request)
        return answer

    async def _call(self, method: Callable[[grpc.aio.Channel], Any], request: Any) -> Any:
        """Sends one request to the current member, records the outcome and returns the response.

        A failure raises ``EtcdError`` and, unless etcd refused the request, switches to the next member.
        """
        endpoint = self.endpoint
        try:
            answer = await method(self._ensure_channel())(
                request, timeout=self._attempt_seconds, metadata=_METADATA
            )
        except _ERRORS as error:
            raise await self._handle_failure(endpoint, error) from None
        await self._accept_answer(endpoint, answer.header.cluster_id)
        return answer

    async def _accept_answer(self, endpoint: str, cluster_id: int) -> None:
        """Records a member's answer, and adopts its cluster id if most endpoints report that id.

        If the id is not accepted, switches to the next member and raises ``_ClusterIdError``.
        """
        contact = self.contacts[endpoint]
        contact.cluster_id = cluster_id
        if cluster_id != self._cluster_id and self._has_majority(cluster_id):
            # The members whose problem is their cluster id. They must be found before the accepted id changes,
            # because ``_id_problem`` depends on it.
            unused = {
                n: c for n, c in self.contacts.items() if c.problem and c.problem == self._id_problem(c)
            }
            self._cluster_id = cluster_id
            for name, other in unused.items():
                self._set_member_problem(name, self._id_problem(other))
        self._set_member_problem(endpoint, self._id_problem(contact))
        if problem := contact.problem:
            await self._fail_over_from(endpoint)
            raise _ClusterIdError(f"etcd {endpoint}: {problem}")

    def _has_majority(self, cluster_id: int) -> bool:
        """Returns whether more than half of the endpoints last answered with this cluster id.

        For the first id, half of the endpoints are enough if the other half fails to answer.
        """
        others = [c for c in self.contacts.values() if c.cluster_id != cluster_id]
        if 2 * len(others) == len(self.contacts) and self._cluster_id is None:
            return all(c.problem not in {"", _UNCONFIRMED} for c in others)
        return 2 * len(others) < len(self.contacts)

    def _id_problem(self, contact: EtcdMemberContact) -> str:
        """Returns why the member's cluster id is not accepted; "" if it is accepted or not known yet."""
        if contact.cluster_id in {None, self._cluster_id}:
            return ""
        if self._cluster_id is None:
            return _UNCONFIRMED
        return (
            f"belongs to another etcd (cluster id {contact.cluster_id:x}, not {self._cluster_id:x});"
            " add it to this one again with etcdctl member add, or remove it from [cluster.etcd] endpoints"
        )

    def _set_member_problem(self, endpoint: str, problem: str) -> None:
        """Stores the member's problem ("" for none), and logs a new failure."""
        if problem not in {"", _UNCONFIRMED, self.contacts[endpoint].problem}:
            _log.info("etcd.member", endpoint=endpoint, state=problem)
        self.contacts[endpoint].problem = problem

    async def _fail_over_from(self, endpoint: str) -> None:
        """Switches to the next member and closes the channel, if ``endpoint`` is still the current member."""
        # A failure of a member that has been left already must not close the channel to the next one.
        if endpoint == self.endpoint:
            self._endpoint_index = (self._endpoint_index + 1) % len(self._endpoints)
            await self.close()

    async def _handle_failure(self, endpoint: str, error: Exception) -> EtcdError:
        """Records the failure, switches to the next member unless etcd refused, and returns the error to raise."""
        words = _describe_error(endpoint, error)
        self._set_member_problem(endpoint, words)
        other_member = not _is_refusal(error)
        if other_member:
            await self._fail_over_from(endpoint)
        return EtcdError(f"etcd {endpoint}: {words}", refused=not other_member)


def _is_refusal(error: Exception) -> bool:
    """Returns whether etcd rejected the request in a way that every other member would too."""
    if not isinstance(error, grpc.aio.AioRpcError):
        return False
    if error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED:  # etcd is full, or this one member is overloaded
        return "space exceeded" in (error.details() or "")
    return error.code() in _REFUSAL_CODES


def _describe_error(endpoint: str, error: Exception) -> str:
    """Returns a short reason for the error. ``endpoint`` is not shown; it is cut from gRPC's text."""
    if isinstance(error, grpc.aio.AioRpcError):
        if error.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
            return "does not answer"
        # gRPC reports a failed connection as "failed to connect to all addresses; last error: UNKNOWN: ipv4:...: what".
        details = (error.details() or "").rpartition("last error: ")[2].rpartition(f"{endpoint}: ")[2]
        details = details.removeprefix("etcdserver: ")
        return details or error.code().name
    if isinstance(error, OSError) and error.filename:
        return f"{error.filename}: {error.strerror}"
    return str(error) or type(error).__name__
