"""The master's side of a hop: accepts links from other endpoints, admits them and hands them to a relay.

It accepts configured peers of this cluster with a matching certificate and the assigned epoch. The master's mode
and admission apply to peers' clients as to its own, so a quiesce or purge does not depend on other nodes knowing of
it. Unauthenticated connections, links per peer, and the size and duration of a hello are all limited.

Links to the config store must break all together or not at all (see ``peers.hop``), which separate processes cannot
do. So those links, which carry little, come back from a relay process through the endpoint. The endpoint also keeps
a duplicate of each server socket that it hands over: the MetaService does not notice the death of a relay process
before the endpoint has cut all links.

``state.target`` is where the daemon has pointed this endpoint; a ``DirectTarget`` means that it is the master's.
``state.route`` is the same while links may go there, and ``None`` otherwise.
"""

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import logging
import os
import socket
import time
from collections.abc import Awaitable, Callable
from typing import Any

from kvtierd.base.tasks import BackgroundTasks, suppress_and_log, survive_errors_endless
from kvtierd.endpoint.clients import ClientCounters
from kvtierd.endpoint.config import EndpointConfig
from kvtierd.endpoint.connect.admission import ChangeSignal
from kvtierd.endpoint.connect.dial import set_hop_socket_options
from kvtierd.endpoint.connect.listeners import bind
from kvtierd.endpoint.connect.process_lookup import is_alive
from kvtierd.endpoint.connect.watcher import MetaWatcher
from kvtierd.endpoint.gate.wiring import LocalGate
from kvtierd.endpoint.inbound.peer_relay import InboundStoreConnection, LinkRefusal
from kvtierd.endpoint.inbound.relay_pool import RelayHandle, RelayPool, RelayProcess, automatic_process_count
from kvtierd.endpoint.peers import names
from kvtierd.endpoint.peers.certificates import HopTlsContexts
from kvtierd.endpoint.peers.channel import Message
from kvtierd.endpoint.peers.counters import HopRefusals, PeerCounters, peer_status_row
from kvtierd.endpoint.peers.hop import Hello, HopProtocolError, HopReply, HopVerdict, Port
from kvtierd.endpoint.relay.pump import ClientConnection, ServerConnection
from kvtierd.endpoint.relay.retirement import retire_socket
from kvtierd.endpoint.state.machine import EndpointState
from kvtierd.endpoint.targets import Address, DirectTarget
from kvtierd.errors import EndpointError

_log = logging.getLogger(__name__)
MAX_UNADMITTED = 256  # connections that are not authenticated yet
MAX_UNADMITTED_PER_HOST = 128
HEALTH_CHECK_RESERVE = 8
LISTEN_AGAIN_SECONDS = 1.0
LOCAL_DIAL_SECONDS = 1.0
_NUMBERS_PER_MESSAGE = 4096


@dataclasses.dataclass(slots=True)
class _AcceptedHop:
    """A peer's connection. It has a ``row`` once admitted; the last two fields are for a relay process."""

    number: int
    host: str
    relay: RelayHandle
    peer: str = ""
    row: PeerCounters | None = None
    admission: asyncio.Task[None] | None = None
    duplicate: socket.socket | None = None
    store: InboundStoreConnection | None = None


