"""The verdict of apply --wait, from the units' states."""

import dataclasses
import itertools
from unittest import mock

import pytest

from kvtierd.cli import main
from kvtierd.control.client import ControlClient
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.plan.gateway import GatewayPlan, Worker
from kvtierd.plan.model import NodePlan
from kvtierd.plugins import load_plugins
from kvtierd.rollout.verdict.checks import Thresholds
from kvtierd.rollout.verdict.judge import RolloutWatch
from kvtierd.rollout.verdict.readiness import check_crashed_units, check_routing, check_units
from tests.support.mocks import mock_of

LIMITS = Thresholds(1800, 60, 120, 30, 0.01, 1.5, 0.1)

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
        (status(state="backoff", restarts=2), "unknown"),
        (status(state="backoff", failed_starts={"count": 1, "error": "exit 1"}), "fail"),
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
    monkeypatch.setattr("kvtierd.rollout.verdict.judge.DEAD_END_SECONDS", 0)
    monkeypatch.setattr("kvtierd.rollout.verdict.judge.POLL_SECONDS", 0)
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
    monkeypatch.setattr("kvtierd.rollout.verdict.judge.DEAD_END_SECONDS", 0)
    monkeypatch.setattr("kvtierd.rollout.verdict.judge.POLL_SECONDS", 0)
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
    monkeypatch.setattr("kvtierd.rollout.verdict.judge.time", clock)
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
