import dataclasses
import re

import pytest
from hypothesis import given
from prometheus_client.openmetrics import parser
from prometheus_client.parser import text_string_to_metric_families

from kvtierd.cluster.membership import ClusterState
from kvtierd.daemon.export.families import MAX_LABEL_CHARS, encode, metric_families
from kvtierd.daemon.export.metric_table import ExporterState
from kvtierd.observe.snapshot import Snapshot
from kvtierd.pool.state_machine import NO_POOL
from kvtierd.units.unit_state import UnitState
from tests.support.full_snapshot import DECLARED, NOW, engine, full, host, pool, snapshot, unit
from tests.support.hostile_text import FEW, HOSTILE
from tests.unit.daemon.exported import samples, value


def test_a_full_state_has_a_value_for_every_declared_metric():
    assert {f.name + ("_total" if f.type == "counter" else "") for f in metric_families(full())} == set(
        DECLARED
    )


def as_set(families):
    return {
        (f.name, f.type, s.name, tuple(sorted(s.labels.items())), s.value)
        for f in families
        for s in f.samples
    }


@pytest.mark.parametrize("state", [full(), full(snapshot=snapshot(engines=(engine(0, unit='a"b\\c\nd'),)))])
def test_both_formats_say_the_same(state):
    families = metric_families(state)
    plain, openmetrics = (encode(families, openmetrics=each).decode() for each in (False, True))
    found = as_set(text_string_to_metric_families(plain))
    assert found == as_set(parser.text_string_to_metric_families(openmetrics))
    assert len(found) == sum(len(f.samples) for f in families)


def test_names_follow_prometheus_rules():
    for name, declared in DECLARED.items():
        assert re.fullmatch(r"kvtierd_[a-z0-9_]+", name)
        assert declared.meaning.endswith(".")
        assert "quantile" not in declared.labels
        assert not {"le", "instance", "job"} & set(declared.labels)


def test_values():
    state = full()
    assert value(state, "kvtierd_tier_hit_ratio", tier="L3", window="5m") == 0.8
    assert value(state, "kvtierd_engine_hit_tokens_total", engine="kvtier-engine-e0", tier="L1") == 250
    assert value(state, "kvtierd_pool_turnovers_per_hour", window="1m") == 1.5
    assert value(state, "kvtierd_pool_evict_threshold_ratio", bound="high") == 0.9
    assert value(state, "kvtierd_host_hugepages_free_bytes", numa="0") == 1024**3
    assert value(state, "kvtierd_npu_healthy", device="1", card="1") == 0
    assert value(state, "kvtierd_unit_state", unit="kvtier-engine-e1", kind="engine", state="degraded") == 1
    assert value(state, "kvtierd_unit_state", unit="kvtier-engine-e1", kind="engine", state="ready") == 0
    assert value(state, "kvtierd_picture_age_seconds") == 1.0
    assert value(state, "kvtierd_problem", code="card.unfit", unit="") == 1
    assert value(state, "kvtierd_cluster_is_master") == 1
    assert value(state, "kvtierd_build_info", version="0.6.0", node="host-0") == 1


def test_unknown_is_not_exported_and_zero_is():
    bare = Snapshot(
        NOW, "host-0", engines=(engine(0, failed_loads=0, waiting=None, windows={}, ttft_p50_seconds=None),)
    )
    state = full(snapshot=bare, cluster=ClusterState())
    names = {name for name, _ in samples(state)}
    assert value(state, "kvtierd_engine_failed_loads_total", engine="kvtier-engine-e0") == 0
    assert "kvtierd_engine_waiting_requests" not in names
    assert "kvtierd_engine_ttft_p50_seconds" not in names
    assert not any(name.startswith(("kvtierd_pool_", "kvtierd_host_", "kvtierd_cluster_")) for name in names)


def test_before_the_first_snapshot_there_are_units_and_tier():
    names = {name for name, _ in samples(full(snapshot=None))}
    assert {"kvtierd_build_info", "kvtierd_unit_state", "kvtierd_tier_state"} <= names
    assert "kvtierd_picture_age_seconds" not in names
    assert samples(ExporterState(0.0, 0.0))


