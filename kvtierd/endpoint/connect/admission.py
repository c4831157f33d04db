"""Admission of client connections: identifies the process, waits until it may join, and connects it.

A waiting client's connection is accepted and its handshake left unanswered. Measured with real clients: ``init``
just takes longer (held for 250 s and more) and completes within 40 ms of the release. If refused instead, ``init``
fails at once on the meta port (-1) and hangs in retries on the config-store port.

A connection to another node's MetaService also passes that node's admission, which may delay a new client or fence
a memory provider that reconnects alone (see ``peers.hop``).

A *connection* is an accepted socket; a *link* is the state machine that relays one on the meta port.
``state.target`` is where the daemon has pointed this endpoint. ``state.route`` is the same while links may go
there, and else ``None``.

``EndpointService`` owns the client's connection and the admission's task, which it cancels when that connection
closes. A ``server`` from ``_dial`` is the caller's to abort, until ``start_link`` or ``attach`` gives it to the
connection.
"""

import asyncio
import concurrent.futures
import contextlib
import dataclasses
import logging
import secrets
import time
from collections.abc import Callable, Container, Iterator

from kvtierd.base.tasks import wait_for_event
from kvtierd.endpoint.clients import ClientProcess, ProcessIdentity
from kvtierd.endpoint.config import EndpointConfig
from kvtierd.endpoint.connect.accounts import (
    ACCOUNTS_FILE_NAME,
    HOW_TO_ADMIT,
    PoolAccounts,
    is_clearly_foreign,
    read_accounts,
)
from kvtierd.endpoint.connect.dial import Dialer, HopRefused, MetaGoneError
from kvtierd.endpoint.connect.process_lookup import HostPort, SocketOwner, find_client, find_socket, is_alive
from kvtierd.endpoint.connect.watcher import MetaWatcher
from kvtierd.endpoint.gate.list_status import ListStatusRecorder
from kvtierd.endpoint.gate.tap import GatePort
from kvtierd.endpoint.peers.hop import HopReply, HopVerdict, Port
from kvtierd.endpoint.relay.actions import LinkTimes, Mode
from kvtierd.endpoint.relay.connection import MetaConnection
from kvtierd.endpoint.relay.link import Link
from kvtierd.endpoint.relay.pump import RECONNECT_SECONDS, ClientConnection, ServerConnection, StoreConnection
from kvtierd.endpoint.state.machine import Admission, EndpointState
from kvtierd.endpoint.targets import PeerTarget
from kvtierd.memcache import framing, store_messages

_log = logging.getLogger(__name__)
DIAL_SECONDS = 2.0
RETRY_SECONDS = 0.05
HOP_RETRY_SECONDS = 0.25
MAX_CARRY_SECONDS = 0.3  # then a caller has waited long enough for the MetaService to come back
RECHECK_SECONDS = 0.5
HELLO_SECONDS = 0.1  # a client of the config store sends its handshake at once
UNKNOWN_ACCOUNT_SECONDS = 10.0  # the daemon looks into a starting container twice a second


class NotAdmitted(Exception):  # noqa: N818
    """The connection is refused admission; the message says why."""


class ClientGone(NotAdmitted):
    """The client has closed its socket already, as a readiness probe does."""


class ChangeSignal:
    """A reusable event that wakes all waiting tasks at each change."""

    def __init__(self) -> None:
        self._event = asyncio.Event()

    def notify(self) -> None:
        """Wakes the tasks that are waiting now."""
        self._event.set()
        # Those who wait keep the event that is set. Later ones wait on a new one.
        self._event = asyncio.Event()

    async def wait(self, timeout_seconds: float) -> None:
        """Waits for the next ``notify``, or returns without an error after the timeout."""
        await wait_for_event(self._event, timeout_seconds)


