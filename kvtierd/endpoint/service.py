"""The endpoint process: listeners, links, the watcher, commands and the state file, tied together."""

import asyncio
import dataclasses
import logging
import math
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from kvtierd.base.tasks import BackgroundTasks, spawn, wait_for_event
from kvtierd.endpoint.access_log import AccessLog
from kvtierd.endpoint.activity import ActivitySummary, describe_activity, is_drained, summarize_activity
from kvtierd.endpoint.clients import ClientProcess
from kvtierd.endpoint.config import EndpointConfig, load_config, read_ssd_write_seconds, wants_gate
from kvtierd.endpoint.connect.admission import AdmissionControl, ChangeSignal, ClientGone, NotAdmitted
from kvtierd.endpoint.connect.dial import Dialer
from kvtierd.endpoint.connect.listeners import BACKLOG
from kvtierd.endpoint.connect.process_lookup import is_alive
from kvtierd.endpoint.connect.watcher import MetaWatcher
from kvtierd.endpoint.control import DRAIN_SECONDS, CommandServer, RequestError
from kvtierd.endpoint.gate.lost_leases import LEASE_SECONDS
from kvtierd.endpoint.gate.wiring import GateSignals, LocalGate
from kvtierd.endpoint.inbound.listener import PeerListener
from kvtierd.endpoint.peers.certificates import HopTlsContexts
from kvtierd.endpoint.relay.actions import LinkState, LinkTimes, Mode
from kvtierd.endpoint.relay.connection import MetaConnection
from kvtierd.endpoint.relay.link import Link
from kvtierd.endpoint.relay.pump import RECONNECT_SECONDS, ClientConnection, StoreConnection
from kvtierd.endpoint.state.machine import Admission, EndpointState
from kvtierd.endpoint.state.saver import StateSaver
from kvtierd.endpoint.state.sequence_file import SequenceFile
from kvtierd.endpoint.targets import AnyTarget, DirectTarget
from kvtierd.errors import EndpointError

_log = logging.getLogger(__name__)
MIN_TICK_SECONDS = 0.001  # the resolution of uvloop's timers
IDLE_TICK_SECONDS = 0.1
POLL_SECONDS = 0.02
CLOSE_SECONDS = 1.0
RELEASE_SECONDS = 3.0  # how long a cut waits for the MetaService to close a provider's link
SSD_LEASE_READ_SECONDS = 1.0
SETTLED_SECONDS = 0.3  # the MetaService tells the pools of what it wrote and evicted within 0.2 s


