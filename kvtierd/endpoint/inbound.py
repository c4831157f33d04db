"""The master's side of a hop: accepts links from other endpoints and relays them to the local MetaService.

It accepts configured peers of this cluster with a matching certificate and the assigned epoch. The master's mode
and admission apply to peers' clients as to its own, so a quiesce or purge does not depend on other nodes knowing of
it.

Unauthenticated connections, links per peer, and the size and duration of a hello are all limited.
"""

from __future__ import annotations

import asyncio
import collections
import logging
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any, cast

from kvtierd.endpoint.admission import NotAdmitted, read_handshake
from kvtierd.endpoint.clients import ClientCounters, ClientProcess, Identity
from kvtierd.endpoint.config import EndpointConfig
from kvtierd.endpoint.dial import SHUTDOWN_SECONDS, connect, tune
from kvtierd.endpoint.identity import is_alive
from kvtierd.endpoint.listeners import bind
from kvtierd.endpoint.peers import names
from kvtierd.endpoint.peers.certificates import Certificates, refusal_of
from kvtierd.endpoint.peers.counters import HopRefusals, PeerRow, row_dict
from kvtierd.endpoint.peers.hop import ALPN, HELLO_BYTES, Hello, HopProtocolError, HopReply, HopVerdict, Port
from kvtierd.endpoint.relay.actions import LinkTimes, Mode
from kvtierd.endpoint.relay.connection import MetaConnection
from kvtierd.endpoint.relay.link import Link
from kvtierd.endpoint.relay.pump import ClientConnection, Receiver, ServerConnection
from kvtierd.endpoint.state import Admission, EndpointState
from kvtierd.endpoint.targets import Address, Target
from kvtierd.endpoint.watcher import BackendWatcher
from kvtierd.errors import EndpointError
from kvtierd.memcache import framing

_log = logging.getLogger(__name__)
MAX_UNKNOWN = 256  # connections that are not authenticated yet
MAX_UNKNOWN_PER_HOST = 128
HEALTH_CHECK_RESERVE = 8
LISTEN_AGAIN_SECONDS = 1.0
LOCAL_DIAL_SECONDS = 1.0
_NEVER_SECONDS = 1e9  # the client's own endpoint applies the timeouts


class _Refusal(Exception):  # noqa: N818
    """This connection is not let in. ``verdict`` is what the peer is told, if it may be told anything."""

    def __init__(self, reason: str, verdict: HopVerdict | None = None) -> None:
        super().__init__(reason)
        self.verdict = verdict


class _PendingConnection(Receiver):
    """An accepted connection that is not authenticated yet."""

    def __init__(self, host: str) -> None:
        self.host = host
        self.transport = cast("asyncio.Transport", None)
        self.received = bytearray()
        self.activity = asyncio.Event()
        self.connected = self.lost = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.connected = True

    def data_received(self, data: bytes) -> None:
        self.received += data
        self.activity.set()
        if len(self.received) >= HELLO_BYTES:
            self.transport.pause_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True
        self.activity.set()

    async def hello(self) -> Hello:
        """Waits for it. Raises ``_Refusal``."""
        while len(self.received) < HELLO_BYTES and not self.lost:
            if self.received and not self.received.startswith(b"kvth"[: len(self.received)]):
                raise _Refusal("not-hop")
            self.activity.clear()
            await self.activity.wait()
        if self.lost:
            raise _Refusal("hung-up")
        if len(self.received) > HELLO_BYTES:
            raise _Refusal("oversized")  # nothing may follow before the answer
        try:
            return Hello.decode(bytes(self.received))
        except HopProtocolError as error:
            reason = str(error)
            raise _Refusal(reason, HopVerdict.OTHER_VERSION if reason == "other-version" else None) from None


class InboundMeta(MetaConnection):
    """A peer's link on the meta port. The peer answers its client; here the link only ends."""

    row: PeerRow

    def server_gone(self) -> None:
        """The MetaService closed: what is in flight gets its errors, and then the peer is told."""
        super().server_gone()
        self.transport.close()

    def cut(self, *, shutdown: bool = False) -> None:
        """Ends it at once, on both sides."""
        if self.link is None:
            super().cut()
        else:
            self.run(self.link.client_lost())


