"""Puts the hosts, the network and the pool together, and keeps the trace."""

import asyncio
import contextvars
import itertools
import logging
import random
import re
import traceback
from unittest import mock

import structlog

from kvtierd.cluster.certificates import authority
from tests.rollouts.world.clients import Clients
from tests.rollouts.world.event_loop import Scheduler, SimulatedLoop
from tests.rollouts.world.grpc_wire import Network
from tests.rollouts.world.host import Host
from tests.rollouts.world.pool import SimulatedPool
from tests.rollouts.world.sandbox import install_sandbox

TRAFFIC_SECONDS = 0.5
LONGEST_RUN_SECONDS = 4000.0  # as when the operator waits for a daemon that keeps crashing
INTERNAL_ERROR = "error"
FULL_DISK = "StateError: no space to write"  # a step causes it, and a daemon is right to log it


class World:
    """There is one in a process, since it takes over the logging and installs the sandbox.

    Attributes:
        judge: Is told of everything that happens. Set it before ``start``.
        noise: Draws the delays.
        violations: The first of each kind, by the invariant's number or another name.
    """

    def __init__(self, layout, seed, directory):
        random.seed(seed)  # the peer network spreads its heartbeats with the shared generator
        self.layout = layout
        self.directory = directory
        self.noise = random.Random(f"noise {seed}")
        self.run_numbers = itertools.count(1)
        self.trace_lines = []
        self.violations = {}
        self.judge = None
        self.scheduler = Scheduler(self.noise, self.report_error)
        self.loop = SimulatedLoop(self.scheduler, contextvars.Context())
        self.network = Network(self.scheduler, self.loop)
        self.pool = SimulatedPool(self)
        self.clients = Clients(self)
        self.ca_file = directory / "ca" / authority.CA_CERTIFICATE
        self.authority = _make_authority(self.ca_file.parent) if "revisions" in layout.features else None
        self.hosts = {name: Host(self, name) for name in layout.engines_by_host}
        self.master = self.hosts[layout.master]

    @property
    def now_seconds(self):
        return self.scheduler.now_seconds

    def run(self, main):
        """Starts the daemons, and runs the coroutine to its end."""
        self._capture_logs()
        install_sandbox(self.scheduler, lambda event: self.violate(INTERNAL_ERROR, _stack_of(event)))
        for host in self.hosts.values():
            self.loop.call_later(self.noise.uniform(0, 1), host.start_daemon)
        self.loop.start(self._carry_traffic())
        self.scheduler.run_until_done(self.loop.start(asyncio.wait_for(main, LONGEST_RUN_SECONDS)))

    def running(self, kind=None):
        return [run for host in self.hosts.values() for run in host.backend.running(kind)]

    async def _carry_traffic(self):
        while True:
            await asyncio.sleep(TRAFFIC_SECONDS)
            self.pool.carry_traffic()
            if "clients" in self.layout.features:
                self.clients.send_requests()

    # -- the trace

    def trace(self, text):
        without_chance = re.sub(r"\b[0-9a-f]{12,}\b", "HASH", text.replace(str(self.directory), ""))
        self.trace_lines.append(f"{self.now_seconds:7.2f} {without_chance}")

    def violate(self, name, text):
        self.trace(f"!!! {name}: {text}")
        self.violations.setdefault(name, f"at {self.now_seconds:.1f} s, {text}")

    def report_error(self, message, error):
        details = "".join(traceback.format_exception(error)[-4:]) if error else ""
        self.violate(INTERNAL_ERROR, f"{message}\n{details}")

    def _capture_logs(self):
        structlog.configure(
            processors=[self._take_log_record],
            wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
            cache_logger_on_first_use=True,
        )
        handler = logging.Handler(logging.ERROR)
        handler.emit = lambda record: self.report_error(
            record.getMessage(), record.exc_info and record.exc_info[1]
        )
        handler.addFilter(lambda record: FULL_DISK not in record.getMessage())
        logging.getLogger().addHandler(handler)

    def _take_log_record(self, _logger, _level, record):
        """Traces a daemon's events, and takes a logged exception for an internal error."""
        loop = self.scheduler.current
        if loop.is_alive and record.get("exc_info"):
            self.violate(
                INTERNAL_ERROR, f"{record['event']}\n{record['exc_info']!r}\n{traceback.format_exc(-3)}"
            )
        elif loop.is_alive and "kind" in record:
            unit = record.get("unit", "").removeprefix("kvtier-")
            self.trace(f"      {loop.host.name} {unit} [{record['kind']}] {record['event']}")
            self.judge.event_logged(loop.host, record["kind"], record["event"])
        raise structlog.DropEvent


def _make_authority(directory):
    with mock.patch.object(authority, "KEY_BITS", 2048):  # a full key takes up to a second
        return authority.make_authority(directory)


def _stack_of(event):
    return f"the daemon has used {event}\n{''.join(traceback.format_stack()[-9:-3])}"
