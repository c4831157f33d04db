"""A switchover, from when the successor's MetaService is ready.

The old master leads every node through these steps, so that no call waits for a round of a daemon's loop:

- ``check``: the node and its endpoint know the steps. The successor starts its relay processes.
- ``preconnect``: its endpoint does the TLS handshakes with the successor's. A failure here changes nothing.
- ``hold``: its endpoint holds new calls. The master then quiesces, kills its MetaService and hands over.
- ``follow``: the endpoint turns to the successor, and the node's providers register there.
- ``serve``: the held calls go on. Or ``release``, if a step failed anywhere.

The steps only save time. Without them the loops reach the same state, and calls miss meanwhile. New clients are
admitted by the loops in either case.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Sequence

import psutil

from kvtierd.base.clock import boottime_seconds
from kvtierd.base.sockets import ALL_PORTS, listeners_on, socket_inodes
from kvtierd.base.tasks import wait_until
from kvtierd.endpoint.control import EndpointControl
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.node.state import Node
from kvtierd.plan.units import META_ID
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.link import PoolLink

HOLD_SECONDS = 2.0
MAX_ROUND_DELAY_SECONDS = 0.25
POLL_SECONDS = 0.001
FOLLOW_POLL_SECONDS = 0.02  # for a term that begins without a new view
KILL_SECONDS = 10.0
MEMCACHE_VERSION = "1.3."  # whose registration and replication the steps rely on


class Switchover:
    """The old master's side of one switchover."""

    def __init__(
        self, node: Node, pool: PoolLink, mastership: Mastership, steps: SwitchoverSteps, to: str
    ) -> None:
        self._node = node
        self._pool = pool
        self._mastership = mastership
        self._steps = steps
        self._to = to
        self._network = node.membership.network
        self._epoch = node.membership.leadership.epoch
        self._peers: list[str] = []
        self._server: psutil.Process | None = None
        self._held = False  # every node has taken every step so far

    async def run(self) -> None:
        """Hands mastership over to the successor, and returns when that is done. Raises ``KvtierError``."""
        handover = self._mastership.handover
        moving: asyncio.Task[None] | None = None
        try:
            instance = await self._clean_instance()
            clean = (
                instance is not None and await self._quiesce() and instance == await self._clean_instance()
            )
            handover.begin(self._epoch if clean else 0)  # the heartbeat tells the successor
            await asyncio.gather(self._kill_meta(), self._network.send_heartbeats([self._to]))
            # Alongside the hand-over, which also waits for voters that the majority does not need.
            moving = asyncio.create_task(self._move_clients(clean=clean))
            await self._node.membership.coordinator.hand_over(self._to)
            await moving
        except BaseException:
            handover.failed()
            if moving is not None:
                moving.cancel()
            await self._release()
            raise
        finally:
            handover.end()

    async def _move_clients(self, *, clean: bool) -> None:
        await self._step("follow", self._everyone)
        if clean and self._held:
            await self._step("serve", self._everyone)
        else:
            await self._release()

    async def _release(self) -> None:
        if self._peers:
            await self._call("release", self._everyone)

    @property
    def _everyone(self) -> list[str]:
        return [*self._peers, self._network.node]

    async def _clean_instance(self) -> str | None:
        """Returns the MetaService's instance id if it runs and no purge is due.

        That nothing is in flight is not enough, since a pool is quiet after a crash too.
        """
        keeper = self._pool.keeper
        meta = self._node.view(META_ID)
        if meta is None or meta.pid is None or keeper is None or keeper.view.purge_due:
            return None
        with contextlib.suppress(KvtierError):
            if (status := await self._pool.ask_status()) is None or status.reachable:
                return meta.instance
        return None

    async def _quiesce(self) -> bool:
        keeper = self._pool.keeper
        endpoint = self._pool.endpoint
        if keeper is None:
            return False
        if endpoint is None or not self._network.facts().memcache_version.startswith(MEMCACHE_VERSION):
            return await keeper.quiesce()
        reached = await self._network.send_heartbeats(self._network.links)
        self._peers = [n for n in sorted(reached) if (f := self._network.link(n).facts) and f.world_size]
        self._held = self._to in self._peers
        if not await self._step("check", self._everyone):
            return await keeper.quiesce()
        plan = self._node.plan
        meta = self._node.view(META_ID)
        if plan is not None and plan.meta is not None and meta is not None and meta.pid is not None:
            self._server = await asyncio.to_thread(_server_process, meta.pid, plan.meta.server_meta_url)
        removals = await keeper.wait_for_no_removals()
        await self._call("preconnect", [name for name in self._everyone if name != self._to])
        with contextlib.suppress(KvtierError):
            await endpoint.delay_replication()
        # The peers first: a call of theirs that is held here would stay in flight there.
        await self._step("hold", self._peers)
        await self._step("hold", [self._network.node])
        return await keeper.quiesce(removals if self._held else None)

    async def _kill_meta(self) -> None:
        """Kills the MetaService, and returns as soon as it cannot serve any more."""
        node = self._node
        meta = self._node.view(META_ID)
        if meta is None or meta.pid is None:
            return
        await self._mastership.kill_meta("switchover")  # a stop by SIGTERM would take more than 4 s
        if self._held and self._pool.endpoint is not None:
            with contextlib.suppress(KvtierError, psutil.AccessDenied):
                if self._server is not None and self._server.pid == meta.pid:
                    # Once the signal is certainly sent, the 30 ms until the process is gone need no waiting for.
                    with contextlib.suppress(psutil.NoSuchProcess):
                        self._server.kill()
                else:
                    await self._pool.endpoint.wait_gone()
                self._mastership.handover.meta_ended(meta.instance)
                return
        await wait_until(
            lambda: (view := node.view(META_ID)) is None or view.pid is None, KILL_SECONDS, POLL_SECONDS
        )

    async def _step(self, step: str, names: Sequence[str]) -> bool:
        """Takes the step unless one has failed before. Returns whether all have succeeded."""
        if self._held and (problems := await self._call(step, names)):
            self._held = False
            self._node.events.add(
                "info",
                "cluster.calls-not-held",
                f"calls miss until {self._to} serves: step {step} of the switchover failed on {problems[0]}",
            )
        return self._held

    async def _call(self, step: str, names: Sequence[str]) -> list[str]:
        """Asks these nodes to take the step, all at once, and returns the problems that they report."""

        async def call(name: str) -> str:
            try:
                if name == self._network.node:
                    await self._steps.take(name, self._epoch, step, self._to)
                else:
                    await self._network.link(name).switchover_step(self._epoch, step, self._to, HOLD_SECONDS)
            except KvtierError as error:
                return f"{name}: {error.why or error.message}"
            return ""

        return [problem for problem in await asyncio.gather(*map(call, names)) if problem]


