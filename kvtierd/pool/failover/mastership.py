"""Applies the node's leadership state to its MetaService, endpoint and clients, and publishes it to the peers.

``cluster.reconcile`` decides; this module executes. Every node starts as a cluster of one, and a standalone node
stays one.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvtierd.pool.clients.recovery import MetaServiceState
from kvtierd.cluster.coordinators.standalone import StandaloneCoordinator
from kvtierd.cluster.election.config import MAX_LEASE_SECONDS
from kvtierd.cluster.leadership import FOREVER, ClusterView, LeadershipState
from kvtierd.cluster.peers.facts import EngineKeys, EnginePart, NodeFacts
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
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.base.files import write_atomic
from kvtierd.cluster.coordination import (
    LEASE_EPOCH_FILE,
    Coordination,
    cluster_of_one,
    facts_of,
    make_coordination,
)
from kvtierd.pool.failover.direct import DirectClients, pool_ranks
from kvtierd.pool.failover.remote_clients import RemoteClients, missing_survivors
from kvtierd.pool.failover.switchover import SwitchoverSteps
from kvtierd.observe.snapshot import ClusterState
from kvtierd.plan.units import LEASE_FILE, META_ID
from kvtierd.node.witness import peer_name
from kvtierd.pool.machine import TierView
from kvtierd.units.guard_file import now_seconds, write_deadline
from kvtierd.units.shutdown import is_shutting_down

if TYPE_CHECKING:
    from kvtierd.node.state import Node

PREPARE_POLL_SECONDS = 0.1
EXTEND_POLL_SECONDS = 0.05
EXTEND_TIMEOUT_SECONDS = 5.0
FRESH_VIEW_SECONDS = 10.0  # an older view may not know of ranks that have joined since
PERMIT_MARGIN_SECONDS = 10.0  # reserved for the switchover itself, after the MetaService is ready


class Mastership:
    """One node's role in its cluster.

    ``join_cluster`` replaces ``coordinator``, ``network``, ``leader_cache`` and ``remote_clients``: do not keep
    references to them.

    Args:
        node: The running node.
        coordination: Coordinator and peer network; by default those of a cluster of one.

    Attributes:
        clients: This node's clients, where they have no endpoint.
        remote_clients: The recovery state of the other nodes' clients.
        handing_over: A switchover away from this node is in progress, so its MetaService must not start.
        clean_epoch: The last epoch that this node ended as the master with nothing in flight.
        ended_instance: A MetaService that is known to have ended, though the supervisor may not have seen it yet.
        switchover: This node's steps in a switchover.
        extend_facts: Hook by which the policy controller adds to the facts sent to peers.
    """

    def __init__(self, node: Node, coordination: Coordination | None = None) -> None:
        self._node = node
        self.clients = DirectClients(node)
        self._use(coordination or cluster_of_one(lambda: node.settings.cluster))
        self.switchover = SwitchoverSteps(node)
        self.handing_over = False
        self.clean_epoch = 0
        self.engine_parts: tuple[EnginePart, ...] = ()
        self.engine_keys: tuple[EngineKeys, ...] = ()
        self.ended_instance: str | None = None
        self._lease_file = str(node.runtime / LEASE_FILE)
        self._armed_until_seconds = 0.0
        self._epoch_written = 0
        self._reported: LeadershipState | None = None
        self._since_unix_seconds = 0.0
        self._problem = ""
        self._permit_until_seconds = 0.0
        self.extend_facts: Callable[[NodeFacts], NodeFacts] = lambda facts: facts

    def _use(self, coordination: Coordination) -> None:
        self._coordination = coordination
        self._joined_with = self._node.settings.cluster
        self.coordinator, self.network = coordination.coordinator, coordination.network
        self.leader_cache = self.network.leader_cache
        self.remote_clients = RemoteClients(self._node, coordination, self.clients)

    def join_cluster(self) -> None:
        """Joins the cluster of the settings, once: as soon as there is one and the node knows its own name.

        Raises:
            ClusterError: the settings are not safe, or a stored epoch is damaged.
        """
        node = self._node
        if self.clustered or node.settings.cluster.mode == "standalone":
            return
        if node.plan is None and not node.witness:
            return
        name = node.plan.node if node.plan is not None else peer_name(node.settings)
        coordination = make_coordination(
            node.settings, name, self.facts, witness=node.witness, meta_runs=self._meta_sample().running
        )
        handlers = coordination.network.handlers
        handlers.prepare, handlers.events = self.prepare, node.events.last
        handlers.switchover_step = self.switchover.take
        handlers.change_holders = self.network.handlers.change_holders  # set by the policy controller
        handlers.report_accesses = self.network.handlers.report_accesses  # set by the live curve
        handlers.report_workers = node.gateway.local.accept
        self._use(coordination)
        self.update_fitness()  # before an election can begin
        coordination.start(node.supervisor.wake, node.events)

    async def close(self) -> None:
        await self._coordination.close()

    @property
    def clustered(self) -> bool:
        """The node has joined a cluster: there are epochs, and the pool may have clients on other nodes."""
        return not isinstance(self.coordinator, StandaloneCoordinator)

    @property
    def is_master(self) -> bool:
        """This node is the master now; a lease that has ended counts as none."""
        leadership = self.coordinator.leadership
        return leadership.role == "master" and now_seconds() < leadership.until_seconds

    @property
    def may_run_meta(self) -> bool:
        """A MetaService may start here: this node is the master, or about to be made it by the master."""
        return self.is_master or now_seconds() < self._permit_until_seconds

    @property
    def outdated(self) -> str:
        """A note if ``[cluster]`` has changed since the node joined, else ""."""
        if not self.clustered or self._node.settings.cluster == self._joined_with:
            return ""
        return "[cluster] has changed; the old values apply until kvtierd is restarted, which does not affect running units"

    @property
    def master(self) -> str:
        """The master's name, as far as this node knows."""
        leadership, view = self.coordinator.leadership, self.leader_cache.newest
        if leadership.role == "master":
            return self._name
        return view.master if view is not None and view.epoch >= leadership.epoch else leadership.master

    @property
    def _name(self) -> str:
        plan = self._node.plan
        return self.network.node or (plan.node if plan is not None else "")

    async def round(self) -> None:
        """Executes the reconcile actions that are due. A failure becomes an event and is retried in the next round."""
        if not self.clustered:
            return  # no lease to enforce, and the plan gives the endpoint its target
        await self.switchover.delay_round()
        self._report_changes()
        self.update_fitness()
        self.update_status()
        for action in reconcile(self._reconcile_input()):
            try:
                await self._execute(action)
            except (KvtierError, OSError) as error:
                self._report_problem(f"{type(action).__name__}: {error}")
                return
        self._report_problem("")

    async def take_over(self) -> None:
        """What a switchover needs of the new master at once; the next round does the rest. Raises ``KvtierError``."""
        leadership = self.coordinator.leadership
        self._report_changes()
        try:
            self._write_deadline(leadership.until_seconds)  # the permit would outlast the lease
        except OSError as error:
            raise ClusterError(f"the guard cannot be armed: {error}", code="cluster.not-fit") from error
        await self.point_endpoint(leadership.epoch, self._name)

    def update_fitness(self) -> None:
        """Tells the coordinator whether this node may become the master."""
        why = self._why_unfit()
        self.coordinator.set_eligible(not why, why)

    def _why_unfit(self) -> str:
        node = self._node
        meta = node.view(META_ID)
        if node.paused is not None:
            return "paused by an operator"
        if node.plan is None or node.plan.unit(META_ID) is None:
            return "it has no plan with a MetaService"
        if meta is not None and meta.state == "failed":
            return f"its MetaService has failed: {meta.reason}"
        if meta is not None and meta.state == "planned" and meta.port_held:
            return f"its MetaService cannot start: {meta.reason}"
        return ""

    async def prepare(self, sender: str, epoch: int, seconds: float) -> None:
        """Starts the MetaService ahead of a switchover to this node, and returns when it answers.

        Args:
            sender: The node that claims to be the master.
            epoch: The epoch of its claim.
            seconds: How long the MetaService may run before this node is the master.

        Raises:
            ClusterError: ``cluster.not-master``: the claim does not match the cached view; ``cluster.not-fit``.
        """
        view = self.leader_cache.newest
        if self.is_master or view is None or (view.master, view.epoch) != (sender, epoch):
            raise ClusterError(
                f"{self._name} does not know {sender} as the master (epoch {epoch})",
                hint="try again in a moment", code="cluster.not-master",
            )  # fmt: skip
        if unfit := self._why_unfit():
            raise ClusterError(f"{self._name} cannot be the master: {unfit}", code="cluster.not-fit")
        self._permit_until_seconds = until = now_seconds() + seconds
        self._node.events.add("info", "cluster.prepares", f"{sender} will hand over to this node")
        try:
            while not self._meta_sample().ready:
                if now_seconds() > until - PERMIT_MARGIN_SECONDS:
                    meta = self._node.view(META_ID)
                    why = f"it is {meta.state}: {meta.reason}" if meta is not None else "it is not planned"
                    raise ClusterError(
                        f"the MetaService of {self._name} does not come up", why=why, code="cluster.not-fit"
                    )
                self._node.supervisor.wake()
                await asyncio.sleep(PREPARE_POLL_SECONDS)
        except BaseException:
            self._permit_until_seconds = 0.0  # the next round ends it
            self._node.supervisor.wake()
            raise
        if (meta := self._node.view(META_ID)) is not None:
            self.remote_clients.prepared_instance = meta.instance

    async def extend_lease(self) -> None:
        """Before a planned stop of the daemon: lets the MetaService run until the next daemon has started.

        Not when the MetaService ends too: the other nodes would only wait longer. Not in mode etcd: after etcd has
        lost its keys a successor waits for the usual lease only. Call it while coordinator and network still run.
        """
        if not self.clustered:
            return
        from kvtierd.cluster.coordinators.lease import LeaseCoordinator  # loaded by make_coordination

        node, coordinator = self._node, self.coordinator
        meta = node.view(META_ID)
        if not isinstance(coordinator, LeaseCoordinator) or not self.is_master or self.handing_over:
            return
        if meta is None or meta.pid is None or meta.state == "stopping":
            return
        if node.settings.daemon.stop_units_on_exit or await is_shutting_down():
            return
        began = now_seconds()
        coordinator.extend_lease()
        why = "no majority of the voters granted it in time"
        while (leadership := coordinator.leadership).role == "master":
            try:
                await self._execute(ArmGuard(leadership.until_seconds))  # as granted, not as asked for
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
            if now_seconds() >= began + EXTEND_TIMEOUT_SECONDS:
                break
            await asyncio.sleep(EXTEND_POLL_SECONDS)
        node.events.add(
            "warning",
            "cluster.lease-not-extended",
            f"the lease is not extended ({why}): the MetaService is killed unless kvtierd is back before the lease ends",
        )

    def facts(self) -> NodeFacts:
        """This node's facts for the heartbeat."""
        endpoint = self._node.endpoint_status
        instance = endpoint["backend"]["life"] if endpoint is not None else None
        if self.clients.plan is not None:
            instance = self.clients.instance_id
        facts = dataclasses.replace(
            facts_of(self._node.plan, self._node.settings),
            endpoint_life=instance or "",
            survivors_missing=missing_survivors(endpoint) + self.clients.missing,
            clean_epoch=self.clean_epoch,
            engine_parts=self.engine_parts,
            engine_keys=self.engine_keys,
        )
        return self.extend_facts(facts)

    # -- this node's clients

    def meta_service(self) -> MetaServiceState:
        """The state of the master's MetaService: observed on the master, from its view on other nodes."""
        epoch, up, is_open = self._master_state()
        view, keeper, target = self.leader_cache.newest, self._node.keeper, self.clients.target
        if not up or (target is not None and not (target.master and target.epoch == epoch)):
            return MetaServiceState(epoch)
        ranks = None
        if self.is_master:
            pool = keeper.pool if keeper is not None else None
            ranks = None if pool is None or pool.cluster.providers_only else pool_ranks(pool)
        elif view is not None and self.leader_cache.age_seconds() < FRESH_VIEW_SECONDS:
            # A master whose MetaService does not answer it yet publishes no ranks.
            ranks = view.pool_ranks or None
        return MetaServiceState(epoch, up, is_open, None if ranks is None else {r.rank: r for r in ranks})

    def client_gate(self) -> str | None:
        """Why a pool holder or engine may not connect to the master yet; ``None`` if it may."""
        node = self._node
        if not self.clustered:
            return None  # the units are ordered after the local MetaService
        # An endpoint that has not reported yet counts as not reaching the master.
        reached = node.endpoint_status is not None and node.endpoint_status["backend"]["reachable"]
        if node.endpoint is not None and not reached:
            return f"waits for the MetaService of {self.master or 'a master'}"
        epoch, up, is_open = self._master_state()
        return self.clients.gate(epoch, up=up, is_open=is_open)

    def _master_state(self) -> tuple[int, bool, bool]:
        """The master's epoch, whether its MetaService answers, and whether new clients may join."""
        if not self.clustered:
            keeper = self._node.keeper
            up = keeper is not None and keeper.pool is not None and keeper.view.state != "down"
            return 0, up, up and self._tier_serving
        if self.is_master:
            ready = self._meta_sample().ready
            return (
                self.coordinator.leadership.epoch,
                ready and not self.handing_over,
                ready and self._tier_serving,
            )
        view = self.leader_cache.newest
        if view is None or view.master == self._name:
            return 0, False, False
        up = view.tier_state != "down"
        return view.epoch, up, up and bool(view.served_life)

    def due_in_seconds(self) -> float:
        """The time until a new master may start its MetaService; no event wakes the loop for that."""
        leadership = self.coordinator.leadership
        wait_seconds = leadership.serve_after_seconds - now_seconds()
        return wait_seconds if leadership.role == "master" and wait_seconds > 0 else FOREVER

    def update_status(self) -> None:
        """Copies role, master, epoch and cluster problems to the node's status."""
        node, leadership, view = self._node, self.coordinator.leadership, self.leader_cache.newest
        node.cluster = ClusterState(
            role=leadership.role,
            epoch=max(leadership.epoch, view.epoch if view is not None else 0),
            master=self.master,
            why=leadership.why,
            view_age_seconds=None if view is None else self.leader_cache.age_seconds(),
        )
        if self.is_master:
            node.master_tier = None
        elif view is None or not self.master:
            node.master_tier = TierView(reasons=(leadership.why or "no master is known",))
        else:
            reasons = () if view.tier_state == "joinable" else (f"reported by the master {view.master}",)
            node.master_tier = TierView(view.tier_state, reasons, "serving")  # type: ignore[arg-type]
        found = [self.network.problem, self._coordination.security.problem]
        if leadership.role == "unknown":
            found.append(f"who is the master is not known: {leadership.why}")
        found.append(self.outdated)
        found += [f"{name}: {text}" for name, texts in self.network.differences().items() for text in texts]
        node.cluster_problems = [text for text in found if text]

    # -- reconcile inputs

    def _meta_sample(self) -> MetaSample:
        meta = self._node.view(META_ID)
        if meta is not None and self.ended_instance is not None and meta.instance == self.ended_instance:
            return MetaSample()
        return MetaSample(
            running=meta is not None and meta.pid is not None,
            ready=meta is not None and meta.state == "ready",
        )

    @property
    def _tier_serving(self) -> bool:
        keeper = self._node.keeper
        return keeper is not None and keeper.view.phase == "serving"

    def _reconcile_input(self) -> ReconcileInput:
        node = self._node
        keeper = node.keeper
        return ReconcileInput(
            now_seconds=now_seconds(),
            node=self._name,
            leadership=self.coordinator.leadership,
            view=self.leader_cache.newest,
            meta=self._meta_sample(),
            endpoint=_endpoint_sample(node.endpoint_status, self._name),
            clients=self.clients.target,
            tier_state=keeper.view.state if keeper is not None else "down",
            # The local endpoint serves from this moment on, so the other nodes need not wait for the
            # MetaService's readiness hold time either.
            tier_serving=self._tier_serving,
            armed_until_seconds=self._armed_until_seconds,
            handing_over=self.handing_over,
            permit_until_seconds=self._permit_until_seconds,
        )

    def _report_changes(self) -> None:
        leadership, view = self.coordinator.leadership, self.leader_cache.newest
        if view is not None and view.master != self._name:
            self.remote_clients.previous_epoch = view.epoch
        self.network.leadership = leadership  # sent with the heartbeat
        before, self._reported = self._reported, leadership
        if before is not None and (before.role, before.epoch, before.master) == (
            leadership.role,
            leadership.epoch,
            leadership.master,
        ):
            return
        node = self._node
        if leadership.role == "master":
            self._permit_until_seconds = 0.0
            self._since_unix_seconds = time.time()
            node.events.add(
                "info",
                "cluster.master",
                f"this node is the master, epoch {leadership.epoch}: {leadership.why}",
            )
        elif before is not None and before.role == "master":
            self.leader_cache.withdraw()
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

    async def _execute(self, action: ReconcileAction) -> None:
        node = self._node
        match action:
            case ArmGuard(until_seconds):
                if self._write_deadline(until_seconds) and self.is_master:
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
                await self.clients.point(epoch, master)
            case OpenEndpoint():
                if node.endpoint is not None:
                    await node.endpoint.serve()
                    await node.endpoint.admit("all")
            case Publish():
                self._publish(action)

    def _write_deadline(self, until_seconds: float) -> bool:
        """False if the MetaService has no guard."""
        plan = self._node.plan
        if plan is None or (meta := plan.unit(META_ID)) is None or not meta.guard_file:
            return False
        write_deadline(self._lease_file, until_seconds)
        return True

    def _save_epoch(self) -> None:
        """Saves the epoch, so that the next daemon can renew the lease that the guard enforces."""
        epoch = self.coordinator.leadership.epoch
        if epoch != self._epoch_written:
            write_atomic(self._node.runtime / LEASE_EPOCH_FILE, str(epoch).encode())
            self._epoch_written = epoch

    async def kill_meta(self, why: str) -> None:
        """Suspends the MetaService and kills it with SIGKILL. Raises ``UnitError``."""
        self._disarm()
        self._node.supervisor.set_suspended(META_ID, why)
        await self._node.supervisor.kill_now(META_ID)

    def _disarm(self) -> None:
        self._armed_until_seconds = 0.0
        if Path(self._lease_file).exists():
            write_deadline(self._lease_file, 0.0)

    async def point_endpoint(self, epoch: int, target: str) -> None:
        node = self._node
        if node.endpoint is None or node.plan is None or node.plan.meta is None:
            return
        if target == self._name:
            meta = node.plan.meta
            where = {
                "meta": meta.server_meta_url.removeprefix("tcp://"),
                "config_store": meta.server_config_store_url.removeprefix("tcp://"),
            }
        else:
            where = {"peer": target}
        await node.endpoint.set_target(where, epoch=epoch)
        node.endpoint_status = await node.endpoint.status()
        node.supervisor.wake()  # the next actions are due at once
        node.events.add("info", "cluster.endpoint", f"the endpoint relays to {target}, epoch {epoch}")

    def _publish(self, action: Publish) -> None:
        plan = self._node.plan
        leadership = self.coordinator.leadership
        if plan is None or plan.meta is None:
            return
        direct, keeper = self.clients.plan is not None, self._node.keeper
        address = next((p.address for p in self._node.settings.cluster.peers if p.name == plan.node), "")
        self.leader_cache.publish(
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
                served_life=action.served_life,
                pool_ranks=pool_ranks(keeper.pool) if keeper is not None else (),
            )
        )

    def _report_problem(self, text: str) -> None:
        if text and text != self._problem:
            self._node.events.add("error", "cluster.trouble", text)
        self._problem = text


def _endpoint_sample(status: Mapping[str, Any] | None, node: str) -> EndpointSample | None:
    """Converts the endpoint's status to the input of ``reconcile``."""
    if status is None:
        return None
    target, assigned, seen = status["target"], int(status["epoch"]), int(status["epoch_seen"])
    # Once a peer has named a later epoch, the endpoint relays nothing until it gets a target again, even the same one.
    relays = target is not None and assigned > 0 and assigned >= seen
    return EndpointSample(
        epoch=max(assigned, seen),
        target=str(target.get("peer", node)) if relays else "",
        mode=str(status["mode"]),
        admission=str(status["admission"]),
        instance_id=str(status["backend"]["life"] or ""),
    )
