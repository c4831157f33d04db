"""Carries peers' links on the master: TLS, then frames in the endpoint's mode.

It decides nothing. ``listener`` admits each link and tells it by the messages of ``peers.channel``, whether it runs in
the endpoint or in a process of its own.

``_PeerConnection.sockets`` holds one socket at most: first the peer's, which ``_accept_tls`` takes, and after "admit"
the server's, which ``_start_link`` takes. ``_on_opening_ended`` closes one that nobody took. On a refusal, an error or a
cancellation, ``_open_link`` closes the peer's transport. Once the link runs, its ``inbound`` protocol closes both sides.
"""

import asyncio
import math
import socket
import time
from collections.abc import Callable
from typing import Any, NamedTuple, cast

from kvtierd.base.tasks import spawn
from kvtierd.endpoint.activity import ActivitySummary, summarize_activity
from kvtierd.endpoint.clients import ClientCounters, ClientProcess, ProcessIdentity
from kvtierd.endpoint.connect.admission import NotAdmitted, read_handshake
from kvtierd.endpoint.connect.dial import SHUTDOWN_SECONDS
from kvtierd.endpoint.gate.tap import GatePort
from kvtierd.endpoint.peers import names
from kvtierd.endpoint.peers.certificates import HopTlsContexts, classify_handshake_error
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
    """The timeouts of ``EndpointConfig`` that a relay needs."""

    # Sent to relay processes as a list: a change of fields or their order needs a new ``CHANNEL_VERSION``.
    handshake_seconds: float
    silence_seconds: float
    hold_seconds: float


class RelayReport(NamedTuple):
    """A relay's mode, counters and activity.

    ``requests`` counts since the start; ``peer_bytes`` are the bytes from and to each peer on its open links.
    """

    # Sent as a list too, which ``RelayProcess._handle_message`` reads in this order.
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
        """Buffers the bytes, wakes ``read_hello``, and pauses reading once a whole hello has arrived."""
        self.received += data
        self.activity.set()
        if len(self.received) >= HELLO_BYTES:
            self.transport.pause_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True
        self.activity.set()

    async def read_hello(self) -> bytes:
        """Waits for the peer's hello and returns it. Raises ``LinkRefusal`` for a hang-up or any other bytes."""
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


class InboundMetaConnection(MetaConnection):
    """A peer's link on the meta port. The peer answers its client; here the link only ends."""

    def on_server_closed(self) -> None:
        """Reports the loss of the MetaService, fails the requests in flight and closes the peer's connection."""
        super().on_server_closed()
        self.transport.close()

    def cut(self, *, shutdown: bool = False) -> None:
        """Closes the link on both sides, without waiting for a quiet moment."""
        if self.link is None:
            super().cut()
        else:
            self.run_actions(self.link.on_client_lost())


class InboundStoreConnection(ClientConnection):
    """A peer's link on the config-store port."""

    def __init__(self, events: ConnectionEvents) -> None:
        super().__init__(events)
        self.counters = ClientCounters()

    def data_received(self, data: bytes) -> None:
        """Counts the peer's bytes, and relays them to the config store."""
        self.counters.bytes_from_client += len(data)
        super().data_received(data)

    def on_server_data(self, data: bytes) -> None:
        """Counts the config store's bytes, and relays them to the peer."""
        self.counters.bytes_to_client += len(data)
        super().on_server_data(data)

    def eof_received(self) -> bool:
        """Marks the connection as ended and returns false to close it, since TLS has no half-closed connections."""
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
        self.inbound: InboundMetaConnection | InboundStoreConnection | None = None

    @property
    def counters(self) -> ClientCounters:
        if isinstance(self.inbound, InboundStoreConnection):
            return self.inbound.counters
        link = None if self.inbound is None else self.inbound.link
        return ClientCounters() if link is None else link.client.counters

    @property
    def copying_until(self) -> float:
        """When the link's open saves and loads end at the latest; in the past if there are none."""
        link = self.inbound.link if isinstance(self.inbound, InboundMetaConnection) else None
        return -math.inf if link is None else link.copying_until


