"""Connects the running node to its observer, and adds its memory, ranks and engines to the facts sent to peers."""

import dataclasses
from collections.abc import Iterator

from kvtierd.base.clock import boottime_seconds
from kvtierd.cluster.coordination import HASH_SEED
from kvtierd.cluster.peers.facts import EngineFacts, HostMemory, NodeFacts, OwnRank
from kvtierd.cluster.peers.limits import to_line
from kvtierd.daemon.memory_watch import MemoryWatch
from kvtierd.emulator.memory import shm_dir_for
from kvtierd.engines.monitor import EngineMonitor
from kvtierd.engines.output_parser import merge_observations
from kvtierd.gateway.local import LocalGateway
from kvtierd.gateway.scraper import GatewayScraper, GatewayTarget
from kvtierd.host.memory import SHM
from kvtierd.node.planning.inputs import emulation_root
from kvtierd.node.state import Node
from kvtierd.observe.derive import EngineSample, PoolSample
from kvtierd.observe.observer import Poll, Sources
from kvtierd.observe.snapshot import EngineIdentity, EngineSnapshot, GatewaySnapshot, HostSnapshot, Snapshot
from kvtierd.plan.adjustments import ADDED_HOLDER_PREFIX, eviction_thresholds, max_growth_bytes
from kvtierd.plan.model import NodePlan, SsdDisk, UnitSpec
from kvtierd.plan.pool.fabric_memory import advised_pool_bytes
from kvtierd.plan.pool.memory import SHARED_MEMORY_PROTOCOL, host_reserve_bytes, total_pool_bytes
from kvtierd.plan.shares import EngineShare
from kvtierd.plan.unit_memory import list_grown_units
from kvtierd.plan.units import META_ID, pool_id
from kvtierd.pool.curve.feed import CurveFeed
from kvtierd.pool.link import PoolLink
from kvtierd.pool.meta_check import tls_files
from kvtierd.pool.ssd.wear import DiskWatch
from kvtierd.units.views import UnitView

GATEWAY_SECONDS = 5.0
DISK_SECONDS = 10.0


