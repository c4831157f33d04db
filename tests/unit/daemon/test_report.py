import json
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvtierd.cli.console import Console
from kvtierd.cli.status_text import _client_name, render
from kvtierd.control.messages import message_dict
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.export.metric_table import ExporterState
from kvtierd.daemon.export.status import ChartSamples, status_json
from kvtierd.daemon.report import _client_messages, tier_messages
from kvtierd.memcache.health import PoolState
from kvtierd.memcache.rest_replies import Capacity, ClusterStatus, MediumUsage
from kvtierd.observe.derive import EngineSample, NodeSample, PoolSample, SnapshotBuilder
from kvtierd.observe.observer import Observer, Sources
from kvtierd.observe.snapshot import EngineSnapshot
from kvtierd.plan.engine import EngineObservation
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.rules.hits import evaluate_zero_hits
from kvtierd.pool.endpoint_status import EndpointStatus
from kvtierd.pool.state_machine import PoolView
from kvtierd.settings import Settings
from tests.support.mentions import InOrder

WELL = PoolView("joinable", ())


def pool(total=100, used=40):
    usage = MediumUsage(total_bytes=total, used_bytes=used, free_bytes=total - used)
    none = MediumUsage(total_bytes=0, used_bytes=0, free_bytes=0)
    return PoolState(capacity=Capacity(cpu=usage, npu=none), segments=(), cluster=ClusterStatus())


def engine(unit, at, observation, instance="1"):
    return EngineSample(EngineSnapshot(unit, instance=instance, ready=True, at_seconds=at), observation)


def status(snapshot, tier=WELL):
    return {
        t.name: SimpleNamespace(**message_dict(t)) for t in tier_messages(snapshot, tier, fresh_seconds=10)
    }


def lines(*observations, tier=WELL, seen=pool(), now=105.0):
    engines = tuple(engine(f"e{i}", 100.0 + i, o) for i, o in enumerate(observations))
    meta = PoolSample("1", seen, 103.0 if seen else None)
    return status(SnapshotBuilder().record_sample(NodeSample(now, "a", engines=engines, pool=meta)), tier)


def test_status_page_and_rules_show_the_same_hit_rates():
    """The engine had no hits before kvtierd started and 25 % since. A second one reports only lookups."""
    builder = SnapshotBuilder()
    for second in range(0, 4001, 20):
        first = EngineObservation(
            l1_query_tokens=1000 * (4000 + second),
            l1_hit_tokens=250 * second,
            l3_query_tokens=750 * second,
            l3_hit_tokens=0,
        )
        engines = (
            engine("a", second, first),
            engine("b", second, EngineObservation(l1_query_tokens=900 * second)),
        )
        snapshot = builder.record_sample(NodeSample(second, "a", engines=engines))
    shown = status(snapshot)["L1"]
    page = json.loads(status_json(ExporterState(4000, 0, snapshot=snapshot), ChartSamples()))["tiers"][0]
    finding = next(evaluate_zero_hits(snapshot, (Settings(pool={"dram": 2**30}).policy), ActionHistory()))
    assert shown.hit_rate_5m == page["hit_rate"]["5m"] == finding.proposal.numbers["repeat_hit_rate"] == 0.25
    assert shown.hit_rate == page["hit_rate_since_start"] == 0.125


def test_status_follows_every_scrape_without_a_policy_step():
    engines = []
    observer = Observer(Sources(lambda: "a", lambda: ("a", True), lambda: engines), clock=lambda: 5.0)
    assert status(observer.build_snapshot())["L1"].state == "unknown"
    for at, instance, hits, shown in [
        (1, "1", 10, 10),
        (2, "1", 30, 30),
        (2, None, 30, None),
        (3, "2", 4, 4),
    ]:
        engines[:] = [engine("e", at, EngineObservation(l1_query_tokens=100, l1_hit_tokens=hits), instance)]
        assert status(observer.build_snapshot())["L1"].hit_tokens == shown
    assert observer.snapshot is None, "kvtierd_picture_age_seconds must still reveal a stuck loop"


