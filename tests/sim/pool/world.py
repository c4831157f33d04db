"""A modelled pool on two hosts, and the real decider beside it. Time goes in ticks; everything follows from a seed.

What an action costs in time is modelled, and what it costs in keys.
"""

import collections
import dataclasses
import hashlib
import random

from kvtierd.observe.snapshot import (
    EngineSnapshot,
    HostSnapshot,
    PoolSnapshot,
    PoolWindow,
    SegmentSnapshot,
    Snapshot,
)
from kvtierd.plan.units import META_ID
from kvtierd.policy.decider import Decider
from kvtierd.policy.limits import DecisionContext
from kvtierd.policy.proposals import (
    AddHolder,
    AttachL3,
    DetachL3,
    Purge,
    Rebalance,
    RemoveHolder,
    RestartUnit,
    SetThresholds,
)
from kvtierd.pool.curve.model import CurveModel
from kvtierd.pool.curve.sample import AccessKind, KeyAccess
from kvtierd.settings.policy import PolicySettings
from tests.sim.pool.model import COUNTERS, Pool

GIB = 1024**3
MIB = 1024**2
TICK_SECONDS = 20.0
WINDOWS = (60, 300, 3600)


@dataclasses.dataclass
class Host:
    node: str
    total_bytes: int
    headroom_bytes: int
    other_bytes: int = 0  # what else takes memory there


@dataclasses.dataclass
class Engine:
    unit: str
    registered: bool = True
    ready: bool = True
    detached: bool = False


@dataclasses.dataclass
class Act:
    at_seconds: float
    proposal: object
    done_seconds: float
    urgent: bool


