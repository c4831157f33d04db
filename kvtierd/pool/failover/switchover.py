"""A switchover, from when the successor's MetaService is ready.

The old master leads every node through these steps, so that no call waits for a round of a daemon's loop:

- ``check``: the node and its endpoint know the steps. The successor starts its relay processes. The master
  then drains the pool.
- ``preconnect``: its endpoint does the TLS handshakes with the successor's. A failure here changes nothing.
- ``hold``: its endpoint holds new calls. The master then quiesces, kills its MetaService and hands over.
- ``follow``: the endpoint turns to the successor, and the node's providers register there.
- ``serve``: the held calls go on. Or ``release``, if a step failed anywhere.

A switchover is clean if the old MetaService ends with nothing in flight and no purge due. Only then can the successor
trust the pool's blocks.

The steps only save time. Without them the loops reach the same state, and calls miss meanwhile. New clients are
admitted by the loops in either case.
"""

import asyncio
import contextlib
import enum
from collections.abc import Sequence

import psutil

from kvtierd.base.clock import boottime_seconds, monotonic_seconds
from kvtierd.base.sockets import ALL_PORTS, listeners_on, socket_inodes
from kvtierd.base.tasks import suppress_and_log, wait_for_event, wait_until
from kvtierd.endpoint.control import EndpointControl
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.node.state import Node
from kvtierd.plan.units import META_ID
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.link import PoolLink

# The longest hold of calls. It is also the deadline of each step at a peer, and of the wait for the new master.
HOLD_SECONDS = 2.0
MAX_ROUND_DELAY_SECONDS = 0.25
POLL_SECONDS = 0.001
FOLLOW_POLL_SECONDS = 0.02  # for a term that begins without a new view
KILL_SECONDS = 10.0
MEMCACHE_VERSION = "1.3."  # whose registration and replication the steps rely on


class Step(enum.StrEnum):
    """The steps of a switchover, which the module's docstring describes. The values are sent to peers."""

    CHECK = "check"
    PRECONNECT = "preconnect"
    HOLD = "hold"
    FOLLOW = "follow"
    SERVE = "serve"
    RELEASE = "release"


