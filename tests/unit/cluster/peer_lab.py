"""A cluster of real peers in one process: real gRPC servers on addresses of the loopback network, real TLS or none."""

import asyncio
import contextlib
import socket

import trustme

from kvtierd.base.clock import boottime_seconds
from kvtierd.cluster.certificates.tls import PeerTls
from kvtierd.cluster.coordinators.lease import LeaseCoordinator, elector_config
from kvtierd.cluster.coordinators.master_store import MasterStore
from kvtierd.cluster.coordinators.master_tracker import MasterTracker
from kvtierd.cluster.coordinators.observer import ObserverCoordinator
from kvtierd.cluster.coordinators.static import StaticCoordinator
from kvtierd.cluster.election.epoch_store import EpochStore, SeenEpochStore
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.network import PeerNetwork
from kvtierd.settings.cluster import ClusterSettings
from tests.unit.cluster.certificates_lab import CLUSTER, put


def loopback(index):
    return f"127.0.77.{index + 1}"


def free_port(count):
    """A port that is free at all of the addresses."""
    for _ in range(100):
        with contextlib.ExitStack() as stack:
            port = 0
            try:
                for index in range(count):
                    probe = stack.enter_context(socket.socket())
                    probe.bind((loopback(index), port))
                    port = probe.getsockname()[1]
            except OSError:
                continue
            return port
    raise AssertionError("no free port")


def settings(names, port, *, mode="lease", observers=(), witnesses=(), tls=None, **more):
    """[cluster] of a lab. ``tls``: directory of this node's files, ``None`` for insecure."""
    peers = [
        {
            "name": name,
            "address": loopback(index),
            "voter": name not in observers,
            "witness": name in witnesses,
        }
        for index, name in enumerate(names)
    ]
    made = {"mode": mode, "name": CLUSTER, "peers": peers, "port": port, "lease": "1s"}
    if mode == "static":
        made |= {"master": names[0]}
    if tls is None:
        made |= {"insecure": True}
    else:
        made |= {"tls": {k: str(tls / f"{v}") for k, v in _FILES.items()}}
    return ClusterSettings.model_validate(made | more)


_FILES = {"ca": "ca.pem", "cert": "node.pem", "key": "node.key"}


class LabClock:
    """The clock of the leases. It moves in fixed steps, and not during election calls or epoch writes.

    So a loaded machine makes a test slower, but expires no lease.
    """

    STEP_SECONDS = 0.01

    def __init__(self):
        self._seconds = boottime_seconds()
        self._pauses = []  # a list, because disk threads pause it too

    def __call__(self):
        return self._seconds

    @contextlib.contextmanager
    def paused(self):
        self._pauses.append(None)
        try:
            yield
        finally:
            self._pauses.pop()

    async def step(self):
        """Called while a test waits; the clock never runs faster than real time."""
        await asyncio.sleep(self.STEP_SECONDS)  # real time: gRPC works between the steps
        if not self._pauses:
            self._seconds += self.STEP_SECONDS


class LabNetwork(PeerNetwork):
    """A real network whose election calls take no time on the lab's clock."""

    async def elect(self, to, message, timeout_seconds):
        with self._now.paused():
            return await super().elect(to, message, 5.0)


class LabEpochStore(EpochStore):
    """A real epoch file whose writes take no time on the lab's clock."""

    def __init__(self, path, config, clock):
        super().__init__(path, config)
        self._clock = clock

    def save(self, state):
        with self._clock.paused():
            super().save(state)