def test_an_engine_that_cannot_be_read_is_down():
    for broken in (engine(0, problem="no answer"), engine(0, at_seconds=None)):
        state = full(snapshot=snapshot(engines=(broken,)))
        assert value(state, "kvtierd_engine_up", engine="kvtier-engine-e0") == 0
    assert value(full(), "kvtierd_engine_up", engine="kvtier-engine-e0") == 1


@pytest.mark.slow
def test_cardinality_is_bounded_and_what_is_left_out_is_counted():
    state = full(
        units=tuple(unit(f"u{n}") for n in range(1000)),
        snapshot=snapshot(
            engines=tuple(engine(n) for n in range(1000)),
            pool=pool(5000),
            peers=tuple(host(node=f"h{n}") for n in range(1000)),
        ),
    )
    found = samples(state)
    assert len([1 for name, _ in found if name == "kvtierd_pool_segment_used_bytes"]) == 1024
    assert len([1 for name, _ in found if name == "kvtierd_unit_restarts_total"]) == 128
    assert value(state, "kvtierd_exporter_left_out") == (1000 - 128) + (1000 - 64) + (5000 - 1024) + (
        1000 - 256
    )
    assert len(found) < 10_000


def test_two_of_the_same_name_do_not_break_the_scrape():
    state = full(snapshot=snapshot(engines=(engine(0), engine(0))))
    text = encode(metric_families(state), openmetrics=False).decode()
    lines = [line for line in text.splitlines() if not line.startswith("#")]
    assert len({line.rpartition(" ")[0] for line in lines}) == len(lines)


@pytest.mark.parametrize("name", ['a"b\\c\nd', "\ud800", "x" * 5000, "é", ""])
def test_labels_are_escaped_and_bounded(name):
    state = full(snapshot=snapshot(engines=(engine(0, unit=name),)))
    for openmetrics in (False, True):
        text = encode(metric_families(state), openmetrics=openmetrics).decode()
        assert max(len(line) for line in text.splitlines()) < 400
        read = parser.text_string_to_metric_families if openmetrics else text_string_to_metric_families
        labels = {s.labels["engine"] for f in read(text) for s in f.samples if "engine" in s.labels}
        assert labels == {name[:128].encode("utf-8", "replace").decode()}


def test_every_state_of_a_unit_is_told():
    told = {dict(labels)["state"] for name, labels in samples(full()) if name == "kvtierd_unit_state"}
    assert told == {state.value for state in UnitState}


def test_a_state_is_not_changed_by_being_shown():
    state = full()
    copy = dataclasses.replace(state)
    metric_families(state)
    assert state == copy


def test_a_value_that_is_not_finite_is_unknown():
    state = full(
        snapshot=snapshot(engines=(engine(0, ttft_p50_seconds=float("nan"), l1_used_ratio=float("inf")),))
    )
    names = {name for name, _ in samples(state)}
    assert not {"kvtierd_engine_ttft_p50_seconds", "kvtierd_engine_l1_used_ratio"} & names


@pytest.mark.slow
def test_a_label_of_any_text_reads_back():
    @FEW
    @given(HOSTILE)
    def check(text):
        wanted = text[:MAX_LABEL_CHARS].encode("utf-8", "replace").decode()
        families = metric_families(full(snapshot=snapshot(engines=(engine(0, unit=text),))))
        for openmetrics, read in (
            (False, text_string_to_metric_families),
            (True, parser.text_string_to_metric_families),
        ):
            found = read(encode(families, openmetrics=openmetrics).decode())
            assert wanted in {value for f in found for s in f.samples for value in s.labels.values()}

    check()


def test_a_node_without_a_pool_has_no_tier_state_to_alert_on():
    assert value(full(), "kvtierd_tier_state", state="joinable") is not None
    assert value(dataclasses.replace(full(), tier=NO_POOL), "kvtierd_tier_state", state="joinable") is None
