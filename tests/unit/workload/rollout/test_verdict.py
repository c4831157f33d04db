"""The verdict of apply --wait, from traffic and from the units' states."""

import dataclasses
import itertools
import math
from unittest import mock

import pytest

from kvtierd.cli import main
from kvtierd.cli.rollout.readiness import check_crashed_units, check_routing, check_units
from kvtierd.cli.rollout.verdict import (
    Thresholds,
    WindowTraffic,
    check_failures,
    gateway_traffic,
    judge_traffic,
    sum_traffic,
    traffic_between,
    verdict_of,
)
from kvtierd.cli.rollout.watch import RolloutWatch
from kvtierd.control.client import ControlClient
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.gateway import GatewayObservation, GatewayPlan, Worker
from kvtierd.plan.model import NodePlan
from kvtierd.plugins import load_plugins
from tests.support.mocks import mock_of

LIMITS = Thresholds(1800, 60, 120, 30, 0.01, 1.5, 0.1)  # the third window is the first after the warm-up


def window(served=100, failed=0, slow=0, hits=80):
    return WindowTraffic(served, failed, {0.1: served - slow, 1.0: served, math.inf: served}, 100, hits)


def judged(before, windows, blocks_lost=False):
    checks, final = judge_traffic(before, windows, LIMITS, blocks_lost=blocks_lost)
    return verdict_of(checks) if final else "waits"


USUAL, SLOW, COLD = window(), window(slow=100), window(slow=100, hits=10)
CASES = {
    "the same": (USUAL, [USUAL], "good"),
    "cold during the warm-up": (USUAL, [COLD, COLD], "waits"),
    "warm again": (USUAL, [COLD, USUAL], "good"),
    "never warm": (USUAL, [COLD] * 3, "bad"),
    "still warming": (USUAL, [COLD, COLD, window(slow=100, hits=40)], "unproven"),
    "warm but slow": (USUAL, [COLD, COLD, SLOW], "bad"),
    "slow tail": (window(200), [window(200, slow=40)] * 3, "bad"),
    "too few for a tail": (USUAL, [window(slow=20)], "good"),
    "hit rate within its limit": (USUAL, [window(hits=71)], "good"),
    "hit rate below its limit": (USUAL, [window(hits=69)] * 3, "bad"),
    "cache switched off": (USUAL, [dataclasses.replace(USUAL, query_tokens=0, hit_tokens=0)] * 3, "bad"),
    "two failures": (USUAL, [window(failed=2)], "good"),
    "failures have no warm-up": (USUAL, [window(failed=3)], "bad"),
    "failures add up": (USUAL, [window(failed=2, hits=0)] * 2, "bad"),
    "rare failures": (USUAL, [window(1000, failed=5)], "good"),
    "as many failures as before": (window(failed=20), [window(failed=21)], "good"),
    "only failures": (WindowTraffic(), [WindowTraffic(failed=5)], "bad"),
    "failures not reported": (USUAL, [window(failed=None)], "unproven"),
    "idle before": (window(29), [USUAL], "unproven"),
    "traffic may return": (USUAL, [window(29)], "waits"),
    "traffic did not return": (USUAL, [window(29)] * 3, "unproven"),
}


@pytest.mark.parametrize(("before", "windows", "expected"), CASES.values(), ids=CASES)
def test_traffic(before, windows, expected):
    assert judged(before, windows) == expected


@pytest.mark.parametrize(
    ("before", "after", "result", "remark"),
    [
        (window(5), window(0, failed=2), "unknown", "no request was served"),
        (window(0, failed=50), window(0, failed=50), "unknown", "no request was served"),
        (window(5), window(3, failed=2), "unknown", "too few"),
        (USUAL, window(failed=2), "pass", "may be chance"),
        (window(5), window(5), "pass", "0 of 5 -> 0 of 5"),
    ],
)
def test_a_row_of_failures_agrees_with_its_figures(before, after, result, remark):
    check = check_failures("failed_requests", before, after, LIMITS)
    assert (check.result, remark in check.detail) == (result, True)


