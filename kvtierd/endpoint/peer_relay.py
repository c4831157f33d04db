"""Carries peers' links on the master: TLS, then frames in the endpoint's mode.

It decides nothing. ``inbound`` admits each link and tells it by the messages of ``peers.channel``, whether it runs in
the endpoint or in a process of its own.

``_PeerConnection.sockets`` holds one socket at most: first the peer's, which ``_secure`` takes, and after "admit"
the backend's, which ``_start`` takes. ``_opening_ended`` closes one that nobody took. On a refusal, an error or a
cancellation, ``_open`` closes the peer's transport. Once the link runs, its ``inbound`` protocol closes both sides.
"""

from __future__ import annotations

import asyncio
import math
import socket
import time
from collections.abc import Callable
from typing import Any, NamedTuple, cast

from kvtierd.base.tasks import spawn
from kvtierd.endpoint.activity import ActivitySummary, summarize
from kvtierd.endpoint.admission import NotAdmitted, read_handshake
from kvtierd.endpoint.clients import ClientCounters, ClientProcess, Identity
from kvtierd.endpoint.dial import SHUTDOWN_SECONDS
from kvtierd.endpoint.gate.tap import GatePort
from kvtierd.endpoint.peers import names
from kvtierd.endpoint.peers.certificates import Certificates, refusal_of
from kvtierd.endpoint.peers.channel import Message
from kvtierd.endpoint.peers.hop import ALPN, HELLO_BYTES, Hello, HopVerdict, Port
from kvtierd.endpoint.relay.actions import LOAD_WAIT_SECONDS, LinkTimes, Mode
from kvtierd.endpoint.relay.connection import MetaConnection
from kvtierd.endpoint.relay.link import Link
from kvtierd.endpoint.relay.pump import ClientConnection, ConnectionEvents, Receiver, ServerConnection
from kvtierd.errors import EndpointError
from kvtierd.memcache import framing

HOLD_TICK_SECONDS = 0.02
_NEVER_SECONDS = 1e9  # the client's own endpoint applies the timeouts
# It also counts an overdue load, so its deadline comes first. Without a later answer it would give the link up.
_LOAD_WAIT_SECONDS = LOAD_WAIT_SECONDS + 1.0


class RelayTimes(NamedTuple):
    """See ``EndpointConfig``."""

    # Sent to relay processes as a list: a change of fields or their order needs a new ``CHANNEL_VERSION``.
    handshake_seconds: float
    silence_seconds: float
    hold_seconds: float


class RelayReport(NamedTuple):
    """``requests`` counts since the start; ``peer_bytes`` are those from and to each peer on its open links."""

    # Sent as a list too, which ``RelayProcess._receive`` reads in this order.
    mode: Mode
    requests: int
    peer_bytes: dict[str, list[int]]
    activity: ActivitySummary


class LinkRefusal(Exception):  # noqa: N818
    """This connection is not let in. ``verdict`` is what the peer is told, if it may be told anything."""

    def __init__(self, reason: str, verdict: HopVerdict | None = None) -> None:
        super().__init__(reason)
        self.verdict = verdict


class _PendingConnection(Receiver):
    """An accepted connection that is not authenticated yet."""

    def __init__(self) -> None:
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

    async def hello(self) -> bytes:
        """Waits for it. Raises ``LinkRefusal``."""
        while len(self.received) < HELLO_BYTES and not self.lost:
            # The magic of a hello (see ``peers.hop``). Other protocols are refused at their first wrong byte.
            if self.received and not self.received.startswith(b"kvth"[: len(self.received)]):
                raise LinkRefusal("not-hop")
            self.activity.clear()
            await self.activity.wait()
        if self.lost:
            raise LinkRefusal("hung-up")
        if len(self.received) > HELLO_BYTES:
            raise LinkRefusal("oversized")  # nothing may follow before the answer
        return bytes(self.received)


class InboundMeta(MetaConnection):
    """A peer's link on the meta port. The peer answers its client; here the link only ends."""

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

    def __init__(self, events: ConnectionEvents) -> None:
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
        self.ended = True
        return False


class _PeerConnection:
    """A connection from its arrival to its end. It owns ``sockets`` until transports do."""

    task: asyncio.Task[None]

    def __init__(self, number: int, accepted: socket.socket) -> None:
        self.number = number
        self.sockets = [accepted]
        self.peer = ""
        self.reply: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.inbound: InboundMeta | InboundStore | None = None

    @property
    def counters(self) -> ClientCounters:
        if isinstance(self.inbound, InboundStore):
            return self.inbound.counters
        link = None if self.inbound is None else self.inbound.link
        return ClientCounters() if link is None else link.client.counters

    @property
    def copying_until(self) -> float:
        link = self.inbound.link if isinstance(self.inbound, InboundMeta) else None
        return -math.inf if link is None else link.copying_until


