"""asyncio protocols that copy bytes between a client and a MetaService or its config store.

Unlike streams, protocols cost no task switch. Back-pressure works in both directions.

Whoever dials a ``ServerConnection`` must close it, until it becomes the ``server`` of its ``ClientConnection``.
From then on that connection closes it, and is told of its loss by ``on_server_closed``.
"""

import asyncio
import time
from collections.abc import Callable, Container
from typing import Protocol, cast

from kvtierd.endpoint.clients import ClientProcess
from kvtierd.endpoint.relay.rank_reuse import RankReuseGuard
from kvtierd.endpoint.relay.store_handshake import StoreHandshake
from kvtierd.memcache import framing

EARLY_LIMIT_BYTES = 64 * 1024  # what a client may send before it is connected
WRITE_HIGH_BYTES = 1024 * 1024
# The store's first frames are kept back this long after its reply to the handshake, and at most for the limit after
# ``attach``. ``store_handshake`` says why.
HANDSHAKE_SETTLE_SECONDS = 0.02
HANDSHAKE_LIMIT_SECONDS = 1.0
RANK_CHECK_SECONDS = 1.0
RANK_CHECKS = 35  # for providers that reconnect later, until the store introduces all ranks by itself
RECONNECT_SECONDS = 3.0  # clients reconnect to the config store with their next heartbeat, every 2 s
ABSENT_CHECK_SECONDS = 0.2
ABSENT_CHECKS = 50

_receive_buffer = memoryview(bytearray(256 * 1024))


class Receiver(asyncio.BaseProtocol):
    """Receives in the way that is cheapest with uvloop, which looks for ``get_buffer`` when a protocol is set.

    Over TCP that is ``data_received``: one callback a read instead of two. Over TLS it would allocate 256 KiB for
    every read, so there all connections share a buffer, which is emptied before anyone else can receive.
    """

    def prepare_to_relay(self, transport: asyncio.Transport) -> None:
        """Sets the transport's write buffer limit and, over TLS, switches to the shared receive buffer."""
        transport.set_write_buffer_limits(high=WRITE_HIGH_BYTES)
        if transport.get_extra_info("ssl_object") is not None:
            self.get_buffer = lambda _size_hint: _receive_buffer
            transport.set_protocol(self)

    def eof_received(self) -> bool:
        """Returns false, so that the transport closes."""
        return False

    def buffer_updated(self, nbytes: int) -> None:
        """Passes a copy of the bytes in the shared receive buffer to ``data_received``."""
        self.data_received(bytes(_receive_buffer[:nbytes]))

    def data_received(self, data: bytes) -> None:
        raise NotImplementedError


class ConnectionEvents(Protocol):
    """Callbacks for the lifecycle of a connection."""

    def on_client_connected(self, connection: ClientConnection) -> None:
        """Handles a connection that was accepted and needs admission."""
        ...

    def on_client_closed(self, connection: ClientConnection) -> None:
        """Handles the close of a connection. Called once for each."""
        ...

    def on_server_lost(self) -> None:
        """Handles the news that the server has closed a connection, or has fallen silent."""
        ...


