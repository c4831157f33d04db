"""A real daemon whose rounds a test runs one by one, over units that are entries in a dictionary."""

import asyncio
import contextlib
import dataclasses
import itertools
import time
from unittest import mock

from kvtierd.base import tasks
from kvtierd.base.clock import boottime_seconds
from kvtierd.cluster.coordination import Coordination
from kvtierd.cluster.membership import Membership
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.daemon.loop import NodeDaemon
from kvtierd.node.state import PlanState
from kvtierd.plan.model import NodePlan
from kvtierd.settings import Settings
from kvtierd.units.backend import ProcessExit, UnitProcess
from kvtierd.units.backend_choice import BackendChoice
from tests.support.node_lab import event_kinds
from tests.support.waiting import until

UNUSED_PIDS = itertools.count(1 << 23)  # above the kernel's limit
IDLE_SECONDS = 5.0
# Node a follows b. Nothing is sent to these addresses, since the lab opens no link.
FOLLOWER = {
    "mode": "static",
    "master": "b",
    "insecure": True,
    "peers": [{"name": "a", "address": "127.0.0.1"}, {"name": "b", "address": "127.0.0.2"}],
}


class MemoryBackend:
    """A start lasts until ``may_start`` is set; ``starting`` names the units whose start has begun."""

    name = "shim"
    follow = None

    def __init__(self):
        self.units = {}
        self.starting = set()
        self.may_start = asyncio.Event()
        self.may_start.set()

    def run(self, spec):
        pid = next(UNUSED_PIDS)
        self.units[spec.id] = UnitProcess(spec.id, f"run-{pid}", pid, time.time(), spec.digest)
        return self.units[spec.id]

    def end(self, unit, *, requested=False):
        ending = ProcessExit(0 if requested else 1, None, time.time(), requested)
        self.units[unit] = dataclasses.replace(self.units[unit], exit=ending)
        return self.units[unit]

    def pid(self, unit):
        process = self.units.get(unit)
        return process.pid if process is not None and process.running else None

    async def start(self, spec):
        self.starting.add(spec.id)
        await self.may_start.wait()
        return self.run(spec)

    async def stop(self, unit, **_options):
        return self.end(unit, requested=True)

    async def kill(self, unit, _signal="SIGKILL"):
        self.end(unit, requested=True)

    async def find(self, unit):
        return self.units.get(unit)

    async def list(self):
        return [*self.units.values()]

    async def tail(self, _unit, _lines=20):
        return []

    async def wait_change(self, _timeout_seconds):
        await asyncio.Event().wait()  # each round of the lab samples the units anyway

    async def close(self):
        pass


class RoundLab:
    """Node ``a``, with its files in ``directory``. ``sections`` are those of the settings."""

    def __init__(self, directory, backend, *, witness=False, **sections):
        paths = dict.fromkeys(("state", "runtime", "logs"), str(directory))
        usual = {"pool": {"dram": 1 << 30}, "paths": paths, "observe": {"exporter": "off"}}
        settings = Settings(**usual | sections)
        self.backend = backend
        self.broken_steps = set()  # any other step that raises fails the test
        self.daemon = NodeDaemon(
            directory / "kvtierd.toml", settings, BackendChoice(backend, ""), witness=witness
        )
        self.node = self.daemon.node

    async def adopt(self, *specs):
        """Lets the daemon find these units running."""
        for spec in specs:
            self.backend.run(spec)
        await self.node.supervisor.adopt()

    def plan(self, *specs, **fields):
        """Puts a plan with these units in force, and joins the cluster of the settings."""
        usual = {"node": "a", "master": "a", "series": "emulated", "emulated": True, "units": specs}
        self.node.set_plan(NodePlan(**usual | fields))
        self.node.plan_state = PlanState.COMPLETE
        if self.daemon.parts.entry.needs_to_join:
            self.daemon.parts.join_cluster_as("a")

    def hear(self, facts):
        """Takes a peer's heartbeat."""
        link = self.node.membership.network.links[facts.node]
        link.facts = facts
        link.facts_at_seconds = boottime_seconds()

    async def round(self):
        self.node.supervisor.wake()
        await self.daemon.run_round()
        failed = {f"{name} step" for name in self.daemon.parts.table._failure_causes.values()}
        assert failed <= self.broken_steps, [tasks._failures[name] for name in failed]

    async def run_until(self, condition):
        """Runs rounds until the condition holds after one."""

        async def holds_after_a_round():
            await asyncio.sleep(0.02)  # real time: the round's background work uses threads
            await self.round()
            return condition()

        await until(holds_after_a_round, describe=self.describe, idle_seconds=IDLE_SECONDS)

    async def run_until_ready(self):
        await self.run_until(lambda: all(self.state(spec.id) == "ready" for spec in self.node.plan.units))

    def state(self, unit):
        view = self.node.view(unit)
        return view and view.state

    async def status(self):
        return await self.daemon.parts.handlers["Status"]()

    def describe(self):
        units = [f"{view.id} {view.state}: {view.reason}" for view in self.node.supervisor.views()]
        restarts = [restart.describe() for restart in self.node.restarts.requests]
        return "\n".join([*units, *restarts, *event_kinds(self.node)])


@contextlib.asynccontextmanager
async def open_labs(directory, monkeypatch):
    """Yields a maker of daemons that share their files and units, and have no network, cards or checks of the host."""
    monkeypatch.setattr(tasks, "_failures", {})
    monkeypatch.setattr(Coordination, "start", lambda *_: None)
    monkeypatch.setattr(Membership, "send_heartbeats", lambda _: True)
    monkeypatch.setattr(PeerNetwork, "send_heartbeats", mock.AsyncMock(return_value=set()))
    monkeypatch.setattr("kvtierd.daemon.preconditions.blocking_checks", lambda _: [])
    monkeypatch.setattr(
        "kvtierd.observe.host.read_npus", mock.AsyncMock(return_value=((), [], (), "missing"))
    )
    backend = MemoryBackend()
    labs = []

    def make(**sections):
        labs.append(RoundLab(directory, backend, **sections))
        return labs[-1]

    yield make
    for lab in labs:
        await lab.daemon._shut_down()