def test_an_emptied_pool_excuses_only_what_a_low_hit_rate_explains():
    assert judged(USUAL, [COLD] * 3, blocks_lost=True) == "unproven"
    assert judged(USUAL, [SLOW] * 3, blocks_lost=True) == "bad"


def scrape(requests, tokens, **more):
    return EngineObservation(ttft_buckets={math.inf: requests}, l1_query_tokens=tokens, **more)


def test_hits_of_all_tiers_count_within_the_window():
    last = scrape(50, 1500, l1_hit_tokens=600, l3_query_tokens=900, l3_hit_tokens=700, failed_requests=7)
    traffic = traffic_between(scrape(10, 500, l1_hit_tokens=500, failed_requests=5), last, 60)
    assert (traffic.served, traffic.failed, traffic.hit_rate) == (40, 2, 0.8)


@pytest.mark.parametrize(("last", "served"), [(scrape(13, 521), 0), (scrape(13, 5000), 3), (scrape(2, 9), 0)])
def test_idle_probes_and_reset_counters_are_not_traffic(last, served):
    assert traffic_between(scrape(10, 500), last, 60).served == served


def test_histograms_are_summed_over_common_bounds():
    other = WindowTraffic(5, 0, {0.5: 1, 1.0: 4, math.inf: 5})
    assert sum_traffic([USUAL, other, WindowTraffic()]).ttft_buckets == {1.0: 104, math.inf: 105}


def test_a_gateways_rejections_are_failures():
    first, last = (
        GatewayObservation(requests=5, failed=1),
        GatewayObservation(requests=15, failed=2, rejected=3),
    )
    assert gateway_traffic(first, last).failure_rate == 0.4


METRICS = {
    "vllm": """vllm:request_success_total{finished_reason="error"} 3
vllm:request_success_total{finished_reason="abort"} 50
http_requests_total{method="POST",status="2xx"} 90
http_requests_total{method="POST",status="4xx"} 4
http_requests_total{method="POST",status="5xx"} 2
http_requests_total{method="GET",status="4xx"} 20
""",
    "sglang": """sglang:http_responses_total{method="POST",status_code="200"} 90
sglang:http_responses_total{method="POST",status_code="400"} 4
sglang:http_responses_total{method="POST",status_code="503"} 3
sglang:http_responses_total{method="GET",status_code="503"} 20
""",
}


@pytest.mark.parametrize("engine", METRICS)
def test_drivers_count_failed_requests(engine):
    driver = next(d for name, d in load_plugins().drivers.items() if name.startswith(engine))
    assert driver.observe(METRICS[engine]).failed_requests == 7


def status(**unit):
    return pb.StatusReply(node="a", units=[{"id": "e", "kind": "engine", "state": "ready", "pid": 1} | unit])


@pytest.mark.parametrize(
    ("now", "result"),
    [
        (status(), "unknown"),
        (pb.StatusReply(), "unknown"),
        (status(pid=2), "pass"),
        (status(kind="gateway"), "pass"),
        (pb.StatusReply(units=status(kind="gateway").units, pending_restarts=["e"]), "unknown"),
        (status(kind="gateway", state="degraded", stale=True), "fail"),
        (status(kind="gateway", state="degraded"), "unknown"),
        (
            pb.StatusReply(
                units=status(kind="gateway", state="degraded", stale=True).units, pending_restarts=["e"]
            ),
            "unknown",
        ),
        (status(pid=2, stale=True), "unknown"),
        (status(pid=2, state="degraded"), "unknown"),
        (status(state="backoff", restarts=1), "unknown"),
        (status(state="backoff", restarts=2), "fail"),
        (status(state="failed", since=5), "fail"),
    ],
)
def test_a_restarted_unit(now, result):
    assert check_units(status(), pb.ReloadReply(stale_units=["e"]), now).result == result