class SwitchoverSteps:
    """Every node's side, the old master's included."""

    def __init__(self, node: Node, pool: PoolLink, mastership: Mastership) -> None:
        self._node = node
        self._pool = pool
        self._mastership = mastership
        self._leader = ("", 0)  # the master that began the hold, and its epoch
        self._until_seconds = 0.0
        self._ended = asyncio.Event()

    async def delay_round(self) -> None:
        """Keeps the daemon's loop from competing with the steps, but not so long that a lease could lapse."""
        if time.monotonic() < self._until_seconds:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(MAX_ROUND_DELAY_SECONDS):
                    await self._ended.wait()

    async def take(self, sender: str, epoch: int, step: str, to: str) -> None:
        """Takes one step for ``sender``, which hands ``epoch`` over to ``to``. Raises ``KvtierError``."""
        endpoint = self._pool.endpoint
        if endpoint is None:
            raise ClusterError("it has no endpoint", code="cluster.not-fit")
        if step in {"check", "preconnect", "hold"}:
            leads = self._node.membership.knows_as_master(sender, epoch)
        else:
            leads = self._leader == (sender, epoch) and time.monotonic() < self._until_seconds
        if not leads:
            raise ClusterError(f"{sender} leads no switchover in epoch {epoch}", code="cluster.not-master")
        meta = self._node.view(META_ID)
        meta_pid = meta.pid if meta is not None else None
        match step:
            case "check":
                await endpoint.release(serve=False)  # an older endpoint refuses the command
                status = await self._pool.ask_status()
                if status is not None and any(c.layerwise and c.connected for c in status.clients):
                    raise ClusterError(
                        "the saves of a layer-wise engine must end first", code="cluster.not-fit"
                    )
                if meta_pid is not None:
                    await endpoint.start_relays()
            case "preconnect":
                await endpoint.preconnect(to)
            case "hold":
                self._leader = (sender, epoch)
                self._until_seconds = time.monotonic() + HOLD_SECONDS
                self._ended.clear()
                await endpoint.hold(HOLD_SECONDS, meta_pid)
            case "follow":
                await self._follow(endpoint, epoch)
            case "serve" | "release":
                try:
                    await endpoint.release(serve=step == "serve" and self._may_serve())
                finally:
                    self._until_seconds = 0.0
                    self._ended.set()
            case _:
                raise ClusterError("the step is not known", code="cluster.not-fit")

    async def _follow(self, endpoint: EndpointControl, old_epoch: int) -> None:
        membership = self._node.membership

        def succeeded() -> bool:
            leadership = membership.leadership
            view = membership.view
            if membership.is_master:
                return leadership.epoch > old_epoch and boottime_seconds() >= leadership.serve_after_seconds
            return view is not None and view.epoch > old_epoch and view.master != membership.network.node

        cache = membership.network.leader_cache
        deadline = time.monotonic() + HOLD_SECONDS
        while not succeeded():
            if time.monotonic() >= deadline:
                raise ClusterError("no new master is known yet", code="cluster.not-master")
            await cache.changed(cache.entry, FOLLOW_POLL_SECONDS)
        if membership.is_master:
            await self._mastership.take_over()
        elif (view := membership.view) is not None:
            await self._mastership.point_endpoint(view.epoch, view.master)
        await endpoint.wait_registered()

    def _may_serve(self) -> bool:
        """Whether this node may release held calls.

        The new master decides whether the pool is clean, since the other nodes' calls pass its endpoint.
        """
        keeper = self._pool.keeper
        if not self._node.membership.is_master:
            return True
        return (
            self._mastership.remote_clients.handed_over and keeper is not None and not keeper.view.purge_due
        )


def _server_process(pid: int, url: str) -> psutil.Process | None:
    """The process if it listens at ``url`` itself, unlike docker's client or a wrapper."""
    inodes = socket_inodes(pid) or ()
    if any(one.inode in inodes and url.endswith(f":{one.port}") for one in listeners_on(ALL_PORTS)):
        with contextlib.suppress(psutil.Error):
            return psutil.Process(pid)
    return None
