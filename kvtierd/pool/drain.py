"""Drains the pool before a planned action takes blocks away: lookups miss, and the loads of answered ones finish.

The endpoints do the work. The master's sees the calls of all nodes, so it alone is enough, also for nodes that are out of
reach. When memory leaves, the others are asked too, because the master may change meanwhile, or its daemon may be down.

Each drain has a name, so that drains may overlap. Its leader renews it at every node while the action lasts, so it
expires soon after that daemon has died.
"""

import asyncio
import contextlib
import dataclasses
import enum
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence

from kvtierd.base.tasks import BackgroundTasks, Job, suppress_and_log, wait_for_event
from kvtierd.cluster.peers.facts import PoolDrain
from kvtierd.endpoint.control import DRAIN_SECONDS, MAX_DRAIN_SECONDS, EndpointControl
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.node.state import Node
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.units import META_ID
from kvtierd.pool.controller import PoolController
from kvtierd.pool.endpoint_status import EndpointClient, EndpointStatus
from kvtierd.pool.state_machine import SURVIVORS_SECONDS
from kvtierd.units.ownership.processes import root_pid, unit_processes
from kvtierd.units.procfs import ancestry_table

EXPIRY_SECONDS = 20.0  # of a drain that is not renewed
RENEW_SECONDS = 5.0
CALL_SECONDS = 3.0  # of a step at a peer, beyond what the step waits for
FORGET_SECONDS = 10.0  # the longest wait for the MetaService to forget memory that has left
UNSEEN_FORGET_SECONDS = 1.0  # what it is given if it cannot be asked
POLL_SECONDS = 0.05


class DrainStep(enum.StrEnum):
    """What a node is asked for, in this order. The values are sent to peers."""

    BEGIN = "begin"  # or renew
    WAIT = "wait"  # for the loads
    FORGET = "forget"  # the master waits until its MetaService has dropped the ranks
    END = "end"
    END_LATER = "end-later"  # the last two in the background, for a sender that will be gone


_STEP_SECONDS = {DrainStep.WAIT: DRAIN_SECONDS, DrainStep.FORGET: FORGET_SECONDS}


@dataclasses.dataclass(slots=True)
class _LedDrain:
    """A drain that this daemon leads. ``renewals`` has a task for each node, which runs until ``is_over`` is set."""

    action: str
    drain: PoolDrain
    is_over: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    renewals: dict[str, asyncio.Task[None]] = dataclasses.field(default_factory=dict)