class AdmissionControl:
    """Takes connections from accept to relay. One task per connection, only for that stretch."""

    def __init__(
        self,
        config: EndpointConfig,
        state: EndpointState,
        dialer: Dialer,
        watcher: MetaWatcher,
        changed: ChangeSignal,
        gate: GatePort,
        after_saving: Callable[[Callable[[], None]], None],
    ) -> None:
        self._after_saving = after_saving
        self._gate = gate
        self._config = config
        self._accounts_file = config.control_socket.with_name(ACCOUNTS_FILE_NAME)
        self._state = state
        self._dialer = dialer
        self._watcher = watcher
        self._changed = changed
        # A cut network must not end a registration earlier than the connection.
        # 10 s is the default of ``LinkTimes.registration_silence``; 5 s is a margin beyond the hop's timeout.
        registration = max(10.0, config.hop_seconds + 5.0) if config.peers else 10.0
        self._times = LinkTimes(
            silence=config.silence_seconds, hold=config.hold_seconds, registration_silence=registration
        )
        self._lookup_executor = concurrent.futures.ThreadPoolExecutor(1, "identity")
        self.waiting = 0

    def close(self) -> None:
        """Shuts down the thread that identifies clients, without waiting."""
        self._lookup_executor.shutdown(wait=False, cancel_futures=True)

    async def admit(self, connection: ClientConnection) -> None:
        """Admits and connects a client. Raises ``NotAdmitted``; the caller then closes the connection."""
        client = await self._identify_client(connection)
        # No await between these two lines: ``EndpointService.on_client_closed`` takes the count back if ``client`` is set.
        connection.client = client
        client.links += 1
        client.disconnected_at = None
        if isinstance(connection, MetaConnection):
            await self._admit_on_meta_port(connection, client)
        elif isinstance(connection, StoreConnection):
            await self._admit_on_store_port(connection, client)

    async def _identify_client(self, connection: ClientConnection) -> ClientProcess:
        """Finds the connection's process in a worker thread, and returns its entry in the client table.

        Creates a missing entry. Raises ``NotAdmitted`` for a stranger, and if the endpoint is stopping.
        """
        remote: HostPort = connection.transport.get_extra_info("peername")[:2]
        local: HostPort = connection.transport.get_extra_info("sockname")[:2]
        client_pids = [c.identity.pid for c in self._state.clients if c.identity.is_process]
        owner = find_socket(remote, local)  # the ends are swapped, since the client's socket is sought
        # Before the search for its process, which a stranger could keep busy.
        accounts = await self._check_account(owner)
        identity, name = await self._look_up(find_client, owner, remote[0], client_pids)
        known = self._state.clients.get(identity)
        # A member stays one: without its memory, the others' loads would fail.
        is_member = known is not None and known.joined
        if identity.is_process and not is_member and await self._is_stranger(identity.pid, owner, accounts):
            raise NotAdmitted(f"{name} (pid {identity.pid}) is no unit of this node; {HOW_TO_ADMIT}")
        return self._state.clients.get_or_create(identity, name, time.time())

    async def _is_stranger(self, pid: int, owner: SocketOwner | None, accounts: PoolAccounts | None) -> bool:
        if owner is None or accounts is None or owner.uid in accounts.client_uids:
            return False
        return await self._look_up(is_clearly_foreign, pid, accounts.conf_directory)

    async def _check_account(self, owner: SocketOwner | None) -> PoolAccounts | None:
        """Returns the accounts that admit the socket's owner; ``None`` if they or the owner are unknown.

        Raises ``NotAdmitted`` for another account.
        """
        deadline = time.monotonic() + UNKNOWN_ACCOUNT_SECONDS
        while owner is not None and (accounts := read_accounts(self._accounts_file)) is not None:
            # A client could send its calls and close, since some kernels then name root as the socket's owner.
            if not owner.inode:
                raise ClientGone
            if owner.uid in (*accounts.uids, *accounts.client_uids):
                return accounts
            if not accounts.is_incomplete or time.monotonic() >= deadline:
                raise NotAdmitted(f"uid {owner.uid} runs no unit of this node; {HOW_TO_ADMIT}")
            await asyncio.sleep(RETRY_SECONDS)
        return None

    async def _look_up[*Arguments, Result](
        self, function: Callable[[*Arguments], Result], *arguments: *Arguments
    ) -> Result:
        """Calls a function that reads /proc in the worker thread. Raises ``NotAdmitted`` if the endpoint is stopping."""
        try:
            return await asyncio.get_running_loop().run_in_executor(
                self._lookup_executor, function, *arguments
            )
        except RuntimeError:  # the executor is closing
            raise NotAdmitted("the endpoint is stopping") from None

    # -- the meta port ---------------------------------------------------------------------------

    async def _admit_on_meta_port(self, connection: MetaConnection, client: ClientProcess) -> None:
        """Reads the client's handshake, waits for admission, dials the MetaService and starts the link.

        Marks the client as joined. An unknown handshake gets an unparsed link, and a client whose carried answers are
        overdue gets a link without a server. Retries failed dials; raises ``NotAdmitted``.
        """
        try:
            hello = await read_handshake(connection, self._config.handshake_seconds)
            client.rank = rank = framing.parse_client_handshake(hello)
            client.has_rank = client.rank is not None
        except framing.FramingError as error:
            _log.warning("client %s: %s; relayed without parsing", _describe_client(client), error)
            await self._admit_unparsed(connection, client, str(error))
            return
        deadline = time.monotonic() + self._config.waiting_seconds
        while True:
            if not await self._wait_for_admission(connection, client, deadline, may_deliver=True):
                self._state.record_join(client)  # or this link would never be cut
                link = Link(client, self._state.mode, time.monotonic(), self._times, connected=False)
                connection.start_link(link, None, framing.HANDSHAKE_ACCEPTED)
                return
            target_generation = self._state.target_generation
            reached = await self._dial(connection, client, Port.META)
            if reached is None:
                continue
            server, answer = reached
            # After the dial, since the loss of the store may be noticed only after the link has been cut.
            process = client.process_with_rank(rank)
            if rank is not None and self._state.must_rejoin_store_first(client, process):
                server.abort()
                await self._wait_for_store(client, process, deadline)
                continue
            try:
                handshake_reply = await server.handshake(hello, self._config.silence_seconds)
            except OSError:
                server.abort()
                self._watcher.request_check()
                await asyncio.sleep(RETRY_SECONDS)
                continue
            if target_generation != self._state.target_generation or not self._can_connect(client):
                server.abort()  # the master changed or admission closed meanwhile
                continue
            # No await from the check above to ``start_link``: a change of master skips connections in admission.
            if not handshake_reply.startswith(framing.HANDSHAKE_ACCEPTED):
                connection.transport.write(handshake_reply)
                server.abort()
                raise NotAdmitted(f"the MetaService refused the handshake with {handshake_reply[:2].hex()}")
            self._state.record_join(client)
            self._record_generation(client, Port.META, answer)
            client.rank = rank  # another process behind the same address may have connected meanwhile
            link = Link(client, self._state.mode, time.monotonic(), self._times)
            gate = self._gate if answer is None else None  # behind a hop, the master's endpoint has it
            recorder = (
                None if rank is None else ListStatusRecorder(client.list_statuses, rank, self._after_saving)
            )
            connection.start_link(link, server, handshake_reply, gate, recorder)
            return

    async def _wait_for_store(self, client: ClientProcess, process: ClientProcess, deadline: float) -> None:
        """Waits until the config store has accepted the provider again, or admission closes. Raises ``NotAdmitted``."""
        with self._occupy_waiting_slot(client):
            while self._can_connect(client) and self._state.must_rejoin_store_first(client, process):
                if time.monotonic() >= deadline:
                    raise NotAdmitted("the config store has not accepted its rank again")
                await self._changed.wait(RECHECK_SECONDS)

    async def _admit_unparsed(self, connection: MetaConnection, client: ClientProcess, reason: str) -> None:
        """Waits for admission, dials the MetaService, marks the client as joined and starts a plain link."""
        deadline = time.monotonic() + self._config.waiting_seconds
        while True:
            await self._wait_for_admission(connection, client, deadline, plain=True)
            reached = await self._dial(connection, client, Port.META)
            if reached is not None:
                break
        self._state.record_join(client)
        link = Link.create_plain(client, time.monotonic(), self._times, reason)
        connection.start_link(link, reached[0], b"")

    # -- the config-store port -------------------------------------------------------------------

    async def _admit_on_store_port(self, connection: StoreConnection, client: ClientProcess) -> None:
        """Waits for admission, dials the config store and attaches the connection. Raises ``NotAdmitted``."""
        process = client if client.identity.is_process else await self._identify_by_rank(connection, client)
        if client.identity.is_process and not client.is_survivor:
            await self._refuse_broken_join(connection, client)
        deadline = time.monotonic() + self._config.waiting_seconds
        while True:
            await self._wait_for_admission(connection, process, deadline)
            reached = await self._dial(connection, client, Port.CONFIG_STORE)
            if reached is not None:
                self._record_generation(client, Port.CONFIG_STORE, reached[1])
                connection.process = process
                connection.store_id = self._state.meta.instance_id
                connection.store_since = self._state.meta.since or 0.0
                # A successful check lets the link go on that has waited for this; see ``must_rejoin_store_first``.
                connection.on_rejoined = self._watcher.request_check
                connection.expects_provider = self._expects_provider
                connection.attach(reached[0])
                return

    async def _refuse_broken_join(self, connection: StoreConnection, client: ClientProcess) -> None:
        """Raises ``NotAdmitted`` for a process that returns with a rank, but had not finished joining.

        The config store would reject its join all the same. Until then it would erase the role of rank 0, and new clients
        would map memory that is about to go. Waits briefly for the handshakes, and sets ``client.has_broken_join``.
        """
        with contextlib.suppress(NotAdmitted):
            await _peek_handshake(connection, HELLO_SECONDS)
        returns_with_rank = _rank_in_hello(connection.early_bytes) not in (None, store_messages.UNSPECIFIED)

        def is_unknown_to_meta_port() -> bool:
            return client.has_rank is None or client.left

        # A member that a killed endpoint had not saved yet has a rank too, but it also returns to the meta port.
        deadline = time.monotonic() + RECONNECT_SECONDS
        while returns_with_rank and is_unknown_to_meta_port() and time.monotonic() < deadline:
            await self._changed.wait(RETRY_SECONDS)
        client.has_broken_join = returns_with_rank and is_unknown_to_meta_port()
        if client.has_broken_join:
            raise NotAdmitted("its connection broke while it joined the pool, so it has to begin again")

    def _expects_provider(self, ranks: Container[int]) -> bool:
        """Returns whether only survivors are admitted, and a live, unfenced local survivor provides one of the ranks."""
        if self._state.admission is not Admission.SURVIVORS:
            return False
        providers = [c for c in self._state.clients.survivors() if c.provider and not c.fenced]
        return any(c.rank in ranks and c.identity.is_process and is_alive(c.identity) for c in providers)

    async def _identify_by_rank(self, connection: StoreConnection, client: ClientProcess) -> ClientProcess:
        """Waits for the handshake, and returns the entry of the process with that rank behind the address.

        Creates a missing entry; a new process has no rank yet. Returns ``client`` itself for an older MemCache.
        """
        await _peek_handshake(connection, self._config.handshake_seconds)
        rank = _rank_in_hello(connection.early_bytes)
        if rank is None:  # an older MemCache
            return client
        # A random number stands in for the start time, from which ``StoreConnection.attach`` names the process.
        unknown = ClientProcess(dataclasses.replace(client.identity, start_ticks=secrets.randbits(63)))
        process = client.by_rank.get(rank, unknown)
        process.joined = client.joined and rank != store_messages.UNSPECIFIED
        process.fenced = client.fenced
        client.record_rank(rank, process)
        return process

    # -- both ------------------------------------------------------------------------------------

    async def _wait_for_admission(
        self,
        connection: ClientConnection,
        client: ClientProcess,
        deadline: float,
        *,
        may_deliver: bool = False,
        plain: bool = False,
    ) -> bool:
        """Waits until the client may connect, and returns true.

        Returns false if ``may_deliver`` is set and carried answers are overdue: the caller then completes the handshake
        locally, to deliver them. Raises ``NotAdmitted`` at the deadline, if the client hangs up, or if the queue is
        full.
        """
        if self._can_connect(client, plain=plain):
            return True
        with self._occupy_waiting_slot(client):
            while not self._can_connect(client, plain=plain):
                now = time.monotonic()
                if connection.ended:
                    raise NotAdmitted("the client gave up waiting")
                if now >= deadline:
                    raise NotAdmitted(
                        f"waited {self._config.waiting_seconds:g} s in vain ({self._waiting_reason(client)})"
                    )
                if (
                    may_deliver
                    and client.carried_since is not None
                    and now - client.carried_since > MAX_CARRY_SECONDS
                ):
                    return False
                await self._changed.wait(min(RECHECK_SECONDS, deadline - now))
        return True

    @contextlib.contextmanager
    def _occupy_waiting_slot(self, client: ClientProcess) -> Iterator[None]:
        """Counts the client as waiting during the block. Raises ``NotAdmitted`` if the wait queue is full."""
        if self.waiting >= self._config.waiting_room:
            raise NotAdmitted(f"the waiting room is full ({self._config.waiting_room} connections)")
        self.waiting += 1
        client.waiting += 1
        try:
            yield
        finally:
            self.waiting -= 1
            client.waiting -= 1

    def _can_connect(self, client: ClientProcess, *, plain: bool = False) -> bool:
        """Returns whether a reachable MetaService is routed, and admission lets the client in now.

        The mode matters only with ``plain``, which gives false in RECOVER and HOLD.
        """
        state = self._state
        if state.route is None or not state.meta.reachable or not state.admits(client):
            return False
        # A plain link is not parsed, so its requests could not be held or answered with misses.
        return not plain or state.mode not in (Mode.RECOVER, Mode.HOLD)

    def _waiting_reason(self, client: ClientProcess) -> str:
        """Returns why the client has not been admitted, for an error message."""
        if client.fenced:
            return "its memory is lost to the pool until the process is restarted"
        if not self._state.meta.reachable:
            return f"no MetaService: {self._state.meta.last_error}"
        if self._state.has_lost_leases and not client.is_survivor:
            return "copies from before a broken link may still be open"
        return (
            "only clients of the previous MetaService are admitted"
            if not self._state.admits(client)
            else f"mode {self._state.ordered_mode}"
        )

    async def _dial(
        self, connection: ClientConnection, client: ClientProcess, port: Port
    ) -> tuple[ServerConnection, HopReply | None] | None:
        """Connects to the MetaService's port, and returns the connection and the hop's reply, if any.

        Returns ``None`` if the dial fails, or the target or admission has changed: check admission again and retry. A
        failure may request a health check, pause briefly or fence the client.
        """
        server: ServerConnection | None = None

        def make_server_protocol() -> ServerConnection:
            """Creates the ``ServerConnection``, and also stores it in the enclosing ``server``."""
            nonlocal server
            server = ServerConnection(connection)
            return server

        target_generation = self._state.target_generation
        try:
            answer = await self._dialer.open(
                port,
                make_server_protocol,
                DIAL_SECONDS,
                connection_generation=_generation_for_hello(client),
                joined=client.is_survivor,
            )
        except HopRefused as refusal:
            await self._handle_hop_refusal(client, refusal.answer)
            return None
        except OSError as error:
            _log.info("no connection for %s: %s", _describe_client(client), error)
            self._watcher.request_check()
            hop = isinstance(self._state.target, PeerTarget) and not isinstance(error, MetaGoneError)
            await asyncio.sleep(HOP_RETRY_SECONDS if hop else RETRY_SECONDS)
            return None
        # ``Dialer.open`` returns only after it has called ``make_server_protocol``.
        assert server is not None
        # The master may have changed, or admission closed, during the dial.
        if target_generation != self._state.target_generation or not self._can_connect(client):
            server.abort()
            return None
        if answer is not None and answer.instance_id != self._state.meta.instance_id:
            server.abort()  # a new MetaService instance: the watcher must see it first
            self._watcher.request_check()
            await asyncio.sleep(RETRY_SECONDS)
            return None
        # These checks hold only until the next await. A caller that awaits must repeat those of target and admission.
        return server, answer

    def _record_generation(self, client: ClientProcess, port: Port, answer: HopReply | None) -> None:
        """Stores a changed connection generation of the hop's reply in the client, and has the state saved."""
        if answer is not None and client.connection_generations.get(port) != answer.connection_generation:
            client.connection_generations[port] = answer.connection_generation
            # This has the state file written again.
            self._state.revision += 1

    async def _handle_hop_refusal(self, client: ClientProcess, answer: HopReply) -> None:
        """Fences a provider that has returned late; after any other refusal, pauses in the wait queue.

        Also requests a health check before the pause, unless the master only admits no new clients.
        """
        if answer.verdict == HopVerdict.LATE_RETURN:
            newly_fenced = self._state.fence(client)
            if newly_fenced:
                _log.warning(
                    "client %s provides memory and lost its connection while other ranks kept theirs: it cannot rejoin, "
                    "so it is fenced until it is restarted",
                    _describe_client(client),
                )
            return
        if answer.verdict != HopVerdict.NOT_ADMITTED:
            self._watcher.request_check()
        with self._occupy_waiting_slot(client):
            await asyncio.sleep(RECHECK_SECONDS)