class World:
    """One run: ``traffic(world, now)`` yields (key, bytes, writer's rank) lookups, ``events(world, now)`` changes things."""

    def __init__(self, scenario, seed, *, decider=True, policy=None):
        self.scenario = scenario
        self.rng = random.Random(f"{scenario.name}/{seed}")
        # Separate sources, so that the traffic is the same with and without actions.
        self.failure_rng = random.Random(f"luck/{seed}")
        self.pool = Pool(*scenario.thresholds, rng=random.Random(f"placement/{seed}"))
        for index, (node, size) in enumerate(scenario.pool):
            self.pool.join(node, f"kvtier-pool-{index}", size)
        self.hosts = [Host(node, total, 8 * GIB, other) for node, total, other in scenario.hosts]
        self.engines = [Engine(f"kvtier-engine-{i}") for i in range(scenario.engines)]
        self.policy = policy or PolicySettings()
        self.decider = Decider(self.policy) if decider else None
        self.now = 0.0
        self.history = collections.deque(maxlen=WINDOWS[-1] // int(TICK_SECONDS) + 1)
        self.acts = []
        self.pending = []
        self.advice = []
        self.pool_frozen_at = None
        self.frozen = None
        self.paused = False
        self.model = CurveModel(0.0) if decider and scenario.curve else None
        self.curve = None
        self.starved_ticks = 0
        self.added = {}  # (node, unit) -> bytes
        self.counted = [0, 0]  # lookups and hits after the warm-up

    # -- what is seen

    def available(self, host):
        added = sum(size for (node, _), size in self.added.items() if node == host.node)
        base = sum(size for node, size in self.scenario.pool if node == host.node)
        return max(0, host.total_bytes - host.other_bytes - added - base)

    def snapshot(self):
        hosts = tuple(
            HostSnapshot(
                node=host.node, at_seconds=self.now, available_bytes=self.available(host),
                total_bytes=host.total_bytes, headroom_bytes=host.headroom_bytes,
                holders=tuple(unit for node, unit in self.added if node == host.node),
                room_bytes=max(0, self.available(host) - 2 * host.headroom_bytes),
            )
            for host in self.hosts
        )  # fmt: skip
        return Snapshot(
            now_seconds=self.now, node=self.hosts[0].node, master=self.hosts[0].node, is_master=True,
            pool=self.pool_snapshot(), host=hosts[0], peers=hosts[1:], curve=self.curve,
            engines=tuple(
                EngineSnapshot(e.unit, group="chat", instance="1", ready=e.ready, at_seconds=self.now,
                              registered=e.registered, can_switch_l3=True, l3_detached=e.detached)
                for e in self.engines
            ),
        )  # fmt: skip

    def pool_snapshot(self):
        if self.pool_frozen_at is not None:
            self.frozen = self.frozen or self._pool_snapshot()
            return self.frozen
        return self._pool_snapshot()

    def _pool_snapshot(self):
        pool, windows = self.pool, {}
        capacity = pool.capacity_bytes
        for seconds in WINDOWS:
            ticks = seconds // int(TICK_SECONDS)
            if len(self.history) <= ticks:
                continue
            before = self.history[-1 - ticks]
            delta = {k: pool.counts[k] - before[k] for k in COUNTERS}
            windows[seconds] = PoolWindow(
                evicted_keys_per_second=delta["evicted_keys"] / seconds,
                evicted_bytes_per_second=delta["evicted_bytes"] / seconds,
                turnovers_per_hour=delta["evicted_bytes"] / capacity * 3600 / seconds if capacity else None,
                failed_allocations=delta["failed"], allocations=delta["allocations"],
                query_keys=delta["queries"], hit_keys=delta["hits"],
            )  # fmt: skip
        return PoolSnapshot(
            at_seconds=self.now, instance="1", capacity_bytes=capacity, used_bytes=pool.used_bytes,
            segments=tuple(
                SegmentSnapshot(f"rank-{s.rank}-dram", "cpu", s.rank, s.total_bytes, s.used_bytes, s.node, s.unit)
                for s in pool.segments
            ),
            stored_keys=len(pool.keys), mean_value_bytes=pool.used_bytes / len(pool.keys) if pool.keys else None,
            evict_high_percent=pool.high, evict_low_percent=pool.low, windows=windows,
        )  # fmt: skip

    # -- what happens

    def run(self):
        ticks = int(self.scenario.hours * 3600 / TICK_SECONDS)
        warm = min(ticks // 3, int(3600 / TICK_SECONDS))
        for tick in range(ticks):
            self.now = tick * TICK_SECONDS
            if self.scenario.events:
                self.scenario.events(self, self.now)
            for key, size, writer_rank in self.scenario.traffic(self, self.now):
                hit = self.pool.look_up(key)
                if not hit:
                    self.pool.put(key, size, writer_rank)
                if self.model:
                    self.sample(key, size, hit)
                if tick >= warm:
                    self.counted[0] += 1
                    self.counted[1] += hit
            self.pool.check()
            if self.model and tick % 15 == 0:
                self.curve = self.model.predict(self.pool_snapshot(), self.now)
            self.history.append(dict(self.pool.counts))
            self.starved_ticks += any(self.available(h) < h.headroom_bytes / 2 for h in self.hosts)
            self.carry_out()
        return self

    def sample(self, key, size, hit):
        key = int.from_bytes(hashlib.sha256(repr(key).encode()).digest()[:8])
        calls = (
            [(AccessKind.LOAD, key), (AccessKind.ALL_LOADS, 0, 1)] if hit else [(AccessKind.STORE, key, size)]
        )
        self.model.add([KeyAccess(self.now, *call) for call in ((AccessKind.LOOKUP, key), *calls)], 0)

    @property
    def hit_rate(self):
        return self.counted[1] / self.counted[0] if self.counted[0] else 0.0

    def carry_out(self):
        if self.decider is None:
            return
        for act in [a for a in self.pending if a.done_seconds <= self.now]:
            self.pending.remove(act)
            ok = self.failure_rng.random() >= self.scenario.failing and self.apply(act.proposal.action)
            self.decider.record_outcome(act.proposal.id, ok=ok, text="", now_seconds=self.now)
        for proposal in self.decider.step(self.snapshot(), DecisionContext(paused=self.paused)):
            if proposal.is_advice:
                self.advice.append((self.now, proposal))
                continue
            act = Act(self.now, proposal, self.now + self.scenario.action_seconds, proposal.urgent)
            self.acts.append(act)
            self.pending.append(act)
            if isinstance(proposal.action, RestartUnit):
                self.set_ready(proposal.action.unit, ready=False)

    def set_ready(self, unit, *, ready):
        for engine in self.engines:
            if engine.unit == unit:
                engine.ready = ready
                engine.registered = engine.registered or ready

    def apply(self, action):
        if isinstance(action, AddHolder):
            host = next(h for h in self.hosts if h.node == action.node)
            if self.available(host) < action.bytes:
                return False
            unit = f"kvtier-pool-added-{self.pool.ranks}"
            self.added[action.node, unit] = action.bytes
            self.pool.join(action.node, unit, action.bytes)
        elif isinstance(action, RemoveHolder):
            if self.added.pop((action.node, action.unit), None) is None:
                return False
            self.pool.leave(action.node, action.unit)
        elif isinstance(action, Rebalance):
            return self.apply(action.add) and self.apply(action.remove)
        elif isinstance(action, SetThresholds):
            self.pool.high, self.pool.low = action.high_percent, action.low_percent
        elif isinstance(action, Purge) or (isinstance(action, RestartUnit) and action.unit == META_ID):
            self.pool.purge()
        elif isinstance(action, RestartUnit):
            self.set_ready(action.unit, ready=True)
        elif isinstance(action, DetachL3 | AttachL3):
            for engine in self.engines:
                if engine.unit == action.engine:
                    engine.detached = isinstance(action, DetachL3)
        return True