class PeerRelay:
    """Takes the endpoint's messages in ``receive``. ``certificates`` is ``None`` with ``insecure``."""

    def __init__(
        self,
        times: RelayTimes,
        certificates: Certificates | None,
        send: Callable[[Message], None],
        gate: GatePort,
    ) -> None:
        self._gate = gate
        self._times = times
        self._link_times = LinkTimes(
            silence=_NEVER_SECONDS,
            registration_silence=_NEVER_SECONDS,
            hold=times.hold_seconds,
            load_wait=_LOAD_WAIT_SECONDS,
        )
        self._certificates = certificates
        self._send = send
        self._mode = Mode.SERVE
        # ``_connections`` has every connection, ``_links`` those that are admitted and still open. A connection is
        # reported closed when its opening task and its link have both ended, by ``_opening_ended`` or ``gone``.
        self._connections: dict[int, _PeerConnection] = {}
        self._links: dict[ClientConnection, _PeerConnection] = {}
        self._ended_requests = 0
        self._timer: asyncio.TimerHandle | None = None

    def receive(self, message: Message) -> None:
        match message:
            case ["accept", number, accepted]:
                connection = self._connections[number] = _PeerConnection(number, accepted)
                connection.task = spawn("opening a link from a peer", self._open(connection))
                # A callback, because a task that is cancelled before its first step runs no ``finally``.
                connection.task.add_done_callback(lambda _: self._opening_ended(connection))
            case ["admit" | "refuse", number, reply, *sockets]:
                self._replied(number, bytes.fromhex(reply), sockets)
            case ["drop", numbers]:
                for dropped in filter(None, map(self._connections.get, numbers)):
                    dropped.task.cancel()
                    if dropped.inbound is not None:
                        dropped.inbound.cut()
            case ["mode", mode]:
                self._mode = Mode(mode)
                now = time.monotonic()
                for inbound, link in self.meta_links():
                    inbound.run(link.set_mode(self._mode, now))
                self._tick()
            case ["pause-saves", paused]:
                for _, link in self.meta_links():
                    link.saves_paused = paused
            case _:
                raise AssertionError(message)

    def report(self) -> RelayReport:
        requests = self._ended_requests
        peer_bytes: dict[str, list[int]] = {}
        for connection in self._links.values():
            counters = connection.counters
            sums = peer_bytes.setdefault(connection.peer, [0, 0])
            requests += counters.requests
            sums[0] += counters.bytes_from_client
            sums[1] += counters.bytes_to_client
        activity = summarize([link for _, link in self.meta_links()], time.monotonic())
        return RelayReport(self._mode, requests, peer_bytes, activity)

    def meta_links(self) -> list[tuple[MetaConnection, Link]]:
        return [(c, c.link) for c in self._links if isinstance(c, InboundMeta) and c.link is not None]

    def _tick(self) -> None:
        """Only held requests have a deadline here, so thousands of links cost no time in other modes."""
        if self._timer is not None:
            self._timer.cancel()
        now = time.monotonic()
        for inbound, link in self.meta_links():
            if link.pending or not inbound.reading:
                inbound.tick(now)
        if self._mode in (Mode.QUIESCE, Mode.HOLD):
            self._timer = asyncio.get_running_loop().call_later(HOLD_TICK_SECONDS, self._tick)

    # -- from a connection to a link -------------------------------------------------------------

    def _replied(self, number: int, reply: bytes, sockets: list[socket.socket]) -> None:
        connection = self._connections.get(number)
        # The connection was dropped while the endpoint decided. Cancelling its task cancels ``reply`` too.
        if connection is None or connection.reply.done():
            for sock in sockets:
                sock.close()
        else:
            connection.sockets += sockets
            connection.reply.set_result(reply)

    async def _open(self, connection: _PeerConnection) -> None:
        pending = _PendingConnection()
        try:
            async with asyncio.timeout(self._times.handshake_seconds):
                dns_names = await self._secure(connection, pending)
                hello = await pending.hello()
            self._send(["hello", connection.number, hello.hex(), dns_names])
            reply = await connection.reply
            # Only "admit" brings a socket, and only for a hello that the endpoint could decode.
            if connection.sockets:
                await self._start(connection, pending, Hello.decode(hello), reply)
            elif not pending.lost:
                pending.transport.write(reply)
                pending.transport.close()
        except LinkRefusal as refusal:
            self._send(["refused", connection.number, str(refusal)])
            pending.transport.close()
        except BaseException as error:
            if pending.connected:
                pending.transport.abort()
            if isinstance(error, OSError | EndpointError):
                reason = "no-tls" if isinstance(error, EndpointError) else refusal_of(error)
                self._send(["refused", connection.number, reason])
            else:
                raise

    async def _secure(self, connection: _PeerConnection, pending: _PendingConnection) -> tuple[str, ...]:
        """Performs the TLS handshake and returns the certificate's names. Raises ``OSError``, ``EndpointError``."""
        extra: dict[str, Any] = {}
        if self._certificates is not None:
            extra = {
                "ssl": self._certificates.server(),
                "ssl_handshake_timeout": self._times.handshake_seconds,
                "ssl_shutdown_timeout": SHUTDOWN_SECONDS,
            }
        loop = asyncio.get_running_loop()
        await loop.connect_accepted_socket(lambda: pending, connection.sockets.pop(), **extra)
        if self._certificates is None:
            return ()
        tls = pending.transport.get_extra_info("ssl_object")
        if tls.selected_alpn_protocol() != ALPN:
            raise LinkRefusal("not-hop")
        return names.dns_names(tls.getpeercert())

    async def _start(
        self, connection: _PeerConnection, pending: _PendingConnection, hello: Hello, reply: bytes
    ) -> None:
        inbound = InboundMeta(self) if hello.port is Port.META else InboundStore(self)
        server = ServerConnection(inbound)
        await asyncio.get_running_loop().connect_accepted_socket(lambda: server, connection.sockets.pop())
        # No await from this check to ``set_protocol``: a loss in between would not reach ``gone``.
        # ``pending.lost`` would not do. TLS reports a loss one turn of the loop later, to the protocol that it had.
        if pending.transport.is_closing() or server.transport.is_closing():
            server.abort()
            raise LinkRefusal("hung-up")
        connection.inbound = inbound
        connection.peer = hello.node
        self._links[inbound] = connection
        inbound.connection_made(pending.transport)
        pending.transport.set_protocol(inbound)
        pending.transport.write(reply)
        pending.transport.resume_reading()
        if isinstance(inbound, InboundStore):
            inbound.attach(server)
        else:
            await self._start_meta(inbound, server, hello.node)

    async def _start_meta(self, connection: InboundMeta, server: ServerConnection, peer: str) -> None:
        """The handshake of the client behind the peer, then the link."""
        client = ClientProcess(Identity(address=f"peer {peer}"))
        now = time.monotonic
        try:
            try:
                handshake = await read_handshake(connection, self._times.handshake_seconds)
                client.has_rank = framing.parse_client_handshake(handshake) is not None
            except framing.FramingError as error:
                if self._mode in (Mode.RECOVER, Mode.HOLD):
                    raise LinkRefusal("plain-in-recover") from None  # it cannot be filtered
                link = Link.plain(client, now(), self._link_times, str(error))
                connection.start_link(link, server, b"")
                return
            handshake_reply = await server.handshake(handshake, self._times.silence_seconds)
            # The peer may have left during the handshake. Its connection does not know ``server`` yet and cannot close
            # it.
            if connection.gone:
                raise LinkRefusal("hung-up")
            if not handshake_reply.startswith(framing.HANDSHAKE_ACCEPTED):
                connection.transport.write(handshake_reply)
                raise LinkRefusal("meta-refused")
            # No await between these two lines: a new mode reaches only links that have started.
            link = Link(client, self._mode, now(), self._link_times)
            connection.start_link(link, server, handshake_reply, self._gate)
        except BaseException as error:
            server.abort()
            connection.transport.close()
            if isinstance(error, OSError):
                self.backend_lost()
            if isinstance(error, OSError | NotAdmitted):
                raise LinkRefusal("meta-silent" if isinstance(error, OSError) else "slow") from None
            raise

    def _opening_ended(self, connection: _PeerConnection) -> None:
        for sock in connection.sockets:
            sock.close()
        if connection.inbound not in self._links:
            self._closed(connection)

    def _closed(self, connection: _PeerConnection) -> None:
        # ``gone`` can run between the end of the task and its callback; then both come here. "closed" is sent once.
        if connection.number in self._connections:
            del self._connections[connection.number]
            counters = connection.counters
            self._ended_requests += counters.requests
            byte_counts = (counters.bytes_from_client, counters.bytes_to_client)
            self._send(["closed", connection.number, *byte_counts, connection.copying_until])

    # -- ConnectionEvents ------------------------------------------------------------------------

    def opened(self, connection: ClientConnection) -> None:
        """Nothing to do: the link was admitted before it was opened."""

    def gone(self, connection: ClientConnection) -> None:
        ended = self._links.pop(connection, None)
        if ended is not None and ended.task.done():
            self._closed(ended)

    def backend_lost(self) -> None:
        self._send(["backend-lost"])
