"""Connects the running node to its observer, and adds its memory, ranks and engines to the facts sent to peers."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Mapping

from kvtierd.base.clock import boottime_seconds
from kvtierd.cluster.coordination import HASH_SEED
from kvtierd.cluster.peers.facts import EngineFacts, HostMemory, NodeFacts, OwnRank
from kvtierd.cluster.peers.wire import MAX_TEXT_CHARS
from kvtierd.emulator.memory import shm_dir_for
from kvtierd.engines.monitor import EngineMonitor
from kvtierd.engines.output_parser import merged
from kvtierd.gateway.local import LocalGateway
from kvtierd.gateway.scraper import GatewayScraper, GatewayTarget
from kvtierd.host.memory import SHM
from kvtierd.node.assembly import emulation_root
from kvtierd.node.state import Node
from kvtierd.observe.derive import EngineSample, PoolSample
from kvtierd.observe.observer import Poll, Sources
from kvtierd.observe.snapshot import EngineIdentity, EngineSnapshot, GatewaySnapshot, HostSnapshot, Snapshot
from kvtierd.plan.adjustments import ADDED_HOLDER_PREFIX, eviction_thresholds, max_growth_bytes
from kvtierd.plan.fabric_memory import advised_pool_bytes
from kvtierd.plan.model import NodePlan, SsdDisk, UnitSpec
from kvtierd.plan.pool import SHARED_MEMORY_PROTOCOL, host_reserve_bytes, total_bytes
from kvtierd.plan.shares import EngineShare
from kvtierd.plan.units import META_ID, pool_id
from kvtierd.pool.curve.feed import CurveFeed
from kvtierd.pool.link import PoolLink
from kvtierd.pool.meta_check import tls_files
from kvtierd.pool.ssd.wear import DiskWatch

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

    def sources(self) -> Sources:
        return Sources(
            node=lambda: self._node.name,
            cluster=self._cluster,
            engines=self._engines,
            pool=self._pool,
            meta_tls=lambda: tls_files(self._node.plan.tls) if self._node.plan is not None else None,
            headroom_bytes=lambda: self._node.settings.pool.host_free,
            shm_directory=self._shm_directory,
            holders=self._holders,
            shares=self._shares,
            room_bytes=self._room_bytes,
            peers=self._peers,
            engines_elsewhere=self._engines_elsewhere,
            gateway=self._gateway_snapshot,
            disks=lambda: [self._disk_watch.snapshot(disk) for disk in self._disks()],
            curve=self._curve.current,
            polls={
                "gateway metrics": Poll(GATEWAY_SECONDS, self._gateway_runs, self._poll_gateway),
                "disk counters": Poll(DISK_SECONDS, lambda: bool(self._disks()), self._poll_disks),
            },
        )

    def add_facts(self, facts: NodeFacts, snapshot: Snapshot | None) -> NodeFacts:
        """Returns ``facts`` with this node's memory, ranks and engines added."""
        host = snapshot.host if snapshot is not None else None
        memory = None
        if host is not None and host.available_bytes is not None:
            memory = HostMemory(
                host.available_bytes,
                # 0 stands for unknown; ``_peers`` turns it back into ``None``.
                host.total_bytes or 0,
                host.headroom_bytes,
                host.room_bytes,
                host.holders,
                host.shares,
            )
        engines = tuple(
            EngineFacts(e.unit, e.group, e.hash_seed, e.model, e.block_tokens)
            for e in (sample.engine for sample in self._engines())
            if e.uses_pool
        )
        ranks = tuple(OwnRank(rank, unit) for rank, (_, unit) in sorted(self._own_ranks().items()))
        return dataclasses.replace(facts, memory=memory, ranks=ranks, engines=engines)

    # -- parts

    def _cluster(self) -> tuple[str, bool]:
        return self._node.membership.master, self._node.membership.is_master

    def _engines(self) -> list[EngineSample]:
        node = self._node
        samples = []
        for unit in map(node.supervisor.running_spec, node.plan.units) if node.plan is not None else ():
            view = node.view(unit.id)
            if unit.kind != "engine" or view is None:
                continue
            sample = self._monitor.scraper.samples.get(unit.id)
            observation, at_seconds = (sample.observation, sample.at_seconds) if sample else (None, None)
            # The log fills gaps in the metrics.
            if observation is not None and unit.id in self._monitor.lines.readings:
                observation = merged(self._monitor.lines.readings[unit.id], observation)
            # A count must begin at zero, or the first failures would be taken for its starting point.
            if (
                observation is not None
                and observation.failed_loads is None
                and unit.on_failed_load != "unknown"
            ):
                observation = observation.model_copy(update={"failed_loads": 0})
            engine = EngineSnapshot(
                unit.id,
                instance=view.instance if view.pid is not None else None,
                ready=view.ready,
                at_seconds=at_seconds,
                problem=self._monitor.scraper.problems.get(unit.id, ""),
                group=unit.group or "",
                uses_pool=unit.uses_pool,
                registered=self._link.recovery.connected(unit.id, view.instance) if unit.uses_pool else None,
                has_stopped_dialling=self._link.has_stopped_dialling(unit.id),
                can_switch_l3=unit.talk is not None and bool(unit.talk.l3_detach),
                l3_detached=node.detached.is_off(view.id, view.instance),
                hash_seed=unit.env.get(HASH_SEED),
                l2_capacity_bytes=unit.l2_bytes,
                hung=self._monitor.hangs.reason(unit.id),
                handovers=self._monitor.handovers.state_of(unit.id),
                benefit=self._monitor.benefits.of(unit),
                has_metrics=bool(unit.metrics_url),
                ignores_failed_loads=unit.on_failed_load == "ignores",
            )
            samples.append(EngineSample(engine, observation))
        return samples

    def _pool(self) -> PoolSample | None:
        node = self._node
        plan = self._node.plan
        _, is_master = self._cluster()
        if plan is None or plan.meta is None or self._link.keeper is None or not is_master:
            return None
        meta = node.view(META_ID)
        high, low = self._thresholds()
        return PoolSample(
            instance=meta.instance if meta is not None and meta.pid is not None else None,
            state=self._link.keeper.pool,
            metrics_base_url=plan.meta.metrics_url,
            log_file=f"{node.settings.paths.logs}/memcache/logs/mmc-meta.log",
            evict_high_percent=high,
            evict_low_percent=low,
            owners=self._owners(),
            ignored_handshakes_seconds=self._link.ignored_handshakes_seconds,
        )

    def _gateway(self) -> GatewayTarget | None:
        node = self._node
        plan = node.plan.gateway if node.plan is not None else None
        if plan is None or plan.unit is None or plan.driver not in node.plugins.gateways:
            return None
        view = node.view(plan.unit)
        instance = view.instance if view is not None and view.pid is not None else None
        return GatewayTarget(plan, node.plugins.gateways[plan.driver], instance)

    def _gateway_runs(self) -> bool:
        target = self._gateway()
        return target is not None and target.instance is not None

    async def _poll_gateway(self) -> None:
        if (target := self._gateway()) is not None:
            await self._gateway_scraper.poll(target, boottime_seconds)

    def _gateway_snapshot(self) -> GatewaySnapshot | None:
        if (target := self._gateway()) is None:
            return None
        scraped = self._gateway_scraper.snapshot(target)
        local = self._local_gateway
        healthy = scraped.healthy_workers
        if healthy is not None:
            # The gateway counts kvtierd's placeholders as healthy workers, but they are not engines.
            healthy = max(0, healthy - local.placeholders.routed)
        return dataclasses.replace(scraped, healthy_workers=healthy, models=local.by_model())

    def _disks(self) -> tuple[SsdDisk, ...]:
        plan = self._node.plan
        return plan.ssd.disks if plan is not None and plan.ssd is not None else ()

    async def _poll_disks(self) -> None:
        await self._disk_watch.poll(self._disks(), boottime_seconds())

    def _thresholds(self) -> tuple[int, int]:
        node = self._node
        return eviction_thresholds(node.settings.pool, node.plan.ssd if node.plan else None, node.adjusted)

    def _own_ranks(self) -> dict[int, tuple[str, str]]:
        return {
            rank: (self._node.name, c.unit) for c in self._link.recovery.clients.values() for rank in c.ranks
        }

    def _owners(self) -> Mapping[int, tuple[str, str]]:
        """The node and unit behind each rank of the pool. For a rank that a peer claims too, this node's unit wins."""
        owners: dict[int, tuple[str, str]] = {}
        for peer, facts in self._fresh_facts():
            owners |= {r.rank: (peer, r.unit) for r in facts.ranks}
        return owners | self._own_ranks()

    def _holders(self) -> tuple[str, ...]:
        """The pool holders that the policy has added, without those from the settings."""
        plan = self._node.plan
        prefix = pool_id(ADDED_HOLDER_PREFIX)
        return tuple(u.id for u in plan.units if u.id.startswith(prefix)) if plan is not None else ()

    def _shares(self) -> tuple[EngineShare, ...]:
        node = self._node
        plan = self._node.plan
        if plan is None:
            return ()
        shares = []
        for share in plan.pool.shares:
            spec = plan.unit(share.unit)
            view = node.view(share.unit)
            if spec is not None and view is not None:
                shares.append(dataclasses.replace(share, group=self._group(plan, spec), serving=view.serving))
        return tuple(shares)

    def _group(self, plan: NodePlan, spec: UnitSpec) -> str:
        """Names the engines that take this one's requests. The parts of a multi-host engine cannot."""
        if self._node.spanned_nodes(spec):
            return ""
        worker = plan.gateway.workers.get(spec.id) if plan.gateway is not None else None
        if spec.group:
            return spec.group
        if worker is None:
            return ""
        return f"{worker.role} {worker.served_name or worker.model}"[:MAX_TEXT_CHARS]

    def _shm_directory(self) -> str:
        plan = self._node.plan
        if plan is None or not plan.emulated:
            return SHM
        directory = shm_dir_for(emulation_root(self._node.settings))
        return str(directory) if directory.is_dir() else SHM  # stop --all removes it

    def _room_bytes(self, host: HostSnapshot) -> int | None:
        """How much the policy may add to the pool on this host, by the tightest limit; ``None`` if unknown."""
        plan = self._node.plan
        pool = self._node.settings.pool
        if plan is None or host.available_bytes is None:
            return None
        # The factor must stay above ``SHORT_CLEAR`` in policy/rules/pool.py, whose ``_no_room_advice`` repeats it.
        limits = [host.available_bytes - 2 * pool.host_free]  # or the rule host-short would take it back
        if plan.pool.protocol == SHARED_MEMORY_PROTOCOL and not plan.hugepages.pages:
            if host.shm_free_bytes is None:
                return None
            limits.append(host.shm_free_bytes)
        if host.total_bytes:
            # The pool lies in the hugepages where there are any, so the two sizes are not added.
            bound_bytes = max(total_bytes(plan.pool), plan.hugepages.pages * plan.hugepages.page_size_bytes)
            limits.append(host.total_bytes - host_reserve_bytes(pool, host.total_bytes) - bound_bytes)
        if plan.fabric_memory_bytes is not None:
            limits.append(advised_pool_bytes(plan.fabric_memory_bytes) - total_bytes(plan.pool))
        if pool.dram_max is not None and plan.pool.placement == "standalone":
            limits.append(pool.dram_max - total_bytes(plan.pool))
        return max_growth_bytes(
            plan.pool,
            devices=None if plan.emulated else plan.dies,
            added=len(host.holders),
            spare_bytes=min(limits),
        )

    def _peers(self) -> list[HostSnapshot]:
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
                )
            )
        return hosts

    def _engines_elsewhere(self) -> list[EngineIdentity]:
        return [
            EngineIdentity(name, e.unit, e.group, e.hash_seed, e.model, e.block_tokens)
            for name, facts in self._fresh_facts()
            for e in facts.engines
        ]

    def _fresh_facts(self) -> Iterable[tuple[str, NodeFacts]]:
        """The facts that peers reported, except those older than ``[policy] stale``."""
        return self._node.membership.peer_facts(self._node.settings.policy.stale).items()
