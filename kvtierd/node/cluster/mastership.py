"""The cluster's part of the daemon's loop: what this node is, and what follows from it for units, endpoint and peers.

The decisions are in ``cluster.reconcile``; here they are carried out. A node without a cluster has none of this.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvtierd.cluster.client_recovery import MetaServiceState
from kvtierd.cluster.coordinators.lease import LeaseCoordinator
from kvtierd.cluster.coordinators.standalone import StandaloneCoordinator
from kvtierd.cluster.election.config import LONGEST_LEASE_SECONDS
from kvtierd.cluster.leadership import FOREVER, ClusterView, LeadershipState
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.reconcile import (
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
from kvtierd.files import write_atomic
from kvtierd.node.cluster.coordination import (
    LEASE_EPOCH_FILE,
    Coordination,
    cluster_of_one,
    facts_of,
    make_coordination,
)
from kvtierd.node.cluster.direct import DirectClients, pool_ranks
from kvtierd.node.cluster.remote_clients import RemoteClients, missing_survivors
from kvtierd.plan.units import LEASE_FILE, META_ID
from kvtierd.provision.witness import peer_name
from kvtierd.tier.machine import TierView
from kvtierd.units.guard_file import now_seconds, write_deadline
from kvtierd.units.shutdown import is_shutting_down

if TYPE_CHECKING:
    from kvtierd.node.state import Node

PREPARE_POLL_SECONDS = 0.1
EXTEND_POLL_SECONDS = 0.05
EXTEND_TIMEOUT_SECONDS = 5.0
FRESH_VIEW_SECONDS = 10.0  # an older view may not know of ranks that have joined since
PERMIT_REST_SECONDS = 10.0  # of a permit: left for the switchover itself when the MetaService answers


class Mastership:
    """One node's part in its cluster.

    Args:
        node: The running node.
        part: Its coordinator and its network.

    Attributes:
        clients: This node's clients, where they have no endpoint.
        elsewhere: What the other nodes have to do with a recovery.
        handing_over: Mastership is being given away: nothing starts here.
        clean_epoch: The last epoch that this node ended as the master with nothing in flight.
        tell_more: Adds what others know of the node to what the other nodes are told.
    """

    def __init__(self, node: Node, coordination: Coordination | None = None) -> None:
        self._node = node
        self.clients = DirectClients(node)
        self._use(coordination or cluster_of_one(lambda: node.settings.cluster))
        self.handing_over = False
        self.clean_epoch = 0
        self._lease_file = str(node.runtime / LEASE_FILE)
        self._armed_until_seconds = 0.0
        self._epoch_written = 0
        self._told: LeadershipState | None = None
        self._since_unix_seconds = 0.0
        self._problem = ""
        self._permit_until_seconds = 0.0
        self.tell_more: Callable[[NodeFacts], NodeFacts] = lambda facts: facts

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
            node.settings, name, self.facts, witness=node.witness, meta_runs=self._meta_seen().running
        )
        handlers = coordination.network.handlers
        handlers.prepare, handlers.events = self.prepare, node.events.last
        handlers.change_holders = self.network.handlers.change_holders  # set by the policy controller
        self._use(coordination)
        self.judge_fitness()  # before an election can begin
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
        """What a reload of the settings could not change; "" when it is all in force."""
        if not self.clustered or self._node.settings.cluster == self._joined_with:
            return ""
        return "[cluster] has changed; this node takes part as before until kvtierd is restarted, which no unit notices"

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
        """Does what is due. Never raises for something that the next round may mend."""
        if not self.clustered:
            return  # no lease to enforce, and the plan gives the endpoint its target
        self._tell_of_changes()
        self.judge_fitness()
        self.show()
        for action in reconcile(self._look()):
            try:
                await self._carry_out(action)
            except (KvtierError, OSError) as error:
                self._trouble(f"{type(action).__name__}: {error}")
                return
        self._trouble("")

    def judge_fitness(self) -> None:
        """Tells the coordinator whether this node may become the master."""
        why = self._why_unfit()
        self.coordinator.set_fit(not why, why)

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
        """A switchover to this node is about to come: starts a MetaService, and returns when it answers.

        Args:
            sender: The master, as it says.
            epoch: Under which it is the master.
            seconds: For so long the MetaService may run before this node is the master.

        Raises:
            ClusterError: ``cluster.not-master``: it is not, as far as is known here; ``cluster.not-fit``.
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
            while not self._meta_seen().ready:
                if now_seconds() > until - PERMIT_REST_SECONDS:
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

    async def extend_lease(self) -> None:
        """Before a planned stop of the daemon: lets the MetaService run until the next daemon has started.

        Not when the MetaService ends too: the other nodes would only wait longer. Not in mode etcd: after etcd has
        lost its keys a successor waits for the usual lease only. Call it while coordinator and network still run.
        """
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
                await self._carry_out(ArmGuard(leadership.until_seconds))  # as granted, not as asked for
            except (KvtierError, OSError) as error:
                why = str(error)
                break
            if self._armed_until_seconds >= began + LONGEST_LEASE_SECONDS:
                node.events.add(
                    "info",
                    "cluster.lease-extended",
                    f"the lease is extended: the MetaService runs for {LONGEST_LEASE_SECONDS:g} s without kvtierd",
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
        """What this node says of itself to the others."""
        endpoint = self._node.endpoint_status
        life = endpoint["backend"]["life"] if endpoint is not None else None
        if self.clients.plan is not None:
            life = self.clients.life
        facts = dataclasses.replace(
            facts_of(self._node.plan, self._node.settings),
            endpoint_life=life or "",
            survivors_missing=missing_survivors(endpoint) + self.clients.missing,
            clean_epoch=self.clean_epoch,
        )
        return self.tell_more(facts)

    # -- this node's clients

    def meta_service(self) -> MetaServiceState:
        """The master's MetaService, as the master says."""
        epoch, up, is_open = self._reached()
        view, keeper, led = self.leader_cache.newest, self._node.keeper, self.clients.seen
        if not up or (led is not None and not (led.master and led.epoch == epoch)):
            return MetaServiceState(epoch)
        ranks = None
        if self.is_master:
            ranks = pool_ranks(keeper.pool) if keeper is not None and keeper.pool is not None else None
        elif view is not None and self.leader_cache.age_seconds() < FRESH_VIEW_SECONDS:
            # A master whose MetaService does not answer it yet publishes no ranks.
            ranks = view.pool_ranks or None
        return MetaServiceState(epoch, up, is_open, None if ranks is None else {r.rank: r for r in ranks})

    def client_gate(self) -> str | None:
        """Why a client without an endpoint may not start now."""
        node = self._node
        if not self.clustered:
            return None  # the units are ordered after the local MetaService
        # An endpoint that has not reported yet counts as not reaching the master.
        reached = node.endpoint_status is not None and node.endpoint_status["backend"]["reachable"]
        if node.endpoint is not None and not reached:
            return f"waits for the MetaService of {self.master or 'a master'}"
        epoch, up, is_open = self._reached()
        return self.clients.gate(epoch, up=up, is_open=is_open)

    def _reached(self) -> tuple[int, bool, bool]:
        """The master's epoch, whether its MetaService answers, whether newcomers may join."""
        if not self.clustered:
            keeper = self._node.keeper
            up = keeper is not None and keeper.pool is not None and keeper.view.state != "down"
            return 0, up, up and self._tier_serving
        if self.is_master:
            ready = self._meta_seen().ready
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
        """When a round has something to do that nothing else will tell of."""
        leadership = self.coordinator.leadership
        wait_seconds = leadership.serve_after_seconds - now_seconds()
        return wait_seconds if leadership.role == "master" and wait_seconds > 0 else FOREVER

    def show(self) -> None:
        """What status says of the cluster."""
        node, leadership, view = self._node, self.coordinator.leadership, self.leader_cache.newest
        node.role, node.master, node.master_why = leadership.role, self.master, leadership.why
        node.epoch = max(leadership.epoch, view.epoch if view is not None else 0)
        node.view_age_seconds = None if view is None else self.leader_cache.age_seconds()
        if self.is_master:
            node.master_tier = None
        elif view is None or not node.master:
            node.master_tier = TierView(reasons=(leadership.why or "no master is known",))
        else:
            reasons = () if view.tier_state == "joinable" else (f"as {view.master}, the master, says",)
            node.master_tier = TierView(view.tier_state, reasons, "serving")  # type: ignore[arg-type]
        found = [self.network.problem, self._coordination.security.problem]
        if leadership.role == "unknown":
            found.append(f"who is the master is not known: {leadership.why}")
        found.append(self.outdated)
        found += [f"{name}: {text}" for name, texts in self.network.differences().items() for text in texts]
        node.cluster_problems = [text for text in found if text]

    # -- looking

    def _meta_seen(self) -> MetaSample:
        meta = self._node.view(META_ID)
        return MetaSample(
            running=meta is not None and meta.pid is not None,
            ready=meta is not None and meta.state == "ready",
        )

    @property
    def _tier_serving(self) -> bool:
        keeper = self._node.keeper
        return keeper is not None and keeper.view.phase == "serving"

    def _look(self) -> ReconcileInput:
        node = self._node
        keeper = node.keeper
        return ReconcileInput(
            now_seconds=now_seconds(),
            node=self._name,
            leadership=self.coordinator.leadership,
            view=self.leader_cache.newest,
            meta=self._meta_seen(),
            endpoint=_endpoint_seen(node.endpoint_status, self._name),
            clients=self.clients.seen,
            tier_state=keeper.view.state if keeper is not None else "down",
            # From this moment the endpoint here serves too; that the MetaService has to prove itself for some seconds
            # more is no reason to keep the other nodes waiting longer than this one.
            tier_serving=self._tier_serving,
            armed_until_seconds=self._armed_until_seconds,
            handing_over=self.handing_over,
            permit_until_seconds=self._permit_until_seconds,
        )

    def _tell_of_changes(self) -> None:
        leadership, view = self.coordinator.leadership, self.leader_cache.newest
        if view is not None and view.master != self._name:
            self.remote_clients.epoch_before = view.epoch
        self.network.leadership = leadership  # what it tells the others
        before, self._told = self._told, leadership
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

    # -- doing

    async def _carry_out(self, action: ReconcileAction) -> None:
        node = self._node
        match action:
            case ArmGuard(until_seconds):
                if (
                    node.plan is not None
                    and (meta := node.plan.unit(META_ID)) is not None
                    and meta.guard_file
                ):
                    write_deadline(self._lease_file, until_seconds)
                    if self.is_master:
                        self._remember_epoch()
                self._armed_until_seconds = until_seconds
            case KillMeta(why):
                node.events.add(
                    "warning", "cluster.meta-killed", f"the MetaService is killed: {why}", unit=META_ID
                )
                await self.end_meta(why)
            case WantMeta():
                node.supervisor.set_suspended(META_ID, "")
            case SuspendMeta(why):
                node.supervisor.set_suspended(META_ID, why)
            case PointEndpoint(epoch, target):
                await self._point(epoch, target)
            case PointClients(epoch, master):
                await self.clients.point(epoch, master)
            case OpenEndpoint():
                if node.endpoint is not None:
                    await node.endpoint.serve()
                    await node.endpoint.admit("all")
            case Publish():
                self._publish(action)

    def _remember_epoch(self) -> None:
        """For the daemon after this one, which goes on with the lease that the guard enforces."""
        epoch = self.coordinator.leadership.epoch
        if epoch != self._epoch_written:
            write_atomic(self._node.runtime / LEASE_EPOCH_FILE, str(epoch).encode())
            self._epoch_written = epoch

    async def end_meta(self, why: str) -> None:
        """SIGKILL to the MetaService: its part is over, in order or not. Raises ``UnitError``."""
        self._disarm()
        self._node.supervisor.set_suspended(META_ID, why)
        await self._node.supervisor.kill_now(META_ID)

    def _disarm(self) -> None:
        self._armed_until_seconds = 0.0
        if Path(self._lease_file).exists():
            write_deadline(self._lease_file, 0.0)

    async def _point(self, epoch: int, target: str) -> None:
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
        node.supervisor.wake()  # what follows from it is due at once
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
                # Without endpoints clients may be told a name; where it leads to, this says.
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

    def _trouble(self, text: str) -> None:
        if text and text != self._problem:
            self._node.events.add("error", "cluster.trouble", text)
        self._problem = text


def _endpoint_seen(status: Mapping[str, Any] | None, node: str) -> EndpointSample | None:
    """The endpoint's status as the duties need it; an endpoint of before epochs is none."""
    if status is None:
        return None
    target, told, seen = status["target"], int(status["epoch"]), int(status["epoch_seen"])
    # Once a peer has named a later epoch, the endpoint relays nothing until it gets a target again, even the same one.
    relays = target is not None and told > 0 and told >= seen
    return EndpointSample(
        epoch=max(told, seen),
        target=str(target.get("peer", node)) if relays else "",
        mode=str(status["mode"]),
        admission=str(status["admission"]),
        life=str(status["backend"]["life"] or ""),
    )
