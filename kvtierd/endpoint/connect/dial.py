"""Connects to the MetaService, directly or through the master's endpoint.

A hop starts with mutual TLS and a hello (see ``peers.hop``), then relays bytes unchanged. ``TCP_USER_TIMEOUT`` and
keep-alive close a dead hop after ``hop_seconds``. That timeout is deliberately long, so that a short network outage
costs cache misses but no connections.

A *hop* is a connection between two endpoints. The *route* is the daemon's target while links may go there: a
``DirectTarget`` is dialled directly, a ``PeerTarget`` through a hop.

A hop from ``_connect_to_peer`` has one owner at a time. In ``_idle``, ``_close_if_idle`` aborts it. In ``_open_hop``,
any failure or cancellation does. Once ``open`` has returned, its caller closes it through the result of
``make_protocol``.
"""

import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable
from typing import Any, cast

from kvtierd.endpoint.config import EndpointConfig
from kvtierd.endpoint.peers import names
from kvtierd.endpoint.peers.certificates import HopTlsContexts, classify_handshake_error
from kvtierd.endpoint.peers.hop import ANSWER_BYTES, Hello, HopProtocolError, HopReply, HopVerdict, Port
from kvtierd.endpoint.relay.pump import Receiver
from kvtierd.endpoint.state.machine import EndpointState
from kvtierd.endpoint.targets import Address, DirectTarget, Peer, PeerTarget
from kvtierd.errors import EndpointError

SHUTDOWN_SECONDS = 1.0
# The other side's limits are ``listener.MAX_UNADMITTED`` for handshakes and ``handshake_seconds`` for a hello.
CLUSTER_HANDSHAKES = 128  # half of what a master takes at once; health checks need the rest
PRECONNECT_SECONDS = 1.0  # less than the old master waits for a step
IDLE_SECONDS = 3.0  # less than the other side waits for a hello
# The number of the socket option that caps the pause between retransmissions; ``_RTO_MAX_MS`` is its value.
_TCP_RTO_MAX_MS = 44  # Linux 6.15; without it, recovery from an outage can take as long as the outage
_RTO_MAX_MS = 1000
_ANY_NAME = "kvtierd"  # asyncio wants one; names are checked here and not by ssl


class NoRoute(OSError):  # noqa: N818
    """There is no master at present, as far as this endpoint was told."""


class HopError(OSError):
    """The master's endpoint cannot be reached or trusted. That says nothing about its MetaService."""


class HopRefused(HopError):  # noqa: N818
    """The master's endpoint answered no. ``answer`` has the verdict and its epoch."""

    def __init__(self, answer: HopReply, peer: str) -> None:
        super().__init__(f"{peer}: {answer.reason}")
        self.answer = answer


class MetaGoneError(ConnectionRefusedError):
    """Nobody listens where the MetaService should be: said by the kernel, or by the master's endpoint."""


