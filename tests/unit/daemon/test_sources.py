"""What the observer and the other nodes are told: ranks, room, thresholds, peers' memory, engines elsewhere."""

from collections import defaultdict
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from kvtierd.cluster.leadership import LeadershipState
from kvtierd.cluster.peers.facts import EngineFacts, HostMemory, NodeFacts, OwnRank
from kvtierd.cluster.peers.link import PeerLink
from kvtierd.cluster.peers.wire import facts_from_wire, facts_to_wire
from kvtierd.daemon.export.families import metric_families
from kvtierd.daemon.sources import NodeSources
from kvtierd.engines.guards import GuardWatch
from kvtierd.engines.log_records import ReportOrigin
from kvtierd.engines.monitor import EngineMonitor
from kvtierd.engines.probes import EngineProbes
from kvtierd.engines.scraper import TimedObservation
from kvtierd.gateway.local import LocalGateway
from kvtierd.gateway.scraper import GatewayScraper
from kvtierd.node.state import Node
from kvtierd.observe.observer import Sources
from kvtierd.observe.snapshot import EngineIdentity, HostSnapshot
from kvtierd.plan.adjustments import Adjustments
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.model import EnginePatch, EngineTalk, HttpCall, HugepagePlan, PoolPlan
from kvtierd.plan.unit_memory import UnitMemory
from kvtierd.plan.units import META_ID
from kvtierd.pool.client_recovery import MetaServiceState, PoolClient
from kvtierd.pool.controller import PoolController
from kvtierd.pool.curve.feed import CurveFeed
from kvtierd.pool.state_machine import PoolView
from tests.support.full_snapshot import full
from tests.support.mocks import mock_of
from tests.support.node_lab import (
    META_ADDRESS,
    change_plan,
    join_cluster,
    make_node,
    make_pool,
    set_settings,
    unit_spec,
)
from tests.support.scenes import snapshot

GIB = 1024**3
MIB = 1024**2
NOW = 5000.0
ENGINE, HOLDER = "kvtier-engine-e", "kvtier-pool-0"
CLIENTS = {
    HOLDER: PoolClient(HOLDER, "1", holder=True, ranks={0: True}, linked=True),
    ENGINE: PoolClient(ENGINE, "1", ranks={4: False, 5: False}, linked=False),
}


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr("kvtierd.cluster.membership.boottime_seconds", lambda: NOW)
    talk = EngineTalk(l3_detach=(HttpCall(path="/detach"),))
    engine = unit_spec(
        ENGINE, group="chat", talk=talk, env={"PYTHONHASHSEED": "0"}, l2_bytes=GIB, uses_pool=True
    )
    made = make_node(tmp_path, META_ID, HOLDER, engine)
    pool = PoolPlan(
        protocol="host_shm",
        placement="standalone",
        providers=1,
        dram_bytes_per_provider=8 * GIB,
        alignment_bytes=2 * MIB,
    )
    change_plan(made, pool=pool, emulated=True, dies=2, meta=META_ADDRESS)
    set_settings(made, pool={"dram": 8 * GIB, "host_free": 4 * GIB})
    return made


@pytest.fixture
def link(node):
    return make_pool(node, mock_of(PoolController, pool="the pool"))


@pytest.fixture
def engines(node, link):
    made = EngineMonitor(node, link, EngineProbes(lambda _: None), open_incidents=list)
    made.scraper.problems[ENGINE] = "no answer"
    return made


@pytest.fixture
def whole(node, link, engines):
    return NodeSources(node, link, engines, CurveFeed(node, link), LocalGateway(node), GatewayScraper())


@pytest.fixture
def sources(whole):
    return whole.make_sources()


def sample_clients(link, *, is_open: bool = True) -> None:
    link.recovery.step(MetaServiceState(1, True, is_open), CLIENTS, NOW)


def join(node: Node, *, is_master: bool = True) -> None:
    peers = [{"name": n, "address": f"10.0.0.{i}"} for i, n in enumerate("abc", 1)]
    set_settings(node, pool=node.settings.pool, cluster={"mode": "lease", "peers": peers})
    leadership = LeadershipState("master", 1, "a") if is_master else LeadershipState("follower", 1, "b")
    join_cluster(node, leadership, links=dict(node.membership.network.links))


def peer(node: Node, name: str, *, age: float = 1.0, **facts: Any) -> None:
    node.membership.network.links[name] = mock_of(
        PeerLink, facts=NodeFacts(name, **facts), facts_at_seconds=NOW - age
    )