class PoolDrains:
    """Leads this node's drains and takes part in those of its peers. A drain that fails never prevents its action."""

    def __init__(
        self,
        node: Node,
        endpoint: Callable[[], EndpointControl | None],
        controller: Callable[[], PoolController | None],
        refresh_status: Callable[[], Awaitable[None]],
    ) -> None:
        self._node = node
        self._endpoint = endpoint
        self._controller = controller
        self._refresh_status = refresh_status
        self._led_drains: list[_LedDrain] = []
        self._background = BackgroundTasks()
        self._waiting = Job("wait for the pool's loads")

    def cancel(self) -> None:
        """Cancels the background tasks, which leaves the drains under way to expire."""
        self._background.cancel()
        self._waiting.cancel()

    @property
    def actions(self) -> list[str]:
        """What this daemon drains the pool for at present, such as "a purge"."""
        return [led.action for led in self._led_drains if not led.is_over.is_set()]

    # -- leading a drain

    @contextlib.asynccontextmanager
    async def drain_at_master(self, action: str) -> AsyncIterator[bool]:
        """Keeps the pool drained during an action on this node's MetaService. Yields whether the drain worked."""
        if await self._fetch_endpoint_status() is None:
            yield False
            return
        here = [self._node.name]
        led = self._start_renewals(action, _new_drain(EXPIRY_SECONDS), here)
        try:
            yield bool(await self._begin_and_wait(led.drain, here))
        finally:
            await self._end_drain(led, here)

    @contextlib.asynccontextmanager
    async def drain_while_leaving(self, spec: UnitSpec, unattended_seconds: float) -> AsyncIterator[bool]:
        """Keeps the pool drained while a unit leaves it, if a load could fail. Yields whether a drain was needed.

        On exit, waits until the MetaService has dropped the unit's ranks. An endpoint instead waits for other drains on
        entry, and its drain ends in the background.

        ``unattended_seconds`` is how long the action can go on after this daemon's death, as a stop does.
        """
        if spec.kind == "endpoint":
            # The next endpoint would know nothing of other drains, and answer lookups while memory is leaving.
            await self._wait_for_endpoint(
                lambda status: status is None or not status.drains, DRAIN_SECONDS + FORGET_SECONDS
            )
        ranks = await self._find_leaving_ranks(spec)
        if ranks is None:
            yield False
            return
        # The action may begin just before a renewal is due, and its memory must be forgotten before lookups hit.
        seconds = max(EXPIRY_SECONDS, RENEW_SECONDS + unattended_seconds + FORGET_SECONDS)
        membership = self._node.membership
        nodes = [self._node.name, *(membership.network.links if membership.is_clustered else ())]
        led = self._start_renewals(f"taking {spec.id} out of the pool", _new_drain(seconds, ranks), nodes)
        drained: list[str] = []
        try:
            drained = await self._begin_and_wait(led.drain, nodes)
            yield True
            if drained and spec.kind != "endpoint":
                await self._wait_until_forgotten(led.drain)
        except Exception:
            await self._end_drain(led, drained)
            raise
        except BaseException:
            led.is_over.set()  # a cancelled stop goes on without this daemon, so its drain is left to expire
            raise
        if spec.kind == "endpoint":
            # In the background, because the next endpoint starts only when this block has ended.
            self._background.start("end a drain", self._end_when_clients_are_back(led, drained))
        else:
            await self._end_drain(led, drained)

    async def drain_before_shutdown(self) -> None:
        """Drains the pool for a shutdown of the host, in which the units stop after this daemon has ended.

        Does nothing if this node has neither providers nor the MetaService.
        """
        status = await self._fetch_endpoint_status()
        providers = _active_providers(status.clients) if status is not None else []
        if not providers and not self._is_meta_running:
            return
        units = self._node.plan.units if self._node.plan is not None else ()
        stop_seconds = max((unit.stop.timeout_seconds for unit in units), default=0.0)
        # The engines stop first, and then the pool.
        drain = _new_drain(
            2 * CALL_SECONDS + DRAIN_SECONDS + 2 * stop_seconds + FORGET_SECONDS, _known_ranks(providers)
        )
        await self._begin_and_wait(drain, {self._node.name, self._master})
        if self._master != self._node.name:
            await self._request_step(DrainStep.END_LATER, drain, [self._master])

    def _start_renewals(self, action: str, drain: PoolDrain, nodes: Collection[str]) -> _LedDrain:
        """Registers and returns a drain that is about to begin, and starts to renew it at ``nodes``.

        Each node has its own task, so a silent node delays no other.
        """
        led = _LedDrain(action, drain)
        for name in nodes:
            led.renewals[name] = self._background.start("renew a drain", self._renew_until_over(led, name))
        self._led_drains = [*(other for other in self._led_drains if not other.is_over.is_set()), led]
        return led

    async def _renew_until_over(self, led: _LedDrain, node: str) -> None:
        """Renews the drain at one node every ``RENEW_SECONDS`` until the drain is over."""
        while not led.is_over.is_set():
            if not await wait_for_event(led.is_over, RENEW_SECONDS):
                await self._request_step(DrainStep.BEGIN, led.drain, [node])

    async def _begin_and_wait(self, drain: PoolDrain, nodes: Collection[str]) -> list[str]:
        """Begins the drain at ``nodes``, waits for their loads, and returns the nodes that have drained.

        All begin first, so a node that is out of reach costs little time. A failure at the master adds a warning event.
        """
        problems = await self._request_step(DrainStep.BEGIN, drain, nodes)
        problems |= await self._request_step(DrainStep.WAIT, drain, [n for n in nodes if n not in problems])
        if self._master in problems:
            self._node.events.add(
                "warning",
                "tier.drain-failed",
                f"loads from the pool may fail, because {self._master} did not wait for them: {problems[self._master]}",
            )
        return [name for name in nodes if name not in problems]

    async def _wait_until_forgotten(self, drain: PoolDrain) -> None:
        """Waits until the MetaService has dropped the drain's ranks, or for a second if that cannot be checked."""
        if not drain.ranks or await self._request_step(DrainStep.FORGET, drain, [self._master]):
            await asyncio.sleep(UNSEEN_FORGET_SECONDS)

    async def _end_drain(self, led: _LedDrain, drained: Collection[str]) -> None:
        """Stops the renewals, and ends the drain at the ``drained`` nodes and, in the background, at the others."""
        led.is_over.set()
        # A node that has not answered in time may have begun all the same. Nothing waits for it again.
        if silent := [name for name in led.renewals if name not in drained]:
            self._background.start("end a drain", self._end_drain_at(led, silent))
        await self._end_drain_at(led, drained)

    async def _end_drain_at(self, led: _LedDrain, nodes: Collection[str]) -> None:
        """Waits for the renewal tasks of ``nodes`` to finish, then asks these nodes to end the drain."""
        # A renewal that arrived after the end would begin the drain again.
        await asyncio.gather(*(led.renewals[name] for name in nodes), return_exceptions=True)
        await self._request_step(DrainStep.END, led.drain, nodes)

    async def _end_when_clients_are_back(self, led: _LedDrain, drained: Collection[str]) -> None:
        """Ends the drain once its ranks are dropped and the new endpoint's clients are back, or after a deadline.

        A lookup on another node may lead to a load on this one, which fails while its client has no link.
        """
        try:
            await self._wait_until_forgotten(led.drain)
            await self._wait_for_endpoint(
                lambda status: status is not None and not status.survivors_missing, SURVIVORS_SECONDS
            )
        finally:
            led.is_over.set()  # or an error would leave the drain renewed for ever
        await self._end_drain(led, drained)

    async def _wait_for_endpoint(
        self, condition: Callable[[EndpointStatus | None], bool], seconds: float
    ) -> None:
        """Polls the endpoint's status until ``condition`` is true or ``seconds`` have passed, which is no error."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not condition(await self._fetch_endpoint_status()):  # noqa: ASYNC110 - the endpoint must be asked
                    await asyncio.sleep(POLL_SECONDS)

    async def _find_leaving_ranks(self, spec: UnitSpec) -> tuple[int, ...] | None:
        """Returns the ranks whose memory leaves with the unit: empty if unknown, ``None`` if no drain is needed.

        Only a unit with connected providers, or a follower's endpoint with clients, needs a drain, and only while the
        endpoint answers.
        """
        if spec.kind in {"meta", "gateway", "door"} or self._endpoint() is None:
            return None
        status = await self._fetch_endpoint_status()
        if status is None:
            return None  # without the endpoint, no memory of this node is in the pool
        providers = _active_providers(status.clients)
        if spec.kind == "endpoint":
            # It drains its own links when it stops, which on the master are all.
            has_clients = any(client.joined and client.connected for client in status.clients)
            return _known_ranks(providers) if has_clients and self._master != self._node.name else None
        view = self._node.view(spec.id)
        own = await asyncio.to_thread(find_unit_clients, spec, view.pid if view else None, status.clients)
        if own:
            return _known_ranks(_active_providers(own)) if _active_providers(own) else None
        # Its processes may be hidden from the endpoint, or docker may not have named them.
        plan = self._node.plan
        return () if providers and plan is not None and plan.pool.is_provider(spec) else None

    async def _request_step(
        self, step: DrainStep, drain: PoolDrain, nodes: Collection[str]
    ) -> dict[str, str]:
        """Asks ``nodes`` to take a step, all at once. Returns the problem of each node that failed, by name."""
        problems = {}

        async def request_at_node(name: str) -> None:
            """Has one node take the step, and records a failure in ``problems``."""
            try:
                if name == self._node.name:
                    await self.take_step(step, drain)
                else:
                    link = self._node.membership.network.link(name)
                    await link.drain_pool(step, drain, CALL_SECONDS + _STEP_SECONDS.get(step, 0.0))
            except KvtierError as error:
                problems[name] = error.why or error.message

        await asyncio.gather(*map(request_at_node, nodes))
        return problems

    # -- every node's part

    async def take_step(self, step: str, drain: PoolDrain) -> None:
        """Takes one ``DrainStep`` here: begins or ends the endpoint's drain, or waits for loads or leaving ranks.

        Raises ``KvtierError`` if the endpoint is missing or fails, or the step is unknown.
        """
        endpoint = self._endpoint()
        if endpoint is None:
            raise ClusterError("it has no endpoint", code="cluster.not-fit")
        match step:
            case DrainStep.BEGIN:
                await endpoint.begin_drain(drain.name, drain.seconds)
            case DrainStep.WAIT:
                # Drains that overlap wait for the same loads, and the endpoint takes few connections.
                self._waiting.start(_wait_drained, endpoint)
                await self._waiting.wait()
            case DrainStep.FORGET:
                await self._wait_for_ranks_to_leave(drain.ranks, FORGET_SECONDS)
            case DrainStep.END:
                await endpoint.end_drain(drain.name)
                await self._refresh_status()  # or the status would show the drain until the next sample
            case DrainStep.END_LATER:
                self._background.start("end a drain", self._end_when_forgotten(drain))
            case _:
                raise ClusterError("the step is not known", code="cluster.not-fit")

    async def _end_when_forgotten(self, drain: PoolDrain) -> None:
        """Ends the drain on this node once the MetaService has dropped its ranks, or the drain's time is over."""
        await self._wait_for_ranks_to_leave(drain.ranks, min(MAX_DRAIN_SECONDS, drain.seconds))
        await self._request_step(DrainStep.END, drain, [self._node.name])

    async def _wait_for_ranks_to_leave(self, ranks: Collection[int], seconds: float) -> None:
        """Waits until the local MetaService has no memory of ``ranks``. A timeout only adds a warning event."""
        try:
            async with asyncio.timeout(seconds):
                while await self._may_have_memory_of(ranks):  # noqa: ASYNC110 - the MetaService must be asked
                    await asyncio.sleep(POLL_SECONDS)
        except TimeoutError:
            self._node.events.add(
                "warning",
                "tier.drain-overdue",
                f"the MetaService has not dropped the memory of rank {', '.join(map(str, ranks))} within"
                f" {seconds:g} s: lookups go on, and loads from that memory may fail",
            )

    async def _may_have_memory_of(self, ranks: Collection[int]) -> bool:
        """Queries the local MetaService, and returns whether it has memory of any of ``ranks`` or does not answer.

        Returns false if no MetaService runs here.
        """
        controller = self._controller()
        if controller is None or not self._is_meta_running:
            return False
        pool = await controller.fetch_pool()
        return pool is None or any(s.rank in ranks and s.total_bytes for s in pool.segments)

    async def _fetch_endpoint_status(self) -> EndpointStatus | None:
        """Returns the endpoint's present status; ``None`` if there is no endpoint or no answer."""
        endpoint = self._endpoint()
        with suppress_and_log("ask the endpoint before a drain", KvtierError):
            if endpoint is not None:
                return EndpointStatus.model_validate(await endpoint.status())
        return None

    @property
    def _master(self) -> str:
        """The master's name, or this node's name if no master is known."""
        membership = self._node.membership
        return membership.master if membership.is_clustered and membership.master else self._node.name

    @property
    def _is_meta_running(self) -> bool:
        meta = self._node.view(META_ID)
        return meta is not None and meta.pid is not None


