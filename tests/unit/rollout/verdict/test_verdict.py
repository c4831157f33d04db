"""The verdict of apply --wait, from the units' states."""

import dataclasses

import pytest

from kvtierd.cli import main
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.errors import StateError
from kvtierd.plugins import load_plugins
from kvtierd.rollout.verdict import readiness
from kvtierd.rollout.verdict.change_state import EngineRole
from kvtierd.rollout.verdict.readiness import check_crashed_units, check_routing
from tests.support.mentions import Mentions
from tests.support.verdict_lab import ONLY_UNITS, JudgedChange, reading, state_of

WITH_TRAFFIC = dataclasses.replace(ONLY_UNITS, window_seconds=60)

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


def check_units(before, change, now):
    return readiness.check_units(state_of(before, change, now))


def judge(before, *statuses, limits=ONLY_UNITS, **change):
    return JudgedChange(pb.ReloadReply(**change), limits).run(before, *statuses)


@pytest.mark.parametrize(
    ("now", "result"),
    [
        (pb.StatusReply(units=status().units, pending_restarts=["e"]), "unknown"),
        (pb.StatusReply(), "unknown"),
        (status(pid=2), "pass"),
        (status(kind="gateway"), "pass"),
        (pb.StatusReply(units=status(kind="gateway").units, pending_restarts=["e"]), "unknown"),
        (status(kind="gateway", state="degraded", old_process_serves=True), "fail"),
        (status(kind="gateway", state="degraded"), "unknown"),
        (
            pb.StatusReply(
                units=status(kind="gateway", state="degraded", old_process_serves=True).units,
                pending_restarts=["e"],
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
    check = check_units(nothing, unchanged, reading(nothing, planned=["e"]))
    assert (check.result, check.detail) == ("unknown", "e has not started")
    assert check_units(nothing, unchanged, reading(status(), planned=["e"])).result == "pass"


@pytest.mark.parametrize(("other_state", "expected"), [("ready", "unproven"), ("backoff", "bad")])
def test_a_halted_restart_is_unproven_unless_the_change_fails_here(other_state, expected):
    now = status(stale=True)
    now.halted_restarts.add(unit="e", why="it has failed on b")
    now.units.add(
        id="other",
        state=other_state,
        failed_starts={"count": 1, "error": "" if other_state == "ready" else "exit 1"},
    )
    judgement = judge(status(), now, stale_units=["e"], new_units=["other"])
    verdict, (check,) = judgement.verdict, judgement.checks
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
def test_only_a_removed_gateway_that_nobody_replaces_ends_the_wait(removed, state, expected):
    before, waiting, routed = status(), status(), status()
    before.units.add(id="g", kind="gateway", state="ready")
    waiting.gateway.workers.add(node="a", unit="e", state=state, reason="no gateway runs on b")
    routed.gateway.workers.add(node="a", unit="e", state="in")
    after = [reading(each, has_gateway=True) for each in (*[waiting] * 60, routed)]
    judgement = judge(before, *after, removed_units=removed, changed_files=["workers"])
    assert (judgement.verdict, "no gateway runs on b" in judgement.why) == (expected, expected == "bad")


@pytest.mark.parametrize(("state_before", "expected"), [("in", "bad"), ("out", "unproven")])
def test_an_engine_is_not_blamed_for_a_gateway_that_was_gone_before(state_before, expected):
    before, after = status(), status(pid=2)
    before.gateway.workers.add(node="a", unit="e", state=state_before)
    assert judge(before, reading(after, has_gateway=True), stale_units=["e"]).verdict == expected


@pytest.mark.parametrize(
    ("node", "state", "result"), [("a", "in", "pass"), ("a", "joining", "unknown"), ("b", "in", "unknown")]
)
def test_routing(node, state, result):
    now = pb.StatusReply(
        node="a", units=status().units, gateway={"workers": [{"node": node, "unit": "e", "state": state}]}
    )
    assert (
        check_routing(state_of(now, pb.ReloadReply(stale_units=["e"]), reading(now, has_gateway=True))).result
        == result
    )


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
def test_the_wait_ends_when_only_an_operator_could_help(unit, others, pending, words):
    done = status(pid=2)
    done.MergeFrom(pb.StatusReply(units=[HOLDER | {"state": "ready"}] if others else []))
    waiting = status(suspended=False, **unit)
    waiting.MergeFrom(pb.StatusReply(units=others, pending_restarts=pending))
    judgement = judge(status(), *[waiting] * 60, done, stale_units=["e"], new_units=["p"] if others else [])
    verdict, (check,) = judgement.verdict, judgement.checks
    verdict_at_end = "bad" if unit.get("blocked") else "unproven"
    assert (verdict, (words or " ready") in check.detail) == (verdict_at_end if words else "ready", True)


@pytest.mark.parametrize(
    ("state", "awaits_turn", "follows_starts", "expected"),
    [
        ("starting", False, True, "ready"),
        ("ready", True, True, "ready"),
        ("starting", False, False, "bad"),
        ("planned", False, True, "bad"),
    ],
)
def test_only_the_operators_timeout_ends_the_wait_for_a_start(state, awaits_turn, follows_starts, expected):
    waiting = status(state=state, pid={"ready": 1, "starting": 2}.get(state))
    waiting.MergeFrom(pb.StatusReply(pending_restarts=["e"], awaits_turn=awaits_turn))
    limits = dataclasses.replace(ONLY_UNITS, timeout_follows_starts=follows_starts)
    assert (
        judge(status(), *[waiting] * 300, status(pid=2), limits=limits, stale_units=["e"]).verdict == expected
    )


def node(outage=None, **changes):
    """Two replicas of the model e, one engine of the model o, a holder and a gateway."""
    kinds = {"e1": "engine", "e2": "engine", "o1": "engine", "p": "pool", "g": "gateway"}
    units = [{"id": u, "kind": k, "state": "ready", "pid": 1} | changes.get(u, {}) for u, k in kinds.items()]
    outages = [{"model": outage, "status": "5xx", "changed_nodes": ["a"]}] if outage is not None else []
    return pb.StatusReply(node="a", units=units, outages=outages)


CRASHED = {"state": "backoff", "pid": None, "failed_starts": {"count": 1, "error": "exit 1"}}


@pytest.mark.parametrize("is_in_window", [False, True])
@pytest.mark.parametrize(
    ("changed", "event", "is_blamed"),
    [
        ("e1", {"e1": CRASHED}, True),
        ("e1", {"e2": CRASHED}, False),
        ("e1", {"o1": CRASHED}, False),
        ("e1", {"o1": {"pid": 2}}, False),
        ("e1", {"g": CRASHED}, False),
        ("g", {"o1": CRASHED}, False),
        ("p", {"o1": CRASHED}, True),
        ("e1", {"outage": "e"}, True),
        ("e1", {"outage": "o"}, False),
        ("p", {"outage": "o"}, True),
        ("g", {"outage": "on-another-host"}, True),
    ],
    ids=str,
)
def test_a_change_is_blamed_only_for_what_it_has_touched(changed, event, is_blamed, is_in_window):
    statuses = [node()] * is_in_window + [node(**event)]
    judgement = judge(node(), *statuses, limits=WITH_TRAFFIC, stale_units=[changed])
    assert judgement.verdict == ("bad" if is_blamed else "unproven"), "there is no traffic"


def test_a_change_of_the_pool_is_not_blamed_for_an_engine_without_it():
    now = reading(node(outage="o", o1=CRASHED), engines={"o1": EngineRole("o", uses_pool=False)})
    assert judge(reading(node(), engines=now.engines), now, stale_units=["p"]).verdict == "ready"


def test_an_outage_from_before_the_change_is_not_blamed_on_it():
    assert judge(node(outage="e"), node(outage="e"), stale_units=["e1"]).verdict == "ready"


@pytest.mark.parametrize(
    ("unit", "is_rollback", "expected"),
    [({}, False, "unproven"), ({}, True, "ready"), ({"kind": "meta", "suspended": True}, False, "ready")],
)
def test_a_change_that_nothing_has_run_is_unproven(unit, is_rollback, expected):
    stopped = status(state="stopped", pid=None, **unit)
    judged = JudgedChange(pb.ReloadReply(changed_down_units=["e"]))
    assert judged.run(stopped, stopped, is_rollback=is_rollback).verdict == expected
    assert judged.recorder.update.called == (expected == "ready" and not is_rollback)


@pytest.mark.parametrize(
    ("state", "facts", "expected"),
    [
        ("ready", {}, "unchanged"),
        ("ready", {"turning_clients_away": {"e": "its clients get 400"}}, "bad"),
        ("failed", {"unproved": {"e"}}, "bad"),
        ("failed", {}, "unproven"),
        ("stopped", {"unproved": {"e"}}, "unproven"),
        ("stopped", {}, "unchanged"),
    ],
)
def test_an_apply_that_changes_nothing_judges_what_is_left_of_earlier_changes(state, facts, expected):
    now = reading(status(state=state), **facts)
    assert judge(now, now).verdict == expected


def test_an_apply_that_changes_nothing_waits_for_a_pending_restart():
    pending = pb.StatusReply(units=status().units, pending_restarts=["e"])
    failed = reading(status(**CRASHED), unproved={"e"})
    assert judge(pending, pending, pending, failed).verdict == "bad"


def test_the_run_that_turns_clients_away_is_not_held_against_its_mend():
    before = reading(status(), turning_clients_away={"e": "its clients get 400"})
    waiting = dataclasses.replace(before, status=pb.StatusReply(units=status().units, pending_restarts=["e"]))
    assert judge(before, waiting, status(pid=2), stale_units=["e"]).verdict == "ready"
    assert judge(status(), before, stale_units=["e"]).why == Mentions("clients", "400")


def test_a_witness_has_nothing_to_wait_for():
    nothing = pb.StatusReply()
    assert (
        judge(nothing, nothing, limits=WITH_TRAFFIC, changed_settings=[{"key": "k"}]).verdict == "unchanged"
    )


def test_a_full_disk_does_not_change_the_verdict():
    judged = JudgedChange(pb.ReloadReply(stale_units=["e"]))
    judged.recorder.update.side_effect = StateError("no space")
    judgement = judged.run(status(), status(**CRASHED))
    assert (judgement.verdict, judgement.warnings) == ("bad", (Mentions("no space"),))
