import dataclasses
import json

import pytest
from hypothesis import given

from kvtierd.base.events import Event
from kvtierd.base.problems import Problem
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.export.status import (
    CHART_POINTS,
    MAX_EVENTS,
    MAX_SHOWN,
    ChartSamples,
    ClusterOverview,
    status_json,
)
from kvtierd.observe.snapshot import TierWindow
from tests.support.full_snapshot import NOW, engine, full, snapshot, unit
from tests.support.hostile_text import FEW, HOSTILE, assert_fit_for_people
from tests.support.mentions import Mentions


def told(state, history=None):
    return json.loads(status_json(state, history or ChartSamples()))


def test_it_says_what_there_is():
    found = told(full())
    assert found["node"] == "host-0"
    assert found["cluster"] == {"role": "master", "master": "host-0", "epoch": 7, "paused": False}
    assert [tier["name"] for tier in found["tiers"]] == ["L1", "L2", "L3", "L4"]
    assert found["tiers"][2]["hit_rate"] == {"1m": 0.8, "5m": 0.8, "1h": 0.8}
    assert found["pool"]["turnovers_per_hour"] == 1.5
    assert found["units"][3]["reason"] == "slow"
    assert found["engines"][0]["ttft_p95_seconds"] == 1.2
    assert found["events"][-1]["message"] == "event 8"
    assert found["problems"] == [Mentions("npu 1")]


def test_before_the_first_snapshot_and_without_figures_it_is_null():
    found = told(full(snapshot=None))
    assert found["pool"] is None
    assert found["tiers"] == []
    bare = told(full(snapshot=snapshot(tiers={}, pool=None, engines=(engine(0, ttft_p50_seconds=None),))))
    assert [tier["name"] for tier in bare["tiers"]] == ["L1", "L3"]
    assert bare["tiers"][0]["hit_rate"] == {"1m": None, "5m": None, "1h": None}
    assert bare["engines"][0]["ttft_p50_seconds"] is None


@pytest.mark.slow
def test_it_is_bounded():
    event = full().events[0]
    state = full(
        events=tuple(dataclasses.replace(event, id=n, message="x" * 100_000) for n in range(500)),
        problems=tuple(Problem("a.b", f"{n}" + "y" * 10_000) for n in range(500)),
    )
    body = status_json(state, ChartSamples())
    assert len(told(state)["events"]) == MAX_EVENTS
    assert len(body) < 300_000


def test_of_too_many_nodes_and_workers_those_in_trouble_are_kept():
    nodes = [{"name": "well", "state": "ok"}] * 499 + [
        {"name": "ill", "state": "problems", "problems": ["x"]}
    ]
    workers = [{"state": "in"}] * 499 + [{"state": "out"}]
    around = ClusterOverview(pb.ClusterStatusReply(nodes=nodes))
    found = json.loads(status_json(full(gateway=pb.Gateway(workers=workers)), ChartSamples(), around))
    cluster, routing = found["cluster_status"], found["routing"]
    assert (cluster["nodes"][0]["name"], routing["workers"][0]["state"]) == ("ill", "out")
    assert len(cluster["nodes"]) == len(routing["workers"]) == MAX_SHOWN
    assert cluster["more_nodes"] == routing["more_workers"] == 500 - MAX_SHOWN


def test_text_that_is_no_unicode_does_not_break_it():
    assert told(full(problems=(Problem("a.b", "\ud800"),)))["problems"] == [r"\ud800"]


def at(seconds, rate=0.5):
    tiers = {60: {"L3": TierWindow(100, round(100 * rate))}}
    return snapshot(now_seconds=seconds, tiers=tiers)


@pytest.mark.slow
def test_the_history_takes_a_point_every_quarter_of_a_minute_for_an_hour():
    history = ChartSamples()
    for second in range(0, 7200, 2):
        history.add(at(float(second)))
    found = history.as_dict(7200.0)
    assert 200 <= len(found["age_seconds"]) <= CHART_POINTS
    assert found["age_seconds"][0] <= 3600
    assert found["age_seconds"] == sorted(found["age_seconds"], reverse=True)
    assert set(found["L3"]) == {0.5}
    assert set(found["L1"]) == {None}
    assert set(found["evicted"]) == {12.0}


def test_a_clock_that_goes_back_begins_it_anew():
    history = ChartSamples()
    history.add(at(NOW))
    history.add(at(NOW + 20))
    history.add(at(5.0))
    assert history.as_dict(6.0)["age_seconds"] == [1.0]


@pytest.mark.slow
def test_whatever_others_wrote_is_text_on_the_page():
    @FEW
    @given(HOSTILE)
    def check(text):
        units = (unit("e0", reason=text),)
        events = (Event(1, 0.0, "info", "unit.ready", "kvtier-engine-e0", text),)
        told = json.loads(
            status_json(
                full(problems=(Problem("a.b", text, subject=text),), units=units, events=events),
                ChartSamples(),
            )
        )
        record = told["problem_records"][0]
        for shown in (
            told["problems"][0],
            record["text"],
            record["subject"],
            told["units"][0]["reason"],
            told["events"][0]["message"],
        ):
            assert "\n" not in shown
            assert_fit_for_people(shown, text[:40])

    check()