class Switchover:
    """The old master's side of one switchover."""

    def __init__(
        self, node: Node, pool: PoolLink, mastership: Mastership, steps: SwitchoverSteps, to: str
    ) -> None:
        self._node = node
        self._pool = pool
        self._mastership = mastership
        self._steps = steps
        self._successor = to
        self._network = node.membership.network
        self._epoch = node.membership.leadership.epoch
        self._peers: list[str] = []
        self._meta_process: psutil.Process | None = None
        self._drain = contextlib.AsyncExitStack()  # once begun, it lasts until the MetaService has ended
        self._all_steps_succeeded = False  # every node has taken every step so far

    async def run(self) -> None:
        """Quiesces the pool, kills the MetaService, hands mastership over and points the endpoints at the successor.

        A failed quiesce or step does not stop the switchover. Raises ``KvtierError``, after releasing the held calls.
        """
        state = self._mastership.switchover_state
        moving: asyncio.Task[None] | None = None
        try:
            async with self._drain:
                clean = await self._prepare_clean_end()
                state.begin(self._epoch if clean else 0)  # the heartbeat tells the successor
                await asyncio.gather(self._kill_meta(), self._network.send_heartbeats([self._successor]))
            # Alongside the hand-over, which also waits for voters that the majority does not need.
            moving = asyncio.create_task(self._move_clients(clean=clean))
            await self._node.membership.coordinator.hand_over(self._successor)
            await moving
        except BaseException:
            state.record_failure()
            if moving is not None:
                moving.cancel()
            await self._release_holds()
            raise
        finally:
            state.end()

    async def _prepare_clean_end(self) -> bool:
        """Quiesces the pool, and returns whether that worked and the same MetaService still runs.

        Returns false without a quiesce if the MetaService is down or a purge is due.
        """
        instance = await self._fetch_clean_instance_id()
        if instance is None:
            return False
        if not await self._quiesce():
            return False
        # Quiescing takes seconds. If the MetaService crashes meanwhile, the pool is quiet too, but its keys
        # may point at wrong bytes. So the same instance must still run.
        return await self._fetch_clean_instance_id() == instance

    async def _move_clients(self, *, clean: bool) -> None:
        """Points all endpoints at the successor, and ends their hold; held calls are served only if all was clean.

        After an earlier failed step, only ends the hold.
        """
        await self._try_step(Step.FOLLOW, self._participants)
        if clean and self._all_steps_succeeded:
            await self._try_step(Step.SERVE, self._participants)
        else:
            await self._release_holds()

    async def _release_holds(self) -> None:
        """Sends the step ``release`` to all nodes if any peer takes part, even after a failed step."""
        # Without peers no hold was begun. ``_request_step`` is used because ``_try_step`` does nothing after a failure.
        if self._peers:
            await self._request_step(Step.RELEASE, self._participants)

    @property
    def _participants(self) -> list[str]:
        """The names of the peers that take part, and of this node."""
        return [*self._peers, self._network.node]

    async def _fetch_clean_instance_id(self) -> str | None:
        """Returns the MetaService's instance id if it runs, is reachable and needs no purge; else ``None``.

        That nothing is in flight is not enough, since a pool is quiet after a crash too.
        """
        controller = self._pool.controller
        meta = self._node.view(META_ID)
        if meta is None or meta.pid is None:
            return None
        if controller is None or controller.view.purge_due:
            return None
        # The endpoint is asked afresh, since it can notice a crash before the supervisor does.
        with suppress_and_log("ask the endpoint before a switchover", KvtierError):
            status = await self._pool.fetch_status()
            if status is None or status.reachable:
                return meta.instance
        return None

    async def _quiesce(self) -> bool:
        """Lets the calls in flight end, and holds new ones if all nodes can. Returns whether the pool got quiet.

        Before a hold, begins a drain that ``run`` ends, and has the endpoints preconnect to the successor.
        """
        controller = self._pool.controller
        endpoint = self._pool.endpoint
        if controller is None:
            return False
        if endpoint is None or not self._network.facts().memcache_version.startswith(MEMCACHE_VERSION):
            return await controller.quiesce()
        self._peers = await self._find_reachable_pool_peers()
        self._all_steps_succeeded = self._successor in self._peers
        if not await self._try_step(Step.CHECK, self._participants):
            return await controller.quiesce()

        # Everything slow comes before the hold, which lasts for HOLD_SECONDS at most.
        self._meta_process = await self._find_meta_process()
        removals = await controller.wait_for_no_removals()
        drained = await self._drain.enter_async_context(self._pool.drains.drain_at_master("a switchover"))
        if not drained:
            # A quiesce drains too, but not once the endpoint holds calls.
            self._all_steps_succeeded = False
            return await controller.quiesce()
        await self._request_step(
            Step.PRECONNECT, [name for name in self._participants if name != self._successor]
        )
        with suppress_and_log("delay replication for a switchover", KvtierError):
            await endpoint.delay_replication()

        # A peer's calls pass its endpoint and then this node's. If this one held first, such a call would
        # wait here while the peer counts it as in flight. So the peers hold first.
        await self._try_step(Step.HOLD, self._peers)
        await self._try_step(Step.HOLD, [self._network.node])
        return await controller.quiesce(removals if self._all_steps_succeeded else None)

    async def _find_reachable_pool_peers(self) -> list[str]:
        """Sends heartbeats, and returns the peers that answer and have a part in the pool, unlike a witness."""
        reached = await self._network.send_heartbeats(self._network.links)
        peers = []
        for name in sorted(reached):
            facts = self._network.link(name).facts
            if facts is not None and facts.world_size:
                peers.append(name)
        return peers

    async def _find_meta_process(self) -> psutil.Process | None:
        """Returns the MetaService's process if it can be killed directly, else ``None``."""
        plan = self._node.plan
        meta = self._node.view(META_ID)
        if plan is None or plan.meta is None or meta is None or meta.pid is None:
            return None
        return await asyncio.to_thread(_process_if_listening, meta.pid, plan.meta.server_meta_url)

    async def _kill_meta(self) -> None:
        """Kills the MetaService, if one runs, and waits until it cannot serve any more. A timeout is no error."""
        meta = self._node.view(META_ID)
        if meta is None or meta.pid is None:
            return
        await self._mastership.kill_meta("switchover")  # a stop by SIGTERM would take more than 4 s
        if self._all_steps_succeeded and await self._kill_or_await_meta_end(meta.pid):
            self._mastership.switchover_state.record_meta_end(meta.instance)
        else:
            await wait_until(self._has_meta_exited, KILL_SECONDS, POLL_SECONDS)

    async def _kill_or_await_meta_end(self, meta_pid: int) -> bool:
        """Kills the MetaService's process directly if known, or else waits until the endpoint sees it end.

        Returns whether the MetaService has certainly ended. Held calls then need not wait for the supervisor.
        """
        endpoint = self._pool.endpoint
        if endpoint is None:
            return False
        confirmed = False
        with suppress_and_log("confirm the end of the MetaService", KvtierError, psutil.AccessDenied):
            # The pids differ if the MetaService has restarted since ``_find_meta_process``.
            if self._meta_process is not None and self._meta_process.pid == meta_pid:
                # Once the signal is certainly sent, the 30 ms until the process is gone need no waiting for.
                with contextlib.suppress(psutil.NoSuchProcess):
                    self._meta_process.kill()
            else:
                await endpoint.wait_gone()
            confirmed = True
        return confirmed  # noqa: RET504 - the block may end early

    def _has_meta_exited(self) -> bool:
        meta = self._node.view(META_ID)
        return meta is None or meta.pid is None

    async def _try_step(self, step: Step, names: Sequence[str]) -> bool:
        """Has these nodes take a step, unless an earlier step failed. Returns whether all steps have succeeded.

        The first failure adds an event.
        """
        if not self._all_steps_succeeded:
            return False
        problems = await self._request_step(step, names)
        if problems:
            self._all_steps_succeeded = False
            self._node.events.add(
                "info",
                "cluster.calls-not-held",
                f"calls miss until {self._successor} serves: step {step} of the switchover failed on {problems[0]}",
            )
        return self._all_steps_succeeded

    async def _request_step(self, step: Step, names: Sequence[str]) -> list[str]:
        """Asks these nodes to take the step, all at once, and returns the problems that they report."""

        async def request_at_node(name: str) -> str:
            """Has one node take the step, and returns its problem, or ""."""
            try:
                if name == self._network.node:
                    await self._steps.take_step(name, self._epoch, step, self._successor)
                else:
                    await self._network.link(name).switchover_step(
                        self._epoch, step, self._successor, HOLD_SECONDS
                    )
            except KvtierError as error:
                return f"{name}: {error.why or error.message}"
            return ""

        problems = await asyncio.gather(*(request_at_node(name) for name in names))
        return [problem for problem in problems if problem]


