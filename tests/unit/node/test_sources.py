"""What the observer and the other nodes are told: ranks, room, thresholds, peers' memory, engines elsewhere."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kvtierd.cluster.client_recovery import ClientRecovery, MetaServiceState, PoolClient
from kvtierd.cluster.peers.facts import EngineFacts, HostMemory, NodeFacts, OwnRank
from kvtierd.node.policy import sources as node_sources
from kvtierd.node.policy.sources import NodeSources
from kvtierd.observe.engines import TimedObservation
from kvtierd.observe.snapshot import EngineIdentity, HostSnapshot
from kvtierd.plan.adjustments import NO_ADJUSTMENTS, Adjustments
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.units import META_ID
from kvtierd.settings import Settings

from ..decide.scenes import snapshot

GIB = 1024**3
MIB = 1024**2
NOW = 5000.0
ENGINE, HOLDER = "kvtier-engine-e", "kvtier-pool-0"
CLIENTS = {
    HOLDER: PoolClient(HOLDER, "1", holder=True, ranks={0: True}, linked=True),
    ENGINE: PoolClient(ENGINE, "1", ranks={4: False, 5: False}, linked=False),
}


def unit(unit_id: str, kind: str, **more: Any) -> Any:
    return SimpleNamespace(
        **{
            "id": unit_id,
            "kind": kind,
            "group": None,
            "uses_pool": True,
            "talk": None,
            "env": {},
            "l2_bytes": None,
            **more,
        }
    )


class World:
    """A node as its sources see it."""

    def __init__(self) -> None:
        pool = SimpleNamespace(
            protocol="host_shm", placement="standalone", providers=1, dram_bytes_per_provider=8 * GIB,
            alignment_bytes=2 * MIB, extra_holders=(),
        )  # fmt: skip
        talk = SimpleNamespace(l3_detach=("POST /detach",))
        engine = unit(ENGINE, "engine", group="chat", talk=talk, env={"PYTHONHASHSEED": "0"}, l2_bytes=GIB)
        self.plan: Any = SimpleNamespace(
            node="a", units=(unit(META_ID, "meta"), unit(HOLDER, "pool"), engine), pool=pool, emulated=True, dies=2,
            hugepages=SimpleNamespace(pages=0), tls=None, meta=SimpleNamespace(metrics_url="http://127.0.0.1:8000"),
        )  # fmt: skip
        self.views: dict[str, Any] = {
            u.id: SimpleNamespace(id=u.id, instance="1", pid=1, ready=True, state="ready")
            for u in self.plan.units
        }
        self.node: Any = SimpleNamespace(
            plan=self.plan, settings=Settings(pool={"dram": 8 * GIB, "host_free": 4 * GIB}), adjusted=NO_ADJUSTMENTS,
            keeper=SimpleNamespace(pool="the pool"), view=self.views.get,
            supervisor=SimpleNamespace(running_spec=lambda spec: spec),
            observer=SimpleNamespace(samples={}, problems={ENGINE: "no answer"}),
            lines=SimpleNamespace(readings={}), detached=SimpleNamespace(is_off=lambda unit, run: run == "off"),
            state=Path("/nowhere"), recovery=ClientRecovery(),
        )  # fmt: skip
        self.links: dict[str, Any] = {}
        self.node.mastership = SimpleNamespace(master="a", is_master=True, network=SimpleNamespace(links={}))
        self.own = NodeSources(self.node)
        self.asked = self.own.sources()

    def sample_clients(self, *, is_open: bool = True) -> None:
        self.node.recovery.step(MetaServiceState(1, True, is_open), CLIENTS, NOW)

    def join(self, *, is_master: bool = True) -> None:
        self.node.settings = Settings(
            pool={"dram": 8 * GIB, "host_free": 4 * GIB},
            cluster={"mode": "lease", "peers": [{"name": n, "address": f"10.0.0.{i}"} for i, n in enumerate("abc", 1)]},
        )  # fmt: skip
        mastership: Any = SimpleNamespace(
            master="a" if is_master else "b", is_master=is_master,
            network=SimpleNamespace(links=self.links),
        )  # fmt: skip
        self.node.mastership = mastership

    def peer(self, name: str, *, age: float = 1.0, **facts: Any) -> None:
        self.links[name] = SimpleNamespace(facts=NodeFacts(name, **facts), facts_at_seconds=NOW - age)


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    monkeypatch.setattr(node_sources, "boottime_seconds", lambda: NOW)
    return World()


async def test_alone_this_node_is_the_master(world: World) -> None:
    assert world.asked.cluster() == ("a", True)
    assert (world.asked.node(), world.asked.headroom_bytes()) == ("a", 4 * GIB)
    assert (world.asked.peers(), world.asked.engines_elsewhere()) == ([], [])
    world.join(is_master=False)
    assert world.asked.cluster() == ("b", False)


# -- ranks


async def test_ranks_have_owners_here_and_there(world: World) -> None:
    world.join()
    world.peer("b", ranks=(OwnRank(1, HOLDER), OwnRank(5, "kvtier-engine-x")))
    world.sample_clients()
    source = world.asked.pool()
    assert source is not None
    assert source.owners == {0: ("a", HOLDER), 1: ("b", HOLDER), 4: ("a", ENGINE), 5: ("a", ENGINE)}, (
        "ours is certain"
    )


async def test_a_node_that_is_long_silent_owns_nothing(world: World) -> None:
    world.join()
    world.peer("b", age=31.0, ranks=(OwnRank(1, HOLDER),), engines=(EngineFacts("kvtier-engine-x"),))
    source = world.asked.pool()
    assert source is not None
    assert source.owners == {}
    assert world.asked.engines_elsewhere() == []


async def test_links_tell_who_is_registered(world: World) -> None:
    world.join()
    (before,) = world.asked.engines()
    assert before.engine.registered is None, "not looked at yet"
    world.sample_clients()
    look = world.asked.engines()[0].engine
    assert (look.registered, look.can_switch_l3, look.l3_detached) == (False, True, False)
    assert (look.group, look.hash_seed, look.l2_capacity_bytes, look.problem) == (
        "chat",
        "0",
        GIB,
        "no answer",
    )
    world.views[ENGINE].instance = "off"
    assert world.asked.engines()[0].engine.l3_detached
    world.plan.units[2].uses_pool = False
    assert world.asked.engines()[0].engine.registered is None


def test_an_engine_from_its_unit_its_metrics_and_its_output(world: World) -> None:
    world.node.observer.samples[ENGINE] = TimedObservation(EngineObservation(waiting=1), 77.0)
    world.node.lines.readings[ENGINE] = EngineObservation(waiting=9, failed_loads=3)
    (sample,) = world.asked.engines()
    engine = sample.engine
    assert (engine.unit, engine.instance, engine.ready, engine.at_seconds) == (ENGINE, "1", True, 77.0)
    assert sample.observation == EngineObservation(waiting=1, failed_loads=3)
    world.views[ENGINE].pid = None
    assert world.asked.engines()[0].engine.instance is None


# -- the pool


async def test_thresholds_are_those_in_force(world: World) -> None:
    source = world.asked.pool()
    assert source is not None
    settings = world.node.settings.pool
    assert (source.evict_high_percent, source.evict_low_percent) == (settings.evict_high, settings.evict_low)
    world.node.adjusted = Adjustments(evict_high=71, evict_low=51)
    source = world.asked.pool()
    assert source is not None
    assert (source.evict_high_percent, source.evict_low_percent) == (71, 51)
    assert (source.instance, source.state, source.metrics_base_url) == (
        "1",
        "the pool",
        "http://127.0.0.1:8000",
    )
    world.node.adjusted = Adjustments(evict_high=71)
    source = world.asked.pool()
    assert source is not None
    assert source.evict_high_percent == settings.evict_high, "half a pair says nothing"


async def test_the_pool_is_the_master_s(world: World) -> None:
    world.join(is_master=False)
    assert world.asked.pool() is None
    world.join()
    world.views[META_ID].pid = None
    source = world.asked.pool()
    assert source is not None
    assert source.instance is None
    world.node.keeper = None
    assert world.asked.pool() is None


# -- memory


def host(**changes: Any) -> HostSnapshot:
    return HostSnapshot(
        **{"node": "a", "at_seconds": NOW, "available_bytes": 20 * GIB, "shm_free_bytes": 6 * GIB, **changes}
    )


async def test_room_is_what_is_left_beside_twice_what_must_stay(world: World) -> None:
    room = world.asked.room_bytes
    assert room(host()) == 6 * GIB, "the memory goes to /dev/shm"
    assert room(host(available_bytes=10 * GIB + 1)) == 2 * GIB, "10 GiB less twice 4, aligned"
    assert room(host(available_bytes=GIB)) == 0
    assert room(host(available_bytes=None)) is None
    assert room(host(shm_free_bytes=None)) is None
    world.plan.hugepages.pages = 512
    assert room(host(shm_free_bytes=None)) == 8 * GIB, "no rank may bring more than the others"
    world.plan.emulated = False
    assert room(host(holders=("kvtier-pool-added-0",))) == 0, "each needs a die of its own"
    world.plan.pool.placement = "engine"
    assert room(host()) == 0
    world.node.plan = None
    assert room(host()) is None


async def test_added_holders_are_known_by_their_names(world: World) -> None:
    assert world.asked.holders() == ()
    world.plan.units += (unit("kvtier-pool-added-3", "pool"),)
    assert world.asked.holders() == ("kvtier-pool-added-3",)


async def test_the_master_knows_the_others_memory_and_its_age(world: World) -> None:
    world.join()
    world.peer("b", age=700.0, memory=HostMemory(9 * GIB, 64 * GIB, 4 * GIB, GIB, ("kvtier-pool-added-0",)))
    world.peer("c", memory=HostMemory(9 * GIB, 0, 4 * GIB, None))
    world.peer("d")
    world.links["e"] = SimpleNamespace(facts=None, facts_at_seconds=None)
    b, c = world.asked.peers()
    assert b == HostSnapshot(
        "b", NOW - 700.0, 9 * GIB, 64 * GIB, 4 * GIB, holders=("kvtier-pool-added-0",), room_bytes=GIB
    )
    assert (c.node, c.total_bytes, c.room_bytes) == ("c", None, None), "0 and unknown are not the same"
    world.join(is_master=False)
    assert world.asked.peers() == []


# -- what the others are told


async def test_others_are_told_of_memory_ranks_and_engines(world: World) -> None:
    world.join()
    world.sample_clients()
    seen = snapshot(
        host=host(
            total_bytes=64 * GIB, headroom_bytes=4 * GIB, room_bytes=GIB, holders=("kvtier-pool-added-0",)
        )
    )
    facts = world.own.add_facts(NodeFacts("a", version="1"), seen)
    assert facts.version == "1"
    assert facts.memory == HostMemory(20 * GIB, 64 * GIB, 4 * GIB, GIB, ("kvtier-pool-added-0",))
    assert facts.ranks == (OwnRank(0, HOLDER), OwnRank(4, ENGINE), OwnRank(5, ENGINE))
    assert facts.engines == (EngineFacts(ENGINE, "chat", "0"),)
    assert world.own.add_facts(NodeFacts("a"), None).memory is None
    assert world.own.add_facts(NodeFacts("a"), snapshot(host=host(available_bytes=None))).memory is None


async def test_engines_elsewhere(world: World) -> None:
    world.join(is_master=False)
    world.peer("b", engines=(EngineFacts("kvtier-engine-x", "chat", "1", "qwen", 128),))
    assert world.asked.engines_elsewhere() == [
        EngineIdentity("b", "kvtier-engine-x", "chat", "1", "qwen", 128)
    ]


async def test_before_the_first_plan_there_is_nothing(world: World) -> None:
    world.node.plan = None
    asked: dict[str, Any] = defaultdict(lambda: None)
    for name in ("node", "engines", "pool", "holders", "peers"):
        asked[name] = getattr(world.asked, name)()
    assert (asked["node"], asked["engines"], asked["pool"], asked["holders"], asked["peers"]) == (
        "",
        [],
        None,
        (),
        [],
    )


@pytest.mark.parametrize(("state", "is_open"), [("joinable", True), ("meta_up", False), ("down", True)])
def test_a_pool_out_of_reach_is_no_fault_of_the_engines(world: World, state: str, is_open: bool) -> None:
    """Else a cut network would have engines restarted, as unregistered or as hung."""
    world.node.tier = SimpleNamespace(state=state)
    world.sample_clients(is_open=is_open)
    assert world.asked.engines()[0].engine.registered is (False if is_open else None)
    assert world.own.hangs._pool_away() is (state != "joinable")