class NodeSources:
    """Gives the observer the state of the node's components."""

    def __init__(
        self,
        node: Node,
        pool: PoolLink,
        engines: EngineMonitor,
        curve: CurveFeed,
        gateway: LocalGateway,
        gateway_scraper: GatewayScraper,
    ) -> None:
        self._local_gateway = gateway
        self._node = node
        self._link = pool
        self._monitor = engines
        self._curve = curve
        self._gateway_scraper = gateway_scraper
        self._disk_watch = DiskWatch(node.access.view)
        self._memory_watch = MemoryWatch(node)

    def make_sources(self) -> Sources:
        """Returns the callbacks and polls through which the observer reads the node."""
        return Sources(
            node=lambda: self._node.name,
            cluster=self._master_info,
            engines=self._engine_samples,
            pool=self._pool_sample,
            meta_tls=lambda: tls_files(self._node.plan.tls) if self._node.plan is not None else None,
            headroom_bytes=lambda: self._node.settings.pool.host_free,
            shm_directory=self._shm_directory,
            holders=self._added_holders,
            shares=self._engine_shares,
            units=self._memory_watch.units,
            room_bytes=self._room_bytes,
            peers=self._peer_snapshots,
            engines_elsewhere=self._peer_engines,
            gateway=self._gateway_snapshot,
            disks=lambda: [self._disk_watch.snapshot(disk) for disk in self._planned_disks()],
            curve=self._curve.current_curve,
            polls={
                "gateway metrics": Poll(GATEWAY_SECONDS, self._is_gateway_running, self.poll_gateway),
                "disk counters": Poll(DISK_SECONDS, lambda: bool(self._planned_disks()), self._poll_disks),
                "memory of units": Poll(0.0, self._memory_watch.is_sample_due, self._memory_watch.sample),
            },
        )

    def add_facts(self, facts: NodeFacts, snapshot: Snapshot | None) -> NodeFacts:
        """Returns a copy of ``facts`` with this node's memory, ranks and those engines that use the pool.

        ``snapshot`` supplies only the memory.
        """
        host = snapshot.host if snapshot is not None else None
        memory = None
        if host is not None and host.available_bytes is not None:
            memory = HostMemory(
                host.available_bytes,
                # 0 stands for unknown; ``_peer_snapshots`` turns it back into ``None``.
                host.total_bytes or 0,
                host.headroom_bytes,
                host.room_bytes,
                host.holders,
                host.shares,
                list_grown_units(host.units),
            )
        engines = tuple(
            EngineFacts(unit.id, unit.group or "", unit.env.get(HASH_SEED))
            for unit, _ in self._list_engines()
            if unit.uses_pool
        )
        ranks = tuple(OwnRank(rank, unit) for rank, unit in sorted(self._link.own_ranks().items()))
        return dataclasses.replace(facts, memory=memory, ranks=ranks, engines=engines)

    # -- parts

    def _master_info(self) -> tuple[str, bool]:
        """Returns the master's name, and whether this node is the master."""
        return self._node.membership.master, self._node.membership.is_master

    def _list_engines(self) -> Iterator[tuple[UnitSpec, UnitView]]:
        """Yields the running specification and the view of each planned engine that the supervisor knows."""
        node = self._node
        for unit in map(node.supervisor.running_spec, node.plan.units) if node.plan is not None else ():
            view = node.view(unit.id)
            if unit.kind == "engine" and view is not None:
                yield unit, view

    def _engine_samples(self) -> list[EngineSample]:
        """Returns each planned engine's state with its last metrics, whose gaps are filled from its log."""
        node = self._node
        samples = []
        for unit, view in self._list_engines():
            sample = self._monitor.scraper.samples.get(unit.id)
            observation, at_seconds = (sample.observation, sample.at_seconds) if sample else (None, None)
            # The log fills gaps in the metrics.
            if observation is not None and unit.id in self._monitor.lines.readings:
                observation = merge_observations(self._monitor.lines.readings[unit.id], observation)
            if observation is not None and unit.pool_guard is not None:
                failed_loads = node.guards.report_of(unit.id).failed_loads
                observation = observation.model_copy(update={"failed_loads": failed_loads})
            # A count must begin at zero, or the first failures would be taken for its starting point.
            if (
                observation is not None
                and observation.failed_loads is None
                and unit.on_failed_load != "unknown"
            ):
                observation = observation.model_copy(update={"failed_loads": 0})
            proof = node.proofs.records.get(unit.id) if view.started else None
            engine = EngineSnapshot(
                unit.id,
                instance=view.instance if view.pid is not None else None,
                ready=view.ready,
                at_seconds=at_seconds,
                problem=self._monitor.scraper.problems.get(unit.id, ""),
                group=unit.group or "",
                uses_pool=unit.uses_pool,
                registered=self._link.recovery.is_connected(unit.id, view.instance)
                if unit.uses_pool
                else None,
                has_stopped_dialling=self._link.has_stopped_dialling(unit.id),
                can_switch_l3=unit.talk is not None and bool(unit.talk.l3_detach),
                l3_detached=node.detached.is_detached(view.id, view.instance),
                pool_lost=bool(
                    node.guards.why_no_pool(unit.id, view.instance)
                    or node.proofs.why_convicted(unit.id)
                    or node.proofs.why_unproved(unit.id)
                ),
                proof_verdict=proof.verdict.value if proof else "",
                proof_unix_seconds=proof.at_unix_seconds or None if proof else None,
                hash_seed=unit.env.get(HASH_SEED),
                l2_capacity_bytes=unit.l2_bytes,
                hung=self._monitor.hangs.hang_reason(unit.id),
                handovers=self._monitor.handovers.state_of(unit.id),
                accepted_draft_share=self._monitor.drafts.share_of(unit.id, view.instance),
                benefit=self._monitor.benefits.benefit_of(unit),
                has_metrics=bool(unit.metrics_url),
                ignores_failed_loads=unit.on_failed_load == "ignores",
                discards_failed_loads=unit.on_failed_load not in {"ignores", "unknown"},
            )
            samples.append(EngineSample(engine, observation))
        return samples

    def _pool_sample(self) -> PoolSample | None:
        """Returns what the observer needs to read the MetaService; ``None`` without a pool or on a follower."""
        node = self._node
        plan = self._node.plan
        _, is_master = self._master_info()
        if plan is None or plan.meta is None or self._link.controller is None or not is_master:
            return None
        meta = node.view(META_ID)
        high, low = self._eviction_thresholds()
        return PoolSample(
            instance=meta.instance if meta is not None and meta.pid is not None else None,
            state=self._link.controller.pool,
            metrics_base_url=plan.meta.metrics_url,
            log_file=f"{node.settings.paths.logs}/memcache/logs/mmc-meta.log",
            evict_high_percent=high,
            evict_low_percent=low,
            owners=self._link.rank_owners(),
            ignored_handshakes_seconds=self._link.ignored_handshakes_seconds,
        )

    def _gateway_target(self) -> GatewayTarget | None:
        """Returns the plan, driver and instance of this node's gateway; ``None`` without a gateway or driver."""
        node = self._node
        plan = node.plan.gateway if node.plan is not None else None
        if plan is None or plan.unit is None or plan.driver not in node.plugins.gateways:
            return None
        view = node.view(plan.unit)
        instance = view.instance if view is not None and view.pid is not None else None
        return GatewayTarget(plan, node.plugins.gateways[plan.driver], instance)

    def _is_gateway_running(self) -> bool:
        target = self._gateway_target()
        return target is not None and target.instance is not None

    async def poll_gateway(self) -> None:
        if (target := self._gateway_target()) is not None:
            await self._gateway_scraper.poll(target, boottime_seconds)

    def _gateway_snapshot(self) -> GatewaySnapshot | None:
        """Returns the gateway's last figures, not counting placeholder workers; ``None`` without a gateway."""
        if (target := self._gateway_target()) is None:
            return None
        scraped = self._gateway_scraper.snapshot(target)
        local = self._local_gateway
        healthy = scraped.healthy_workers
        if healthy is not None:
            # The gateway counts kvtierd's placeholders as healthy workers, but they are not engines. Nor is each rank.
            healthy = max(0, healthy - local.placeholders.routed_count - local.further_ranks)
        return dataclasses.replace(scraped, healthy_workers=healthy, models=local.count_routed_by_model())

    def _planned_disks(self) -> tuple[SsdDisk, ...]:
        plan = self._node.plan
        return plan.ssd.disks if plan is not None and plan.ssd is not None else ()

    async def _poll_disks(self) -> None:
        await self._disk_watch.poll(self._planned_disks(), boottime_seconds())

    def _eviction_thresholds(self) -> tuple[int, int]:
        """Returns the high and low eviction thresholds in force, in percent."""
        node = self._node
        return eviction_thresholds(node.settings.pool, node.plan.ssd if node.plan else None, node.adjusted)

    def _added_holders(self) -> tuple[str, ...]:
        """Returns the ids of the pool holders that the policy has added, without those from the settings."""
        plan = self._node.plan
        prefix = pool_id(ADDED_HOLDER_PREFIX)
        return tuple(u.id for u in plan.units if u.id.startswith(prefix)) if plan is not None else ()

    def _engine_shares(self) -> tuple[EngineShare, ...]:
        """Returns each engine's planned share of the pool's memory, with its group and whether it serves."""
        node = self._node
        plan = self._node.plan
        if plan is None:
            return ()
        shares = []
        for share in plan.pool.shares:
            spec = plan.unit(share.unit)
            view = node.view(share.unit)
            if spec is not None and view is not None:
                shares.append(
                    dataclasses.replace(share, group=self._replica_group(plan, spec), serving=view.serving)
                )
        return tuple(shares)

    def _replica_group(self, plan: NodePlan, spec: UnitSpec) -> str:
        """Returns a name for the engines that can take this engine's requests: its group, or role and model.

        Returns "" for an engine without group or gateway, and for a multi-host engine, whose parts cannot stand in for
        each other.
        """
        if self._node.spanned_nodes(spec):
            return ""
        worker = plan.gateway.workers.get(spec.id) if plan.gateway is not None else None
        if spec.group:
            return spec.group
        if worker is None:
            return ""
        return to_line(f"{worker.role} {worker.served_name or worker.model}")

    def _shm_directory(self) -> str:
        """Returns /dev/shm, or in emulation the emulator's own directory if that exists."""
        plan = self._node.plan
        if plan is None or not plan.emulated:
            return SHM
        directory = shm_dir_for(emulation_root(self._node.settings))
        return str(directory) if directory.is_dir() else SHM  # stop --all removes it

    def _room_bytes(self, host: HostSnapshot) -> int | None:
        """Returns how much the policy may add to the pool on this host, by the tightest limit; ``None`` if unknown."""
        plan = self._node.plan
        pool = self._node.settings.pool
        if plan is None or host.available_bytes is None:
            return None
        # The factor must stay above ``HOST_SHORT_CLEAR_FACTOR`` in policy/rules/pool.py, whose ``_no_room_advice``
        # repeats it.
        limits = [host.available_bytes - 2 * pool.host_free]  # or the rule host-short would take it back
        if plan.pool.protocol == SHARED_MEMORY_PROTOCOL and not plan.hugepages.pages:
            if host.shm_free_bytes is None:
                return None
            limits.append(host.shm_free_bytes)
        if host.total_bytes:
            # The pool lies in the hugepages where there are any, so the two sizes are not added.
            bound_bytes = max(
                total_pool_bytes(plan.pool), plan.hugepages.pages * plan.hugepages.page_size_bytes
            )
            limits.append(host.total_bytes - host_reserve_bytes(pool, host.total_bytes) - bound_bytes)
        if plan.fabric_memory_bytes is not None:
            limits.append(advised_pool_bytes(plan.fabric_memory_bytes) - total_pool_bytes(plan.pool))
        if pool.dram_max is not None and plan.pool.placement == "standalone":
            limits.append(pool.dram_max - total_pool_bytes(plan.pool))
        return max_growth_bytes(
            plan.pool,
            devices=None if plan.emulated else plan.dies,
            added=len(host.holders),
            spare_bytes=min(limits),
        )

    def _peer_snapshots(self) -> list[HostSnapshot]:
        """Returns the memory that each peer has last reported; empty unless this node is the master."""
        if not self._node.membership.is_master:
            return []
        network = self._node.membership.network
        hosts = []
        for name, link in network.links.items():
            if link.facts is None or link.facts.memory is None or link.facts_at_seconds is None:
                continue
            memory = link.facts.memory
            hosts.append(
                HostSnapshot(
                    node=name,
                    at_seconds=link.facts_at_seconds,
                    available_bytes=memory.available_bytes,
                    total_bytes=memory.total_bytes or None,
                    headroom_bytes=memory.headroom_bytes,
                    holders=memory.holders,
                    room_bytes=memory.room_bytes,
                    shares=memory.shares,
                    units=memory.grown_units,
                )
            )
        return hosts

    def _peer_engines(self) -> list[EngineIdentity]:
        """Returns the peers' engines that use the pool, except for peers whose facts are stale."""
        return [
            EngineIdentity(name, e.unit, e.group, e.hash_seed)
            for name, facts in self._node.membership.peer_facts(self._node.settings.policy.stale).items()
            for e in facts.engines
        ]
