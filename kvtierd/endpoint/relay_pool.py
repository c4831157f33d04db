"""Starts, watches and replaces the relay processes, and chooses a relay for each connection.

A single relay runs inside the endpoint, and so does one while no process can be started. A process that misses a
deadline is killed: after ``sync`` every relay has either carried out all messages or relays nothing.
"""

from __future__ import annotations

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

from kvtierd.base.tasks import spawn, surviving_endless
from kvtierd.endpoint.activity import ActivitySummary
from kvtierd.endpoint.admission import Signal
from kvtierd.endpoint.config import EndpointConfig
from kvtierd.endpoint.gate.wiring import LocalGate, RelayLinks
from kvtierd.endpoint.peer_relay import PeerRelay, RelayReport, RelayTimes
from kvtierd.endpoint.peers.certificates import Certificates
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


def automatic_processes(other_hosts: int, cores: int) -> int:
    """Leaves at least half of the cores to the MetaService, whose time a call is about that of a relay."""
    return max(1, min(math.ceil(other_hosts / HOSTS_PER_PROCESS), cores // 2, MAX_AUTOMATIC_PROCESSES))


class RelayHandle:
    """The endpoint's view of a relay. ``load``: the connections that are, or may become, a client's meta link."""

    def __init__(self, send: Callable[[Message], None]) -> None:
        self.send = send
        # Both sets hold the numbers of connections. ``inbound.PeerListener`` fills and empties them.
        self.connections: set[int] = set()
        self.load: set[int] = set()


class RelayProcess(RelayHandle):
    """A child process. ``on_end`` is called once, as soon as it can no longer relay."""

    def __init__(self, on_message: Callable[[Message], None], on_end: Callable[[RelayProcess], None]) -> None:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        # Both ends are closed if the start fails. Otherwise the child has its copy of ``theirs``, and ``detach`` saves
        # ``ours`` for the channel, which ``kill`` closes.
        with ours, theirs:
            argv = [sys.executable, "-P", "-m", "kvtierd.endpoint.relay_process", str(CHANNEL_VERSION)]
            self.process = subprocess.Popen(argv, stdin=theirs.fileno())
            channel_socket = socket.socket(fileno=ours.detach())
        self._channel = RelayChannel(channel_socket, self._receive, lambda: self.kill("ended"))
        super().__init__(self._channel.send)
        self._on_message = on_message
        self._on_end = on_end
        # One future for each requested report, oldest first. ``_receive`` resolves one, ``kill`` all.
        self._waiting: collections.deque[asyncio.Future[None]] = collections.deque()
        self.report = RelayReport(Mode.RECOVER, 0, {}, ActivitySummary())
        self.ended = False
        self.failure = ""

    @property
    def owes_report(self) -> bool:
        return bool(self._waiting)

    def request_report(self) -> asyncio.Future[None]:
        self._waiting.append(asyncio.get_running_loop().create_future())
        self.send(["report"])
        return self._waiting[-1]

    async def sync(self, deadline_seconds: float = REPORT_DEADLINE_SECONDS) -> None:
        """Returns when there is a new report or the process is killed."""
        if self.ended:
            return
        reported = self.request_report()
        # In steps, so that time in which the endpoint itself was frozen does not count.
        for _ in range(round(deadline_seconds / _DEADLINE_STEP_SECONDS)):
            # ``wait`` never cancels the future, which must stay pending until ``_receive`` or ``kill`` resolves it.
            await asyncio.wait([reported], timeout=_DEADLINE_STEP_SECONDS)
            if reported.done():
                return
        self.kill(f"did not answer within {deadline_seconds:g} s")

    def kill(self, failure: str = "") -> None:
        if self.ended:
            return
        self.ended = True
        self.failure = failure
        self.process.kill()
        # Before ``on_end`` forgets the connections, so that no message about them can follow.
        self._channel.close()
        self._on_end(self)
        while self._waiting:
            self._waiting.popleft().set_result(None)

    def _receive(self, message: Message) -> None:
        match message:
            case ["report", mode, requests, peer_bytes, activity]:
                self.report = RelayReport(Mode(mode), requests, peer_bytes, ActivitySummary(*activity))
                # Never empty here: a process reports only when asked, once for each request and in order.
                self._waiting.popleft().set_result(None)
            case _:
                self._on_message(message)


class RelayPool:
    """All relays of an endpoint."""

    def __init__(
        self,
        config: EndpointConfig,
        certificates: Certificates | None,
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
        # The supervisors that ``started`` waits for. One enters when it is created or its process fails, and leaves
        # when its start is over or it backs off. Notify ``_changed`` after each removal.
        self._starting: set[asyncio.Task[None] | None] = set()
        self._changed = Signal()
        self.local = PeerRelay(self._times, certificates, on_message, gate)
        self.local_handle = RelayHandle(self.local.receive)
        self.processes: list[RelayProcess] = []
        self.failures = 0

    def grow(self, count: int) -> None:
        """Has at least this many relays."""
        # A single relay is ``local``, and needs no process.
        while count > 1 and len(self._supervisors) < count:
            name = f"supervising relay process {len(self._supervisors) + 1}"
            self._supervisors.append(spawn(name, self._supervise(name)))
            self._starting.add(self._supervisors[-1])

    def stop_processes(self) -> None:
        while self._supervisors:
            self._supervisors.pop().cancel()
        self._starting.clear()
        self._changed.notify()
        for process in list(self.processes):
            process.kill()

    async def started(self) -> None:
        """Waits for processes that are starting: a link cannot move to them later."""
        while self._starting:
            await self._changed.wait(HEARTBEAT_SECONDS)

    def choose(self) -> RelayHandle:
        """The least loaded relay. Taking turns would give one of two relays the meta link of every client."""
        return min(self.processes, key=lambda p: (len(p.load), random.random()), default=self.local_handle)

    def set_mode(self, mode: Mode) -> None:
        self._mode = mode
        for relay in (self.local_handle, *self.processes):
            relay.send(["mode", mode])

    def pause_saves(self, *, paused: bool) -> None:
        for relay in (self.local_handle, *self.processes):
            relay.send(["pause-saves", paused])

    def gate_switched(self) -> None:
        for process in self.processes:
            process.send(["gate", self._gate.on])

    async def sync(self) -> None:
        """Returns when every message sent so far is in effect. An idle process reads them before its next link."""
        await asyncio.gather(*(p.sync() for p in self.processes if p.connections))

    def request_reports(self) -> None:
        for process in self.processes:
            if process.connections and not process.owes_report:
                process.request_report()

    def reports(self) -> list[RelayReport]:
        """The latest report of every relay that may have links."""
        return [self.local.report(), *(p.report for p in self.processes if p.connections)]

    async def _supervise(self, name: str) -> None:
        """Keeps one process running: replaces it at once, but ever more slowly if it keeps failing."""
        task = asyncio.current_task()
        delay_seconds = 0.0
        while True:
            started = time.monotonic()
            with surviving_endless(name):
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
        task = asyncio.current_task()

        def ended(process: RelayProcess) -> None:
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
        process = RelayProcess(self._on_message, ended)
        try:
            ours, theirs = socket.socketpair()
            process.send(["configure", self._times, self._tls, theirs])
            await RelayLinks(self._gate).connect(ours)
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