def test_units_that_another_reload_has_just_planned_are_waited_for():
    nothing, unchanged = pb.StatusReply(), pb.ReloadReply()
    check = check_units(nothing, unchanged, nothing, ["e"])
    assert (check.result, check.detail) == ("unknown", "e has not started")
    assert check_units(nothing, unchanged, status(), ["e"]).result == "pass"


@pytest.mark.parametrize(("other_state", "expected"), [("ready", "unproven"), ("backoff", "bad")])
def test_a_halted_restart_is_unproven_unless_the_change_fails_here(other_state, expected):
    now = status(stale=True)
    now.halted_restarts.add(unit="e", why="it has failed on b")
    now.units.add(
        id="other",
        state=other_state,
        failed_starts={"count": 1, "error": "" if other_state == "ready" else "exit 1"},
    )
    client = mock_of(ControlClient)
    client.status.side_effect = [status(), now]
    client.reload.return_value = pb.ReloadReply(stale_units=["e"], new_units=["other"])
    client.get_plan().plan_json = NodePlan(node="a", master="a", series="emulated").model_dump_json()
    watch = RolloutWatch(client, dataclasses.replace(LIMITS, timeout_seconds=0, window_seconds=0), print)
    watch.apply()
    verdict, (check,) = watch.wait_for_verdict()
    assert (verdict, "it has failed on b" in check.detail) == (expected, expected == "unproven")


def test_a_unit_that_had_failed_before():
    failed = status(state="failed", since=5)
    assert check_units(failed, pb.ReloadReply(changed_down_units=["e"]), failed).result == "unknown"
    assert check_units(failed, pb.ReloadReply(), failed).result == "fail"
    now = pb.StatusReply(units=[*failed.units, *status(id="new").units])
    assert check_units(failed, pb.ReloadReply(new_units=["new"]), now).result == "pass"
    assert check_units(now, pb.ReloadReply(removed_units=["new"]), failed).result == "pass"


@pytest.mark.parametrize(
    ("removed", "state", "expected"),
    [(["g"], "out", "bad"), (["g"], "joining", "ready"), ([], "out", "ready")],
)
def test_only_a_removed_gateway_that_nobody_replaces_ends_the_wait(monkeypatch, removed, state, expected):
    monkeypatch.setattr("kvtierd.cli.rollout.watch.DEAD_END_SECONDS", 0)
    monkeypatch.setattr("kvtierd.cli.rollout.watch.POLL_SECONDS", 0)
    before, waiting, routed = status(), status(), status()
    before.units.add(id="g", kind="gateway", state="ready")
    waiting.gateway.workers.add(node="a", unit="e", state=state, reason="no gateway runs on b")
    routed.gateway.workers.add(node="a", unit="e", state="in")
    gateway = GatewayPlan(driver="smg", nodes=("b",), workers={"e": Worker(id="a/e", url="http://e.invalid")})
    client = mock_of(ControlClient)
    client.status.side_effect = [before, *[waiting] * 5, routed]
    client.reload.return_value = pb.ReloadReply(removed_units=removed, changed_files=["workers"])
    client.get_plan().plan_json = NodePlan(
        node="a", master="a", series="emulated", gateway=gateway
    ).model_dump_json()
    watch = RolloutWatch(client, dataclasses.replace(LIMITS, window_seconds=0), print)
    watch.apply()
    verdict, checks = watch.wait_for_verdict()
    assert (verdict, "no gateway runs on b" in checks[-1].detail) == (expected, expected == "bad")


@pytest.mark.parametrize(
    ("node", "state", "result"), [("a", "in", "pass"), ("a", "joining", "unknown"), ("b", "in", "unknown")]
)
def test_routing(node, state, result):
    now = pb.StatusReply(node="a", gateway={"workers": [{"node": node, "unit": "e", "state": state}]})
    assert check_routing({"e"}, now).result == result


