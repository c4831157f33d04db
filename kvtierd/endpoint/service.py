"""The endpoint process: listeners, links, the watcher, commands and the state file, tied together."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import math
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from kvtierd.base.tasks import Background, spawn
from kvtierd.endpoint.access_log import AccessLog
from kvtierd.endpoint.activity import ActivitySummary, describe_activity, is_drained, summarize
from kvtierd.endpoint.admission import AdmissionControl, NotAdmitted, Signal
from kvtierd.endpoint.config import EndpointConfig, load_config, wants_gate
from kvtierd.endpoint.control import DRAIN_SECONDS, CommandServer
from kvtierd.endpoint.dial import Dialer
from kvtierd.endpoint.gate.lost_leases import LEASE_SECONDS
from kvtierd.endpoint.gate.wiring import GateSignals, LocalGate
from kvtierd.endpoint.identity import is_alive
from kvtierd.endpoint.inbound import PeerListener
from kvtierd.endpoint.listeners import BACKLOG
from kvtierd.endpoint.number_file import NumberFile
from kvtierd.endpoint.peers.certificates import Certificates
from kvtierd.endpoint.relay.actions import LinkState, LinkTimes, Mode
from kvtierd.endpoint.relay.connection import MetaConnection
from kvtierd.endpoint.relay.link import Link
from kvtierd.endpoint.relay.pump import RECONNECT_SECONDS, ClientConnection, StoreConnection
from kvtierd.endpoint.saver import StateSaver
from kvtierd.endpoint.state import Admission, EndpointState
from kvtierd.endpoint.targets import AnyTarget, Target
from kvtierd.endpoint.watcher import BackendWatcher
from kvtierd.errors import EndpointError

_log = logging.getLogger(__name__)
MIN_TICK_SECONDS = 0.001  # the resolution of uvloop's timers
IDLE_TICK_SECONDS = 0.1
POLL_SECONDS = 0.02
CLOSE_SECONDS = 1.0
RELEASE_SECONDS = 3.0  # how long a cut waits for the MetaService to close a provider's link
SETTLED_SECONDS = 0.3  # the MetaService tells the pools of what it wrote and evicted within 0.2 s
_OVERRIDES = {Mode.HOLD: "switchover", Mode.DRAIN: "before a planned action"}


class EndpointService:
    """The running endpoint. ``start`` binds everything, ``run`` serves until ``stop`` is called.

    There are three modes, each derived from the one before:

    1. ``state.mode`` is what the daemon has ordered, or what a death of the MetaService has caused. It is saved.
    2. ``state.link_mode`` overrides it for a while, as during a drain or without a master.
    3. ``_applied_mode`` is what the links were last told. Only ``mode_changed`` tells them, so call it after each change.
    """

    def __init__(self, config: EndpointConfig, config_path: Path | None = None) -> None:
        self.config = config
        self._config_path = config_path
        self.state = EndpointState(
            config.target,
            purge_on_unclean=config.purge_on_unclean,
            quiesce_limit_seconds=config.quiesce_limit_seconds,
            cluster=config.cluster,
        )
        self.certificates = None if config.tls is None else Certificates(config.tls)
        self.changed = Signal()
        self.gate = LocalGate(self.state.gate, self._gate_changed)
        self._gate_instance_id: int | None = None  # the MetaService for which it was last switched
        self.dialer = Dialer(config, self.state, self.certificates)
        self.dialer.on_higher_epoch = self._heard_of_epoch
        self._watcher = BackendWatcher(self.state, self.dialer, config.silence_seconds, self._backend_changed)
        self.admission_control = AdmissionControl(
            config, self.state, self.dialer, self._watcher, self.changed, self.gate, self._after_saving
        )
        self.peer_listener = PeerListener(
            config,
            self.state,
            self._watcher,
            self.changed,
            self.certificates,
            self._see_epoch,
            self._relay_failed,
            self.gate,
        )
        self.access_log = AccessLog()
        self.state.clients.log_accesses = self.access_log.append
        self._numbers = NumberFile(config.control_socket.with_suffix(".numbers"))
        self.state.clients.record_unanswered = self._numbers.write
        self._saver = StateSaver(config.state_file, self.state)
        self._control: CommandServer | None = None
        self._connections: set[ClientConnection] = set()
        # The connections that do not relay yet. A cut and a change of master skip them.
        self._admissions: dict[ClientConnection, asyncio.Task[None]] = {}
        self._servers: list[asyncio.Server] = []
        self._background = Background()
        self._epoch_lock = asyncio.Lock()
        self._stopping = asyncio.Event()
        self._drained_for_stop = False
        self._wake_ticker = asyncio.Event()  # a deadline of milliseconds has begun
        self.started_unix_seconds = time.time()
        self.refused = 0
        self.overdue_drains = 0
        self._refusal_logged_at = 0.0
        self._applied_mode = Mode.SERVE

    # -- lifecycle -------------------------------------------------------------------------------

    async def start(
        self, listeners: tuple[socket.socket, socket.socket], control: CommandServer | None = None
    ) -> None:
        """Restores the state and opens the control socket and both ports (meta, config store)."""
        # The state comes first: commands and clients are served as soon as their sockets open below.
        self._saver.restore()
        self.state.clients.forget_ended(is_alive)
        if not self.state.clients.survivors() and not self.state.epochs.assigned:
            self.state.gate.lost_leases.record_quiet_predecessor()  # no client is left that could copy
        # Before any grant, or a kill would leave the predecessor's ``stopped_quiet`` for the next endpoint.
        self._saver.save_now()
        self.gate.announce_changes()
        self._numbers.open(self.state.clients)
        self._applied_mode = self.state.link_mode
        self.peer_listener.relays.set_mode(self._applied_mode)
        if control is not None:
            await control.start()
            self._control = control
        loop = asyncio.get_running_loop()
        for listener, kind in zip(listeners, (MetaConnection, StoreConnection), strict=True):
            self._servers.append(
                await loop.create_server(
                    lambda kind=kind: kind(self),  # type: ignore[misc]
                    sock=listener,
                    backlog=BACKLOG,
                )
            )

    async def run(self) -> None:
        """Serves until ``stop``, then closes every link."""
        # An error in one of these loops ends the process on purpose: without it, a dead MetaService would
        # go unnoticed, calls would hang, or a restart would forget the clients.
        tasks = [
            asyncio.create_task(self._watcher.run(), name="watcher"),
            asyncio.create_task(self._tick_loop(), name="ticker"),
            asyncio.create_task(self._saver.run(), name="saver"),
            asyncio.create_task(self._stopping.wait(), name="stop"),
        ]
        listening = spawn("listening for peers", self.peer_listener.run())
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
            self.begin_drain("stop", math.inf)
            await self.wait_drained(DRAIN_SECONDS)
            self._drained_for_stop = True
            await self._finish_replication()
        finally:
            await self._shut_down(tasks, listening)

    async def _shut_down(self, loops: Sequence[asyncio.Task[object]], listening: asyncio.Task[None]) -> None:
        # Listening ends first: a client whose link is cut dials again within milliseconds.
        for server in self._servers:
            server.close()
        listening.cancel()
        self.peer_listener.close()
        await self._close_links()
        self._numbers.close()  # only now, because links record their unanswered calls in it
        for task in loops:
            task.cancel()
        await self._background.close()
        await asyncio.gather(*loops, listening, return_exceptions=True)
        if self._control is not None:
            await self._control.close()
        # Saving comes last, when no link, loop or command changes the state any more.
        self._saver.save_now()
        self.admission_control.close()

    def stop(self) -> None:
        self._stopping.set()

    def begin_drain(self, name: str, seconds: float) -> None:
        """Lets lookups miss and no layer-wise save begin, until all drains have ended or expired."""
        self.state.begin_drain(name, seconds, time.monotonic())
        self.mode_changed()

    async def wait_drained(self, timeout_seconds: float) -> None:
        """Waits until the loads of answered lookups have ended. One that times out counts in ``overdue_drains``."""
        began = time.monotonic()
        # In the other modes no load can go on.
        while self.state.link_mode is Mode.DRAIN:
            now = time.monotonic()
            summaries = self._summaries(now)
            # An older report of a relay process may be from the previous drain.
            if summaries and all(s.taken_at >= began for s in summaries) and is_drained(summaries):
                return
            if now >= began + timeout_seconds:
                self.overdue_drains += 1
                _log.warning("loads or saves have not ended within %g s", timeout_seconds)
                return
            await asyncio.sleep(POLL_SECONDS)

    def end_drain(self, name: str) -> None:
        self.state.end_drain(name)
        self.mode_changed()

    @property
    def _target_is_local(self) -> bool:
        """Whether this endpoint connects to a MetaService itself, not through the master's endpoint."""
        return isinstance(self.state.target, Target)

    async def _finish_replication(self) -> None:
        """Answers misses until the MetaService has nothing to replicate: it hangs if the reply's link is closed."""
        self.mode_changed()
        if not self._target_is_local:
            return  # the master's endpoint replies for our clients
        deadline = time.monotonic() + CLOSE_SECONDS
        while (now := time.monotonic()) < deadline:
            if self.is_quiet(now, started=0.0, quiet_seconds=CLOSE_SECONDS):
                self.state.stopped_quiet = True
                self.state.revision += 1
                return
            await asyncio.sleep(POLL_SECONDS)

    async def _close_links(self) -> None:
        for admission in list(self._admissions.values()):
            admission.cancel()
        for connection in list(self._connections):
            connection.cut(shutdown=True)
        deadline = time.monotonic() + LinkTimes().last_call + CLOSE_SECONDS
        while self._connections and time.monotonic() < deadline:
            pause = self._tick()
            await asyncio.sleep(min(pause, POLL_SECONDS))
        for connection in list(self._connections):
            connection.transport.abort()
        await asyncio.sleep(0)

    # -- connections -----------------------------------------------------------------------------

    def opened(self, connection: ClientConnection) -> None:
        if len(self._connections) >= self.config.max_connections:
            self._refuse(connection, f"{self.config.max_connections} connections are open already")
            return
        self._connections.add(connection)
        task = spawn("admitting a client", self._admit(connection))
        self._admissions[connection] = task
        task.add_done_callback(lambda _: self._admissions.pop(connection, None))

    async def _admit(self, connection: ClientConnection) -> None:
        try:
            await self.admission_control.admit(connection)
            # The link relays from now on. After an await, or left to the task's callback, it could escape a cut.
            self._admissions.pop(connection, None)
            self._wake_ticker.set()
        except NotAdmitted as refusal:
            self._refuse(connection, str(refusal))
        except Exception:
            connection.transport.abort()
            raise

    def _refuse(self, connection: ClientConnection, why: str) -> None:
        self.refused += 1
        now = time.monotonic()
        if now - self._refusal_logged_at > 1.0:  # one line a second, whatever a hostile client does
            self._refusal_logged_at = now
            peer = connection.transport.get_extra_info("peername")
            _log.warning("refused a connection from %s: %s (%d so far)", peer, why, self.refused)
        connection.transport.close()

    def backend_lost(self) -> None:
        """A connection to the MetaService ended: find out whether it is there."""
        self._wake_ticker.set()
        self._watcher.request_check()

    def gone(self, connection: ClientConnection) -> None:
        """A client connection is over."""
        self._connections.discard(connection)
        admission = self._admissions.pop(connection, None)
        if admission is not None:
            admission.cancel()
        if isinstance(connection, MetaConnection) and connection.link is not None:
            self.state.gate.lost_leases.record_closed_link(connection.link.copying_until)
        if isinstance(connection, StoreConnection):
            connection.detach_client(planned=self.state.link_mode in (Mode.HOLD, Mode.QUIESCE))
        client = connection.client
        if client is not None:
            # ``AdmissionControl.admit`` counted the link when it set ``connection.client``.
            client.links -= 1
            if client.links <= 0:
                client.disconnected_at = time.monotonic()

    @property
    def connection_count(self) -> int:
        """Accepted connections of clients, on both ports."""
        return len(self._connections)

    def links(self) -> list[tuple[MetaConnection, Link]]:
        """The links of this host's clients."""
        return [
            (c, c.link) for c in self._connections if isinstance(c, MetaConnection) and c.link is not None
        ]

    @property
    def providers_awaiting_store(self) -> int:
        """How many of this host's providers wait for the config store to answer their handshake."""
        stores = [c for c in self._connections if isinstance(c, StoreConnection) and c.awaits_answer]
        return sum(store.client is not None and store.client.provider for store in stores)

    @property
    def requests_in_flight(self) -> int:
        """Those of this host's clients and, as last reported, of peers."""
        local_requests = sum(len(link.in_flight) for _, link in self.links())
        return local_requests + sum(
            report.activity.in_flight for report in self.peer_listener.relays.reports()
        )

    def _backend_changed(self) -> None:
        """Applies the result of a health check."""
        planned = self.state.link_mode in (Mode.HOLD, Mode.QUIESCE)
        if planned:  # clients go on without the store for a while, and would not hear of a new provider
            self.state.newcomers_wait_until = (self.state.held_until or time.monotonic()) + RECONNECT_SECONDS
        if self.state.backend.reachable:
            self._switch_gate()
            for connection, link in self.links():
                if link.state is not LinkState.ORPHAN:
                    continue
                if not self.state.must_rejoin_store_first(link.client, link.process):
                    connection.cut()
            self._wake_ticker.set()
        elif not planned:
            for store in self._connections:
                if isinstance(store, StoreConnection):
                    store.verify_ranks()
        self.mode_changed()

    def _switch_gate(self) -> None:
        """Does so once for each MetaService, before its first link: the gate must see all of them or none."""
        if self._gate_instance_id == self.state.backend.instance_id:
            return
        self._gate_instance_id = self.state.backend.instance_id
        self.state.gate.on = wants_gate(self.config, self._config_path) and not self.state.gate.off_reason
        self.peer_listener.relays.gate_switched()

    def _gate_changed(self, former: GateSignals) -> None:
        signals = self.gate.signals
        if signals.off_reason != former.off_reason:
            _log.error("the reuse gate has turned itself off: %s", signals.off_reason)
        if signals.doubt_reason and not former.doubt_reason:
            _log.error("%s: the pool must be purged", signals.doubt_reason)
            self.state.recover()
        if signals.broken_replays > former.broken_replays and self._target_is_local:
            # The daemon has the MetaService drop those keys before anybody reads them or takes their rank.
            _log.warning("a provider's replay has broken off")
            self.state.recover()
            self.state.admit(Admission.SURVIVORS)
        if signals.pauses_saves != former.pauses_saves:
            self.peer_listener.relays.pause_saves(paused=signals.pauses_saves)
            for _, link in self.links():
                link.saves_paused = signals.pauses_saves
        self._wake_ticker.set()
        self.mode_changed()

    def review_lost_leases(self, now: float) -> None:
        """Lets saves and new clients go on if the copies from before a broken link have ended."""
        gate = self.state.gate
        if not gate.lost_leases.may_be_in_use:
            return
        if self._target_is_local:
            summaries = self._summaries(now)
            copying_since = min((summary.copying_since for summary in summaries), default=-math.inf)
            seen_at = min((summary.taken_at for summary in summaries), default=-math.inf)
        else:
            copying_since = seen_at = math.inf  # the new master waits for them
        gate.review_copies(copying_since=copying_since, seen_at=seen_at, now=now)
        self.gate.announce_changes()

    def _after_saving(self, callback: Callable[[], None]) -> None:
        async def save() -> None:
            if await self._saver.save():
                callback()

        self._background.start("saving the history of a list", save())

    def mode_changed(self) -> None:
        """Propagates the mode to all links and wakes the connections that wait for admission."""
        stopping = self._drained_for_stop
        # A stopping endpoint answers with misses, as in a recovery, but must not save that mode for its successor.
        mode = Mode.RECOVER if stopping else self.state.link_mode
        if mode is not self._applied_mode:
            self._applied_mode = mode
            why_misses = "quarantine" if self.state.quarantined else "no master"
            override = "stopping" if stopping else _OVERRIDES.get(mode, why_misses)
            _log.warning("mode %s: %s", mode, self.state.mode_reason if mode is self.state.mode else override)
            now = time.monotonic()
            self.peer_listener.relays.set_mode(mode)
            self._wake_ticker.set()
            for connection, link in self.links():
                connection.run(link.set_mode(mode, now))
        self.changed.notify()

    def is_quiet(
        self, now: float, started: float, quiet_seconds: float, settled_seconds: float = SETTLED_SECONDS
    ) -> bool:
        """Whether all links are quiet (see ``ActivitySummary``). Poll it: relay processes report for the next call."""
        if self._has_unseen_copies(now):
            return False
        summaries = self._summaries(now)
        return bool(summaries) and all(s.is_quiet(started, quiet_seconds, settled_seconds) for s in summaries)

    def describe_activity(self, now: float) -> str:
        """Says what keeps the links from being quiet."""
        if self._has_unseen_copies(now):
            return "a save or load from before a broken link may still be open"
        return describe_activity(self.requests_in_flight, self._summaries(now))

    def _has_unseen_copies(self, now: float) -> bool:
        return self._target_is_local and now < self.state.gate.lost_leases.unseen_copies_until

    def replicated_at(self, now: float) -> float:
        """When a provider last answered a change of its list of keys."""
        return max((summary.replicated_at for summary in self._summaries(now)), default=0.0)

    def _summaries(self, now: float) -> list[ActivitySummary]:
        """What the links of this process and of each relay process do; nothing until all have the present mode."""
        reports = self.peer_listener.relays.reports()
        self.peer_listener.relays.request_reports()
        if any(report.mode is not self._applied_mode for report in reports):
            return []
        return [summarize([link for _, link in self.links()], now), *(report.activity for report in reports)]

    def cut(self) -> int:
        """Has every client reconnect, those of peers too and all together (see ``peers.hop``). How many links."""
        connected = [c for c in self._connections if c not in self._admissions]
        # A new client would take the rank of one that is not back yet. The daemon reopens admission when all are, but
        # may not see at once that they are gone.
        self.state.admit(Admission.SURVIVORS)
        self.state.newcomers_wait_until = time.monotonic() + RECONNECT_SECONDS
        # When a provider's store connection closes, MemCache 1.3 drops its memory and then closes its link. If the
        # link were cut first, the MetaService could wait on it for an answer and hang, or close the next link instead.
        awaited = {c for c, link in self.links() if self.state.gate.on and link.client.provider and c.server}
        for connection in connected:
            if connection not in awaited:
                connection.cut()
        asyncio.get_running_loop().call_later(RELEASE_SECONDS, self._cut_remaining, awaited)
        self.state.set_connection_generation(secrets.randbits(63) | 1)  # never 0, which means none
        self._wake_ticker.set()
        peer_link_count = self.peer_listener.drop()
        return len(connected) + peer_link_count

    def _cut_remaining(self, connections: set[MetaConnection]) -> None:
        for connection in connections.intersection(self._connections):
            connection.cut()
        self._wake_ticker.set()

    def _relay_failed(self) -> None:
        """Some links broke, so all must: as after a restart of the endpoint, survivors reconnect first."""
        if not self._target_is_local:
            return  # they were links to a former MetaService
        self.state.gate.lost_leases.record_closed_link(time.monotonic() + LEASE_SECONDS)  # it cannot say
        link_count = self.cut()
        _log.warning("%d links are cut because a relay process failed", link_count)
        if self.state.mode is Mode.QUIESCE and not self.state.quiesced:
            self.state.serve()  # the quiesce fails: nobody knows what was in flight
        self.mode_changed()

    # -- the master changes ----------------------------------------------------------------------

    async def set_target(self, target: AnyTarget | None, epoch: int | None) -> None:
        """Persists and then applies the daemon's target. Raises ``EndpointError`` (see ``epochs``)."""
        async with self._epoch_lock:
            epochs = self.state.epochs.assign(epoch, target)
            assigned = None if self.state.suspended else self.state.target
            if (epochs, target) == (self.state.epochs, assigned):
                return  # unchanged: no health check is needed
            if epochs != self.state.epochs:
                await self._saver.save_epochs(epochs, target)
            # No await from here on: no task may find the new target while links to the old one still relay.
            before = self.state.target
            links_invalid = self.state.set_target(target, epochs, time.monotonic())
            if links_invalid:
                self._leave_master()
            if self.state.target != before:
                self._watcher.target_changed()
            self._master_changed()

    async def _see_epoch(self, epoch: int) -> None:
        """Another endpoint named this epoch."""
        async with self._epoch_lock:
            epochs = self.state.epochs.saw(epoch)
            if epochs == self.state.epochs:
                return
            try:
                await self._saver.save_epochs(epochs, self.state.target)
            except EndpointError as error:
                _log.error("%s", error)  # the epoch applies even if it was not saved
            self.state.see_epoch(epochs)
            if epochs.outdated:
                _log.warning("epoch %d has begun: this endpoint waits to be told its master", epoch)
            self._master_changed()

    def _heard_of_epoch(self, epoch: int) -> None:
        self._background.start("recording a higher epoch", self._see_epoch(epoch))

    def _leave_master(self) -> None:
        """Drops every link to the previous MetaService, at once; what was in flight is answered with errors."""
        self.peer_listener.drop()
        now = time.monotonic()
        for connection in list(self._connections):
            if connection in self._admissions:
                continue  # its admission task detects the change
            if isinstance(connection, MetaConnection):
                if connection.link is not None:
                    connection.run(connection.link.server_lost(now))
            else:
                connection.cut()
        self._wake_ticker.set()

    def _master_changed(self) -> None:
        self.peer_listener.scale()
        self.mode_changed()
        self._watcher.request_check()

    async def reload(self) -> list[str]:
        """Reads the configuration file again; only ``peers`` may have changed. Returns their names.

        Raises:
            EndpointError: the file is wrong (``endpoint.config``), or something else in it has changed
                (``endpoint.restart-needed``).
        """
        if self._config_path is None:
            raise EndpointError("there is no configuration file", code="endpoint.request")
        config = await asyncio.to_thread(load_config, self._config_path)
        if dataclasses.replace(config, peers=self.config.peers) != self.config:
            changed = [
                field.name
                for field in dataclasses.fields(config)
                if field.name != "peers" and getattr(config, field.name) != getattr(self.config, field.name)
            ]
            raise EndpointError(
                f"{', '.join(changed)}: cannot change while the endpoint runs",
                hint="restart the endpoint",
                code="endpoint.restart-needed",
            )
        self.config = self.dialer.config = config
        self.peer_listener.peers_changed(config)
        self._watcher.request_check()
        return [peer.name for peer in config.peers]

    # -- time ------------------------------------------------------------------------------------

    async def _tick_loop(self) -> None:
        while True:
            pause = self._tick()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._wake_ticker.wait()
                await asyncio.sleep(MIN_TICK_SECONDS)  # one tick for a burst of wake-ups
            self._wake_ticker.clear()

    def _tick(self) -> float:
        """Moves every link on; the time until the next tick."""
        now = time.monotonic()
        pause = IDLE_TICK_SECONDS
        for connection, link in self.links():
            if link.tick_in_seconds(now) < math.inf or not connection.reading:
                connection.tick(now)
                pause = min(pause, link.tick_in_seconds(now))
        self.review_lost_leases(now)
        if self.state.gate.lost_leases.may_be_in_use:
            pause = min(pause, POLL_SECONDS)
        self.gate.tick(now)
        expired = self.state.expire(now)
        if expired:
            self.mode_changed()
            self.peer_listener.scale()
        return max(pause, MIN_TICK_SECONDS)