class LabNode:
    """One node: its network, its coordinator, and the history of its leadership state."""

    def __init__(self, lab, name):
        self.lab = lab
        self.name = name
        self.network = None
        self.coordinator = None
        self.told = []
        self.task = None

    async def start(self, **more):
        lab = self.lab
        chosen = lab.settings(self.name, **more)
        state = lab.directory / self.name
        self.network = LabNetwork(
            chosen,
            self.name,
            PeerTls(chosen),
            facts=lambda: NodeFacts(self.name, **lab.facts.get(self.name, {})),
            heartbeat_seconds=lab.heartbeat_seconds,
            now=lab.now,
        )
        if chosen.mode == "static":
            store = MasterStore(state / "master", CLUSTER)
            self.coordinator = StaticCoordinator(
                self.network, store, ask_seconds=lab.ask_seconds, now=lab.now
            )
        else:
            following = MasterTracker(
                self.network.leader_cache, SeenEpochStore(state / "seen", CLUSTER), self.network.refusals
            )
            if self.name in chosen.voters:
                config = elector_config(chosen, self.name)
                self.coordinator = LeaseCoordinator(
                    config,
                    self.network,
                    LabEpochStore(state / "epoch", config, lab.now),
                    following,
                    witness=self.name in lab.witnesses,
                    now=lab.now,
                )
            else:
                self.coordinator = ObserverCoordinator(self.network, following)
        self.task = asyncio.create_task(self._run())
        return self

    async def _run(self):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.network.run())
            tasks.create_task(self.coordinator.run(lambda s: self.told.append((self.lab.now(), s))))

    async def stop(self):
        if self.task is None:
            return
        self.task.cancel()
        await asyncio.gather(self.task, return_exceptions=True)
        self.task = None
        await self.coordinator.close()
        await self.network.close()

    async def coordinator_is_ready(self):
        """It has come to a conclusion of its own."""
        await self.lab.until(
            lambda: (
                self.told
                and self.leadership.role in {"master", "follower"}
                and not self.leadership.why.startswith("asks")
            )
        )

    @property
    def leadership(self):
        return self.coordinator.leadership

    @property
    def refused(self):
        return self.network.refusals.counts


class Lab:
    """The nodes, made and started on demand."""

    def __init__(
        self, directory, names, *, mode="lease", observers=(), witnesses=(), secure=False, **settings_more
    ):
        self.directory = directory
        self.names = list(names)
        self.mode = mode
        self.observers, self.witnesses = set(observers), set(witnesses)
        self.port = free_port(len(self.names))
        self.ca = trustme.CA() if secure else None
        self.more = settings_more
        self.now = LabClock()
        self.facts = {}
        self.heartbeat_seconds = 0.3
        self.ask_seconds = 1.0
        self.nodes = {name: LabNode(self, name) for name in self.names}
        self.others = []

    def settings(self, name, **more):
        tls = None
        if self.ca is not None:
            tls = self.directory / "tls" / name
            if not tls.exists():
                put(tls, self.ca, name)
        return settings(
            self.names,
            self.port,
            mode=self.mode,
            observers=self.observers,
            witnesses=self.witnesses,
            tls=tls,
            **(self.more | more),
        )

    def renew(self, name):
        """Another certificate in the place of the one that this node has."""
        put(self.directory / "tls" / name, self.ca, name)

    def __getitem__(self, name):
        return self.nodes[name]

    async def start(self, *names):
        await asyncio.gather(*(self.nodes[name].start() for name in names or self.names))

    async def stop(self):
        await asyncio.gather(*(node.stop() for node in self.nodes.values()))

    async def until(self, condition, seconds=10.0, what=""):
        """Waits until the condition holds, for at most ``seconds`` of the lab's clock; its value."""
        deadline = self.now() + seconds
        while self.now() < deadline:
            if found := condition():
                return found
            await self.now.step()
        told = "\n".join(f"{n.name}: {n.leadership}" for n in self.nodes.values() if n.task is not None)
        raise AssertionError(f"{what or condition} did not come true within {seconds} s\n{told}")

    async def sleep(self, seconds):
        end = self.now() + seconds
        await self.until(lambda: self.now() >= end, seconds + 1.0)

    def masters(self):
        return [n for n in self.nodes.values() if n.task is not None and n.leadership.role == "master"]

    async def master(self, seconds=10.0):
        """The one master, once every running node says so."""

        def agreed():
            running = [n for n in self.nodes.values() if n.task is not None]
            masters = self.masters()
            if len(masters) != 1:
                return None
            mine = masters[0].leadership
            return (
                all(
                    (n.leadership.master, n.leadership.epoch) == (masters[0].name, mine.epoch)
                    for n in running
                )
                and (masters[0])
            )

        return await self.until(agreed, seconds, "agreement on one master")


@contextlib.asynccontextmanager
async def running(lab, *names):
    await lab.start(*names)
    try:
        yield lab
    finally:
        await lab.stop()
