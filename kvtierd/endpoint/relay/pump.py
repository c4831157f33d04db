"""asyncio protocols that copy bytes between a client and a MetaService or its config store.

Unlike streams, protocols cost no task switch. Back-pressure works in both directions.

Whoever dials a ``ServerConnection`` must close it, until it becomes the ``server`` of its ``ClientConnection``.
From then on that connection closes it, and is told of its loss by ``server_gone``.
"""

from __future__ import annotations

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
        transport.set_write_buffer_limits(high=WRITE_HIGH_BYTES)
        if transport.get_extra_info("ssl_object") is not None:
            self.get_buffer = lambda _size_hint: _receive_buffer
            transport.set_protocol(self)

    def eof_received(self) -> bool:
        """Whether the transport stays open."""
        return False

    def buffer_updated(self, nbytes: int) -> None:
        self.data_received(bytes(_receive_buffer[:nbytes]))

    def data_received(self, data: bytes) -> None:
        raise NotImplementedError


class ConnectionEvents(Protocol):
    """Callbacks for the lifecycle of a connection."""

    def opened(self, connection: ClientConnection) -> None:
        """The connection was accepted and needs admission."""
        ...

    def gone(self, connection: ClientConnection) -> None:
        """The connection has closed. Called once."""
        ...

    def backend_lost(self) -> None:
        """The MetaService closed a connection, or was left because it is silent."""
        ...