class InboundStore(ClientConnection):
    """A peer's link on the config-store port."""

    row: PeerRow

    def __init__(self, events: Any) -> None:
        super().__init__(events)
        self.counters = ClientCounters()

    def data_received(self, data: bytes) -> None:
        self.counters.bytes_from_client += len(data)
        super().data_received(data)

    def server_data(self, data: bytes) -> None:
        """Bytes from the config store."""
        self.counters.bytes_to_client += len(data)
        super().server_data(data)

    def eof_received(self) -> bool:
        """TLS has no half-closed connections: it is over."""
        super().eof_received()
        return False


class PeerListener:
    """Listens for peers and keeps their links.

    Args:
        config: the endpoint's; ``config`` is replaced when the list of peers is read again.
        state: the endpoint's.
        watcher: told when a link to the MetaService breaks.
        certificates: ``None`` with ``insecure``.
        saw_epoch: told of a higher epoch; returns when it is on disk and this endpoint has drawn the consequences.
    """

    def __init__(
        self,
        config: EndpointConfig,
        state: EndpointState,
        watcher: BackendWatcher,
        certificates: Certificates | None,
        saw_epoch: Callable[[int], Awaitable[None]],
    ) -> None:
        self.config = config
        self._state = state
        self._watcher = watcher
        self._certificates = certificates
        self._saw_epoch = saw_epoch
        self._times = LinkTimes(
            silence=_NEVER_SECONDS, registration_silence=_NEVER_SECONDS, hold=config.hold_seconds
        )
        self._rows: dict[str, PeerRow] = {}
        self._refusals = HopRefusals()
        self._listen_error = "" if config.peer_listen is None else "not tried yet"
        self._unknown: dict[_PendingConnection, asyncio.Task[None]] = {}
        self.links: set[InboundMeta | InboundStore] = set()

    # -- lifecycle -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Takes links until it is cancelled."""
        if self.config.peer_listen is None:
            return
        loop = asyncio.get_running_loop()
        with await self._bind(self.config.peer_listen) as listener:
            while True:
                try:
                    accepted, address = await loop.sock_accept(listener)
                except OSError as error:  # no descriptors left, or the connection was gone already
                    _log.warning("cannot accept a link from a peer: %s", error)
                    await asyncio.sleep(LISTEN_AGAIN_SECONDS / 10)
                    continue
                self._arrived(accepted, str(address[0]))

    async def _bind(self, address: Address) -> socket.socket:
        """Binds, retrying while the node's address is not up yet."""
        while True:
            try:
                listener = bind(address)
            except EndpointError as error:
                if self._listen_error != error.message:
                    _log.warning("no links from peers: %s", error.message)
                self._listen_error = error.message
                await asyncio.sleep(LISTEN_AGAIN_SECONDS)
            else:
                self._listen_error = ""
                _log.info("listening for peers on %s", address)
                return listener

    def close(self) -> None:
        """The links there are end."""
        for task in list(self._unknown.values()):
            task.cancel()
        self.drop()

    def drop(self, *, only: str | None = None) -> int:
        """Ends every link at once, or those of one peer. Returns how many."""
        going = [c for c in self.links if only in (None, c.row.name)]
        for connection in going:
            connection.cut()
        return len(going)

    def peers_changed(self, config: EndpointConfig) -> None:
        """Applies a reloaded peer list and drops the links of removed peers."""
        self.config = config
        for name in [name for name in self._rows if config.peer(name) is None]:
            self.drop(only=name)
            del self._rows[name]

    # -- admission -------------------------------------------------------------------------------

    def _arrived(self, accepted: socket.socket, host: str) -> None:
        pending = _PendingConnection(host)
        same_host = sum(other.host == host for other in self._unknown)
        if len(self._unknown) >= MAX_UNKNOWN or same_host >= MAX_UNKNOWN_PER_HOST:
            self._refused("crowded", "", pending)
            accepted.close()
            return
        task = asyncio.create_task(self._admit(accepted, pending))
        self._unknown[pending] = task
        task.add_done_callback(lambda _: self._unknown.pop(pending, None))

    async def _admit(self, accepted: socket.socket, pending: _PendingConnection) -> None:
        peer = ""
        try:
            async with asyncio.timeout(self.config.handshake_seconds):
                await self._secure(accepted, pending)
                hello = await pending.hello()
            peer = self._identify(pending, hello)
            await self._check_admission(hello)
            connection, server = await self._connect(pending, hello)
            if isinstance(connection, InboundMeta):
                await self._start_meta(connection, server)
        except _Refusal as refusal:
            self._refused(str(refusal), peer, pending)
            if refusal.verdict is not None and not pending.lost:
                seen = self._state.epochs.seen
                pending.transport.write(HopReply(refusal.verdict, seen).encode())
            pending.transport.close()
        except BaseException as error:
            if pending.connected:
                pending.transport.abort()
            else:
                accepted.close()
            if isinstance(error, OSError | EndpointError):
                self._refused(
                    "no-tls" if isinstance(error, EndpointError) else refusal_of(error), peer, pending
                )
            elif isinstance(error, Exception):  # one peer's trouble must not be everyone's
                _log.exception("a link from a peer could not be let in")
            else:
                raise

    async def _secure(self, accepted: socket.socket, pending: _PendingConnection) -> None:
        """Performs the TLS handshake. Raises ``OSError`` (``SSLError``), or ``EndpointError`` without certificates."""
        extra: dict[str, Any] = {}
        if self._certificates is not None:
            extra = {
                "ssl": self._certificates.server(),
                "ssl_handshake_timeout": self.config.handshake_seconds,
                "ssl_shutdown_timeout": SHUTDOWN_SECONDS,
            }
        tune(accepted, self.config.hop_seconds)
        loop = asyncio.get_running_loop()
        await loop.connect_accepted_socket(lambda: pending, accepted, **extra)
        if self._certificates is not None:
            tls = pending.transport.get_extra_info("ssl_object")
            if tls.selected_alpn_protocol() != ALPN:
                raise _Refusal("not-hop")

    def _identify(self, pending: _PendingConnection, hello: Hello) -> str:
        """The peer's name, when the hello, the list and the certificate agree."""
        if hello.cluster != self.config.cluster:
            raise _Refusal(HopVerdict.OTHER_CLUSTER.reason, HopVerdict.OTHER_CLUSTER)
        peer = self.config.peer(hello.node)
        if peer is None:
            raise _Refusal(HopVerdict.UNKNOWN_PEER.reason, HopVerdict.UNKNOWN_PEER)
        if self._certificates is not None:
            certificate = pending.transport.get_extra_info("ssl_object").getpeercert()
            if not names.matches_node(names.dns_names(certificate), peer.name, self.config.cluster):
                raise _Refusal("wrong-name", HopVerdict.UNKNOWN_PEER)
        row = self._rows.setdefault(peer.name, PeerRow(peer.name, str(peer.address)))
        row.last_seen_unix_seconds = time.time()
        return peer.name

    async def _check_admission(self, hello: Hello) -> None:
        state = self._state
        if hello.epoch < state.epochs.seen:
            raise _refusal(HopVerdict.STALE_EPOCH)
        if hello.epoch > state.epochs.assigned:
            was_master = isinstance(state.target, Target)
            await self._saw_epoch(hello.epoch)
            raise _refusal(HopVerdict.DEPOSED if was_master else HopVerdict.NOT_MASTER)
        if not isinstance(state.route, Target):
            raise _refusal(HopVerdict.NOT_MASTER)
        if self._is_full(hello):
            raise _refusal(HopVerdict.TOO_MANY)
        if state.backend.process is not None and not is_alive(state.backend.process):
            self._watcher.request_check()  # with no link of its own this endpoint has not noticed
            raise _refusal(HopVerdict.META_SILENT)
        if not state.backend.reachable:
            raise _refusal(HopVerdict.META_GONE if state.backend.gone else HopVerdict.META_SILENT)
        if state.admission is not Admission.ALL and not (hello.joined or hello.health_check):
            raise _refusal(HopVerdict.NOT_ADMITTED)
        if hello.connection_generation and hello.connection_generation == state.backend.connection_generation:
            raise _refusal(HopVerdict.LATE_RETURN)

    def _is_full(self, hello: Hello) -> bool:
        limit = self.config.max_peer_links + (HEALTH_CHECK_RESERVE if hello.health_check else 0)
        return self._rows[hello.node].links >= limit

    async def _connect(
        self, pending: _PendingConnection, hello: Hello
    ) -> tuple[InboundMeta | InboundStore, ServerConnection]:
        """Connects to the MetaService, says yes, and hands the connection over to its protocol."""
        state, route = self._state, self._state.route
        assert isinstance(route, Target)
        target_generation = state.target_generation
        connection: InboundMeta | InboundStore
        connection = InboundMeta(self) if hello.port is Port.META else InboundStore(self)
        server = ServerConnection(connection)
        try:
            async with asyncio.timeout(LOCAL_DIAL_SECONDS):
                await connect(route.meta if hello.port is Port.META else route.config_store, lambda: server)
        except OSError as error:
            self._watcher.request_check()
            gone = isinstance(error, ConnectionRefusedError)
            raise _refusal(HopVerdict.META_GONE if gone else HopVerdict.META_SILENT) from None
        if pending.lost or target_generation != state.target_generation or route != state.route:
            server.abort()
            raise _Refusal("hung-up") if pending.lost else _refusal(HopVerdict.NOT_MASTER)
        if self._is_full(hello):  # others came while this one was connected
            server.abort()
            raise _refusal(HopVerdict.TOO_MANY)
        row = self._rows[hello.node]
        row.links += 1
        row.links_total += 1
        connection.row = row
        connection.connection_made(pending.transport)
        pending.transport.set_protocol(connection)
        pending.transport.write(
            HopReply(
                HopVerdict.ACCEPTED,
                state.epochs.assigned,
                state.backend.instance_id,
                state.backend.connection_generation,
            ).encode()
        )
        pending.transport.resume_reading()
        self.links.add(connection)
        if isinstance(connection, InboundStore):
            connection.attach(server)
        return connection, server

    async def _start_meta(self, connection: InboundMeta, server: ServerConnection) -> None:
        """The handshake of the client behind the peer, then the link."""
        client = ClientProcess(Identity(address=f"peer {connection.row.name}"))
        now = time.monotonic
        try:
            try:
                handshake = await read_handshake(connection, self.config.handshake_seconds)
            except framing.FramingError as error:
                if self._state.link_mode is Mode.RECOVER:
                    raise _Refusal("plain-in-recover") from None  # what is not understood cannot be filtered
                link = Link.plain(client, now(), self._times, str(error))
                connection.start_link(link, server, b"")
                return
            handshake_reply = await server.handshake(handshake, self.config.silence_seconds)
            if connection.gone:
                raise _Refusal("hung-up")
            if not handshake_reply.startswith(framing.HANDSHAKE_ACCEPTED):
                connection.transport.write(handshake_reply)
                raise _Refusal("meta-refused")
            link = Link(client, self._state.link_mode, now(), self._times)
            connection.start_link(link, server, handshake_reply)
        except BaseException as error:
            server.abort()
            connection.transport.close()
            if isinstance(error, OSError):
                self._watcher.request_check()
            if isinstance(error, OSError | NotAdmitted):
                raise _Refusal("meta-silent" if isinstance(error, OSError) else "slow") from None
            raise

    def _refused(self, reason: str, peer: str, pending: _PendingConnection) -> None:
        sender = peer or pending.host
        if peer in self._rows:
            self._rows[peer].refused[reason] += 1
        if self._refusals.count(reason, sender, time.monotonic()):
            _log.warning("refused a link from %s: %s (said once an hour)", sender, reason)

    # -- ConnectionEvents ------------------------------------------------------------------------

    def opened(self, connection: ClientConnection) -> None:
        """Nothing to do: the link was admitted before it was opened."""

    def gone(self, connection: ClientConnection) -> None:
        inbound = cast("InboundMeta | InboundStore", connection)
        if inbound in self.links:
            self.links.discard(inbound)
            inbound.row.ended(_counters(inbound))

    def backend_lost(self) -> None:
        """The MetaService closed a link."""
        self._watcher.request_check()

    def meta_links(self) -> list[tuple[MetaConnection, Link]]:
        """Links on the meta port, for mode, time and quiet."""
        return [(c, c.link) for c in self.links if isinstance(c, InboundMeta) and c.link is not None]

    # -- status ----------------------------------------------------------------------------------

    def as_dict(self) -> dict[str, Any]:
        """The ``inbound`` object of ``status``."""
        live: dict[str, list[ClientCounters]] = collections.defaultdict(list)
        for connection in self.links:
            live[connection.row.name].append(_counters(connection))
        return {
            "listen": None if self.config.peer_listen is None else str(self.config.peer_listen),
            "listen_error": self._listen_error,
            "links": len(self.links),
            "refused": self._refusals.as_dict(),
            "peers": [row_dict(row, live[row.name]) for row in self._rows.values()],
        }


def _refusal(verdict: HopVerdict) -> _Refusal:
    return _Refusal(verdict.reason, verdict)


def _counters(connection: InboundMeta | InboundStore) -> ClientCounters:
    if isinstance(connection, InboundStore):
        return connection.counters
    return connection.link.client.counters if connection.link is not None else ClientCounters()
