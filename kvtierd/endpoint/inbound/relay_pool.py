"""Starts, watches and replaces the relay processes, and chooses a relay for each connection.

A single relay runs inside the endpoint, and so does one while no process can be started. A process that misses a
deadline is killed: after ``sync`` every relay has either carried out all messages or relays nothing.
"""

import asyncio
import collections
import contextlib
import logging
import math
import random
import socket
import subprocess
import sys
import time
from collections.abc import Callable

from kvtierd.base.tasks import spawn, survive_errors_endless
from kvtierd.endpoint.activity import ActivitySummary
from kvtierd.endpoint.config import EndpointConfig
from kvtierd.endpoint.connect.admission import ChangeSignal
from kvtierd.endpoint.gate.wiring import LocalGate, RemoteGateServer
from kvtierd.endpoint.inbound.peer_relay import PeerRelay, RelayReport, RelayTimes
from kvtierd.endpoint.peers.certificates import HopTlsContexts
from kvtierd.endpoint.peers.channel import CHANNEL_VERSION, Message, RelayChannel
from kvtierd.endpoint.relay.actions import Mode

_log = logging.getLogger(__name__)
HOSTS_PER_PROCESS = 8  # of 16 dies at 100 calls a second: most of one core
MAX_AUTOMATIC_PROCESSES = 16
REPORT_DEADLINE_SECONDS = 2.0  # less than the daemon waits for a command
START_DEADLINE_SECONDS = 10.0
HEARTBEAT_SECONDS = 1.0
MAX_RESTART_DELAY_SECONDS = 300.0
_DEADLINE_STEP_SECONDS = 0.2


