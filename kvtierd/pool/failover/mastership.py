"""Applies the node's leadership state to its MetaService, endpoint and clients, and publishes it to the peers.

``reconcile`` decides what to do; this module does it.
"""

import asyncio
import dataclasses
from pathlib import Path

from kvtierd.base.clock import boottime_seconds, unix_seconds
from kvtierd.base.files import write_atomic
from kvtierd.base.wording import state_sentence
from kvtierd.cluster.coordination import (
    LEASE_EPOCH_FILE,
)
from kvtierd.cluster.coordinators.lease import LeaseCoordinator
from kvtierd.cluster.coordinators.successor import MAX_ELECTABLE_WAIT_SECONDS
from kvtierd.cluster.election.config import MAX_LEASE_SECONDS
from kvtierd.cluster.leadership import FOREVER, ClusterView, LeadershipState
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.node.state import Node
from kvtierd.plan.pool.lease import planned_lease_seconds
from kvtierd.plan.units import LEASE_FILE, META_ID
from kvtierd.pool.client_recovery import MetaServiceState
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.failover.direct import DirectClients, pool_ranks
from kvtierd.pool.failover.reconcile import (
    ArmGuard,
    EndpointSample,
    KillMeta,
    MetaSample,
    OpenEndpoint,
    PointClients,
    PointEndpoint,
    Publish,
    ReconcileAction,
    ReconcileInput,
    SuspendMeta,
    WantMeta,
    reconcile,
)
from kvtierd.pool.failover.remote_clients import RemoteClients
from kvtierd.pool.failover.switchover_state import SwitchoverState
from kvtierd.pool.link import PoolLink
from kvtierd.units.guard_file import write_deadline
from kvtierd.units.host_shutdown import is_shutting_down
from kvtierd.units.unit_state import UnitState

PREPARE_POLL_SECONDS = 0.1
EXTEND_POLL_SECONDS = 0.05
EXTEND_TIMEOUT_SECONDS = 5.0
FRESH_VIEW_SECONDS = 10.0  # an older view may not know of ranks that have joined since
# Keep this well below ``PERMIT_SECONDS`` of ``daemon.verbs.cluster``: the MetaService must start in the difference.
PERMIT_MARGIN_SECONDS = 10.0  # reserved for the switchover itself, after the MetaService is ready


