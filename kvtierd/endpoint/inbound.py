"""The master's side of a hop: accepts links from other endpoints, admits them and hands them to a relay.

It accepts configured peers of this cluster with a matching certificate and the assigned epoch. The master's mode
and admission apply to peers' clients as to its own, so a quiesce or purge does not depend on other nodes knowing of
it. Unauthenticated connections, links per peer, and the size and duration of a hello are all limited.

Links to the config store must break all together or not at all (see ``peers.hop``), which separate processes cannot
do. So those links, which carry little, come back from a relay process through the endpoint. The endpoint also keeps
a duplicate of each backend socket that it hands over: the MetaService does not notice the death of a relay process
before the endpoint has cut all links.

``state.target`` is where the daemon has pointed this endpoint; a ``Target`` means that it is the master's.
``state.route`` is the same while links may go there, and ``None`` otherwise.
"""

from __future__ import annotations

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

from kvtierd.base.tasks import Background, suppressed, surviving_endless
from kvtierd.endpoint.admission import Signal
from kvtierd.endpoint.clients import ClientCounters
from kvtierd.endpoint.config import EndpointConfig
from kvtierd.endpoint.dial import tune
from kvtierd.endpoint.gate.wiring import LocalGate
from kvtierd.endpoint.identity import is_alive
from kvtierd.endpoint.listeners import bind
from kvtierd.endpoint.peer_relay import InboundStore, LinkRefusal
from kvtierd.endpoint.peers import names
from kvtierd.endpoint.peers.certificates import Certificates
from kvtierd.endpoint.peers.channel import Message
from kvtierd.endpoint.peers.counters import HopRefusals, PeerRow, row_dict
from kvtierd.endpoint.peers.hop import Hello, HopProtocolError, HopReply, HopVerdict, Port
from kvtierd.endpoint.relay.pump import ClientConnection, ServerConnection
from kvtierd.endpoint.relay.takeover import take_over
from kvtierd.endpoint.relay_pool import RelayHandle, RelayPool, RelayProcess, automatic_processes
from kvtierd.endpoint.state import EndpointState
from kvtierd.endpoint.targets import Address, Target
from kvtierd.endpoint.watcher import BackendWatcher
from kvtierd.errors import EndpointError

_log = logging.getLogger(__name__)
MAX_UNKNOWN = 256  # connections that are not authenticated yet
MAX_UNKNOWN_PER_HOST = 128
HEALTH_CHECK_RESERVE = 8
LISTEN_AGAIN_SECONDS = 1.0
LOCAL_DIAL_SECONDS = 1.0
_NUMBERS_PER_MESSAGE = 4096


@dataclasses.dataclass(slots=True)
class _Arrival:
    """A peer's connection. It has a ``row`` once admitted; the last two fields are for a relay process."""

    number: int
    host: str
    relay: RelayHandle
    peer: str = ""
    row: PeerRow | None = None
    admission: asyncio.Task[None] | None = None
    duplicate: socket.socket | None = None
    store: InboundStore | None = None