class EndpointService:
    """The running endpoint. ``start`` binds everything, ``run`` serves until ``stop`` is called."""

    def __init__(self, config: EndpointConfig, config_path: Path | None = None) -> None:
        self.config = config
        self._config_path = config_path
        self.state = EndpointState(
            config.target, quiesce_limit_seconds=config.quiesce_limit_seconds, cluster=config.cluster
        )
        self.certificates = None if config.tls is None else HopTlsContexts(config.tls)
        self.changed = ChangeSignal()
        self.gate = LocalGate(self.state.gate, self._on_gate_changed)
        self._gate_instance_id: int | None = None  # the MetaService for which it was last switched
        self._ssd_write_seconds = math.inf
        self._read_ssd_lease_at = -math.inf
        self.dialer = Dialer(config, self.state, self.certificates)
        self.dialer.on_higher_epoch = self._record_peer_epoch_soon
        self._watcher = MetaWatcher(self.state, self.dialer, config.silence_seconds, self._on_meta_checked)
        self.admission_control = AdmissionControl(
            config, self.state, self.dialer, self._watcher, self.changed, self.gate, self._save_then_call
        )
        self.peer_listener = PeerListener(
            config,
            self.state,
            self._watcher,
            self.changed,
            self.certificates,
            self._record_peer_epoch,
            self._on_relay_failed,
            self.gate,
        )
        self.access_log = AccessLog()
        self.state.clients.log_accesses = self.access_log.append
        self._sequence_file = SequenceFile(config.control_socket.with_suffix(".numbers"))
        self.state.clients.record_unanswered = self._sequence_file.write
        self._saver = StateSaver(config.state_file, self.state)
        self._control: CommandServer | None = None
        self._connections: set[ClientConnection] = set()
        # The connections that do not relay yet. A cut and a change of master skip them.
        self._admissions: dict[ClientConnection, asyncio.Task[None]] = {}
        self._servers: list[asyncio.Server] = []
        self._background = BackgroundTasks()
        self._epoch_lock = asyncio.Lock()
        self._stopping = asyncio.Event()
        self._wake_ticker = asyncio.Event()  # a deadline of milliseconds has begun
        self.started_unix_seconds = time.time()
        self.refused = 0
        self.overdue_drains = 0
        self._refusal_logged_at = 0.0
        self.state.on_mode_change = self._apply_mode
        self.state.on_new_master = self._drop_links_to_old_master

    # -- lifecycle -------------------------------------------------------------------------------

    async def start(
        self, listeners: tuple[socket.socket, socket.socket], control: CommandServer | None = None
    ) -> None:
        """Restores the state, saves the state anew, and opens the control socket and both ports (meta, config store)."""
        # The state comes first: commands and clients are served as soon as their sockets open below.
        self._saver.restore()
        self.state.clients.forget_ended(is_alive)
        if not self.state.clients.survivors() and not self.state.epochs.assigned:
            self.state.gate.lost_leases.record_quiet_predecessor()  # no client is left that could copy
        # Before any grant, or a kill would leave the predecessor's ``stopped_quiet`` for the next endpoint.
        self._saver.save_now()
        self.gate.announce_changes()
        self._sequence_file.open(self.state.clients)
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
        """Serves until ``stop``, then drains, closes every link and saves the state.

        An error of the watcher, the tick loop or the saver skips the drain, and is raised after the shutdown.
        """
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
            self.state.begin_stop()
            await self._wait_for_replication()
        finally:
            await self._shut_down(tasks, listening)

    async def _shut_down(self, loops: Sequence[asyncio.Task[object]], listening: asyncio.Task[None]) -> None:
        """Closes the listeners, links, background tasks and control socket, and then saves the state."""
        # Listening ends first: a client whose link is cut dials again within milliseconds.
        for server in self._servers:
            server.close()
        listening.cancel()
        self.peer_listener.close()
        await self._close_links()
        self._sequence_file.close()  # only now, because links record their unanswered calls in it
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
        """Asks ``run`` to drain and shut down, and returns at once."""
        self._stopping.set()

    def begin_drain(self, name: str, seconds: float) -> None:
        """Lets lookups miss and no layer-wise save begin, until all drains have ended or expired."""
        self.state.begin_drain(name, seconds, time.monotonic())

    async def wait_drained(self, timeout_seconds: float) -> None:
        """Waits, in mode DRAIN, until the loads of answered lookups have ended.

        A timeout is only logged, and counted in ``overdue_drains``.
        """
        began = time.monotonic()
        # In the other modes no load can go on.
        while self.state.mode is Mode.DRAIN:
            now = time.monotonic()
            summaries = self._poll_activity(now)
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

    @property
    def _target_is_local(self) -> bool:
        """Whether this endpoint connects to a MetaService itself, not through the master's endpoint."""
        return isinstance(self.state.target, DirectTarget)

    async def _wait_for_replication(self) -> None:
        """Waits briefly, on the master, until all links are quiet. Sets ``stopped_quiet`` unless the wait times out.

        Requests miss meanwhile. The MetaService hangs if a link closes while it waits for a reply to REPLICATE.
        """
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
        """Cancels admissions, cuts all local connections and waits for their close; aborts the rest at a deadline."""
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

    def on_client_connected(self, connection: ClientConnection) -> None:
        """Registers the connection and starts its admission task, or refuses it at ``max_connections``."""
        if len(self._connections) >= self.config.max_connections:
            self._refuse(connection, f"{self.config.max_connections} connections are open already")
            return
        self._connections.add(connection)
        task = spawn("admitting a client", self._admit(connection))
        self._admissions[connection] = task
        task.add_done_callback(lambda _: self._admissions.pop(connection, None))

    async def _admit(self, connection: ClientConnection) -> None:
        """Runs the connection's admission, and closes the connection on a refusal or an error."""
        try:
            await self.admission_control.admit(connection)
            # The link relays from now on. After an await, or left to the task's callback, it could escape a cut.
            self._admissions.pop(connection, None)
            self._wake_ticker.set()
        except ClientGone:
            connection.transport.abort()
        except NotAdmitted as refusal:
            self._refuse(connection, str(refusal))
        except Exception:
            connection.transport.abort()
            raise

    def _refuse(self, connection: ClientConnection, why: str) -> None:
        """Closes the connection and counts the refusal, logging once a second at most."""
        self.refused += 1
        now = time.monotonic()
        if now - self._refusal_logged_at > 1.0:  # one line a second, whatever a hostile client does
            self._refusal_logged_at = now
            peer = connection.transport.get_extra_info("peername")
            _log.warning("refused a connection from %s: %s (%d so far)", peer, why, self.refused)
        connection.transport.close()

    def on_server_lost(self) -> None:
        """Requests a health check of the MetaService, and wakes the tick loop."""
        self._wake_ticker.set()
        self._watcher.request_check()

    def on_client_closed(self, connection: ClientConnection) -> None:
        """Forgets the connection, cancels its admission and counts down the client's links.

        Also records a meta link's open copies, or detaches a config-store connection from its process.
        """
        self._connections.discard(connection)
        admission = self._admissions.pop(connection, None)
        if admission is not None:
            admission.cancel()
        if isinstance(connection, MetaConnection) and connection.link is not None:
            self.state.gate.lost_leases.record_closed_link(connection.link.copying_until)
        if isinstance(connection, StoreConnection):
            connection.detach_client(planned=self.state.is_planned_pause)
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
        """Returns the meta links of this host's clients, each with its connection."""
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
        """The number of unanswered requests of this host's clients and, as last reported, of peers.

        Held requests do not count.
        """
        local_requests = sum(len(link.in_flight) for _, link in self.links())
        return local_requests + sum(
            report.activity.in_flight for report in self.peer_listener.relays.reports()
        )

    def _on_meta_checked(self) -> None:
        """Acts on a health check of the MetaService, and wakes the connections that wait for admission.

        If the MetaService is reachable, sets the gate and makes orphaned links reconnect. After an unplanned loss, has
        the clients' ranks verified. In a planned pause, delays new clients.
        """
        planned = self.state.is_planned_pause
        if planned:  # clients go on without the store for a while, and would not hear of a new provider
            self.state.newcomers_wait_until = (self.state.held_until or time.monotonic()) + RECONNECT_SECONDS
        if self.state.meta.reachable:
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
        self.changed.notify()

    def _switch_gate(self) -> None:
        """Turns the reuse gate on or off as configured, and tells the relay processes.

        Acts once for each MetaService, before its first link: the gate must see all links or none. A gate that has
        turned itself off stays off.
        """
        if self._gate_instance_id == self.state.meta.instance_id:
            return
        self._gate_instance_id = self.state.meta.instance_id
        self.state.gate.on = wants_gate(self.config, self._config_path) and not self.state.gate.off_reason
        self.peer_listener.relays.announce_gate_state()

    def _on_gate_changed(self, former: GateSignals) -> None:
        """Orders mode ``recover`` after a new doubt or a broken replay, and pauses or resumes saves on all links.

        A broken replay also closes admission. Logs the gate's faults, and wakes the waiting tasks.
        """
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
            self.state.set_admission(Admission.SURVIVORS)
        if signals.pauses_saves != former.pauses_saves:
            self.peer_listener.relays.pause_saves(paused=signals.pauses_saves)
            for _, link in self.links():
                link.saves_paused = signals.pauses_saves
        self._wake_ticker.set()
        self.changed.notify()

    def _watch_ssds(self, links: list[tuple[MetaConnection, Link]], now: float) -> None:
        """Has each client fenced as soon as a write to its SSD is overdue. Only a known process can be fenced."""
        if now >= self._read_ssd_lease_at:
            self._read_ssd_lease_at = now + SSD_LEASE_READ_SECONDS
            self._ssd_write_seconds = read_ssd_write_seconds(self._config_path)
        for connection, link in links:
            if link.client.identity.is_process:
                connection.ssd_write_seconds = self._ssd_write_seconds
                connection.on_ssd_stalled = self._fence_ssd_owner
                connection.check_ssd_write(now)

    def _fence_ssd_owner(self, client: ClientProcess) -> None:
        """Bars the client from the pool until it is restarted, which empties its SSD.

        Refusing the late blocks would not do: the SSD keeps a key's first value, and would serve it after the next save.
        """
        client.has_stalled_ssd = True
        if self.state.fence(client):
            _log.error(
                "process %d is fenced: a write to its SSD has outlasted its lease", client.identity.pid
            )
        # The MetaService drops a provider's memory only when it loses this connection too.
        for store in [c for c in self._connections if isinstance(c, StoreConnection) and c.client is client]:
            store.cut()

    def review_lost_leases(self, now: float) -> None:
        """Lets saves and new clients go on if the copies from before a broken link have ended or expired.

        On any node but the master, the copies count as ended at once.
        """
        gate = self.state.gate
        if not gate.lost_leases.may_be_in_use:
            return
        if self._target_is_local:
            summaries = self._poll_activity(now)
            copying_since = min((summary.copying_since for summary in summaries), default=-math.inf)
            seen_at = min((summary.taken_at for summary in summaries), default=-math.inf)
        else:
            copying_since = seen_at = math.inf  # the new master waits for them
        gate.resume_if_copies_ended(copying_since=copying_since, seen_at=seen_at, now=now)
        self.gate.announce_changes()

    def _save_then_call(self, callback: Callable[[], None]) -> None:
        """Saves the state in the background, and calls ``callback`` only if that succeeds."""

        async def save_and_call() -> None:
            if await self._saver.save():
                callback()

        self._background.start("saving the history of a list", save_and_call())

    def _apply_mode(self, reason: str) -> None:
        """Gives the state's new mode to all links, and wakes the connections that wait for admission."""
        _log.warning("mode %s: %s", self.state.mode, reason)
        now = time.monotonic()
        self.peer_listener.relays.set_mode(self.state.mode)
        self._wake_ticker.set()
        for connection, link in self.links():
            # Read anew for each link: a call that one link releases can make the gate change the mode again.
            connection.run_actions(link.set_mode(self.state.mode, now))
        self.changed.notify()

    def is_quiet(
        self, now: float, started: float, quiet_seconds: float, settled_seconds: float = SETTLED_SECONDS
    ) -> bool:
        """Returns whether all links are quiet (see ``ActivitySummary``), and no closed link may still be copying.

        Poll this: each call asks the relay processes for the reports that the next call uses.
        """
        if self._has_unseen_copies(now):
            return False
        summaries = self._poll_activity(now)
        return bool(summaries) and all(s.is_quiet(started, quiet_seconds, settled_seconds) for s in summaries)

    def describe_activity(self, now: float) -> str:
        """Says what keeps the links from being quiet. Gives a reason even if the links are quiet."""
        if self._has_unseen_copies(now):
            return "a save or load from before a broken link may still be open"
        return describe_activity(self.requests_in_flight, self._poll_activity(now))

    def _has_unseen_copies(self, now: float) -> bool:
        """Returns whether this is the master, and a copy may go on that no open link can report."""
        return self._target_is_local and now < self.state.gate.lost_leases.unseen_copies_until

    def replicated_at(self, now: float) -> float:
        """Returns when a provider last answered a change of its list of keys; 0 or less if that is unknown."""
        return max((summary.replicated_at for summary in self._poll_activity(now)), default=0.0)

    def _poll_activity(self, now: float) -> list[ActivitySummary]:
        """Returns the activity of the local links and of each relay, and requests new reports.

        Empty until all relays have reported the present mode.
        """
        reports = self.peer_listener.relays.reports()
        self.peer_listener.relays.request_reports()
        if any(report.mode is not self.state.mode for report in reports):
            return []
        return [
            summarize_activity([link for _, link in self.links()], now),
            *(report.activity for report in reports),
        ]

    def cut(self) -> int:
        """Makes all clients reconnect together, the peers' too (see ``peers.hop``), and returns the link count.

        Also admits only survivors from now on, and draws a new connection generation.
        """
        connected = [c for c in self._connections if c not in self._admissions]
        # A new client would take the rank of one that is not back yet. The daemon reopens admission when all are, but
        # may not see at once that they are gone.
        self.state.set_admission(Admission.SURVIVORS)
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
        peer_link_count = self.peer_listener.drop_links()
        return len(connected) + peer_link_count

    def _cut_remaining(self, connections: set[MetaConnection]) -> None:
        """Cuts the given connections that are still open."""
        for connection in connections.intersection(self._connections):
            connection.cut()
        self._wake_ticker.set()

    def _on_relay_failed(self) -> None:
        """Cuts all links on a master, assumes open copies for one lease, and fails an incomplete quiesce.

        Some links broke, so all must: as after a restart of the endpoint, survivors reconnect first.
        """
        if not self._target_is_local:
            return  # they were links to a former MetaService
        self.state.gate.lost_leases.record_closed_link(time.monotonic() + LEASE_SECONDS)  # it cannot say
        link_count = self.cut()
        _log.warning("%d links are cut because a relay process failed", link_count)
        self.state.abort_incomplete_quiesce()  # nobody knows what was in flight
        self.changed.notify()

    # -- the master changes ----------------------------------------------------------------------

    async def set_target(self, target: AnyTarget | None, epoch: int | None) -> None:
        """Sets the daemon's target, after saving changed epochs. Raises ``EndpointError`` (see ``state.epochs``).

        Drops the links to a former master, rescales the relay processes and requests a health check. Does nothing if
        target and epoch are unchanged.
        """
        async with self._epoch_lock:
            epochs = self.state.epochs.assign(epoch, target)
            assigned = None if self.state.suspended else self.state.target
            if (epochs, target) == (self.state.epochs, assigned):
                return  # unchanged: no health check is needed
            if epochs != self.state.epochs:
                await self._saver.save_epochs(epochs, target)
            # No await from here on: no task may find the new target while links to the old one still relay.
            before = self.state.target
            self.state.set_target(target, epochs, time.monotonic())
            if self.state.target != before:
                self._watcher.restart_checks()
            self._on_master_changed()

    async def _record_peer_epoch(self, epoch: int) -> None:
        """Saves and applies a higher epoch that a peer has named, which stops relaying until the next target.

        The epoch applies even if the save fails. Ignores an epoch that is not above the highest known.
        """
        async with self._epoch_lock:
            epochs = self.state.epochs.with_seen_epoch(epoch)
            if epochs == self.state.epochs:
                return
            try:
                await self._saver.save_epochs(epochs, self.state.target)
            except EndpointError as error:
                _log.error("%s", error)  # the epoch applies even if it was not saved
            self.state.record_seen_epoch(epochs)
            if epochs.is_outdated:
                _log.warning("epoch %d has begun: this endpoint waits to be told its master", epoch)
            self._on_master_changed()

    def _record_peer_epoch_soon(self, epoch: int) -> None:
        """Starts a background task that saves and applies the epoch that a peer has named."""
        self._background.start("recording a higher epoch", self._record_peer_epoch(epoch))

    def _drop_links_to_old_master(self) -> None:
        """Drops every link to the previous MetaService, at once; what was in flight is answered with misses.

        Peers' links and config-store connections close, while parsed local links stay open as orphans. Skips
        connections in admission.
        """
        self.peer_listener.drop_links()
        now = time.monotonic()
        for connection in list(self._connections):
            if connection in self._admissions:
                continue  # its admission task detects the change
            if isinstance(connection, MetaConnection):
                if connection.link is not None:
                    connection.run_actions(connection.link.on_server_lost(now))
            else:
                connection.cut()
        self._wake_ticker.set()

    def _on_master_changed(self) -> None:
        """Rescales the relay processes, wakes the waiting connections and requests a health check."""
        self.peer_listener.scale_relays()
        self.changed.notify()
        self._watcher.request_check()

    async def reload(self) -> list[str]:
        """Reads the configuration file again; only ``peers`` may have changed. Returns their names.

        Drops the links of removed peers, rescales the relay processes and requests a health check.

        Raises:
            EndpointError: the file is wrong (``endpoint.config``), or something else in it has changed
                (``endpoint.restart-needed``), or the endpoint was given no file (``endpoint.request``).
        """
        if self._config_path is None:
            raise RequestError("there is no configuration file")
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
        self.peer_listener.apply_peers(config)
        self._watcher.request_check()
        return [peer.name for peer in config.peers]

    # -- time ------------------------------------------------------------------------------------

    async def _tick_loop(self) -> None:
        while True:
            pause = self._tick()
            if await wait_for_event(self._wake_ticker, pause):
                await asyncio.sleep(MIN_TICK_SECONDS)  # one tick for a burst of wake-ups
            self._wake_ticker.clear()

    def _tick(self) -> float:
        """Runs the timeouts of the links, the gate and the state, and returns the seconds until the next tick.

        Resumes saves once lost leases are out of use. When a drain, hold or quiesce expires, wakes the waiting
        connections and rescales the relay processes.
        """
        now = time.monotonic()
        pause = IDLE_TICK_SECONDS
        links = self.links()
        self._watch_ssds(links, now)
        for connection, link in links:
            if link.tick_in_seconds(now) < math.inf or not connection.reading:
                connection.tick(now)
                pause = min(pause, link.tick_in_seconds(now))
        self.review_lost_leases(now)
        if self.state.gate.lost_leases.may_be_in_use:
            pause = min(pause, POLL_SECONDS)
        self.gate.tick(now)
        expired = self.state.expire(now)
        if expired:
            self.changed.notify()
            self.peer_listener.scale_relays()
        return max(pause, MIN_TICK_SECONDS)