def automatic_process_count(other_hosts: int, cores: int) -> int:
    """Returns one relay for every ``HOSTS_PER_PROCESS`` hosts, from 1 to ``MAX_AUTOMATIC_PROCESSES``.

    Leaves at least half of the cores to the MetaService, whose time a call is about that of a relay.
    """
    return max(1, min(math.ceil(other_hosts / HOSTS_PER_PROCESS), cores // 2, MAX_AUTOMATIC_PROCESSES))


class RelayHandle:
    """The endpoint's view of a relay. ``load``: the connections that are, or may become, a client's meta link."""

    def __init__(self, send: Callable[[Message], None]) -> None:
        self.send = send
        # Both sets hold the numbers of connections. ``PeerListener`` fills and empties them.
        self.connections: set[int] = set()
        self.load: set[int] = set()


class RelayProcess(RelayHandle):
    """Starts and controls a relay's child process. ``on_end`` is called once, when the child can no longer relay."""

    def __init__(self, on_message: Callable[[Message], None], on_end: Callable[[RelayProcess], None]) -> None:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        # Both ends are closed if the start fails. Otherwise the child has its copy of ``theirs``, and ``detach`` saves
        # ``ours`` for the channel, which ``kill`` closes.
        with ours, theirs:
            argv = [sys.executable, "-P", "-m", "kvtierd.endpoint.relay_process", str(CHANNEL_VERSION)]
            self.process = subprocess.Popen(argv, stdin=theirs.fileno())
            channel_socket = socket.socket(fileno=ours.detach())
        self._channel = RelayChannel(channel_socket, self._handle_message, lambda: self.kill("ended"))
        super().__init__(self._channel.send)
        self._on_message = on_message
        self._on_end = on_end
        # One future for each requested report, oldest first. ``_handle_message`` resolves one, ``kill`` all.
        self._pending_reports: collections.deque[asyncio.Future[None]] = collections.deque()
        self.report = RelayReport(Mode.RECOVER, 0, {}, ActivitySummary())
        self.ended = False
        self.failure = ""

    @property
    def owes_report(self) -> bool:
        return bool(self._pending_reports)

    def request_report(self) -> asyncio.Future[None]:
        """Asks the process for a report, and returns a future that the report or a kill resolves."""
        self._pending_reports.append(asyncio.get_running_loop().create_future())
        self.send(["report"])
        return self._pending_reports[-1]

    async def sync(self, deadline_seconds: float = REPORT_DEADLINE_SECONDS) -> None:
        """Requests a report and waits for it. Kills the process if the deadline passes first."""
        if self.ended:
            return
        reported = self.request_report()
        # In steps, so that time in which the endpoint itself was frozen does not count.
        for _ in range(round(deadline_seconds / _DEADLINE_STEP_SECONDS)):
            # ``wait`` never cancels the future, which must stay pending until ``_handle_message`` or ``kill`` resolves it.
            await asyncio.wait([reported], timeout=_DEADLINE_STEP_SECONDS)
            if reported.done():
                return
        self.kill(f"did not answer within {deadline_seconds:g} s")

    def kill(self, failure: str = "") -> None:
        """Kills the process, closes its channel, calls ``on_end`` and ends all waits for reports. Acts only once.

        ``failure`` says what went wrong, and is empty for a planned stop.
        """
        if self.ended:
            return
        self.ended = True
        self.failure = failure
        self.process.kill()
        # Before ``on_end`` forgets the connections, so that no message about them can follow.
        self._channel.close()
        self._on_end(self)
        while self._pending_reports:
            self._pending_reports.popleft().set_result(None)

    def _handle_message(self, message: Message) -> None:
        """Stores a report and resolves the oldest wait for one, or passes any other message to ``on_message``."""
        match message:
            case ["report", mode, requests, peer_bytes, activity]:
                self.report = RelayReport(Mode(mode), requests, peer_bytes, ActivitySummary(*activity))
                # Never empty here: a process reports only when asked, once for each request and in order.
                self._pending_reports.popleft().set_result(None)
            case _:
                self._on_message(message)


class RelayPool:
    """All relays of an endpoint."""

    def __init__(
        self,
        config: EndpointConfig,
        certificates: HopTlsContexts | None,
        on_message: Callable[[Message], None],
        on_end: Callable[[RelayProcess], None],
        gate: LocalGate,
    ) -> None:
        self._gate = gate
        self._times = RelayTimes(config.handshake_seconds, config.silence_seconds, config.hold_seconds)
        self._tls = None if config.tls is None else config.tls.as_dict()
        self._on_message = on_message
        self._on_end = on_end
        self._mode = Mode.SERVE
        self._supervisors: list[asyncio.Task[None]] = []
        # The supervisors that ``wait_started`` waits for. One enters when it is created or its process fails, and leaves
        # when its start is over or it backs off. Notify ``_changed`` after each removal.
        self._starting: set[asyncio.Task[None] | None] = set()
        self._changed = ChangeSignal()
        self.local = PeerRelay(self._times, certificates, on_message, gate)
        self.local_handle = RelayHandle(self.local.receive)
        self.processes: list[RelayProcess] = []
        self.failures = 0

    def grow_to(self, count: int) -> None:
        """Starts supervised relay processes in the background until there are ``count``, and never stops one.

        A count of 1 needs no process.
        """
        # A single relay is ``local``, and needs no process.
        while count > 1 and len(self._supervisors) < count:
            name = f"supervising relay process {len(self._supervisors) + 1}"
            self._supervisors.append(spawn(name, self._supervise(name)))
            self._starting.add(self._supervisors[-1])

    def stop_processes(self) -> None:
        """Kills all relay processes without waiting, and ends their supervision."""
        while self._supervisors:
            self._supervisors.pop().cancel()
        self._starting.clear()
        self._changed.notify()
        for process in list(self.processes):
            process.kill()

    async def wait_started(self) -> None:
        """Waits for processes that are starting: a link cannot move to them later."""
        while self._starting:
            await self._changed.wait(HEARTBEAT_SECONDS)

    def choose_relay(self) -> RelayHandle:
        """Returns the least loaded relay process, or the endpoint's own relay if there is no process.

        Taking turns would give one of two relays the meta link of every client.
        """
        return min(self.processes, key=lambda p: (len(p.load), random.random()), default=self.local_handle)

    def set_mode(self, mode: Mode) -> None:
        self._mode = mode
        for relay in (self.local_handle, *self.processes):
            relay.send(["mode", mode])

    def pause_saves(self, *, paused: bool) -> None:
        for relay in (self.local_handle, *self.processes):
            relay.send(["pause-saves", paused])

    def announce_gate_state(self) -> None:
        """Tells every relay process whether the reuse gate is on."""
        for process in self.processes:
            process.send(["gate", self._gate.on])

    async def sync(self) -> None:
        """Waits for a new report of each process with connections, so that all earlier messages are in effect.

        Kills a process that does not answer. An idle process reads the messages before its next link.
        """
        await asyncio.gather(*(p.sync() for p in self.processes if p.connections))

    def request_reports(self) -> None:
        """Asks each process that has connections and owes no report for a report, without waiting."""
        for process in self.processes:
            if process.connections and not process.owes_report:
                process.request_report()

    def reports(self) -> list[RelayReport]:
        """Returns a new report of the endpoint's own relay, and the latest of each process with connections."""
        return [self.local.report(), *(p.report for p in self.processes if p.connections)]

    async def _supervise(self, name: str) -> None:
        """Keeps one process running: replaces it at once, but ever more slowly if it keeps failing."""
        task = asyncio.current_task()
        delay_seconds = 0.0
        while True:
            started = time.monotonic()
            with survive_errors_endless(name):
                try:
                    await self._run_process()
                except OSError as error:
                    self.failures += 1
                    _log.error("cannot start a relay process: %s", error)
            # A process that ran this long counts as healthy, so the pauses (0, 1, 4, 16 s and so on) begin anew.
            if time.monotonic() - started > MAX_RESTART_DELAY_SECONDS:
                delay_seconds = 0.0
            if delay_seconds:
                self._starting.discard(task)
                self._changed.notify()
                await asyncio.sleep(delay_seconds)
            delay_seconds = min(max(1.0, 4 * delay_seconds), MAX_RESTART_DELAY_SECONDS)

    async def _run_process(self) -> None:
        """Starts and configures a relay process, adds it to ``processes``, and watches it until it ends.

        Kills and reaps the process on every exit.
        """
        task = asyncio.current_task()

        def on_process_ended(process: RelayProcess) -> None:
            """Counts and logs a failure, removes the process from ``processes`` and reports its end to ``on_end``."""
            if process.failure:
                self.failures += 1
                _log.error("relay process %d %s", process.process.pid, process.failure)
            if process in self.processes:
                self.processes.remove(process)
                if process.failure:
                    self._starting.add(task)
                self._on_end(process)
            self._changed.notify()

        # This task owns the child. Others may kill it, but the ``finally`` below reaps it, also on cancellation.
        process = RelayProcess(self._on_message, on_process_ended)
        try:
            ours, theirs = socket.socketpair()
            process.send(["configure", self._times, self._tls, theirs])
            await RemoteGateServer(self._gate).connect(ours)
            await process.sync(START_DEADLINE_SECONDS)
            if not process.ended:
                # No await between these lines: later changes reach only the listed processes.
                process.send(["gate", self._gate.on])
                process.send(["pause-saves", self._gate.pauses_saves])
                process.send(["mode", self._mode])
                self.processes.append(process)
            self._starting.discard(task)
            self._changed.notify()
            while not process.ended:
                await self._changed.wait(HEARTBEAT_SECONDS)
                if process.connections:
                    await process.sync()
        except Exception:
            # As a failure, because only then are the other links cut together with those of this process.
            process.kill("was ended after an error in its supervision")
            raise
        finally:
            process.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                await asyncio.to_thread(process.process.wait, REPORT_DEADLINE_SECONDS)