class PeerListener:
    """Listens for peers and keeps their links.

    Args:
        config: the endpoint's; ``config`` is replaced when the list of peers is read again.
        state: the endpoint's.
        watcher: told when a link to the MetaService breaks.
        changed: signals every change of ``state``.
        certificates: ``None`` with ``insecure``.
        on_higher_epoch: told of a higher epoch; returns when it is on disk and this endpoint has drawn the consequences.
        on_links_lost: told when a relay process has failed with links; must cut all others.
        gate: the endpoint's.
    """

    def __init__(
        self,
        config: EndpointConfig,
        state: EndpointState,
        watcher: MetaWatcher,
        changed: ChangeSignal,
        certificates: HopTlsContexts | None,
        on_higher_epoch: Callable[[int], Awaitable[None]],
        on_links_lost: Callable[[], None],
        gate: LocalGate,
    ) -> None:
        self.config = config
        self._state = state
        self._watcher = watcher
        self._changed = changed
        self._certificates = certificates
        self._on_higher_epoch = on_higher_epoch
        self._on_links_lost = on_links_lost
        self._peer_counters: dict[str, PeerCounters] = {}
        self._refusals = HopRefusals()
        self._listen_error = "" if config.peer_listen is None else "not tried yet"
        self._numbers = itertools.count()
        # ``_hand_to_relay`` enters a connection here, in ``_unadmitted`` and its relay's two sets. ``_forget_hop``
        # removes it from all of them. ``_request_close`` only asks the relay to close it; the relay's report leads to
        # ``_forget_hop``.
        self._arrivals: dict[int, _AcceptedHop] = {}
        self._unadmitted: dict[int, str] = {}  # the hosts of those that are not admitted yet
        self._background = BackgroundTasks()
        self._closed = False
        self.relays = RelayPool(config, certificates, self._handle_relay_message, self._on_relay_ended, gate)

    # -- lifecycle -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Accepts the links of peers until cancelled. Returns at once without ``peer_listen``.

        Listens anew after an unexpected error; open links stay.
        """
        address = self.config.peer_listen
        if address is None:
            return
        while True:
            with survive_errors_endless("listening for peers"):
                await self._listen(address)
            self._listen_error = "an unexpected error; see the endpoint's log"
            await asyncio.sleep(LISTEN_AGAIN_SECONDS)

    async def _listen(self, address: Address) -> None:
        """Starts the needed relay processes, binds the address, and accepts connections until cancelled."""
        self.scale_relays()
        with await self._bind(address) as listener:
            while True:
                await self._accept(listener)

    async def _accept(self, listener: socket.socket) -> None:
        """Waits for one connection and for starting relay processes, and hands the connection to a relay.

        A failed accept only causes a short pause.
        """
        try:
            accepted, address = await asyncio.get_running_loop().sock_accept(listener)
        except OSError as error:  # no descriptors left, or the connection was gone already
            _log.warning("cannot accept a link from a peer: %s", error)
            await asyncio.sleep(LISTEN_AGAIN_SECONDS / 10)
            return
        try:
            await self.relays.wait_started()
            self._hand_to_relay(accepted, str(address[0]))
        except BaseException:
            accepted.close()
            raise

    async def _bind(self, address: Address) -> socket.socket:
        """Returns a listening socket, retrying while the node's address is not up yet. The status shows the error."""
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

    def scale_relays(self, *, successor: bool = False) -> None:
        """Runs the configured relay processes, or else as many as the cluster needs on a master or its successor.

        Without a configured number, any other node stops its relay processes, except during a hold. Does nothing
        without ``peer_listen``, or after ``close``.
        """
        if self._closed or self.config.peer_listen is None:
            return
        if self.config.relay_processes:
            self.relays.grow_to(self.config.relay_processes)
        elif successor or isinstance(self._state.target, DirectTarget):
            others = sum(peer.name != self.config.node for peer in self.config.peers)
            self.relays.grow_to(automatic_process_count(others, len(os.sched_getaffinity(0))))
        elif self._state.held_until is None:  # in a switchover, this node may be about to need them
            self.relays.stop_processes()

    def close(self) -> None:
        """Ends all connections and relay processes."""
        self._closed = True
        self._request_close(list(self._arrivals.values()))
        self.relays.stop_processes()

    def drop_links(self, *, only: str | None = None) -> int:
        """Closes the admitted links of all peers, or of the peer named ``only``, and returns their number."""
        going = [a for a in self._arrivals.values() if a.row is not None and only in (None, a.peer)]
        self._request_close(going)
        return len(going)

    def _request_close(self, arrivals: list[_AcceptedHop]) -> None:
        """Tells the relays to close these connections, and cuts their config-store links within the endpoint."""
        by_relay: dict[RelayHandle, list[int]] = collections.defaultdict(list)
        for arrival in arrivals:
            by_relay[arrival.relay].append(arrival.number)
            arrival.relay.load.discard(arrival.number)
            if arrival.store is not None:
                arrival.store.cut()
        for relay, numbers in by_relay.items():
            for start in range(0, len(numbers), _NUMBERS_PER_MESSAGE):
                relay.send(["drop", numbers[start : start + _NUMBERS_PER_MESSAGE]])

    def apply_peers(self, config: EndpointConfig) -> None:
        """Applies a reloaded peer list, drops the links of removed peers and rescales the relay processes."""
        self.config = config
        for name in [name for name in self._peer_counters if config.find_peer(name) is None]:
            self.drop_links(only=name)
            del self._peer_counters[name]
        self.scale_relays()

    # -- what relays report ----------------------------------------------------------------------

    def _handle_relay_message(self, message: Message) -> None:
        """Starts the admission for a hello, counts a refusal, forgets a closed link or requests a health check.

        Tells the gate of a closed link's open copies.
        """
        # Each number is still known: "closed" is a relay's last word on a connection, and the channel of a process
        # is closed before ``_on_relay_ended`` forgets its connections. That is why ``_request_close`` forgets nothing
        # itself.
        match message:
            case ["hello", number, hello, dns_names]:
                arrival = self._arrivals[number]
                arrival.admission = self._background.start(
                    f"admitting a link from {arrival.host}",
                    self._admit(arrival, bytes.fromhex(hello), dns_names),
                )
            case ["refused", number, reason]:
                self._record_refusal(reason, self._arrivals[number].peer, self._arrivals[number].host)
            case ["closed", number, bytes_from, bytes_to, copying_until]:
                self._state.gate.lost_leases.record_closed_link(copying_until)
                self._forget_hop(self._arrivals[number], bytes_from, bytes_to)
            case ["backend-lost"]:
                self.on_server_lost()

    def _forget_hop(self, arrival: _AcceptedHop, bytes_from: int = 0, bytes_to: int = 0) -> None:
        """Forgets a closed connection, cancels its admission and closes its duplicate socket.

        Adds the bytes of an admitted link to the peer's counters.
        """
        del self._arrivals[arrival.number]
        self._unadmitted.pop(arrival.number, None)
        arrival.relay.connections.discard(arrival.number)
        arrival.relay.load.discard(arrival.number)
        if arrival.admission is not None:
            arrival.admission.cancel()
        if arrival.duplicate is not None:
            arrival.duplicate.close()
        if arrival.row is not None:
            arrival.row.record_closed_link(
                ClientCounters(bytes_from_client=bytes_from, bytes_to_client=bytes_to)
            )

    def _on_relay_ended(self, process: RelayProcess) -> None:
        """Forgets the connections of an ended relay process, and briefly answers the MetaService for them.

        If the process has failed with admitted links, has all other links cut first.
        """
        arrivals = [self._arrivals[number] for number in process.connections]
        # All links are cut first: closing the duplicates below shows the MetaService that these have ended.
        if process.failure and any(arrival.row is not None for arrival in arrivals):
            self._on_links_lost()
        for arrival in arrivals:
            if arrival.duplicate is not None and arrival.store is None:  # a link on the meta port
                self._background.start("retiring a link of a failed relay", retire_socket(arrival.duplicate))
                arrival.duplicate = None
            if arrival.row is None:
                self._forget_hop(arrival)
                continue
            # The last report has one sum for all links of a peer, so it is added once, with the first of them.
            bytes_from, bytes_to = process.report.peer_bytes.pop(arrival.peer, (0, 0))
            self._forget_hop(arrival, bytes_from, bytes_to)

    # -- admission -------------------------------------------------------------------------------

    def _hand_to_relay(self, accepted: socket.socket, host: str) -> None:
        """Registers a new connection and passes its socket to the least loaded relay.

        Refuses and closes the connection if too many are not admitted yet.
        """
        hosts = list(self._unadmitted.values())
        if len(hosts) >= MAX_UNADMITTED or hosts.count(host) >= MAX_UNADMITTED_PER_HOST:
            self._record_refusal("crowded", "", host)
            accepted.close()
            return
        if self._certificates is not None:
            with suppress_and_log("reading the certificates", EndpointError):
                self._certificates.server_context()  # for the status: relay processes read the files themselves
        set_hop_socket_options(accepted, self.config.hop_seconds)
        number = next(self._numbers)
        relay = self.relays.choose_relay()
        self._arrivals[number] = _AcceptedHop(number, host, relay)
        self._unadmitted[number] = host
        relay.connections.add(number)
        relay.load.add(number)
        try:
            relay.send(["accept", number, accepted])
        except Exception:
            # The relay will never report its end, so it would count against MAX_UNADMITTED for good.
            self._forget_hop(self._arrivals[number])
            raise

    async def _admit(self, arrival: _AcceptedHop, data: bytes, dns_names: list[str]) -> None:
        """Checks a peer's hello, and connects the link to the MetaService or has the relay refuse the link.

        A higher epoch in the hello is recorded before the refusal.
        """
        state = self._state
        try:
            hello = _decode_hello(data)
            arrival.peer = self._authenticate_peer(hello, dns_names)
            if hello.port is not Port.META or hello.health_check:
                # Only the meta links of clients count when the least loaded relay is chosen.
                arrival.relay.load.discard(arrival.number)
            await self._wait_for_peers_epoch(hello)
            peer_knows_newer_epoch = hello.epoch > state.epochs.assigned and hello.epoch >= state.epochs.seen
            if peer_knows_newer_epoch:
                # Read before the awaits, in which the target may change.
                was_master = isinstance(state.target, DirectTarget)
                # This task is cancelled if the peer hangs up, but the epoch must be recorded all the same.
                await asyncio.shield(self._on_higher_epoch(hello.epoch))
                # The peer hears of it only when no relay process serves the old epoch any more.
                await self.relays.sync()
                raise _make_refusal(HopVerdict.DEPOSED if was_master else HopVerdict.NOT_MASTER)
            if self._is_late_return(hello):
                await self.relays.sync()  # the peer may have noticed a relay's death first
            await self._connect(arrival, hello)
        except LinkRefusal as refusal:
            self._record_refusal(str(refusal), arrival.peer, arrival.host)
            reply = b"" if refusal.verdict is None else HopReply(refusal.verdict, state.epochs.seen).encode()
            arrival.relay.send(["refuse", arrival.number, reply.hex()])
        except Exception:
            self._request_close([arrival])
            raise

    async def _wait_for_peers_epoch(self, hello: Hello) -> None:
        """Waits briefly, during a hold, until the hello's epoch is assigned here and the MetaService is checked.

        In a switchover, a peer may be a moment ahead of this endpoint. Refused, it would have to dial again.
        """
        state = self._state
        deadline = time.monotonic() + self.config.silence_seconds / 4  # well before the peer gives up
        while state.held_until is not None and (left_seconds := deadline - time.monotonic()) > 0:
            if hello.epoch <= state.epochs.assigned and (state.meta.reachable or state.meta.gone):
                return
            await self._changed.wait(left_seconds)

    def _authenticate_peer(self, hello: Hello, dns_names: list[str]) -> str:
        """Returns the peer's name, and records the peer as seen now.

        Raises ``LinkRefusal`` unless the hello, the list of peers and the certificate agree.
        """
        if hello.cluster != self.config.cluster:
            raise _make_refusal(HopVerdict.OTHER_CLUSTER)
        peer = self.config.find_peer(hello.node)
        if peer is None:
            raise _make_refusal(HopVerdict.UNKNOWN_PEER)
        if self._certificates is not None and not names.matches_node(dns_names, peer.name, hello.cluster):
            raise LinkRefusal("wrong-name", HopVerdict.UNKNOWN_PEER)
        row = self._peer_counters.setdefault(peer.name, PeerCounters(peer.name, str(peer.address)))
        row.last_seen_unix_seconds = time.time()
        return peer.name

    def _check_admission(self, hello: Hello) -> DirectTarget:
        """Returns the local MetaService if the link may connect now, and raises ``LinkRefusal`` otherwise.

        This node must be the master of the hello's epoch, with a reachable MetaService, and the peer must be known and
        below its link limit. A late return is refused, and so is a new client while admission is closed. Requests a
        health check if the MetaService's process has ended.
        """
        state = self._state
        if hello.epoch < state.epochs.seen:
            raise _make_refusal(HopVerdict.STALE_EPOCH)
        if not isinstance(state.route, DirectTarget) or hello.epoch != state.epochs.assigned:
            raise _make_refusal(HopVerdict.NOT_MASTER)
        if hello.node not in self._peer_counters:
            raise _make_refusal(HopVerdict.UNKNOWN_PEER)
        if self._is_peer_at_link_limit(hello):
            raise _make_refusal(HopVerdict.TOO_MANY)
        if state.meta.process is not None and not is_alive(state.meta.process):
            self._watcher.request_check()  # with no link of its own this endpoint has not noticed
            raise _make_refusal(HopVerdict.META_SILENT)
        if not state.meta.reachable:
            raise _make_refusal(HopVerdict.META_GONE if state.meta.gone else HopVerdict.META_SILENT)
        if not (state.admits_newcomers or hello.joined or hello.health_check):
            raise _make_refusal(HopVerdict.NOT_ADMITTED)
        if self._is_late_return(hello):
            raise _make_refusal(HopVerdict.LATE_RETURN)
        return state.route

    def _is_late_return(self, hello: Hello) -> bool:
        """Returns whether a provider lost its link while the others kept theirs. Other clients send generation 0.

        The generation changes when all links break together. So a provider that brings the present one broke alone.
        """
        generation = hello.connection_generation
        return generation != 0 and generation == self._state.meta.connection_generation

    def _is_peer_at_link_limit(self, hello: Hello) -> bool:
        """Returns whether the peer has ``max_peer_links`` links; a health check gets ``HEALTH_CHECK_RESERVE`` more."""
        limit = self.config.max_peer_links + (HEALTH_CHECK_RESERVE if hello.health_check else 0)
        return self._peer_counters[hello.node].links >= limit

    async def _connect(self, arrival: _AcceptedHop, hello: Hello) -> None:
        """Connects to the MetaService, counts the link as admitted, and hands the socket and reply to the relay.

        Raises ``LinkRefusal`` if admission fails before or after the dial. A failed dial raises too, and requests a
        health check.

        Until the second check has passed, ``undo`` closes all sockets on a refusal, an error or a cancellation. Then
        the relay owns ``relay_socket``, and ``_forget_hop`` closes ``arrival.duplicate``.
        """
        state = self._state
        route = self._check_admission(hello)
        address = route.meta if hello.port is Port.META else route.config_store
        with contextlib.ExitStack() as undo:
            try:
                relay_socket = await _dial(address, undo)
                if isinstance(arrival.relay, RelayProcess):
                    if hello.port is Port.CONFIG_STORE:
                        arrival.store, relay_socket = await self._proxy_config_store(relay_socket, undo)
                    arrival.duplicate = undo.enter_context(relay_socket.dup())
            except OSError as error:
                self._watcher.request_check()
                gone = isinstance(error, ConnectionRefusedError)
                raise _make_refusal(HopVerdict.META_GONE if gone else HopVerdict.META_SILENT) from None
            # ``_on_relay_ended`` must not take over a duplicate that a refusal has closed.
            undo.callback(setattr, arrival, "duplicate", None)
            if self._check_admission(hello) != route:  # anything may have changed meanwhile
                raise _make_refusal(HopVerdict.NOT_MASTER)
            undo.pop_all()
        # No await from the check above to the end: ``drop_links`` skips a connection without a row, so it would outlive a
        # cut or a change of master. ``_forget_hop`` takes back the count in ``row.links``.
        del self._unadmitted[arrival.number]
        row = arrival.row = self._peer_counters[hello.node]
        row.links += 1
        row.links_total += 1
        reply = HopReply(
            HopVerdict.ACCEPTED,
            state.epochs.assigned,
            state.meta.instance_id,
            state.meta.connection_generation,
        )
        arrival.relay.send(["admit", arrival.number, reply.encode().hex(), relay_socket])

    async def _proxy_config_store(
        self, store_socket: socket.socket, undo: contextlib.ExitStack
    ) -> tuple[InboundStoreConnection, socket.socket]:
        """Relays between the config store and a new socket, and returns the relaying protocol and that socket.

        The socket is for a relay process.

        ``detach`` hands a descriptor to a transport, so that ``undo`` does not close it a second time. From then
        on, ``store.cut`` ends it.
        """
        loop = asyncio.get_running_loop()
        store = InboundStoreConnection(self)
        server = ServerConnection(store)
        ours, theirs = (undo.enter_context(end) for end in socket.socketpair())
        await loop.connect_accepted_socket(lambda: store, socket.socket(fileno=ours.detach()))
        undo.callback(store.cut)
        await loop.connect_accepted_socket(lambda: server, socket.socket(fileno=store_socket.detach()))
        store.attach(server)
        if server.transport.is_closing():
            raise ConnectionResetError
        return store, theirs

    def _record_refusal(self, reason: str, peer: str, host: str) -> None:
        """Counts a refused link, and logs the refusal once an hour for each reason and sender.

        The sender is ``peer``, or ``host`` while the peer's name is not known.
        """
        sender = peer or host
        if peer in self._peer_counters:
            self._peer_counters[peer].refused[reason] += 1
        should_log = self._refusals.count(reason, sender, time.monotonic())
        if should_log:
            _log.warning("refused a link from %s: %s (said once an hour)", sender, reason)

    # -- ConnectionEvents of the config-store links ----------------------------------------------

    def on_client_connected(self, connection: ClientConnection) -> None:
        """Does nothing."""

    def on_client_closed(self, connection: ClientConnection) -> None:
        """Does nothing: the relay reports the end of the link."""

    def on_server_lost(self) -> None:
        """Requests a health check, since the MetaService has closed a link."""
        self._watcher.request_check()

    # -- status ----------------------------------------------------------------------------------

    def as_dict(self) -> dict[str, Any]:
        """Returns the "inbound" object of the endpoint's status."""
        live: dict[str, list[ClientCounters]] = collections.defaultdict(list)
        for report in self.relays.reports():
            for peer, (bytes_from, bytes_to) in report.peer_bytes.items():
                live[peer].append(ClientCounters(bytes_from_client=bytes_from, bytes_to_client=bytes_to))
        return {
            "listen": None if self.config.peer_listen is None else str(self.config.peer_listen),
            "listen_error": self._listen_error,
            "links": len(self._arrivals) - len(self._unadmitted),
            "refused": self._refusals.as_dict(),
            "peers": [peer_status_row(row, live[row.name]) for row in self._peer_counters.values()],
            "relay_processes": [
                {"pid": p.process.pid, "meta_links": len(p.load), "requests": p.report.requests}
                for p in self.relays.processes
            ],
            "relay_failures": self.relays.failures,
        }


def _make_refusal(verdict: HopVerdict) -> LinkRefusal:
    return LinkRefusal(verdict.reason, verdict)


def _decode_hello(data: bytes) -> Hello:
    """Returns the decoded hello. Raises ``LinkRefusal`` for another protocol or version."""
    try:
        return Hello.decode(data)
    except HopProtocolError as error:
        reason = str(error)
        raise LinkRefusal(reason, HopVerdict.OTHER_VERSION if reason == "other-version" else None) from None


async def _dial(address: Address, undo: contextlib.ExitStack) -> socket.socket:
    """Returns a non-blocking TCP socket connected to the address, which ``undo`` closes. Raises ``OSError``."""
    sock = undo.enter_context(socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET))
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    async with asyncio.timeout(LOCAL_DIAL_SECONDS):
        await asyncio.get_running_loop().sock_connect(sock, (address.host, address.port))
    return sock