async def read_handshake(connection: ClientConnection, seconds: float) -> bytes:
    """Waits for the client's 16-byte handshake, removes it from the early bytes and returns it.

    Raises ``FramingError``, removing nothing, as soon as the bytes cannot be a handshake, and ``NotAdmitted`` if they
    do not arrive.
    """
    hello = await _peek_handshake(connection, seconds, framing.HANDSHAKE_MAGIC)
    del connection.early_bytes[: len(hello)]
    return hello


async def _peek_handshake(connection: ClientConnection, seconds: float, magic: bytes = b"") -> bytes:
    """Waits for the client's first 16 bytes, and returns them without consuming them.

    Raises ``FramingError`` unless they begin with ``magic``, and ``NotAdmitted`` on a timeout or hang-up.
    """
    deadline = time.monotonic() + seconds
    while True:
        early = bytes(connection.early_bytes[: framing.CLIENT_HANDSHAKE_BYTES])
        if not magic.startswith(early[: len(magic)]):
            raise framing.FramingError(f"not a MetaService handshake: {early.hex()}")
        if len(early) == framing.CLIENT_HANDSHAKE_BYTES:
            return early
        left = deadline - time.monotonic()
        if connection.ended and not early:
            raise ClientGone
        if connection.ended or left <= 0:
            raise NotAdmitted(f"{len(early)} bytes of a handshake, then nothing")
        # No await since ``early`` was read, so no arrival is missed. The end of the connection sets the event too.
        connection.early_arrived.clear()
        await wait_for_event(connection.early_arrived, left)


def _rank_in_hello(early: bytearray) -> int | None:
    """Returns the rank in a config-store handshake of MemCache 1.3, or ``None`` for any other bytes."""
    if len(early) < store_messages.HELLO.size or any(early[:4]):
        return None
    rank: int = store_messages.HELLO.unpack_from(early)[1]
    return rank


def _generation_for_hello(client: ClientProcess) -> int:
    """Returns the connection generation that both links of a surviving provider had, or else 0.

    A client that sends 0 is never fenced.
    """
    connection_generation = client.connection_generations.get(Port.META, 0)
    same_on_both_ports = client.connection_generations.get(Port.CONFIG_STORE) == connection_generation
    if client.provider and client.is_survivor and same_on_both_ports:
        return connection_generation
    return 0


def _describe_client(client: ClientProcess) -> str:
    """Returns the client's name and pid for the log, or the address if the process is unknown."""
    identity: ProcessIdentity = client.identity
    return f"{client.name or '?'} (pid {identity.pid})" if identity.is_process else identity.address
