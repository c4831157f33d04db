"""The state of the running node, which the daemon's loop writes and the verbs read."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from kvtierd.pool.clients.recovery import ClientRecovery
from kvtierd.endpoint.control import EndpointControl
from kvtierd.endpoint.status import relay_counts
from kvtierd.engines.l3_switch import DetachedEngines
from kvtierd.node.restart_queue import Restart, RestartQueue
from kvtierd.base.events import EventLog
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.daemon.report import NodeState, disk_problems, tier_messages, unit_problems
from kvtierd.engines.scraper import EngineScraper
from kvtierd.engines.output import LineObserver
from kvtierd.observe.snapshot import ClusterState, Snapshot
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, Adjustments
from kvtierd.plan.model import NodePlan
from kvtierd.plan.resize import pending_notes
from kvtierd.plan.units import resolve_unit
from kvtierd.plan.upgrade import upgrade_notes
from kvtierd.plugins import PluginSet
from kvtierd.node.carry_out import HugepageState
from kvtierd.node.identities import Identities
from kvtierd.settings import Settings
from kvtierd.pool.keeper import TierKeeper
from kvtierd.pool.machine import NO_POOL, TierView
from kvtierd.units.backend import UnitBackend
from kvtierd.units.supervisor import Supervisor
from kvtierd.units.views import UnitView


@dataclasses.dataclass(slots=True)
class Node:
    """The running node.

    Attributes:
        settings_file, settings: Where the settings are, and what was last accepted.
        witness: It only votes for a master; it has no plan and runs nothing.
        backend_note: Why the backend is not the one that was asked for.
        plan: The plan in force, ``None`` until there is one.
        adjusted: The policy's adjustments to the settings, as in the plan in force.
        planned: This daemon has made its first attempt to plan; no unit starts before.
        problems: Problems with the settings or the plan; those of units and tier are not included.
        detached: The engines whose L3 an operator or the policy has detached.
        keeper, endpoint, endpoint_status: The tier keeper, the endpoint's control client and its last status.
        exporter_problem: Why the metrics server is not listening.
        mastership: Its role in its cluster, which may be a cluster of one.
        gateway: Keeps its engines in the lists of the gateways.
        restarts: The queue of restart requests.
        recovery: Which of the pool's clients here are connected.
        joined_bytes: By unit and instance id, the provider size with which members joined the pool under an earlier plan.
        clean_stop_instance: The MetaService instance that was quiesced before its stop.
        cluster: Role, master and epoch as this node sees them.
        master_tier: The tier state published by the master; ``None`` on the master itself.
        paused: The operator's reason for pausing the node; ``None`` when it is not paused.
        unused_hugepages: Says that the running pool is not in its hugepages, or "".
        start_problems: What doctor's checks before a start have found.
    """

    settings_file: Path
    settings: Settings
    plugins: PluginSet
    events: EventLog
    backend: UnitBackend
    supervisor: Supervisor
    observer: EngineScraper
    lines: LineObserver
    detached: DetachedEngines
    witness: bool = False
    backend_note: str = ""
    plan: NodePlan | None = None
    adjusted: Adjustments = NO_ADJUSTMENTS
    planned: bool = False
    problems: list[str] = dataclasses.field(default_factory=list)
    hugepages: HugepageState = dataclasses.field(default_factory=HugepageState)
    keeper: TierKeeper | None = None
    endpoint: EndpointControl | None = None
    endpoint_status: Mapping[str, Any] | None = None
    joined_bytes: dict[tuple[str, str | None], int] = dataclasses.field(default_factory=dict)
    clean_stop_instance: str | None = None
    cluster: ClusterState = dataclasses.field(default_factory=ClusterState)
    master_tier: TierView | None = None
    cluster_problems: list[str] = dataclasses.field(default_factory=list)
    paused: str | None = None
    exporter_problem: str = ""
    restarts: RestartQueue = dataclasses.field(init=False)
    mastership: Mastership = dataclasses.field(init=False)
    gateway: GatewayMembership = dataclasses.field(init=False)
    recovery: ClientRecovery = dataclasses.field(default_factory=ClientRecovery)
    identities: Identities = dataclasses.field(init=False)
    key_notes: Sequence[str] = ()
    unused_hugepages: str = ""
    start_problems: Callable[[], list[str]] = list
    current_snapshot: Callable[[], Snapshot] = lambda: Snapshot(0.0, "")
    started_unix_seconds: float = dataclasses.field(default_factory=time.time)

    def __post_init__(self) -> None:
        self.identities = Identities(self.state, self.events.damaged)
        self.gateway = GatewayMembership(self)
        self.restarts = RestartQueue(
            self.units, lambda view: self.recovery.connected(view.id, view.instance), self.gateway
        )
        self.mastership = Mastership(self)

    def units(self) -> dict[str, UnitView]:
        """All units as last seen, by id."""
        return {view.id: view for view in self.supervisor.views()}

    def pool_members(self) -> dict[tuple[str, str | None], int]:
        """The running members of the pool, as ``joined_bytes`` has them."""
        if self.plan is None:
            return {}
        units = [u for u in self.plan.units if not self.supervisor.running_spec(u).awaits_pool]
        planned = {u.id for u in units if u.kind == "pool" or u.uses_pool}
        return {
            run: self.joined_bytes.get(run, self.plan.pool.dram_bytes_per_provider)
            for run in ((v.id, v.instance) for v in self.supervisor.views() if v.pid)
            if run[0] in planned or run in self.joined_bytes
        }

    def incompatible_members(self, plan: NodePlan) -> list[str]:
        """Units that must leave the pool before one of ``plan`` can join: MemCache wants one ``max.dram.size``."""
        size_bytes = plan.pool.dram_bytes_per_provider
        return [unit for (unit, _), joined_bytes in self.pool_members().items() if joined_bytes != size_bytes]

    def queue_restart(self, restart: Restart) -> Restart:
        """Queues a restart request and wakes the loop."""
        self.supervisor.wake()
        return self.restarts.ask(restart)

    @property
    def runtime(self) -> Path:
        """The runtime directory; it does not change while the daemon runs."""
        return Path(self.settings.paths.runtime)

    @property
    def state(self) -> Path:
        """The state directory; it does not change while the daemon runs."""
        return Path(self.settings.paths.state)

    def view(self, unit_id: str) -> UnitView | None:
        """One unit as last seen."""
        return self.supervisor.view(unit_id)

    def remark(self, view: UnitView) -> str:
        """A status note for an engine whose L3 is detached, else ""."""
        if view.pid is None or not self.detached.is_off(view.id, view.instance):
            return ""
        return f"without L3: detached by {self.detached.by(view.id)}; kvtierctl l3 attach {view.name}"

    def resolve(self, name: str) -> str:
        """The id of the unit an operator means. Raises ``UsageError``."""
        return resolve_unit(name, [v.id for v in self.supervisor.views()])

    def _problems(self, views: tuple[UnitView, ...]) -> list[str]:
        """All problems of the node, worst first."""
        found = list(self.problems)
        if self.plan is None and not found and not self.witness:
            found.append("no plan is in force yet: the first one is being made")
        if self.backend_note:
            found.append(self.backend_note)
        if self.plan is not None:
            found += self.plan.left_out.values()
            found += self.plan.ssd.problems() if self.plan.ssd else ()
        found += unit_problems(views)
        waiting = [r for r in self.restarts.requests if r.state == "waiting" and r.detail]
        found += [f"the restart of {r.unit} waits: {r.detail}" for r in waiting]
        found += self.start_problems()
        if self.hugepages.problem:
            found.append(self.hugepages.problem.splitlines()[0])
        found += self.cluster_problems
        found += self.gateway.problems()
        if self.exporter_problem:
            found.append(self.exporter_problem)
        if self.paused is not None:
            found.append(f"paused by an operator{': ' if self.paused else ''}{self.paused}; kvtierctl resume")
        if (self.keeper is not None or self.master_tier is not None) and self.tier.state != "joinable":
            found.append(self.tier.describe())
            found += self._pool_remedies(views)
        found += [f"{unit}: {text}" for unit, text in sorted(self.observer.problems.items())]
        found += [f"{unit}: {text}" for unit, text in sorted(self.lines.problems.items())]
        if self.events.unwritten:
            found.append(f"{self.events.unwritten} events could not be written to {self.state}")
        return found

    def _notes(self) -> list[str]:
        """What an operator should know although nothing is wrong."""
        if self.plan is None:
            return []
        notes = [*pending_notes(self.plan.pool), *upgrade_notes(self.plan, self.supervisor.running_digests())]
        return [*notes, *self.key_notes, *filter(None, [self.unused_hugepages])]

    def _pool_remedies(self, views: tuple[UnitView, ...]) -> list[str]:
        """What only an operator can do for a pool that lacks memory while its MetaService is up."""
        if self.tier.state != "meta_up" or self.plan is None:
            return []
        holds = "pool" if self.plan.pool.placement == "standalone" else "engine"
        found = [
            f"{v.id} is stopped and brings no memory to the pool; kvtierctl start {v.id}"
            for v in views
            if v.kind == holds and v.state == "stopped"
        ]
        if self.endpoint_status is not None and not (backend := self.endpoint_status["backend"])["reachable"]:
            found.append(
                f"the endpoint does not reach the MetaService ({backend['last_error'] or 'no answer'});"
                " if that lasts, kvtierctl doctor checks the connection"
            )
        return found

    @property
    def tier(self) -> TierView:
        """The last known state of the tier, from the master or the local keeper."""
        if self.master_tier is not None:
            return self.master_tier
        if self.keeper is not None:
            return self.keeper.view
        if self.plan is not None and self.plan.master not in {"", self.plan.node}:
            return TierView(reasons=(f"managed by {self.plan.master}",))
        return TierView() if self.settings.has_pool else NO_POOL

    def snapshot(self) -> NodeState:
        """Everything the status is made of, at this moment."""
        now = time.time()
        views = self.supervisor.views()
        fresh_seconds = 3 * self.settings.observe.interval + 2
        observed = self.current_snapshot()
        tiers = tier_messages(observed, self.tier, fresh_seconds=fresh_seconds)
        if not self.settings.has_pool:  # an engine may still have an L3 of its own
            tiers = [tier for tier in tiers if tier.name != "L3" or tier.query_tokens]
        relays, relay_failures = relay_counts(self.endpoint_status)
        return NodeState(
            plan=self.plan,
            views=views,
            remarks={view.id: self.remark(view) for view in views},
            tier=self.tier,
            tiers=tiers if self.plan else (),
            endpoint=self.endpoint_status,
            hugepages=self.hugepages,
            problems=self._problems(views) + disk_problems(observed),
            notes=self._notes(),
            backend=self.backend.name,
            cluster=dataclasses.replace(
                self.cluster,
                paused=self.paused is not None,
                relay_processes=relays,
                relay_failures=relay_failures,
            ),
            started_unix_seconds=self.started_unix_seconds,
            now_unix_seconds=now,
        )