def concurrent_handshakes(hosts: int) -> int:
    """Returns one host's share of the TLS handshakes that the master takes at once; at least 1.

    If thousands of links reconnect at once, their handshakes time out and are repeated.
    """
    return max(1, CLUSTER_HANDSHAKES // max(1, hosts))


def set_hop_socket_options(hop_socket: socket.socket, hop_seconds: float) -> None:
    """Sets a hop's keep-alive, TCP timeouts and ``TCP_NODELAY``, skipping options that the kernel lacks."""
    # Probes go out once a second, so their count is the timeout in seconds.
    keep_alives = max(1, int(hop_seconds))
    for level, option, value in (
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
        (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1),
        (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1),
        (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, keep_alives),
        (socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(hop_seconds * 1000)),
        (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
        (socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, _RTO_MAX_MS),
    ):
        with contextlib.suppress(OSError):
            hop_socket.setsockopt(level, option, value)


class _HopClient(Receiver):
    """The connecting side of a hop, until the reply to its hello arrives."""

    def __init__(self) -> None:
        self.answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        self.received = bytearray()
        self.lost = False
        self.transport = cast("asyncio.Transport", None)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        """Buffers the bytes. Once the hop's reply is complete, resolves ``answer`` and pauses reading."""
        self.received += data
        if len(self.received) >= ANSWER_BYTES and not self.answer.done():
            self.answer.set_result(bytes(self.received[:ANSWER_BYTES]))
            self.transport.pause_reading()  # until the connection has its owner

    def connection_lost(self, exc: Exception | None) -> None:
        self.lost = True
        if not self.answer.done():
            self.answer.set_exception(exc or ConnectionResetError("closed without an answer"))
            self.answer.exception()  # seen, even when nobody waits any more


class Dialer:
    """Opens connections along ``state.route``."""

    def __init__(
        self, config: EndpointConfig, state: EndpointState, certificates: HopTlsContexts | None
    ) -> None:
        self.config = config  # replaced when the list of peers is read again
        self._state = state
        self._certificates = certificates
        self.on_higher_epoch: Callable[[int], None] = lambda epoch: None
        self.last_refusal = ""
        self._handshakes = asyncio.Semaphore(concurrent_handshakes(len(config.peers)))
        self._idle: dict[_HopClient, Peer] = {}  # connected and verified; no hello is sent yet

    async def preconnect(self, peer: Peer, count: int) -> None:
        """Opens connections that ``open`` uses for the meta port, if the peer becomes the master within seconds.

        Until their hello they count as handshakes on the peer, so no more than this host's share are opened. One at
        a time, because calls still pass both endpoints and would wait for a burst of signatures. Failures are ignored.
        """
        # ``peers`` is not empty: ``CommandHandlers._preconnect`` has found ``peer`` in it.
        share = CLUSTER_HANDSHAKES // len(self.config.peers)  # unlike concurrent_handshakes, it may be 0
        with contextlib.suppress(OSError):  # ``open`` tries again, and reports it
            async with asyncio.timeout(PRECONNECT_SECONDS):
                for _ in range(min(count, share) - len(self._idle)):
                    hop_client = await self._connect_to_peer(peer)
                    self._idle[hop_client] = peer
                    asyncio.get_running_loop().call_later(IDLE_SECONDS, self._close_if_idle, hop_client)

    def _close_if_idle(self, hop_client: _HopClient) -> None:
        if hop_client in self._idle:
            del self._idle[hop_client]
            hop_client.transport.abort()

    def _take_idle(self, peer: Peer) -> _HopClient | None:
        """Removes and returns a live preconnected hop to the peer, or ``None`` if there is none."""
        for hop_client, its_peer in self._idle.items():
            if its_peer == peer and not hop_client.lost:
                del self._idle[hop_client]
                return hop_client
        return None

    async def open(
        self,
        port: Port,
        make_protocol: Callable[[], asyncio.BaseProtocol],
        timeout_seconds: float,
        *,
        connection_generation: int = 0,
        joined: bool = False,
        health_check: bool = False,
    ) -> HopReply | None:
        """Opens a connection along the route, and returns the reply of the master's endpoint.

        Returns ``None`` without a hop. ``make_protocol`` creates the connection's protocol.

        ``connection_generation``, ``joined``, ``health_check``: see ``Hello``.

        Raises:
            OSError: ``MetaGoneError``, ``HopRefused``, ``HopError``, ``NoRoute``, ``TimeoutError``, or what the kernel said.
        """
        async with contextlib.AsyncExitStack() as stack:
            if isinstance(self._state.route, PeerTarget) and not health_check:
                async with asyncio.timeout(timeout_seconds):
                    await stack.enter_async_context(self._handshakes)
            await stack.enter_async_context(asyncio.timeout(timeout_seconds))
            # Read again, because it may have changed during the wait for a turn. That wait had its own timeout.
            route = self._state.route
            if route is None:
                raise NoRoute("no master at present")
            if isinstance(route, DirectTarget):
                await connect_directly(route.meta if port is Port.META else route.config_store, make_protocol)
                return None
            hello = Hello(
                port,
                self._state.epochs.assigned,
                self.config.cluster,
                self.config.node,
                connection_generation=connection_generation,
                joined=joined,
                health_check=health_check,
            )
            return await self._open_hop(route, hello, make_protocol)

    async def _open_hop(
        self, route: PeerTarget, hello: Hello, make_protocol: Callable[[], asyncio.BaseProtocol]
    ) -> HopReply:
        """Sends the hello on an idle or new hop, hands the hop to a new protocol and returns the peer's reply.

        Clears ``last_refusal``. On a failure, aborts the hop and raises ``OSError``.
        """
        peer = self.config.find_peer(route.peer)
        if peer is None:
            raise HopError(f"{route.peer} is not among the peers")
        hop_client = (
            self._take_idle(peer) if hello.port is Port.META else None
        ) or await self._connect_to_peer(peer)
        handed_over = False
        try:
            answer = await self._exchange_hello(peer, hop_client, hello)
            # No await from this check to ``set_protocol``: the new protocol would not hear of a loss in between.
            # ``hop_client.lost`` would not do. TLS reports a loss one turn of the loop later, to the protocol that it had.
            if hop_client.transport.is_closing():
                raise self._make_hop_error(peer, "closed behind its answer")
            protocol = make_protocol()
            # Before ``set_protocol``, at which uvloop looks for the ``get_buffer`` that this call may add.
            protocol.connection_made(hop_client.transport)
            hop_client.transport.set_protocol(protocol)
            rest = bytes(hop_client.received[ANSWER_BYTES:])
            if rest:
                cast("Receiver", protocol).data_received(rest)
            hop_client.transport.resume_reading()
            handed_over = True
        finally:
            if not handed_over:
                hop_client.transport.abort()
        self.last_refusal = ""
        return answer

    async def _connect_to_peer(self, peer: Peer) -> _HopClient:
        """Connects to the peer's endpoint and verifies its certificate. Raises ``HopError`` or ``TimeoutError``."""
        hop_client = _HopClient()
        extra: dict[str, Any] = {}
        try:
            if self._certificates is not None:
                extra = {
                    "ssl": self._certificates.client_context(),
                    "server_hostname": _ANY_NAME,
                    "ssl_shutdown_timeout": SHUTDOWN_SECONDS,
                }
            loop = asyncio.get_running_loop()
            await loop.create_connection(lambda: hop_client, peer.address.host, peer.address.port, **extra)
        except EndpointError as error:
            raise self._make_hop_error(peer, error.message) from None
        except TimeoutError:
            raise
        except OSError as error:
            why = (
                classify_handshake_error(error)
                if isinstance(error, ssl.SSLError)
                else error.strerror or str(error)
            )
            raise self._make_hop_error(peer, why) from error
        set_hop_socket_options(hop_client.transport.get_extra_info("socket"), self.config.hop_seconds)
        if self._certificates is not None:
            certificate = hop_client.transport.get_extra_info("ssl_object").getpeercert()
            if not names.matches_node(names.dns_names(certificate), peer.name, self.config.cluster):
                hop_client.transport.abort()
                raise self._make_hop_error(peer, f"its certificate is not {peer.name}'s")
        return hop_client

    async def _exchange_hello(self, peer: Peer, hop_client: _HopClient, hello: Hello) -> HopReply:
        """Sends the hello, and returns the reply if the peer accepts.

        Stores a refusal in ``last_refusal``, and reports a higher epoch to ``on_higher_epoch``. Raises ``HopRefused``
        or ``MetaGoneError`` for a refusal, and else ``HopError`` or ``TimeoutError``.
        """
        hop_client.transport.write(hello.encode())
        try:
            answer = HopReply.decode(await hop_client.answer)
        except HopProtocolError as error:
            raise self._make_hop_error(peer, str(error)) from None
        except TimeoutError:
            raise
        except OSError as error:
            # With TLS 1.3 the other side verifies our certificate when our side of the handshake is over already.
            why = (
                classify_handshake_error(error)
                if isinstance(error, ssl.SSLError)
                else "closed without an answer; its log says why"
            )
            raise self._make_hop_error(peer, why) from error
        if answer.verdict == HopVerdict.ACCEPTED:
            return answer
        self.last_refusal = answer.reason
        if answer.epoch > self._state.epochs.seen and answer.verdict == HopVerdict.STALE_EPOCH:
            self.on_higher_epoch(answer.epoch)
        if answer.verdict == HopVerdict.META_GONE:
            raise MetaGoneError(f"{peer.name} says that its MetaService is gone")
        raise HopRefused(answer, peer.name)

    def _make_hop_error(self, peer: Peer, why: str) -> HopError:
        return HopError(f"{peer.name} ({peer.address}): {why}")


async def connect_directly(address: Address, make_protocol: Callable[[], asyncio.BaseProtocol]) -> None:
    """Opens a TCP connection without a hop. Raises ``OSError``, ``MetaGoneError`` when nobody listens."""
    try:
        await asyncio.get_running_loop().create_connection(make_protocol, address.host, address.port)
    except ConnectionRefusedError as error:
        raise MetaGoneError(f"{address}: {error.strerror or error}") from error