def _new_drain(seconds: float, ranks: tuple[int, ...] = ()) -> PoolDrain:
    """Returns a drain with a random name that expires after ``seconds``, or ``MAX_DRAIN_SECONDS`` at most."""
    return PoolDrain(secrets.token_hex(8), min(seconds, MAX_DRAIN_SECONDS), ranks)


async def _wait_drained(endpoint: EndpointControl) -> None:
    """Waits until the endpoint reports that the pool is drained."""
    # On the shared connection, a command that takes seconds would delay a change of master.
    control = EndpointControl(endpoint.path)
    try:
        await control.wait_drained()
    finally:
        await control.close()


def _active_providers(clients: Sequence[EndpointClient]) -> list[EndpointClient]:
    """Returns the clients whose memory is in the pool: connected providers that are not fenced.

    A fenced provider's memory has left already, so its restart does not wait.
    """
    return [client for client in clients if client.provider and client.connected and not client.fenced]


def _known_ranks(clients: Sequence[EndpointClient]) -> tuple[int, ...]:
    return tuple(client.rank for client in clients if client.rank is not None)


def find_unit_clients(
    spec: UnitSpec, pid: int | None, clients: Sequence[EndpointClient]
) -> list[EndpointClient]:
    """Returns the endpoint's clients that are processes of this unit. Blocks."""
    root = root_pid(spec.argv, pid)
    table = ancestry_table(filter(None, [root, *(client.pid for client in clients)]))
    processes = unit_processes(spec.id, root, table)
    return [client for client in clients if client.pid in processes]