class ClientConnection(Receiver):
    """An accepted connection, which buffers early bytes until a server is attached, and then relays.

    The base of both ports.
    """

    def __init__(self, events: ConnectionEvents) -> None:
        self._events = events
        self.transport = cast("asyncio.Transport", None)
        self.server: ServerConnection | None = None
        self.client: ClientProcess | None = None
        self.early_bytes = bytearray()
        self.early_arrived = asyncio.Event()
        # ``ended``: the client sends no more. ``is_closed``: the connection is closed, which implies ``ended``.
        self.ended = False
        self.is_closed = False
        self.write_paused = False
        self.reading = True

    # asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Prepares the transport for relaying, and tells the owner of the new connection."""
        self.transport = cast("asyncio.Transport", transport)
        self.prepare_to_relay(self.transport)
        self._events.on_client_connected(self)

    def data_received(self, data: bytes) -> None:
        """Relays the client's bytes to the server, or buffers them until a server is attached."""
        if self.server is not None:
            self.server.write(data)
            return
        self.early_bytes += data
        self.early_arrived.set()
        self.update_flow_control()

    def eof_received(self) -> bool:
        """Passes the client's FIN on, and returns whether the transport stays open for the server's last bytes."""
        self.ended = True
        self.early_arrived.set()
        if self.server is not None:
            self.server.send_eof()
        # True keeps the transport open for the server's last bytes; ``on_server_closed`` then closes it.
        return self.server is not None

    def connection_lost(self, exc: Exception | None) -> None:
        """Marks the connection as closed, aborts the server's side and tells the owner."""
        self.ended = self.is_closed = True
        self.early_arrived.set()
        if self.server is not None:
            self.server.abort()
            self.server = None
        self._events.on_client_closed(self)

    def pause_writing(self) -> None:
        self.write_paused = True
        self.update_flow_control()
        if self.server is not None:
            self.server.update_flow_control()

    def resume_writing(self) -> None:
        self.write_paused = False
        self.update_flow_control()
        if self.server is not None:
            self.server.update_flow_control()

    # called by the server side and by admission

    def update_flow_control(self) -> None:
        """Pauses or resumes reading from the client, for back-pressure."""
        wanted = self.wants_bytes() and not self.transport.is_closing()
        if wanted and not self.reading:
            self.transport.resume_reading()
        elif not wanted and self.reading and not self.transport.is_closing():
            self.transport.pause_reading()
        self.reading = wanted

    def wants_bytes(self) -> bool:
        """Returns whether the server's write buffer, or else the buffer of early bytes, has room."""
        if self.server is None:
            return len(self.early_bytes) < EARLY_LIMIT_BYTES
        return not self.server.write_paused

    def attach(self, server: ServerConnection) -> None:
        """Begins to relay to the server, sending first the early bytes and a FIN that has arrived already."""
        self.server = server
        if self.early_bytes:
            server.write(bytes(self.early_bytes))
            self.early_bytes.clear()
        if self.ended:
            server.send_eof()
        self.update_flow_control()

    def write(self, data: bytes) -> None:
        """Writes the bytes to the client, or drops them if the connection is closing."""
        if not self.transport.is_closing():
            self.transport.write(data)

    def on_server_data(self, data: bytes) -> None:
        """Relays the server's bytes to the client."""
        self.write(data)

    def on_server_closed(self) -> None:
        """Reports the loss of the server to the owner, and closes the client's connection."""
        self.server = None
        self._events.on_server_lost()
        self.transport.close()

    def cut(self, *, shutdown: bool = False) -> None:
        """Closes both sides, so that the client reconnects.

        ``shutdown`` says that this endpoint is stopping, and matters only to a subclass.
        """
        if self.server is not None:
            self.server.abort()
        self.transport.close()


class ServerConnection(Receiver):
    """The connection to the MetaService (or its config store) that belongs to one client connection."""

    def __init__(self, owner: ClientConnection) -> None:
        self._owner = owner
        self.transport = cast("asyncio.Transport", None)
        self.write_paused = False
        self.reading = True
        self._handshake: asyncio.Future[bytes] | None = None
        self._handshake_reply = bytearray()

    async def handshake(self, hello: bytes, timeout_seconds: float) -> bytes:
        """Sends the client's handshake, and returns the server's two bytes and whatever came with them.

        Reading then pauses until ``start_relaying``.

        Raises:
            OSError: closed, or no answer in time (``TimeoutError``).
        """
        self._handshake = asyncio.get_running_loop().create_future()
        self.transport.write(hello)
        async with asyncio.timeout(timeout_seconds):
            return await self._handshake

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.prepare_to_relay(self.transport)

    def data_received(self, data: bytes) -> None:
        """Passes the bytes to the client's connection or, during a handshake, collects them as the reply."""
        if self._handshake is None:
            self._owner.on_server_data(data)
            return
        self._handshake_reply += data
        if len(self._handshake_reply) >= framing.SERVER_HANDSHAKE_BYTES and not self._handshake.done():
            self._handshake.set_result(bytes(self._handshake_reply))
            self.transport.pause_reading()  # until the link is there
            self.reading = False

    def start_relaying(self) -> None:
        """Ends the handshake and resumes reading, so that the server's bytes go to the client's connection."""
        self._handshake = None
        self.update_flow_control()

    def connection_lost(self, exc: Exception | None) -> None:
        """Fails a pending handshake, or else tells the client's connection if this is still its server."""
        if self._handshake is not None and not self._handshake.done():
            self._handshake.set_exception(exc if isinstance(exc, OSError) else ConnectionResetError("closed"))
        # The loss of a server that is not attached yet, or was dropped already, is not reported.
        elif self._owner.server is self:
            self._owner.on_server_closed()

    def pause_writing(self) -> None:
        self.write_paused = True
        self._owner.update_flow_control()

    def resume_writing(self) -> None:
        self.write_paused = False
        self._owner.update_flow_control()

    def update_flow_control(self) -> None:
        """Pauses or resumes reading from the server, for back-pressure."""
        wanted = not self._owner.write_paused
        if self.transport.is_closing() or wanted == self.reading:
            return
        self.reading = wanted
        if wanted:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def write(self, data: bytes) -> None:
        """Writes the bytes to the server, or drops them after a close, which ``connection_lost`` reports."""
        if not self.transport.is_closing():
            self.transport.write(data)

    def send_eof(self) -> None:
        """Sends a FIN behind everything written, or closes over TLS, which has no half-closed connections."""
        if self.transport.is_closing():
            return
        if self.transport.can_write_eof():
            self.transport.write_eof()
        else:
            self.transport.close()

    def abort(self) -> None:
        self.transport.abort()