async def test_alone_this_node_is_the_master(node: Node, sources: Sources) -> None:
    assert sources.cluster() == ("a", True)
    assert (sources.node(), sources.headroom_bytes()) == ("a", 4 * GIB)
    assert (sources.peers(), sources.engines_elsewhere()) == ([], [])
    join(node, is_master=False)
    assert sources.cluster() == ("b", False)


@pytest.mark.parametrize(("url", "up"), [("http://127.0.0.1:8000/metrics", [0.0]), (None, [])])
async def test_only_an_engine_with_a_metrics_address_can_be_unread(node, sources, url, up) -> None:
    change_plan(node, units=(unit_spec(ENGINE, metrics_url=url),))
    state = full(snapshot=snapshot(engines=tuple(sample.engine for sample in sources.engines())))
    values = {family.name: [s.value for s in family.samples] for family in metric_families(state)}
    assert (len(values["kvtierd_engine_ready"]), values.get("kvtierd_engine_up", [])) == (1, up)


@pytest.mark.parametrize(("count", "seconds"), [(0, 1), (32, 1), (33, 2), (64, 2)])
async def test_many_engines_are_scraped_less_often(node, count, seconds) -> None:
    change_plan(node, units=tuple(unit_spec(f"{ENGINE}{number}") for number in range(count)))
    assert node.scrape_seconds == seconds


# -- ranks


async def test_ranks_have_owners_here_and_there(link, node: Node, sources: Sources) -> None:
    join(node)
    peer(node, "b", ranks=(OwnRank(1, HOLDER), OwnRank(5, "kvtier-engine-x")))
    sample_clients(link)
    source = sources.pool()
    assert source is not None
    assert source.owners == {0: ("a", HOLDER), 1: ("b", HOLDER), 4: ("a", ENGINE), 5: ("a", ENGINE)}, (
        "ours is certain"
    )


async def test_a_node_that_is_long_silent_owns_nothing(node: Node, sources: Sources) -> None:
    join(node)
    peer(node, "b", age=31.0, ranks=(OwnRank(1, HOLDER),), engines=(EngineFacts("kvtier-engine-x"),))
    source = sources.pool()
    assert source is not None
    assert source.owners == {}
    assert sources.engines_elsewhere() == []


async def test_links_tell_who_is_registered(link, node: Node, sources: Sources) -> None:
    join(node)
    (before,) = sources.engines()
    assert before.engine.registered is None, "not looked at yet"
    sample_clients(link)
    look = sources.engines()[0].engine
    assert (look.registered, look.can_switch_l3, look.l3_detached) == (False, True, False)
    assert (look.group, look.hash_seed, look.l2_capacity_bytes, look.problem) == (
        "chat",
        "0",
        GIB,
        "no answer",
    )
    node.detached.set_detached(ENGINE, "1")
    assert sources.engines()[0].engine.l3_detached
    change_plan(node, units=(unit_spec(ENGINE, uses_pool=False),))
    assert sources.engines()[0].engine.registered is None


def test_an_engine_from_its_unit_its_metrics_and_its_output(engines, node: Node, sources: Sources) -> None:
    engines.scraper.samples[ENGINE] = TimedObservation(EngineObservation(waiting=1), 77.0)
    engines.lines.readings[ENGINE] = EngineObservation(waiting=9, failed_loads=3)
    (sample,) = sources.engines()
    engine = sample.engine
    assert (engine.unit, engine.instance, engine.ready, engine.at_seconds) == (ENGINE, "1", True, 77.0)
    assert sample.observation == EngineObservation(waiting=1, failed_loads=3)
    node.supervisor.change(ENGINE, pid=None)
    assert sources.engines()[0].engine.instance is None


# -- the pool


async def test_thresholds_are_those_in_force(node: Node, sources: Sources) -> None:
    source = sources.pool()
    assert source is not None
    settings = node.settings.pool
    assert (source.evict_high_percent, source.evict_low_percent) == (settings.evict_high, settings.evict_low)
    node.adjusted = Adjustments(evict_high=71, evict_low=51)
    source = sources.pool()
    assert source is not None
    assert (source.evict_high_percent, source.evict_low_percent) == (71, 51)
    assert (source.instance, source.state, source.metrics_base_url) == (
        "1",
        "the pool",
        "http://127.0.0.1:8000",
    )
    node.adjusted = Adjustments(evict_high=71)
    source = sources.pool()
    assert source is not None
    assert source.evict_high_percent == settings.evict_high, "half a pair says nothing"