class ClientConnection(Receiver):
    """An accepted connection: keeps early bytes until a backend is there, then is pumped.

    The base of both ports.
    """

    def __init__(self, events: ConnectionEvents) -> None:
        self._events = events
        self.transport = cast("asyncio.Transport", None)
        self.server: ServerConnection | None = None
        self.client: ClientProcess | None = None
        self.early = bytearray()
        self.early_arrived = asyncio.Event()
        # ``ended``: the client sends no more. ``gone``: the connection is closed, which implies ``ended``.
        self.ended = False
        self.gone = False
        self.write_paused = False
        self.reading = True

    # asyncio's callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)
        self.prepare_to_relay(self.transport)
        self._events.opened(self)

    def data_received(self, data: bytes) -> None:
        if self.server is not None:
            self.server.write(data)
            return
        self.early += data
        self.early_arrived.set()
        self.update_flow_control()

    def eof_received(self) -> bool:
        """The client sends no more: what it sent is passed on, then both sides close."""
        self.ended = True
        self.early_arrived.set()
        if self.server is not None:
            self.server.finish()
        # True keeps the transport open for the server's last bytes; ``server_gone`` then closes it.
        return self.server is not None

    def connection_lost(self, exc: Exception | None) -> None:
        self.ended = self.gone = True
        self.early_arrived.set()
        if self.server is not None:
            self.server.abort()
            self.server = None
        self._events.gone(self)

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
        """Whether more bytes from the client have a place to go."""
        if self.server is None:
            return len(self.early) < EARLY_LIMIT_BYTES
        return not self.server.write_paused

    def attach(self, server: ServerConnection) -> None:
        """A backend is there: early bytes go first."""
        self.server = server
        if self.early:
            server.write(bytes(self.early))
            self.early.clear()
        if self.ended:
            server.finish()
        self.update_flow_control()

    def write(self, data: bytes) -> None:
        """Bytes to the client; dropped when it is gone."""
        if not self.transport.is_closing():
            self.transport.write(data)

    def server_data(self, data: bytes) -> None:
        self.write(data)

    def server_gone(self) -> None:
        self.server = None
        self._events.backend_lost()
        self.transport.close()

    def cut(self, *, shutdown: bool = False) -> None:
        """Close, so that the client reconnects. ``shutdown``: this endpoint will not be there."""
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
        """Sends the client's handshake; the server's two bytes, and whatever came with them.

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
        if self._handshake is None:
            self._owner.server_data(data)
            return
        self._handshake_reply += data
        if len(self._handshake_reply) >= framing.SERVER_HANDSHAKE_BYTES and not self._handshake.done():
            self._handshake.set_result(bytes(self._handshake_reply))
            self.transport.pause_reading()  # until the link is there
            self.reading = False

    def begin(self) -> None:
        """From now on bytes go to the owner."""
        self._handshake = None
        self.update_flow_control()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._handshake is not None and not self._handshake.done():
            self._handshake.set_exception(exc if isinstance(exc, OSError) else ConnectionResetError("closed"))
        # The loss of a server that is not attached yet, or was dropped already, is not reported.
        elif self._owner.server is self:
            self._owner.server_gone()

    def pause_writing(self) -> None:
        self.write_paused = True
        self._owner.update_flow_control()

    def resume_writing(self) -> None:
        self.write_paused = False
        self._owner.update_flow_control()

    def update_flow_control(self) -> None:
        """Pauses or resumes reading from the backend, for back-pressure."""
        wanted = not self._owner.write_paused
        if self.transport.is_closing() or wanted == self.reading:
            return
        self.reading = wanted
        if wanted:
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def write(self, data: bytes) -> None:
        """Bytes to the backend; dropped when it is gone, which ``connection_lost`` tells."""
        if not self.transport.is_closing():
            self.transport.write(data)

    def finish(self) -> None:
        """FIN behind everything written; over TLS, which knows no half-closed connections, the end."""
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
        self._ranks = RankReuseGuard("", {})

    @property
    def awaits_answer(self) -> bool:
        """Whether the store has got the client's handshake, and has neither accepted nor refused it."""
        return self.server is not None and self._ranks.awaits_answer

    def data_received(self, data: bytes) -> None:
        if self.server is None:
            super().data_received(data)
        else:
            self._ranks.from_client(data)
            # After a reconnect the old connection may still be open. Only the newest one speaks for the process.
            if self.client is not None and self.process is not None and self.process.store_connection is self:
                self.process.joins = self._ranks.joins
                self.process.left |= self._ranks.left
                self.client.note_rank(self._ranks.joined_rank, self.process)
            self._flush()

    def attach(self, server: ServerConnection) -> None:
        client = self.process
        if client is not None:
            name = f"{client.identity.pid}.{client.identity.start_ticks}"
            self._ranks = RankReuseGuard(name, client.rank_owners, client.joins, withheld=client.ranks_stale)
            client.store_connection = self
        # The early bytes pass the guard too. Its output takes their place, for the base class to send.
        self._ranks.from_client(bytes(self.early))
        self.early = self._ranks.to_server
        self._ranks.to_server = bytearray()
        super().attach(server)
        # No timer of this class is ever cancelled, so each callback must be harmless on a closed connection.
        asyncio.get_running_loop().call_later(HANDSHAKE_LIMIT_SECONDS, self._finish_handshake)

    def server_data(self, data: bytes) -> None:
        """Bytes from the config store."""
        handshake_reply = self._handshake_reply
        if handshake_reply is not None:
            was_answered = handshake_reply.answered
            data = handshake_reply.feed(data)
            if handshake_reply.answered and not was_answered:
                asyncio.get_running_loop().call_later(HANDSHAKE_SETTLE_SECONDS, self._finish_handshake)
        was_accepted = self._ranks.is_accepted
        self._ranks.from_server(data)
        self._flush()
        if self._ranks.is_accepted and not was_accepted:
            self._record_acceptance()

    def _record_acceptance(self) -> None:
        """Begins to check the ranks. A store that is clearing lost ranks accepts a client many seconds late."""
        process = self.process
        if process is None:
            return
        has_rejoined = process.lost_store_id == self.store_id
        process.lost_store_id = None
        if has_rejoined:
            # The providers may have lost this store at the same time, and cannot have returned any sooner.
            self.store_since = time.time()
            self.on_rejoined()
        if not self._ranks.up_to_date:
            asyncio.get_running_loop().call_later(RANK_CHECK_SECONDS, self._check_ranks, RANK_CHECKS)
            self._look_for_absent(ABSENT_CHECKS)

    def server_gone(self) -> None:
        """The config store closed: nothing is kept back any more."""
        self._finish_handshake()
        super().server_gone()

    def verify_ranks(self) -> None:
        """News of ranks may be stuck in the network: the client misses until the store has answered."""
        client = self.process
        if client is not None and client.store_connection is self and not client.ranks_stale:
            client.ranks_stale = bool(client.rank_owners)
            self._ranks.check(withhold=True)
            self._flush()

    def detach_client(self, *, planned: bool) -> None:
        """The connection has closed: the client misses until its next one has caught up."""
        client = self.process
        if client is None or client.store_connection is not self:
            return
        client.store_connection = None
        if self._ranks.is_accepted:
            client.lost_store_id = self.store_id

        def withhold() -> None:
            # After the delay of a planned stop, the process may have a new connection that has caught up already.
            current = client.store_connection
            if not (isinstance(current, StoreConnection) and current._ranks.up_to_date):
                client.ranks_stale = bool(client.rank_owners)

        if planned:
            asyncio.get_running_loop().call_later(RECONNECT_SECONDS, withhold)
        else:
            withhold()

    def _finish_handshake(self) -> None:
        handshake_reply = self._handshake_reply
        # Cleared first, or ``server_data`` would keep the same bytes back again.
        self._handshake_reply = None
        if handshake_reply is not None:
            self.server_data(handshake_reply.finish())

    def _check_ranks(self, times: int) -> None:
        # Only a check ends the wait for a successor that has left again before the client could map its memory.
        is_due = times > 0 or self._ranks.is_replacing_memory
        if is_due and self.server is not None:
            self._ranks.check()
            self._flush()
            asyncio.get_running_loop().call_later(RANK_CHECK_SECONDS, self._check_ranks, times - 1)

    def _look_for_absent(self, times: int) -> None:
        if not times or self.server is None or not self._ranks.absent:
            return
        # A provider that is only slow is not given up. At its return the client would be granted memory that it has
        # released and not mapped again, and that failed copy ends a layer-wise engine.
        is_expected = self.expects_provider(self._ranks.absent)
        is_late = time.time() > self.store_since + RECONNECT_SECONDS
        self._ranks.look_for_absent(overdue=is_late and not is_expected)
        self._flush()
        # Checks must be left when that wait ends, or a provider that never comes would never be given up.
        times_left = times if is_expected else times - 1
        asyncio.get_running_loop().call_later(ABSENT_CHECK_SECONDS, self._look_for_absent, times_left)

    def _flush(self) -> None:
        ranks = self._ranks
        server = None if self.ended else self.server  # it has been sent the client's FIN
        for side, data in ((self, ranks.to_client), (server, ranks.to_server)):
            if data and side is not None:
                side.write(bytes(data))
            data.clear()
        process = self.process
        if process is None or process.store_connection is not self:
            return
        if ranks.up_to_date:
            process.ranks_stale = False
        elif ranks.is_replacing_memory and not process.ranks_stale:
            process.ranks_stale = True
            asyncio.get_running_loop().call_later(RANK_CHECK_SECONDS, self._check_ranks, 0)