class StoreConnection(ClientConnection):
    """A client connection on the config-store port: a plain relay, but for its first bytes and reused ranks."""

    def __init__(self, events: ConnectionEvents) -> None:
        super().__init__(events)
        self.process: ClientProcess | None = None  # ``client``, or one of the processes behind its address
        self.store_id = 0  # the instance id of the store's MetaService
        self.on_rejoined: Callable[[], None] = lambda: None  # the store that the process had lost accepts it
        self.store_since = 0.0  # since when providers can have reconnected to the store, in Unix seconds
        # Whether the provider of one of these ranks is known to be on its way back.
        self.expects_provider: Callable[[Container[int]], bool] = lambda _ranks: False
        self._handshake_reply: StoreHandshake | None = StoreHandshake()
        # A placeholder until ``attach``, before which admission sets the public attributes.
        self._rank_guard = RankReuseGuard("", {})

    @property
    def awaits_answer(self) -> bool:
        """Whether the store has got the client's handshake, and has neither accepted nor refused it."""
        return self.server is not None and self._rank_guard.awaits_answer

    def data_received(self, data: bytes) -> None:
        """Relays the client's bytes through the rank guard, and records the process's joins, rank and leaving.

        Buffers the bytes until a server is attached.
        """
        if self.server is None:
            super().data_received(data)
        else:
            self._rank_guard.feed_from_client(data)
            # After a reconnect the old connection may still be open. Only the newest one speaks for the process.
            if self.client is not None and self.process is not None and self.process.store_connection is self:
                self.process.joins = self._rank_guard.joins
                self.process.left |= self._rank_guard.left
                self.client.record_rank(self._rank_guard.joined_rank, self.process)
            self._flush()

    def attach(self, server: ServerConnection) -> None:
        """Creates the process's rank guard, becomes its newest store connection, and begins to relay."""
        client = self.process
        if client is not None:
            name = f"{client.identity.pid}.{client.identity.start_ticks}"
            self._rank_guard = RankReuseGuard(
                name, client.rank_owners, client.joins, withheld=client.ranks_stale
            )
            client.store_connection = self
        # The early bytes pass the guard too. Its output takes their place, for the base class to send.
        self._rank_guard.feed_from_client(bytes(self.early_bytes))
        self.early_bytes = self._rank_guard.to_server
        self._rank_guard.to_server = bytearray()
        super().attach(server)
        # No timer of this class is ever cancelled, so each callback must be harmless on a closed connection.
        asyncio.get_running_loop().call_later(HANDSHAKE_LIMIT_SECONDS, self._finish_handshake)

    def on_server_data(self, data: bytes) -> None:
        """Relays the config store's bytes through the rank guard, putting the handshake's reply first.

        Begins to check the ranks when the store accepts the client.
        """
        handshake_reply = self._handshake_reply
        if handshake_reply is not None:
            was_answered = handshake_reply.answered
            data = handshake_reply.feed(data)
            if handshake_reply.answered and not was_answered:
                asyncio.get_running_loop().call_later(HANDSHAKE_SETTLE_SECONDS, self._finish_handshake)
        was_accepted = self._rank_guard.is_accepted
        self._rank_guard.feed_from_server(data)
        self._flush()
        if self._rank_guard.is_accepted and not was_accepted:
            self._on_store_accepted()

    def _on_store_accepted(self) -> None:
        """Clears the process's lost store, reports a return to that store, and begins to check outdated ranks.

        A store that is clearing lost ranks accepts a client many seconds late.
        """
        process = self.process
        if process is None:
            return
        has_rejoined = process.lost_store_id == self.store_id
        process.lost_store_id = None
        if has_rejoined:
            # The providers may have lost this store at the same time, and cannot have returned any sooner.
            self.store_since = time.time()
            self.on_rejoined()
        if not self._rank_guard.is_up_to_date:
            asyncio.get_running_loop().call_later(RANK_CHECK_SECONDS, self._check_ranks, RANK_CHECKS)
            self._poll_absent_providers(ABSENT_CHECKS)

    def on_server_closed(self) -> None:
        """Passes on the bytes that the handshake kept back, reports the loss and closes the client's connection."""
        self._finish_handshake()
        super().on_server_closed()

    def verify_ranks(self) -> None:
        """Asks the store for the ranks' owners, and makes the client miss until the store has answered.

        News of ranks may be stuck in the network. Does nothing if the client knows no ranks, its ranks are stale
        already, or this is not its newest connection.
        """
        client = self.process
        if client is not None and client.store_connection is self and not client.ranks_stale:
            client.ranks_stale = bool(client.rank_owners)
            self._rank_guard.begin_check(withhold=True)
            self._flush()

    def detach_client(self, *, planned: bool) -> None:
        """Unlinks the closed connection from its process, which misses until its next connection has caught up.

        With ``planned``, the misses begin only after ``RECONNECT_SECONDS``. Records a store that had accepted the
        process as lost. Does nothing if the process has a newer connection.
        """
        client = self.process
        if client is None or client.store_connection is not self:
            return
        client.store_connection = None
        if self._rank_guard.is_accepted:
            client.lost_store_id = self.store_id

        def mark_ranks_stale() -> None:
            """Marks the client's known ranks as stale, unless a newer connection has caught up."""
            # After the delay of a planned stop, the process may have a new connection that has caught up already.
            current = client.store_connection
            if not (isinstance(current, StoreConnection) and current._rank_guard.is_up_to_date):
                client.ranks_stale = bool(client.rank_owners)

        if planned:
            asyncio.get_running_loop().call_later(RECONNECT_SECONDS, mark_ranks_stale)
        else:
            mark_ranks_stale()

    def _finish_handshake(self) -> None:
        """Stops reordering the store's first bytes, and relays the bytes that were kept back."""
        handshake_reply = self._handshake_reply
        # Cleared first, or ``on_server_data`` would keep the same bytes back again.
        self._handshake_reply = None
        if handshake_reply is not None:
            self.on_server_data(handshake_reply.take_rest())

    def _check_ranks(self, checks_left: int) -> None:
        """Asks the store for the ranks' owners, and repeats each second while checks are left or memory is replaced."""
        # Only a check ends the wait for a successor that has left again before the client could map its memory.
        is_due = checks_left > 0 or self._rank_guard.is_replacing_memory
        if is_due and self.server is not None:
            self._rank_guard.begin_check()
            self._flush()
            asyncio.get_running_loop().call_later(RANK_CHECK_SECONDS, self._check_ranks, checks_left - 1)

    def _poll_absent_providers(self, checks_left: int) -> None:
        """Asks the store again and again for the providers that have not reconnected, and gives up overdue ones.

        While one of those providers is expected back, none is given up and ``checks_left`` does not count down.
        """
        if not checks_left or self.server is None or not self._rank_guard.absent:
            return
        # A provider that is only slow is not given up. At its return the client would be granted memory that it has
        # released and not mapped again, and that failed copy ends a layer-wise engine.
        is_expected = self.expects_provider(self._rank_guard.absent)
        is_late = time.time() > self.store_since + RECONNECT_SECONDS
        self._rank_guard.check_absent_providers(overdue=is_late and not is_expected)
        self._flush()
        # Checks must be left when that wait ends, or a provider that never comes would never be given up.
        times_left = checks_left if is_expected else checks_left - 1
        asyncio.get_running_loop().call_later(ABSENT_CHECK_SECONDS, self._poll_absent_providers, times_left)

    def _flush(self) -> None:
        """Writes the rank guard's output to both sides, and updates the process's ``ranks_stale``.

        Schedules a check of the ranks when they become stale.
        """
        ranks = self._rank_guard
        server = None if self.ended else self.server  # it has been sent the client's FIN
        for side, data in ((self, ranks.to_client), (server, ranks.to_server)):
            if data and side is not None:
                side.write(bytes(data))
            data.clear()
        process = self.process
        if process is None or process.store_connection is not self:
            return
        if ranks.is_up_to_date:
            process.ranks_stale = False
        elif ranks.is_replacing_memory and not process.ranks_stale:
            process.ranks_stale = True
            asyncio.get_running_loop().call_later(RANK_CHECK_SECONDS, self._check_ranks, 0)