async def test_the_pool_is_the_master_s(link, node: Node, sources: Sources) -> None:
    join(node, is_master=False)
    assert sources.pool() is None
    join(node)
    node.supervisor.change(META_ID, pid=None)
    source = sources.pool()
    assert source is not None
    assert source.instance is None
    link.controller = None
    assert sources.pool() is None


# -- memory


def host(**changes: Any) -> HostSnapshot:
    return HostSnapshot(
        **{"node": "a", "at_seconds": NOW, "available_bytes": 20 * GIB, "shm_free_bytes": 6 * GIB, **changes}
    )


async def test_room_is_what_is_left_beside_twice_what_must_stay(node: Node, sources: Sources) -> None:
    room = sources.room_bytes
    assert room(host()) == 6 * GIB, "the memory goes to /dev/shm"
    assert room(host(available_bytes=10 * GIB + 1)) == 2 * GIB, "10 GiB less twice 4, aligned"
    assert room(host(available_bytes=GIB)) == 0
    assert room(host(available_bytes=None)) is None
    assert room(host(shm_free_bytes=None)) is None
    change_plan(node, hugepages=HugepagePlan(pages=512))
    assert room(host(shm_free_bytes=None)) == 8 * GIB, "no rank may bring more than the others"
    change_plan(node, emulated=False)
    assert room(host(holders=("kvtier-pool-added-0",))) == 0, "each needs a die of its own"
    change_plan(node, pool=node.plan.pool.model_copy(update={"placement": "engine"}))
    assert room(host()) == 12 * GIB, "engines need no die, and may be of any size"
    assert room(host(total_bytes=28 * GIB)) == 11 * GIB, "16 GiB stay, and 1 GiB is hugepages"
    node.plan = None
    assert room(host()) is None


async def test_growth_ends_at_the_advised_part_of_the_fabric_memory(node: Node, sources: Sources) -> None:
    roomy = host(available_bytes=1400 * GIB)
    pool = {
        "placement": "engine",
        "protocol": "device_sdma",
        "capacity_bytes": 500 * GIB,
        "added_bytes": 60 * GIB,
    }
    change_plan(node, pool=node.plan.pool.model_copy(update=pool))
    assert sources.room_bytes(roomy) > 1000 * GIB
    change_plan(node, fabric_memory_bytes=680 * GIB)
    assert sources.room_bytes(roomy) == 40 * GIB
    change_plan(node, fabric_memory_bytes=0)
    assert sources.room_bytes(roomy) == 0


async def test_added_holders_are_known_by_their_names(node: Node, sources: Sources) -> None:
    assert sources.holders() == ()
    change_plan(node, units=(*node.plan.units, unit_spec("kvtier-pool-added-3")))
    assert sources.holders() == ("kvtier-pool-added-3",)


async def test_the_master_knows_the_others_memory_and_its_age(node: Node, sources: Sources) -> None:
    join(node)
    peer(node, "b", age=700.0, memory=HostMemory(9 * GIB, 64 * GIB, 4 * GIB, GIB, ("kvtier-pool-added-0",)))
    peer(node, "c", memory=HostMemory(9 * GIB, 0, 4 * GIB, None))
    peer(node, "d")
    node.membership.network.links["e"] = mock_of(PeerLink, facts=None, facts_at_seconds=None)
    b, c = sources.peers()
    assert b == HostSnapshot(
        "b", NOW - 700.0, 9 * GIB, 64 * GIB, 4 * GIB, holders=("kvtier-pool-added-0",), room_bytes=GIB
    )
    assert (c.node, c.total_bytes, c.room_bytes) == ("c", None, None), "0 and unknown are not the same"
    join(node, is_master=False)
    assert sources.peers() == []


# -- what the others are told


async def test_others_are_told_of_memory_ranks_and_engines(whole, link, node: Node) -> None:
    join(node)
    sample_clients(link)
    seen = snapshot(
        host=host(
            total_bytes=64 * GIB, headroom_bytes=4 * GIB, room_bytes=GIB, holders=("kvtier-pool-added-0",)
        )
    )
    facts = whole.add_facts(NodeFacts("a", version="1"), seen)
    assert facts.version == "1"
    assert facts.memory == HostMemory(20 * GIB, 64 * GIB, 4 * GIB, GIB, ("kvtier-pool-added-0",))
    assert facts.ranks == (OwnRank(0, HOLDER), OwnRank(4, ENGINE), OwnRank(5, ENGINE))
    assert facts.engines == (EngineFacts(ENGINE, "chat", "0"),)
    assert whole.add_facts(NodeFacts("a"), None).memory is None
    assert whole.add_facts(NodeFacts("a"), snapshot(host=host(available_bytes=None))).memory is None