@pytest.mark.parametrize(
    ("reported", "shown"),
    [((100, None), (100, None)), ((None, 7), (None, 7)), ((100, 500), (100, None)), ((-5, 7), (None, 7))],
)
def test_missing_or_impossible_counts_give_no_rate(reported, shown):
    tier = lines(EngineObservation(l1_query_tokens=reported[0], l1_hit_tokens=reported[1]))["L1"]
    assert (tier.query_tokens, tier.hit_tokens, tier.hit_rate) == (*shown, None)


def test_the_size_of_a_pool_that_stopped_answering_is_unknown():
    builder = SnapshotBuilder()
    builder.record_sample(NodeSample(1.0, "a", pool=PoolSample("1", pool(), 1.0)))
    tier = status(builder.record_sample(NodeSample(9.0, "a", pool=PoolSample("1"))))["L3"]
    assert (tier.capacity_bytes, tier.used_bytes, tier.age_seconds) == (None, None, 8.0)


def test_rates_are_sums_over_engines_from_token_counters():
    one = EngineObservation(l1_query_tokens=100, l1_hit_tokens=10, l3_query_tokens=90, l3_hit_tokens=45)
    two = EngineObservation(l1_query_tokens=300, l1_hit_tokens=90, l3_query_tokens=10, l3_hit_tokens=5)
    found = lines(one, two)
    assert found["L1"].hit_rate == 0.25
    assert found["L3"].hit_rate == 0.5
    assert (found["L3"].capacity_bytes, found["L3"].used_bytes) == (100, 40)
    assert found["L1"].age_seconds == 5.0, "the age of the oldest figure in it"


def test_unknown_stays_unknown():
    found = lines(EngineObservation(), seen=None)
    for line in found.values():
        assert line.hit_rate is None
        assert line.query_tokens is None
    assert found["L3"].capacity_bytes is None
    assert lines()["L1"].state == "unknown"


def test_no_queries_is_not_zero_percent():
    assert lines(EngineObservation(l1_query_tokens=0, l1_hit_tokens=0))["L1"].hit_rate is None


def test_l2_is_shown_only_where_an_engine_has_one():
    assert "L2" not in lines(EngineObservation(l1_query_tokens=1))
    assert lines(EngineObservation(l2_query_tokens=4, l2_hit_tokens=1))["L2"].hit_rate == 0.25


def test_the_pool_s_state_is_the_tier_s():
    for state, shown in [
        ("joinable", "ready"),
        ("pool_ready", "degraded"),
        ("meta_up", "degraded"),
        ("down", "down"),
    ]:
        line = lines(tier=PoolView(state, ("why",)))["L3"]
        assert (line.state, line.reason) == (shown, "why")


@pytest.mark.slow
@given(st.lists(st.tuples(st.none() | st.integers(0, 10**9), st.none() | st.integers(0, 10**9)), max_size=5))
def test_no_rate_is_ever_invented(counts):
    observations = [EngineObservation(l1_query_tokens=q, l1_hit_tokens=h) for q, h in counts]
    rate = lines(*observations)["L1"].hit_rate
    if rate is not None:
        assert any(q for q, _ in counts)
        assert any(h is not None for _, h in counts)


def test_old_figures_are_not_shown_as_if_all_were_well():
    assert lines(EngineObservation(), now=105.0)["L1"].state == "ready"
    late = lines(EngineObservation(), now=300.0)["L1"]
    assert (late.state, late.reason) == ("degraded", InOrder("engine", "200 s"))


def test_a_units_state_is_not_read_from_its_words():
    def shown(**fields):
        console = Console()
        with console.capture() as captured:
            console.print(render(pb.StatusReply(units=[fields])))
        return captured.get()

    assert "standby" in shown(state="stopped", reason="other words", suspended=True)
    assert "stopped" in shown(state="stopped", reason="standby: b is the master", suspended=False)
    assert "no further try" not in shown(state="failed", reason="other words", advised=True)
    assert "no further try" in shown(state="failed", reason="other words")


def test_workers_of_one_name_are_shown_with_their_engine_and_rank():
    workers = [
        {"pid": 10 + rank, "name": "VLLM::Worker_TP", "rank": rank, "joined": True} for rank in range(3)
    ]
    clients = _client_messages(EndpointStatus(clients=workers), [], {10: "engine-a", 11: "engine-a"})
    names = ["engine-a (pool rank 0)", "engine-a (pool rank 1)", "VLLM::Worker_TP"]
    assert list(map(_client_name, clients)) == names