class PeerListener:
    """Listens for peers and keeps their links.

    Args:
        config: the endpoint's; ``config`` is replaced when the list of peers is read again.
        state: the endpoint's.
        watcher: told when a link to the MetaService breaks.
        changed: signals every change of ``state``.
        certificates: ``None`` with ``insecure``.
        saw_epoch: told of a higher epoch; returns when it is on disk and this endpoint has drawn the consequences.
        links_lost: told when a relay process has failed with links; must cut all others.
        gate: the endpoint's.
    """

    def __init__(
        self,
        config: EndpointConfig,
        state: EndpointState,
        watcher: BackendWatcher,
        changed: Signal,
        certificates: Certificates | None,
        saw_epoch: Callable[[int], Awaitable[None]],
        links_lost: Callable[[], None],
        gate: LocalGate,
    ) -> None:
        self.config = config
        self._state = state
        self._watcher = watcher
        self._changed = changed
        self._certificates = certificates
        self._saw_epoch = saw_epoch
        self._links_lost = links_lost
        self._rows: dict[str, PeerRow] = {}
        self._refusals = HopRefusals()
        self._listen_error = "" if config.peer_listen is None else "not tried yet"
        self._numbers = itertools.count()
        # ``_arrived`` enters a connection here, in ``_unknown`` and in its relay's two sets. ``_forget`` removes it
        # from all of them. ``_drop`` only asks the relay to close it; the relay's report leads to ``_forget``.
        self._arrivals: dict[int, _Arrival] = {}
        self._unknown: dict[int, str] = {}  # the hosts of those that are not admitted yet
        self._background = Background()
        self._closed = False
        self.relays = RelayPool(config, certificates, self._receive, self._process_ended, gate)

    # -- lifecycle -------------------------------------------------------------------------------

    async def run(self) -> None:
        """Takes links until it is cancelled. After an unexpected error it listens anew; open links stay."""
        address = self.config.peer_listen
        if address is None:
            return
        while True:
            with surviving_endless("listening for peers"):
                await self._listen(address)
            self._listen_error = "an unexpected error; see the endpoint's log"
            await asyncio.sleep(LISTEN_AGAIN_SECONDS)

    async def _listen(self, address: Address) -> None:
        self.scale()
        with await self._bind(address) as listener:
            while True:
                await self._accept(listener)

    async def _accept(self, listener: socket.socket) -> None:
        """Waits for one connection and hands it to a relay."""
        try:
            accepted, address = await asyncio.get_running_loop().sock_accept(listener)
        except OSError as error:  # no descriptors left, or the connection was gone already
            _log.warning("cannot accept a link from a peer: %s", error)
            await asyncio.sleep(LISTEN_AGAIN_SECONDS / 10)
            return
        try:
            await self.relays.started()
            self._arrived(accepted, str(address[0]))
        except BaseException:
            accepted.close()
            raise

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

    def scale(self, *, successor: bool = False) -> None:
        """Runs the configured relay processes, or else as many as the cluster needs on a master or its successor."""
        if self._closed or self.config.peer_listen is None:
            return
        if self.config.relay_processes:
            self.relays.grow(self.config.relay_processes)
        elif successor or isinstance(self._state.target, Target):
            others = sum(peer.name != self.config.node for peer in self.config.peers)
            self.relays.grow(automatic_processes(others, len(os.sched_getaffinity(0))))
        elif self._state.held_until is None:  # in a switchover, this node may be about to need them
            self.relays.stop_processes()

    def close(self) -> None:
        """Ends all connections and relay processes."""
        self._closed = True
        self._drop(list(self._arrivals.values()))
        self.relays.stop_processes()

    def drop(self, *, only: str | None = None) -> int:
        """Ends every link, or those of one peer. Returns how many."""
        going = [a for a in self._arrivals.values() if a.row is not None and only in (None, a.peer)]
        self._drop(going)
        return len(going)

    def _drop(self, arrivals: list[_Arrival]) -> None:
        by_relay: dict[RelayHandle, list[int]] = collections.defaultdict(list)
        for arrival in arrivals:
            by_relay[arrival.relay].append(arrival.number)
            arrival.relay.load.discard(arrival.number)
            if arrival.store is not None:
                arrival.store.cut()
        for relay, numbers in by_relay.items():
            for start in range(0, len(numbers), _NUMBERS_PER_MESSAGE):
                relay.send(["drop", numbers[start : start + _NUMBERS_PER_MESSAGE]])

    def peers_changed(self, config: EndpointConfig) -> None:
        """Applies a reloaded peer list and drops the links of removed peers."""
        self.config = config
        for name in [name for name in self._rows if config.peer(name) is None]:
            self.drop(only=name)
            del self._rows[name]
        self.scale()

    # -- what relays report ----------------------------------------------------------------------

    def _receive(self, message: Message) -> None:
        # Each number is still known: "closed" is a relay's last word on a connection, and the channel of a process
        # is closed before ``_process_ended`` forgets its connections. That is why ``_drop`` forgets nothing itself.
        match message:
            case ["hello", number, hello, dns_names]:
                arrival = self._arrivals[number]
                arrival.admission = self._background.start(
                    f"admitting a link from {arrival.host}",
                    self._admit(arrival, bytes.fromhex(hello), dns_names),
                )
            case ["refused", number, reason]:
                self._refused(reason, self._arrivals[number].peer, self._arrivals[number].host)
            case ["closed", number, bytes_from, bytes_to, copying_until]:
                self._state.gate.lost_leases.record_closed_link(copying_until)
                self._forget(self._arrivals[number], bytes_from, bytes_to)
            case ["backend-lost"]:
                self.backend_lost()

    def _forget(self, arrival: _Arrival, bytes_from: int = 0, bytes_to: int = 0) -> None:
        del self._arrivals[arrival.number]
        self._unknown.pop(arrival.number, None)
        arrival.relay.connections.discard(arrival.number)
        arrival.relay.load.discard(arrival.number)
        if arrival.admission is not None:
            arrival.admission.cancel()
        if arrival.duplicate is not None:
            arrival.duplicate.close()
        if arrival.row is not None:
            arrival.row.ended(ClientCounters(bytes_from_client=bytes_from, bytes_to_client=bytes_to))

    def _process_ended(self, process: RelayProcess) -> None:
        arrivals = [self._arrivals[number] for number in process.connections]
        # All links are cut first: closing the duplicates below shows the MetaService that these have ended.
        if process.failure and any(arrival.row is not None for arrival in arrivals):
            self._links_lost()
        for arrival in arrivals:
            if arrival.duplicate is not None and arrival.store is None:  # a link on the meta port
                self._background.start("retiring a link of a failed relay", take_over(arrival.duplicate))
                arrival.duplicate = None
            if arrival.row is None:
                self._forget(arrival)
                continue
            # The last report has one sum for all links of a peer, so it is added once, with the first of them.
            bytes_from, bytes_to = process.report.peer_bytes.pop(arrival.peer, (0, 0))
            self._forget(arrival, bytes_from, bytes_to)

    # -- admission -------------------------------------------------------------------------------

    def _arrived(self, accepted: socket.socket, host: str) -> None:
        hosts = list(self._unknown.values())
        if len(hosts) >= MAX_UNKNOWN or hosts.count(host) >= MAX_UNKNOWN_PER_HOST:
            self._refused("crowded", "", host)
            accepted.close()
            return
        if self._certificates is not None:
            with suppressed("reading the certificates", EndpointError):
                self._certificates.server()  # for the status: relay processes read the files themselves
        tune(accepted, self.config.hop_seconds)
        number = next(self._numbers)
        relay = self.relays.choose()
        self._arrivals[number] = _Arrival(number, host, relay)
        self._unknown[number] = host
        relay.connections.add(number)
        relay.load.add(number)
        try:
            relay.send(["accept", number, accepted])
        except Exception:
            # The relay will never report its end, so it would count against MAX_UNKNOWN for good.
            self._forget(self._arrivals[number])
            raise

    async def _admit(self, arrival: _Arrival, data: bytes, dns_names: list[str]) -> None:
        state = self._state
        try:
            hello = _decode(data)
            arrival.peer = self._identify(hello, dns_names)
            if hello.port is not Port.META or hello.health_check:
                # Only the meta links of clients count when the least loaded relay is chosen.
                arrival.relay.load.discard(arrival.number)
            await self._catch_up_with(hello)
            peer_knows_newer_epoch = hello.epoch > state.epochs.assigned and hello.epoch >= state.epochs.seen
            if peer_knows_newer_epoch:
                was_master = isinstance(
                    state.target, Target
                )  # before the awaits, in which the target may change
                # This task is cancelled if the peer hangs up, but the epoch must be recorded all the same.
                await asyncio.shield(self._saw_epoch(hello.epoch))
                # The peer hears of it only when no relay process serves the old epoch any more.
                await self.relays.sync()
                raise _refusal(HopVerdict.DEPOSED if was_master else HopVerdict.NOT_MASTER)
            if self._returns_late(hello):
                await self.relays.sync()  # the peer may have noticed a relay's death first
            await self._connect(arrival, hello)
        except LinkRefusal as refusal:
            self._refused(str(refusal), arrival.peer, arrival.host)
            reply = b"" if refusal.verdict is None else HopReply(refusal.verdict, state.epochs.seen).encode()
            arrival.relay.send(["refuse", arrival.number, reply.hex()])
        except Exception:
            self._drop([arrival])
            raise

    async def _catch_up_with(self, hello: Hello) -> None:
        """In a switchover, a peer may be a moment ahead of this endpoint. Refused, it would have to dial again."""
        state = self._state
        deadline = time.monotonic() + self.config.silence_seconds / 4  # well before the peer gives up
        while state.held_until is not None and (left_seconds := deadline - time.monotonic()) > 0:
            if hello.epoch <= state.epochs.assigned and (state.backend.reachable or state.backend.gone):
                return
            await self._changed.wait(left_seconds)

    def _identify(self, hello: Hello, dns_names: list[str]) -> str:
        """The peer's name, when the hello, the list and the certificate agree."""
        if hello.cluster != self.config.cluster:
            raise _refusal(HopVerdict.OTHER_CLUSTER)
        peer = self.config.peer(hello.node)
        if peer is None:
            raise _refusal(HopVerdict.UNKNOWN_PEER)
        if self._certificates is not None and not names.matches_node(dns_names, peer.name, hello.cluster):
            raise LinkRefusal("wrong-name", HopVerdict.UNKNOWN_PEER)
        row = self._rows.setdefault(peer.name, PeerRow(peer.name, str(peer.address)))
        row.last_seen_unix_seconds = time.time()
        return peer.name

    def _check_admission(self, hello: Hello) -> Target:
        """Where the link may go. Raises ``LinkRefusal``."""
        state = self._state
        if hello.epoch < state.epochs.seen:
            raise _refusal(HopVerdict.STALE_EPOCH)
        if not isinstance(state.route, Target) or hello.epoch != state.epochs.assigned:
            raise _refusal(HopVerdict.NOT_MASTER)
        if hello.node not in self._rows:
            raise _refusal(HopVerdict.UNKNOWN_PEER)
        if self._is_full(hello):
            raise _refusal(HopVerdict.TOO_MANY)
        if state.backend.process is not None and not is_alive(state.backend.process):
            self._watcher.request_check()  # with no link of its own this endpoint has not noticed
            raise _refusal(HopVerdict.META_SILENT)
        if not state.backend.reachable:
            raise _refusal(HopVerdict.META_GONE if state.backend.gone else HopVerdict.META_SILENT)
        if not (state.admits_newcomers or hello.joined or hello.health_check):
            raise _refusal(HopVerdict.NOT_ADMITTED)
        if self._returns_late(hello):
            raise _refusal(HopVerdict.LATE_RETURN)
        return state.route

    def _returns_late(self, hello: Hello) -> bool:
        """Whether a provider lost its link while the others kept theirs. Other clients send generation 0.

        The generation changes when all links break together. So a provider that brings the present one broke alone.
        """
        generation = hello.connection_generation
        return generation != 0 and generation == self._state.backend.connection_generation

    def _is_full(self, hello: Hello) -> bool:
        limit = self.config.max_peer_links + (HEALTH_CHECK_RESERVE if hello.health_check else 0)
        return self._rows[hello.node].links >= limit

    async def _connect(self, arrival: _Arrival, hello: Hello) -> None:
        """Connects to the MetaService and admits the link.

        Until the second check has passed, ``undo`` closes all sockets on a refusal, an error or a cancellation. Then
        the relay owns ``relay_socket``, and ``_forget`` closes ``arrival.duplicate``.
        """
        state = self._state
        route = self._check_admission(hello)
        address = route.meta if hello.port is Port.META else route.config_store
        with contextlib.ExitStack() as undo:
            try:
                relay_socket = await _dial(address, undo)
                if isinstance(arrival.relay, RelayProcess):
                    if hello.port is Port.CONFIG_STORE:
                        arrival.store, relay_socket = await self._through_endpoint(relay_socket, undo)
                    arrival.duplicate = undo.enter_context(relay_socket.dup())
            except OSError as error:
                self._watcher.request_check()
                gone = isinstance(error, ConnectionRefusedError)
                raise _refusal(HopVerdict.META_GONE if gone else HopVerdict.META_SILENT) from None
            # ``_process_ended`` must not take over a duplicate that a refusal has closed.
            undo.callback(setattr, arrival, "duplicate", None)
            if self._check_admission(hello) != route:  # anything may have changed meanwhile
                raise _refusal(HopVerdict.NOT_MASTER)
            undo.pop_all()
        # No await from the check above to the end: ``drop`` skips a connection without a row, so it would outlive a
        # cut or a change of master. ``_forget`` takes back the count in ``row.links``.
        del self._unknown[arrival.number]
        row = arrival.row = self._rows[hello.node]
        row.links += 1
        row.links_total += 1
        reply = HopReply(
            HopVerdict.ACCEPTED,
            state.epochs.assigned,
            state.backend.instance_id,
            state.backend.connection_generation,
        )
        arrival.relay.send(["admit", arrival.number, reply.encode().hex(), relay_socket])

    async def _through_endpoint(
        self, backend: socket.socket, undo: contextlib.ExitStack
    ) -> tuple[InboundStore, socket.socket]:
        """Relays between the config store and a new socket, which is for a relay process.

        ``detach`` hands a descriptor to a transport, so that ``undo`` does not close it a second time. From then
        on, ``store.cut`` ends it.
        """
        loop = asyncio.get_running_loop()
        store = InboundStore(self)
        server = ServerConnection(store)
        ours, theirs = (undo.enter_context(end) for end in socket.socketpair())
        await loop.connect_accepted_socket(lambda: store, socket.socket(fileno=ours.detach()))
        undo.callback(store.cut)
        await loop.connect_accepted_socket(lambda: server, socket.socket(fileno=backend.detach()))
        store.attach(server)
        if server.transport.is_closing():
            raise ConnectionResetError
        return store, theirs

    def _refused(self, reason: str, peer: str, host: str) -> None:
        sender = peer or host
        if peer in self._rows:
            self._rows[peer].refused[reason] += 1
        should_log = self._refusals.count(reason, sender, time.monotonic())
        if should_log:
            _log.warning("refused a link from %s: %s (said once an hour)", sender, reason)

    # -- ConnectionEvents of the config-store links ----------------------------------------------

    def opened(self, connection: ClientConnection) -> None:
        """Nothing to do."""

    def gone(self, connection: ClientConnection) -> None:
        """Nothing to do: the relay reports the end of the link."""

    def backend_lost(self) -> None:
        """The MetaService closed a link."""
        self._watcher.request_check()

    # -- status ----------------------------------------------------------------------------------

    def as_dict(self) -> dict[str, Any]:
        """The ``inbound`` object of ``status``."""
        live: dict[str, list[ClientCounters]] = collections.defaultdict(list)
        for report in self.relays.reports():
            for peer, (bytes_from, bytes_to) in report.peer_bytes.items():
                live[peer].append(ClientCounters(bytes_from_client=bytes_from, bytes_to_client=bytes_to))
        return {
            "listen": None if self.config.peer_listen is None else str(self.config.peer_listen),
            "listen_error": self._listen_error,
            "links": len(self._arrivals) - len(self._unknown),
            "refused": self._refusals.as_dict(),
            "peers": [row_dict(row, live[row.name]) for row in self._rows.values()],
            "relay_processes": [
                {"pid": p.process.pid, "meta_links": len(p.load), "requests": p.report.requests}
                for p in self.relays.processes
            ],
            "relay_failures": self.relays.failures,
        }


def _refusal(verdict: HopVerdict) -> LinkRefusal:
    return LinkRefusal(verdict.reason, verdict)


def _decode(data: bytes) -> Hello:
    try:
        return Hello.decode(data)
    except HopProtocolError as error:
        reason = str(error)
        raise LinkRefusal(reason, HopVerdict.OTHER_VERSION if reason == "other-version" else None) from None


async def _dial(address: Address, undo: contextlib.ExitStack) -> socket.socket:
    sock = undo.enter_context(socket.socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET))
    sock.setblocking(False)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    async with asyncio.timeout(LOCAL_DIAL_SECONDS):
        await asyncio.get_running_loop().sock_connect(sock, (address.host, address.port))
    return sock