async def test_engines_elsewhere(node: Node, sources: Sources) -> None:
    join(node, is_master=False)
    peer(node, "b", engines=(EngineFacts("kvtier-engine-x", "chat", "1"),))
    assert sources.engines_elsewhere() == [EngineIdentity("b", "kvtier-engine-x", "chat", "1")]


async def test_before_the_first_plan_there_is_nothing(node: Node, sources: Sources) -> None:
    node.plan = None
    asked: dict[str, Any] = defaultdict(lambda: None)
    for name in ("node", "engines", "pool", "holders", "peers"):
        asked[name] = getattr(sources, name)()
    assert (asked["node"], asked["engines"], asked["pool"], asked["holders"], asked["peers"]) == (
        "",
        [],
        None,
        (),
        [],
    )


@pytest.mark.parametrize(("state", "is_open"), [("joinable", True), ("meta_up", False), ("down", True)])
def test_a_pool_out_of_reach_is_no_fault_of_the_engines(
    engines, link, node: Node, sources: Sources, state: str, is_open: bool
) -> None:
    """Else a cut network would have engines restarted, as unregistered or as hung."""
    link.controller.view = PoolView(state=state)
    sample_clients(link, is_open=is_open)
    assert sources.engines()[0].engine.registered is (False if is_open else None)
    assert engines.hangs._pool_away() is (state != "joinable")


@pytest.mark.parametrize(("guards_pool", "counted", "is_logged"), [(True, 3, False), (False, 1, True)])
async def test_with_a_guard_only_its_report_counts_failed_loads(
    node, engines, sources, guards_pool, counted, is_logged
):
    patch = EnginePatch(name="guard", marker_name="report.json", harm="harm", guards_pool=guards_pool)
    spec = unit_spec(ENGINE, uses_pool=True, patches=(patch,))
    change_plan(node, units=(spec,))
    report = node.state_dir / "engines" / spec.name / patch.marker_name
    report.parent.mkdir(parents=True)
    report.write_text('{"in_effect": true, "failed_loads": 3}')
    GuardWatch(node, lambda _: {}).run_round(node.plan)
    engines.scraper.samples[ENGINE] = TimedObservation(EngineObservation(), NOW, "1")
    logged = EngineObservation(failed_loads=1)
    lines = [("genuine", logged, ReportOrigin.ENGINE)]
    engines.lines._store_batch(ENGINE, "1", mock.Mock(values=logged, load_reports=lines))
    (sample,) = sources.engines()
    assert sample.observation.failed_loads == counted
    assert bool(engines.lines.failed_loads.take_failed_runs()) is is_logged


def test_an_engine_that_cannot_be_watched_has_a_problem_for_each_cause(engines, monkeypatch):
    engines.lines.problems[ENGINE] = "its driver fails"
    monkeypatch.setattr(engines.lines, "unconfirmed_crashes", lambda _: {ENGINE})
    assert [(problem.code, problem.unit, problem.cause) for problem in engines.problems()] == [
        ("engine.metrics-unreadable", ENGINE, "no answer"),
        ("engine.output-unreadable", ENGINE, "its driver fails"),
        ("engine.crash-unconfirmed", ENGINE, ""),
    ]


async def test_grown_units_reach_the_master(whole, sources: Sources, node: Node) -> None:
    join(node)
    grown = UnitMemory(ENGINE, 9 * GIB, GIB)
    units = (UnitMemory(HOLDER, GIB + MIB, GIB), UnitMemory(META_ID, GIB), grown)
    facts = whole.add_facts(NodeFacts("b"), snapshot(host=host(units=units)))
    peer(node, "b", memory=facts_from_wire(facts_to_wire(facts)).memory)
    assert [each.units for each in sources.peers()] == [(grown,)]


async def test_rejected_drafts_are_a_problem_and_a_figure_but_leave_the_engine_alone(
    engines, sources, node
) -> None:
    engines.scraper.problems.clear()
    for step in range(30):
        observation = EngineObservation(
            draft_tokens={"": 5000 * step}, accepted_draft_tokens={"": 4000 * min(step, 12)}
        )
        engines._record_sample(ENGINE, TimedObservation(observation, 10.0 * step, "1"))
    assert [problem.code for problem in engines.problems()] == ["engine.drafts-rejected"]
    assert [sample.engine.accepted_draft_share for sample in sources.engines()] == [0.0]
    assert not node.supervisor.problems
    assert not node.restarts.requests