class PeerRelay:
    """Relays peers' links as the endpoint's messages direct. ``certificates`` is ``None`` with ``insecure``."""

    def __init__(
        self,
        times: RelayTimes,
        certificates: HopTlsContexts | None,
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
        # reported closed when its opening task and its link have both ended, by ``_on_opening_ended`` or
        # ``on_client_closed``.
        self._connections: dict[int, _PeerConnection] = {}
        self._links: dict[ClientConnection, _PeerConnection] = {}
        self._ended_requests = 0
        self._timer: asyncio.TimerHandle | None = None

    def receive(self, message: Message) -> None:
        """Executes a message of the endpoint: accepts, admits, refuses or drops links, or sets their mode or pause.

        Any other message raises ``AssertionError``.
        """
        match message:
            case ["accept", number, accepted]:
                connection = self._connections[number] = _PeerConnection(number, accepted)
                connection.task = spawn("opening a link from a peer", self._open_link(connection))
                # A callback, because a task that is cancelled before its first step runs no ``finally``.
                connection.task.add_done_callback(lambda _: self._on_opening_ended(connection))
            case ["admit" | "refuse", number, reply, *sockets]:
                self._deliver_verdict(number, bytes.fromhex(reply), sockets)
            case ["drop", numbers]:
                for dropped in filter(None, map(self._connections.get, numbers)):
                    dropped.task.cancel()
                    if dropped.inbound is not None:
                        dropped.inbound.cut()
            case ["mode", mode]:
                self._mode = Mode(mode)
                now = time.monotonic()
                for inbound, link in self.meta_links():
                    inbound.run_actions(link.set_mode(self._mode, now))
                self._tick()
            case ["pause-saves", paused]:
                for _, link in self.meta_links():
                    link.saves_paused = paused
            case _:
                raise AssertionError(message)

    def report(self) -> RelayReport:
        """Returns the relay's present mode, counters and activity."""
        requests = self._ended_requests
        peer_bytes: dict[str, list[int]] = {}
        for connection in self._links.values():
            counters = connection.counters
            sums = peer_bytes.setdefault(connection.peer, [0, 0])
            requests += counters.requests
            sums[0] += counters.bytes_from_client
            sums[1] += counters.bytes_to_client
        activity = summarize_activity([link for _, link in self.meta_links()], time.monotonic())
        return RelayReport(self._mode, requests, peer_bytes, activity)

    def meta_links(self) -> list[tuple[MetaConnection, Link]]:
        return [
            (c, c.link) for c in self._links if isinstance(c, InboundMetaConnection) and c.link is not None
        ]

    def _tick(self) -> None:
        """Ticks the pending or paused links, and schedules the next tick in the modes that hold requests.

        Only held requests have a deadline here, so thousands of links cost no time in other modes.
        """
        if self._timer is not None:
            self._timer.cancel()
        now = time.monotonic()
        for inbound, link in self.meta_links():
            if link.has_pending_work or not inbound.reading:
                inbound.tick(now)
        if self._mode in (Mode.QUIESCE, Mode.HOLD):
            self._timer = asyncio.get_running_loop().call_later(HOLD_TICK_SECONDS, self._tick)

    # -- from a connection to a link -------------------------------------------------------------

    def _deliver_verdict(self, number: int, reply: bytes, sockets: list[socket.socket]) -> None:
        """Hands the endpoint's reply and sockets to the waiting connection, or closes the sockets if it is gone."""
        connection = self._connections.get(number)
        # The connection was dropped while the endpoint decided. Cancelling its task cancels ``reply`` too.
        if connection is None or connection.reply.done():
            for sock in sockets:
                sock.close()
        else:
            connection.sockets += sockets
            connection.reply.set_result(reply)

    async def _open_link(self, connection: _PeerConnection) -> None:
        """Does the TLS handshake, passes the hello to the endpoint, and starts or refuses the link as told.

        A failure closes the connection, and is reported to the endpoint as "refused".
        """
        pending = _PendingConnection()
        try:
            async with asyncio.timeout(self._times.handshake_seconds):
                dns_names = await self._accept_tls(connection, pending)
                hello = await pending.read_hello()
            self._send(["hello", connection.number, hello.hex(), dns_names])
            reply = await connection.reply
            # Only "admit" brings a socket, and only for a hello that the endpoint could decode.
            if connection.sockets:
                await self._start_link(connection, pending, Hello.decode(hello), reply)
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
                reason = "no-tls" if isinstance(error, EndpointError) else classify_handshake_error(error)
                self._send(["refused", connection.number, reason])
            else:
                raise

    async def _accept_tls(self, connection: _PeerConnection, pending: _PendingConnection) -> tuple[str, ...]:
        """Performs the TLS handshake, and returns the DNS names of the peer's certificate; none without TLS.

        Raises ``OSError``, ``EndpointError`` or ``LinkRefusal``.
        """
        extra: dict[str, Any] = {}
        if self._certificates is not None:
            extra = {
                "ssl": self._certificates.server_context(),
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

    async def _start_link(
        self, connection: _PeerConnection, pending: _PendingConnection, hello: Hello, reply: bytes
    ) -> None:
        """Sends the reply to an admitted peer, and begins to relay between the peer and the server's socket.

        Raises ``LinkRefusal`` if either side has hung up.
        """
        inbound = InboundMetaConnection(self) if hello.port is Port.META else InboundStoreConnection(self)
        server = ServerConnection(inbound)
        await asyncio.get_running_loop().connect_accepted_socket(lambda: server, connection.sockets.pop())
        # No await from this check to ``set_protocol``: a loss in between would not reach ``on_client_closed``.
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
        if isinstance(inbound, InboundStoreConnection):
            inbound.attach(server)
        else:
            await self._start_meta_link(inbound, server, hello.node)

    async def _start_meta_link(
        self, connection: InboundMetaConnection, server: ServerConnection, peer: str
    ) -> None:
        """Relays the handshake of the client behind the peer, and starts the link; a plain link if not understood.

        On a failure, or for a plain link in RECOVER or HOLD, closes both sides and raises ``LinkRefusal``.
        """
        client = ClientProcess(ProcessIdentity(address=f"peer {peer}"))
        now = time.monotonic
        try:
            try:
                handshake = await read_handshake(connection, self._times.handshake_seconds)
                client.has_rank = framing.parse_client_handshake(handshake) is not None
            except framing.FramingError as error:
                if self._mode in (Mode.RECOVER, Mode.HOLD):
                    raise LinkRefusal("plain-in-recover") from None  # it cannot be filtered
                link = Link.create_plain(client, now(), self._link_times, str(error))
                connection.start_link(link, server, b"")
                return
            handshake_reply = await server.handshake(handshake, self._times.silence_seconds)
            # The peer may have left during the handshake. Its connection does not know ``server`` yet and cannot close
            # it.
            if connection.is_closed:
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
                self.on_server_lost()
            if isinstance(error, OSError | NotAdmitted):
                raise LinkRefusal("meta-silent" if isinstance(error, OSError) else "slow") from None
            raise

    def _on_opening_ended(self, connection: _PeerConnection) -> None:
        """Closes the connection's unused sockets, and reports the connection as closed unless its link runs."""
        for sock in connection.sockets:
            sock.close()
        if connection.inbound not in self._links:
            self._report_closed(connection)

    def _report_closed(self, connection: _PeerConnection) -> None:
        """Forgets the connection, keeps its request count, and sends the endpoint "closed" once."""
        # ``on_client_closed`` can run between the end of the task and its callback; then both come here. "closed" is
        # sent once.
        if connection.number in self._connections:
            del self._connections[connection.number]
            counters = connection.counters
            self._ended_requests += counters.requests
            byte_counts = (counters.bytes_from_client, counters.bytes_to_client)
            self._send(["closed", connection.number, *byte_counts, connection.copying_until])

    # -- ConnectionEvents ------------------------------------------------------------------------

    def on_client_connected(self, connection: ClientConnection) -> None:
        """Does nothing: the link was admitted before it was opened."""

    def on_client_closed(self, connection: ClientConnection) -> None:
        """Forgets the link, and reports its end to the endpoint unless the opening task still runs."""
        ended = self._links.pop(connection, None)
        if ended is not None and ended.task.done():
            self._report_closed(ended)

    def on_server_lost(self) -> None:
        """Tells the endpoint that a connection to the MetaService was lost."""
        self._send(["backend-lost"])
