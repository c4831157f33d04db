"""A network of peers that is only what a test says it is; the board is the real one."""

import asyncio
import types

from kvtierd.cluster.leadership import LeadershipState, PeerContact
from kvtierd.cluster.peers.leader_cache import LeaderCache
from kvtierd.cluster.peers.refusals import RefusalCounter
from kvtierd.cluster.peers.server import RpcHandlers
from kvtierd.errors import ClusterError


class FakeNetwork:
    """Node ``a`` of a, b, c (and what ``witnesses`` adds); ``sent`` holds the election messages."""

    def __init__(self, node="a", names=("a", "b", "c"), witnesses=(), master=None):
        self.node = node
        self.settings = types.SimpleNamespace(
            peers=[types.SimpleNamespace(name=n, witness=n in witnesses) for n in names],
            voters=tuple(names),
            master=master,
        )
        self.links = {name: None for name in names if name != node}
        self.leadership = LeadershipState("unknown")
        self.refusals = RefusalCounter()
        self.leader_cache = LeaderCache(set(names), self.refusals)
        self.handlers = RpcHandlers(lambda: None)
        self.hint = ""
        self.sent = []
        self.heartbeats = []
        self.unreachable = set()
        self.heard = set()
        self.uptimes = {}
        self.answer = lambda to, message: []
        self.on_take_over = None
        self.on_heartbeat = lambda name: None

    async def elect(self, to, message, timeout_seconds):
        assert 0 < timeout_seconds < 60
        self.sent.append((to, message))
        answers = self.answer(to, message)
        if hasattr(answers, "__await__"):
            answers = await answers
        return answers

    async def send_heartbeats(self, names, timeout_seconds=2.0):
        names = list(names)
        self.heartbeats.append(set(names))
        reached = {name for name in names if name in self.links and name not in self.unreachable}
        for name in sorted(reached):
            self.on_heartbeat(name)
        return reached

    async def reach(self, name, seconds):
        return name in await self.send_heartbeats([name])

    def has_fresh_facts(self, name):
        return name in self.heard

    def uptime_seconds(self, name):
        return self.uptimes.get(name, 1000.0)

    async def take_over(self, to, epoch, timeout_seconds):
        if to in self.unreachable or self.on_take_over is None:
            raise ClusterError(f"{to} cannot be reached", code="cluster.unreachable")
        return await self.on_take_over(to, epoch)

    def set_master_hint(self, master):
        self.hint = master

    def contact(self, name):
        return PeerContact(True, None, "no route" if name in self.unreachable else "")


class JoinedNetwork(FakeNetwork):
    """One of several in one process that really reach each other; a node in ``lost`` reaches nobody.

    ``joined`` and ``lost`` are shared by all of them.
    """

    def __init__(self, node, names, joined, lost, master=None):
        super().__init__(node, names, master=master)
        self.joined, self.lost = joined, lost
        joined[node] = self
        self.leader_cache.listeners.append(lambda: asyncio.get_running_loop().call_soon(self.notify))

    def reached(self, name):
        return not {self.node, name} & self.lost

    def notify(self, *names):
        """What its board says goes to everybody in reach, as by the stream of views."""
        entry = self.leader_cache.entry
        for name in names or self.links:
            if self.reached(name):
                self.joined[name].leader_cache.offer(
                    entry.view, entry.revision, self.leader_cache.age_seconds(), self.node
                )

    async def run(self):
        """Says it again and again, so that a node that was lost hears of it."""
        while True:
            await asyncio.sleep(0.05)
            self.notify()

    async def elect(self, to, message, timeout_seconds):
        if not self.reached(to):
            await asyncio.sleep(timeout_seconds)
            raise ClusterError(f"{to} cannot be reached", code="cluster.unreachable")
        async with asyncio.timeout(timeout_seconds):
            return await self.joined[to].handlers.elect(message)

    async def send_heartbeats(self, names, timeout_seconds=2.0):
        found = {name for name in names if name in self.links and self.reached(name)}
        for name in found:
            self.notify(name)
            self.joined[name].notify(self.node)
        return found

    async def take_over(self, to, epoch, timeout_seconds):
        if not self.reached(to):
            raise ClusterError(f"{to} cannot be reached", code="cluster.unreachable")
        return await self.joined[to].handlers.take_over(self.node, epoch)