def test_a_crash_is_noticed_but_a_moved_master_is_none():
    ready = list(status().units)
    assert check_crashed_units(ready, status()) is None
    assert check_crashed_units(ready, status(pid=2)).result == "fail"
    assert check_crashed_units(ready, status(kind="meta", state="stopped", pid=None)) is None


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ("--wait --json", 3),
        ("--wait --dry-run", 2),
        ("--window 5", 2),
        ("--rollback", 2),
        ("--wait --max-ttft-ratio nan", 2),
        ("--wait --window 0.1", 2),
    ],
)
def test_options_are_checked_before_the_daemon_is_asked(tmp_path, options, code):
    with pytest.raises(SystemExit) as ended:
        main(["apply", "--socket", str(tmp_path / "none"), *options.split()])
    assert ended.value.code == code


HOLDER = {"id": "p", "kind": "pool", "state": "planned", "suspended": False}
META = {"id": "m", "kind": "meta", "state": "stopped"}


@pytest.mark.parametrize(
    ("unit", "others", "pending", "words"),
    [
        (
            {"state": "planned", "pid": None, "blocked": True, "reason": "port 80 is taken"},
            [],
            [],
            "port 80 is taken",
        ),
        ({"state": "planned", "reason": "waits for the pool"}, [], [], None),
        ({"stale": True}, [], [], "no restart is pending"),
        ({"stale": True}, [], ["e"], None),
        ({"pid": 2}, [HOLDER, META | {"suspended": False}], [], "m is stopped"),
        ({"pid": 2}, [HOLDER, META | {"suspended": True}], [], None),
    ],
)
def test_the_wait_ends_when_only_an_operator_could_help(monkeypatch, unit, others, pending, words):
    monkeypatch.setattr("kvtierd.cli.rollout.watch.DEAD_END_SECONDS", 0)
    monkeypatch.setattr("kvtierd.cli.rollout.watch.POLL_SECONDS", 0)
    waiting = status(suspended=False, **unit)
    waiting.MergeFrom(pb.StatusReply(units=others, pending_restarts=pending))
    client = mock_of(ControlClient)
    client.status.side_effect = [status(), *[waiting] * 5, status(pid=2)]
    client.reload.return_value = pb.ReloadReply(stale_units=["e"])
    client.get_plan().plan_json = NodePlan(node="a", master="a", series="emulated").model_dump_json()
    watch = RolloutWatch(client, dataclasses.replace(LIMITS, window_seconds=0), print)
    watch.apply()
    verdict, (check,) = watch.wait_for_verdict()
    verdict_at_end = "bad" if unit.get("blocked") else "unproven"
    assert (verdict, (words or "1 ready") in check.detail) == (verdict_at_end if words else "ready", True)


@pytest.mark.parametrize(
    ("state", "awaits_turn", "follows_starts", "expected"),
    [
        ("starting", False, True, "ready"),
        ("ready", True, True, "ready"),
        ("starting", False, False, "bad"),
        ("planned", False, True, "bad"),
    ],
)
def test_only_the_operators_timeout_ends_the_wait_for_a_start(
    monkeypatch, state, awaits_turn, follows_starts, expected
):
    clock = mock.Mock(spec=["monotonic", "sleep"])
    clock.monotonic.side_effect = itertools.count(step=10)
    monkeypatch.setattr("kvtierd.cli.rollout.watch.time", clock)
    waiting = status(state=state, pid={"ready": 1, "starting": 2}.get(state))
    waiting.MergeFrom(pb.StatusReply(pending_restarts=["e"], awaits_turn=awaits_turn))
    client = mock_of(ControlClient)
    client.status.side_effect = [status(), *[waiting] * 200, status(pid=2)]
    client.reload.return_value = pb.ReloadReply(stale_units=["e"])
    client.get_plan().plan_json = NodePlan(node="a", master="a", series="emulated").model_dump_json()
    limits = dataclasses.replace(
        LIMITS, window_seconds=0, timeout_seconds=1800, timeout_follows_starts=follows_starts
    )
    watch = RolloutWatch(client, limits, lambda _: None)
    watch.apply()
    assert watch.wait_for_verdict()[0] == expected