class SwitchoverSteps:
    """Takes the steps of a switchover on this node. Every node does so, the old master included."""

    def __init__(self, node: Node, pool: PoolLink, mastership: Mastership) -> None:
        self._node = node
        self._pool = pool
        self._mastership = mastership
        self._leader = ("", 0)  # the master that began the hold, and its epoch
        self._hold_until_seconds = 0.0
        self._hold_ended = asyncio.Event()

    async def delay_round(self) -> None:
        """Waits for a switchover's hold to end, if there is one, for ``MAX_ROUND_DELAY_SECONDS`` at most.

        This keeps the daemon's loop from competing with the steps, but not so long that a lease could lapse.
        """
        if monotonic_seconds() < self._hold_until_seconds:
            await wait_for_event(self._hold_ended, MAX_ROUND_DELAY_SECONDS)

    async def take_step(self, sender: str, epoch: int, step: str, to: str) -> None:
        """Takes one ``Step`` at the local endpoint for ``sender``, which hands ``epoch`` over to ``to``.

        The steps prepare the endpoint, hold its calls, point it at the new master and end the hold. Raises
        ``KvtierError`` without an endpoint, if ``sender`` may not ask for the step, or if the step fails.
        """
        endpoint = self._pool.endpoint
        if endpoint is None:
            raise ClusterError("it has no endpoint", code="cluster.not-fit")
        if not self._may_request_step(sender, epoch, step):
            raise ClusterError(f"{sender} leads no switchover in epoch {epoch}", code="cluster.not-master")
        meta = self._node.view(META_ID)
        meta_pid = meta.pid if meta is not None else None
        match step:
            case Step.CHECK:
                await self._prepare_for_hold(endpoint, runs_meta=meta_pid is not None)
            case Step.PRECONNECT:
                await endpoint.preconnect(to)
            case Step.HOLD:
                self._leader = (sender, epoch)
                self._hold_until_seconds = monotonic_seconds() + HOLD_SECONDS
                self._hold_ended.clear()
                await endpoint.hold(HOLD_SECONDS, meta_pid)
            case Step.FOLLOW:
                await self._follow_new_master(endpoint, epoch)
            case Step.SERVE | Step.RELEASE:
                try:
                    await endpoint.release(serve=step == Step.SERVE and self._may_serve())
                finally:
                    self._hold_until_seconds = 0.0
                    self._hold_ended.set()
            case _:
                raise ClusterError("the step is not known", code="cluster.not-fit")

    def _may_request_step(self, sender: str, epoch: int, step: str) -> bool:
        """Returns whether ``sender`` is the master or, for the steps after ``hold``, began the present hold."""
        if step in {Step.CHECK, Step.PRECONNECT, Step.HOLD}:
            return self._node.membership.is_known_master(sender, epoch)
        # The later steps run alongside the hand-over, so this node may know the successor as the master
        # already. They are accepted from the node that began the hold, for as long as the hold lasts.
        return self._leader == (sender, epoch) and monotonic_seconds() < self._hold_until_seconds

    async def _prepare_for_hold(self, endpoint: EndpointControl, *, runs_meta: bool) -> None:
        """Ends any earlier hold, and starts the endpoint's relay processes if a MetaService runs here.

        Raises ``KvtierError`` if calls cannot be held: the endpoint does not answer, or a layer-wise engine is connected.
        """
        await endpoint.release(serve=False)
        status = await self._pool.fetch_status()
        if status is not None and any(client.layerwise and client.connected for client in status.clients):
            raise ClusterError("the saves of a layer-wise engine must end first", code="cluster.not-fit")
        if runs_meta:
            await endpoint.start_relays()

    def _has_new_master(self, old_epoch: int) -> bool:
        """Returns whether a later epoch has begun: under another node, or under this node, which may serve by now."""
        membership = self._node.membership
        leadership = membership.leadership
        view = membership.view
        if membership.is_master:
            return leadership.epoch > old_epoch and boottime_seconds() >= leadership.serve_after_seconds
        return view is not None and view.epoch > old_epoch and view.master != membership.network.node

    async def _follow_new_master(self, endpoint: EndpointControl, old_epoch: int) -> None:
        """Waits for the new master, turns the endpoint to it, and waits until the providers have registered.

        The new master also arms its guard. Raises ``ClusterError`` if no master is known within ``HOLD_SECONDS``.
        """
        membership = self._node.membership

        cache = membership.network.leader_cache
        deadline = monotonic_seconds() + HOLD_SECONDS
        while not self._has_new_master(old_epoch):
            if monotonic_seconds() >= deadline:
                raise ClusterError("no new master is known yet", code="cluster.not-master")
            await cache.wait_for_change(cache.entry, FOLLOW_POLL_SECONDS)
        if membership.is_master:
            await self._mastership.take_over()
        elif (view := membership.view) is not None:
            await self._mastership.point_endpoint(view.epoch, view.master)
        await endpoint.wait_registered()

    def _may_serve(self) -> bool:
        """Returns whether held calls may be served: always on a follower, on the new master if the pool is clean.

        The new master decides whether the pool is clean, since the other nodes' calls pass its endpoint.
        """
        controller = self._pool.controller
        if not self._node.membership.is_master:
            return True
        return (
            self._mastership.remote_clients.was_clean_switchover
            and controller is not None
            and not controller.view.purge_due
        )


def _process_if_listening(pid: int, url: str) -> psutil.Process | None:
    """Returns the process if it listens on the port of ``url`` itself, unlike docker's client or a wrapper; else
    ``None``.
    """
    inodes = socket_inodes(pid) or ()
    if any(
        listener.inode in inodes and url.endswith(f":{listener.port}") for listener in listeners_on(ALL_PORTS)
    ):
        with contextlib.suppress(psutil.Error):
            return psutil.Process(pid)
    return None