class Mastership:
    """Makes this node act as the master or as a follower, whichever its cluster has decided.

    Attributes:
        clients: This node's clients, where they have no endpoint.
        remote_clients: The recovery state of the other nodes' clients.
        switchover_state: This node's part in a switchover.
    """

    def __init__(self, node: Node, pool: PoolLink) -> None:
        self._node = node
        self._pool = pool
        self._membership = node.membership
        self.clients = DirectClients(node, pool.recovery)
        self.switchover_state = SwitchoverState()
        self.remote_clients = RemoteClients(node, pool, self.clients, self.switchover_state)
        self._lease_file = str(node.runtime_dir / LEASE_FILE)
        # The deadline of the last ``ArmGuard``; 0 after a kill or the loss of mastership. ``take_over``
        # writes the lease file without setting it.
        self._armed_until_seconds = 0.0
        self._epoch_written = 0
        self._last_leadership: LeadershipState | None = None
        self._since_unix_seconds = 0.0
        self._problem = ""
        self._meta_crash_reason: str | None = (
            None  # why the MetaService last crashed, until it is ready or stopped
        )

    @property
    def may_run_meta(self) -> bool:
        """Whether a MetaService may start here: this node is the master, or the master has chosen it as its successor."""
        return self._membership.is_master or boottime_seconds() < self.switchover_state.permit_until_seconds

    async def run_round(self) -> None:
        """Executes the actions of ``reconcile``, which bring this node in line with the cluster's master.

        The actions arm the guard, allow, suspend or kill the MetaService, redirect the endpoint or the clients, open
        the endpoint, and publish the master's view.

        Also updates whether this node may be elected. A failure becomes an event and is retried in the next round. Does
        nothing outside a cluster.
        """
        if not self._membership.is_clustered:
            return  # no lease to enforce, and the plan gives the endpoint its target
        self._track_leadership()
        self._update_meta_crash_reason()
        self.update_eligibility()
        # A failure ends the round, since later actions rely on earlier ones: the guard is armed before a start.
        for action in reconcile(self._reconcile_input()):
            try:
                await self._execute_action(action)
            except (KvtierError, OSError) as error:
                self._report_problem(f"{type(action).__name__}: {error}")
                return
        self._report_problem("")

    async def take_over(self) -> None:
        """Gives the guard the new master's lease, and points the endpoint at this node. Raises ``KvtierError``.

        That is the new master's urgent part of a switchover; the next round does the rest.
        """
        leadership = self._membership.leadership
        self._track_leadership()
        try:
            self._write_guard_deadline(leadership.until_seconds)  # the permit would outlast the lease
        except OSError as error:
            raise ClusterError(f"the guard cannot be armed: {error}", code="cluster.not-fit") from error
        await self.point_endpoint(leadership.epoch, self._membership.name)

    def update_eligibility(self) -> None:
        """Tells the coordinator whether this node may become the master."""
        why = self._why_ineligible()
        self._membership.coordinator.set_eligible(not why, why)

    def _why_ineligible(self) -> str:
        """Returns why this node cannot be the master, or "".

        The reasons are a pause, and a MetaService that is not planned, has failed or finds its port taken.
        """
        node = self._node
        meta = node.view(META_ID)
        if node.paused is not None:
            return "paused by an operator"
        if node.plan is None or node.plan.unit(META_ID) is None:
            return "it has no plan with a MetaService"
        if meta is not None and meta.state is UnitState.FAILED:
            return f"its MetaService has failed: {meta.reason}"
        if meta is not None and meta.state is UnitState.PLANNED and meta.port_held:
            return f"its MetaService cannot start: {meta.reason}"
        return ""

    async def prepare_takeover(self, sender: str, epoch: int, seconds: float) -> None:
        """Starts the MetaService ahead of a switchover to this node, and returns when it answers.

        Args:
            sender: The node that claims to be the master.
            epoch: The epoch of its claim.
            seconds: How long the MetaService may run before this node is the master.

        Raises:
            ClusterError: ``cluster.not-master``: the claim does not match the cached view; ``cluster.not-fit``;
                ``cluster.unreachable``: this node has started too recently.
        """
        await self._wait_until_electable(sender)  # first, so that the checks below are fresh
        if self._membership.is_master or not self._membership.is_known_master(sender, epoch):
            raise ClusterError(
                f"{self._membership.name} does not know {sender} as the master (epoch {epoch})",
                hint="try again in a moment",
                code="cluster.not-master",
            )
        if unfit := self._why_ineligible():
            raise ClusterError(
                f"{self._membership.name} cannot be the master: {unfit}", code="cluster.not-fit"
            )
        until = boottime_seconds() + seconds
        # After a success the permit outlives this call: ``_track_leadership`` ends it when this node becomes
        # the master, or it expires.
        self.switchover_state.begin_permit(until)
        self._node.events.add("info", "cluster.prepares", f"{sender} will hand over to this node")
        try:
            while not self._meta_sample().ready:
                if boottime_seconds() > until - PERMIT_MARGIN_SECONDS:
                    meta = self._node.view(META_ID)
                    why = (
                        state_sentence("it", meta.state, meta.reason)
                        if meta is not None
                        else "it is not planned"
                    )
                    raise ClusterError(
                        f"the MetaService of {self._membership.name} does not come up",
                        why=why,
                        code="cluster.not-fit",
                    )
                self._node.supervisor.wake()
                await asyncio.sleep(PREPARE_POLL_SECONDS)
        except BaseException:
            self.switchover_state.end_permit()  # the next round ends it
            self._node.supervisor.wake()
            raise
        if (meta := self._node.view(META_ID)) is not None:
            self.switchover_state.record_prepared(meta.instance)

    async def _wait_until_electable(self, master: str) -> None:
        """Sleeps until this node may stand to succeed ``master``. Raises ``ClusterError`` if that would take too long.

        This keeps the master from stepping down for a node that cannot campaign.
        """
        coordinator = self._membership.coordinator
        if not isinstance(coordinator, LeaseCoordinator) or self._membership.is_master:
            return
        wait_seconds = coordinator.seconds_until_electable(master)
        if wait_seconds > MAX_ELECTABLE_WAIT_SECONDS:
            raise ClusterError(
                f"{self._membership.name} cannot become the master yet",
                why="it takes no part in elections until a lease that it granted before its start has ended",
                hint=f"try again in {wait_seconds:.0f} s; nothing was given up",
                code="cluster.unreachable",
            )
        await asyncio.sleep(wait_seconds)

    async def extend_lease(self) -> None:
        """Extends the master's lease before a planned stop, so that the MetaService runs until the next daemon starts.

        Waits for the voters, arms the guard, and adds an event, which is a warning after a failure. Does nothing on a
        follower or during a switchover.

        Not when the MetaService ends too: the other nodes would only wait longer. Not in mode etcd: after etcd has
        lost its keys a successor waits for the usual lease only. Call it while coordinator and network still run.
        """
        node = self._node
        coordinator = self._membership.coordinator
        meta = node.view(META_ID)
        if (
            not isinstance(coordinator, LeaseCoordinator)
            or not self._membership.is_master
            or self.switchover_state.is_handing_over
        ):
            return
        if meta is None or meta.pid is None or meta.state is UnitState.STOPPING:
            return
        if node.settings.daemon.stop_units_on_exit or await is_shutting_down():
            return
        began = boottime_seconds()
        coordinator.extend_lease()
        why = "no majority of the voters granted it in time"
        while (leadership := coordinator.leadership).role == "master":
            try:
                await self._execute_action(ArmGuard(leadership.until_seconds))  # as granted, not as asked for
            except (KvtierError, OSError) as error:
                why = str(error)
                break
            if self._armed_until_seconds >= began + MAX_LEASE_SECONDS:
                node.events.add(
                    "info",
                    "cluster.lease-extended",
                    f"the lease is extended: the MetaService runs for {MAX_LEASE_SECONDS:g} s without kvtierd",
                )
                return
            if boottime_seconds() >= began + EXTEND_TIMEOUT_SECONDS:
                break
            await asyncio.sleep(EXTEND_POLL_SECONDS)
        node.events.add(
            "warning",
            "cluster.lease-not-extended",
            f"the lease is not extended ({why}): the MetaService is killed unless kvtierd is back before the lease ends",
        )

    def add_facts(self, facts: NodeFacts) -> NodeFacts:
        """Returns a copy of the heartbeat's facts with this node's client state, clean epoch and crash safety added."""
        endpoint = self._pool.status
        instance = endpoint.meta_instance if endpoint is not None else None
        return dataclasses.replace(
            facts,
            endpoint_life=self.clients.instance_id if self.clients.plan is not None else instance or "",
            survivors_missing=self.survivors_missing,
            linked_ranks=endpoint.linked_ranks if endpoint is not None else (),
            clean_epoch=self.switchover_state.clean_epoch,
            why_crash_purges=self._pool.why_crash_purges() or "",
        )

    @property
    def survivors_missing(self) -> int:
        """How many of this node's clients have not reconnected to the present MetaService."""
        return (self._pool.status.survivors_missing if self._pool.status else 0) + self.clients.awaited_count

    # -- this node's clients

    def meta_service_state(self) -> MetaServiceState:
        """Returns the state of the master's MetaService: as observed on the master, as published on other nodes.

        The MetaService counts as down until this node's direct clients point at it.
        """
        epoch, up, is_open = self._master_state()
        view = self._membership.view
        controller = self._pool.controller
        target = self.clients.target
        points_at_master = target is None or (bool(target.master) and target.epoch == epoch)
        if not up or not points_at_master:
            return MetaServiceState(epoch)
        ranks = None
        if self._membership.is_master:
            pool = controller.pool if controller is not None else None
            ranks = None if pool is None or pool.cluster.providers_only else pool_ranks(pool)
        elif view is not None and self._membership.network.leader_cache.age_seconds() < FRESH_VIEW_SECONDS:
            # A master whose MetaService does not answer it yet publishes no ranks.
            ranks = view.pool_ranks or None
        return MetaServiceState(epoch, up, is_open, None if ranks is None else {r.rank: r for r in ranks})

    def why_not_start_client(self) -> str | None:
        """Returns why a pool holder or engine may not connect to the master yet; ``None`` if it may."""
        if not self._membership.is_clustered:
            # A standalone node's units are ordered after the local MetaService.
            is_standalone = self._membership.cluster.mode == "standalone"
            return None if is_standalone else "waits until this node has joined its cluster"
        # An endpoint that has not reported yet counts as not reaching the master.
        reached = self._pool.status is not None and self._pool.status.reachable
        if self._pool.endpoint is not None and not reached:
            return f"waits for the MetaService of {self._membership.master or 'a master'}"
        epoch, up, is_open = self._master_state()
        return self.clients.why_not_start(epoch, up=up, is_open=is_open)

    def _master_state(self) -> tuple[int, bool, bool]:
        """Returns the master's epoch, whether its MetaService answers, and whether new clients may join."""
        if not self._membership.is_clustered:
            controller = self._pool.controller
            up = controller is not None and controller.pool is not None and controller.view.state != "down"
            return 0, up, up and self._is_pool_serving
        if self._membership.is_master:
            ready = self._meta_sample().ready
            return (
                self._membership.leadership.epoch,
                ready and not self.switchover_state.is_handing_over,
                ready and self._is_pool_serving,
            )
        view = self._membership.view
        if view is None or view.master == self._membership.name:
            return 0, False, False
        up = view.tier_state != "down"
        return view.epoch, up, up and bool(view.served_life)

    def seconds_until_meta_start(self) -> float:
        """Returns how long this node, as a new master, must wait to start its MetaService; else ``FOREVER``.

        No event wakes the daemon's loop at that time.
        """
        leadership = self._membership.leadership
        wait_seconds = leadership.serve_after_seconds - boottime_seconds()
        return wait_seconds if leadership.role == "master" and wait_seconds > 0 else FOREVER

    # -- reconcile inputs

    def _update_meta_crash_reason(self) -> None:
        """Records why the MetaService has crashed, and clears the reason once the unit is ready or stopped.

        During the next start, the unit's view no longer has the reason.
        """
        meta = self._node.view(META_ID)
        if meta is None or meta.state in {UnitState.READY, UnitState.STOPPED}:
            self._meta_crash_reason = None
        elif meta.state in {UnitState.BACKOFF, UnitState.FAILED}:
            self._meta_crash_reason = meta.reason

    def _meta_sample(self) -> MetaSample:
        """Returns whether the local MetaService runs, is ready, or is down after a crash, for ``reconcile``."""
        meta = self._node.view(META_ID)
        if (
            meta is not None
            and self.switchover_state.ended_instance is not None
            and meta.instance == self.switchover_state.ended_instance
        ):
            return MetaSample()
        is_reached = self._pool.status is not None and self._pool.status.reachable
        return MetaSample(
            running=meta is not None and meta.pid is not None,
            ready=meta is not None and meta.state is UnitState.READY,
            down_after_crash=self._meta_crash_reason is not None and not is_reached,
        )

    @property
    def _is_pool_serving(self) -> bool:
        controller = self._pool.controller
        return controller is not None and controller.view.phase == "serving"

    def _reconcile_input(self) -> ReconcileInput:
        controller = self._pool.controller
        return ReconcileInput(
            now_seconds=boottime_seconds(),
            node=self._membership.name,
            leadership=self._membership.leadership,
            view=self._membership.view,
            meta=self._meta_sample(),
            endpoint=_endpoint_sample(self._pool.status, self._membership.name),
            clients=self.clients.target,
            pool_state=controller.view.state if controller is not None else "down",
            # The local endpoint serves from this moment on, so the other nodes need not wait for the
            # MetaService's readiness hold time either.
            pool_serving=self._is_pool_serving,
            armed_until_seconds=self._armed_until_seconds,
            handing_over=self.switchover_state.is_handing_over,
            permit_until_seconds=self.switchover_state.permit_until_seconds,
        )

    def _track_leadership(self) -> None:
        """Records the present leadership for the heartbeat, and adds an event if role, epoch or master has changed.

        Ends a new master's permit and withdraws a former master's deadline and view, so it comes before ``reconcile``.
        """
        leadership = self._membership.leadership
        view = self._membership.view
        if view is not None and view.master != self._membership.name:
            self.switchover_state.record_other_master(view.epoch)
        self._membership.network.leadership = leadership  # sent with the heartbeat
        before = self._last_leadership
        self._last_leadership = leadership
        term = (leadership.role, leadership.epoch, leadership.master)
        if before is not None and (before.role, before.epoch, before.master) == term:
            return
        node = self._node
        if leadership.role == "master":
            self.switchover_state.end_permit()
            self._since_unix_seconds = unix_seconds()
            node.events.add(
                "info",
                "cluster.master",
                f"this node is the master, epoch {leadership.epoch}: {leadership.why}",
            )
        elif before is not None and before.role == "master":
            self._membership.network.leader_cache.withdraw()
            self._armed_until_seconds = 0.0
            node.events.add(
                "warning", "cluster.not-master", f"this node is not the master any more: {leadership.why}"
            )
        elif leadership.role == "unknown":
            if before is not None:
                node.events.add(
                    "warning", "cluster.unknown", f"who is the master is not known: {leadership.why}"
                )
        elif leadership.master:
            node.events.add(
                "info", "cluster.follows", f"{leadership.master} is the master, epoch {leadership.epoch}"
            )

    # -- reconcile actions

    async def _execute_action(self, action: ReconcileAction) -> None:
        """Executes one ``ReconcileAction`` on the guard, MetaService, endpoint, clients or published view.

        A master that arms the guard also saves its epoch. A kill adds a warning event.
        """
        node = self._node
        match action:
            case ArmGuard(until_seconds):
                has_guard = self._write_guard_deadline(until_seconds)
                if has_guard and self._membership.is_master:
                    self._save_epoch()
                self._armed_until_seconds = until_seconds
            case KillMeta(why):
                node.events.add(
                    "warning", "cluster.meta-killed", f"the MetaService is killed: {why}", unit=META_ID
                )
                await self.kill_meta(why)
            case WantMeta():
                node.supervisor.set_suspended(META_ID, "")
            case SuspendMeta(why):
                node.supervisor.set_suspended(META_ID, why)
            case PointEndpoint(epoch, target):
                await self.point_endpoint(epoch, target)
            case PointClients(epoch, master):
                await self.clients.point_at_master(epoch, master)
            case OpenEndpoint():
                if self._pool.endpoint is not None:
                    await self._pool.endpoint.serve()
                    await self._pool.endpoint.admit("all")
            case Publish():
                self._publish_view(action)

    def _write_guard_deadline(self, until_seconds: float) -> bool:
        """Writes the end of the lease to the guard's file. Returns false if the MetaService has no guard."""
        plan = self._node.plan
        meta = plan.unit(META_ID) if plan is not None else None
        if meta is None or not meta.guard_file:
            return False
        write_deadline(self._lease_file, until_seconds)
        return True

    def _save_epoch(self) -> None:
        """Saves the epoch, so that the next daemon can renew the lease that the guard enforces."""
        epoch = self._membership.leadership.epoch
        if epoch != self._epoch_written:
            write_atomic(self._node.runtime_dir / LEASE_EPOCH_FILE, str(epoch).encode())
            self._epoch_written = epoch

    async def kill_meta(self, why: str) -> None:
        """Expires the guard's deadline, suspends the MetaService and kills it with SIGKILL. Raises ``UnitError``."""
        self._expire_guard_deadline()
        # Suspended before the kill, or the supervisor could start it again.
        self._node.supervisor.set_suspended(META_ID, why)
        await self._node.supervisor.kill_now(META_ID)

    def _expire_guard_deadline(self) -> None:
        """Sets the guard's deadline to 0, in memory and in the lease file if that exists."""
        self._armed_until_seconds = 0.0
        if Path(self._lease_file).exists():
            write_deadline(self._lease_file, 0.0)

    async def point_endpoint(self, epoch: int, target: str) -> None:
        """Has the local endpoint, if any, relay to the MetaService of the node named ``target``.

        Then refreshes the endpoint's status, wakes the daemon's loop and adds an event.
        """
        node = self._node
        if self._pool.endpoint is None or node.plan is None or node.plan.meta is None:
            return
        # ``target`` is the name of the node whose MetaService the endpoint is to relay to.
        if target == self._membership.name:
            meta = node.plan.meta
            where = {
                "meta": meta.server_meta_url.removeprefix("tcp://"),
                "config_store": meta.server_config_store_url.removeprefix("tcp://"),
            }
        else:
            where = {"peer": target}
        await self._pool.endpoint.set_target(where, epoch=epoch)
        await self._pool.refresh()
        node.supervisor.wake()  # the next actions are due at once
        node.events.add("info", "cluster.endpoint", f"the endpoint relays to {target}, epoch {epoch}")

    def _publish_view(self, action: Publish) -> None:
        """Publishes this master's addresses and the pool's state to the peers."""
        plan = self._node.plan
        leadership = self._membership.leadership
        if plan is None or plan.meta is None:
            return
        direct = self.clients.plan is not None
        controller = self._pool.controller
        address = next((p.address for p in self._membership.cluster.peers if p.name == plan.node), "")
        self._membership.network.leader_cache.publish(
            ClusterView(
                epoch=action.epoch,
                master=plan.node,
                address=address,
                # Direct clients may be configured with an alias, so publish the real address.
                meta_service_url=plan.meta.server_meta_url if direct else plan.meta.client_meta_url,
                config_store_url=plan.meta.server_config_store_url
                if direct
                else plan.meta.client_config_store_url,
                since_unix_seconds=self._since_unix_seconds,
                why=leadership.why,
                tier_state=action.tier_state,
                tier_progress=controller.view.progress if controller is not None else "",
                tier_reason=self._why_pool_not_joinable(action.tier_state),
                endpoint_problems=tuple(problem.text for problem in self._pool.endpoint_problems()),
                saves_paused=self._pool.saves_paused,
                lease_seconds=planned_lease_seconds(self._node.settings, plan.memcache_version),
                keeps_unfinished_saves=self._pool.keeps_unfinished_saves,
                served_life=action.served_life,
                pool_ranks=pool_ranks(controller.pool) if controller is not None else (),
            )
        )

    def _why_pool_not_joinable(self, published_state: str) -> str:
        """Returns the reason to publish with the pool's state; "" if the pool is joinable."""
        controller = self._pool.controller
        if controller is None or published_state == "joinable":
            return ""
        if self._meta_crash_reason is not None and controller.view.state == "down":
            what = "has crashed" if published_state == "down" else "has only just started after a crash"
            return f"the MetaService {what}: {self._meta_crash_reason}"
        meta = self._node.view(META_ID)
        is_stopped = meta is not None and meta.state is UnitState.STOPPED
        if controller.view.state != published_state and not is_stopped:
            return "the MetaService has only just started"  # the controller's reasons are older
        return "; ".join(controller.view.reasons)

    def _report_problem(self, text: str) -> None:
        """Adds an error event unless ``text`` repeats the last problem. An empty text clears the problem."""
        if text and text != self._problem:
            self._node.events.add("error", "cluster.trouble", text)
        self._problem = text


def _endpoint_sample(status: EndpointStatus | None, node: str) -> EndpointSample | None:
    """Converts the endpoint's status to the input of ``reconcile``.

    ``node`` is this node's name, which stands for a local target. The target is "" in epoch 0, and once a peer has
    named a later epoch.
    """
    if status is None:
        return None
    # Once a peer has named a later epoch, the endpoint relays nothing until it gets a target again, even the same one.
    target = status.target if status.epoch > 0 and status.epoch >= status.epoch_seen else None
    return EndpointSample(
        epoch=max(status.epoch, status.epoch_seen),
        target="" if target is None else target.get("peer", node),
        mode=status.mode,
        admission=status.admission,
        instance_id=status.meta_instance or "",
    )
