"""The queue of restarts: one rule a test, and what holds whatever is asked in whatever order."""

import collections
import dataclasses
import random

import pytest

from kvtierd.node import restart_queue
from kvtierd.node.restart_queue import (
    DISCONNECTED,
    RESTART_SECONDS,
    Constraints,
    Restart,
    RestartQueue,
)
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView

CAUSES = {"operator": "", "settings": "settings 1", "recovery": DISCONNECTED, "policy": DISCONNECTED}


class Host:
    """Ready engines by name and group, with their queue."""

    def __init__(self, kind="engine", **groups):
        self.units = {
            n: UnitView(
                n, kind, n, "ready", "", 1, 0.0, 0, None, (), False, f"{n} 0", None, serving=True, group=g
            )
            for n, g in groups.items()
        }
        self.connected = {}
        self.constraints = Constraints()
        self.queue = RestartQueue(
            lambda: self.units,
            lambda view: self.connected.get(view.id),
            lambda: None,
            lambda: self.constraints,
            lambda _: None,
        )
        self.now = 0.0

    def set(self, name, state, connected=None, **more):
        self.connected[name] = connected
        self.now += 1
        runs = {"starting": f"{name} {self.now}"}
        self.units[name] = dataclasses.replace(
            self.units[name],
            **{"instance": runs.get(state, self.units[name].instance), "serving": state == "ready", **more},
            state=UnitState(state),
            since_unix_seconds=self.now,
            pid=None if state in {"failed", "stopped"} else 1,
        )

    def come_back(self, name, **more):
        self.set(name, "starting")
        self.set(name, "ready", **more)

    def ask(self, name, requester="settings", **more):
        return self.queue.ask(Restart(name, requester, "a reason", **{"cause": CAUSES[requester], **more}))

    def step(self):
        return [restart.unit for restart in self.queue.step(self.now)]


def test_a_gateway_whose_old_server_still_runs_has_not_been_restarted():
    host = Host(kind="gateway", a=None)
    restart = host.ask("a")
    host.step()
    host.set("a", "degraded", instance="a 0+1", serving=True)
    host.step()
    assert restart.state == "failed"


def test_forced_restarts_stop_a_whole_group_after_their_drains():
    host = Host(a="g", b="g")
    host.ask("a", force=True)
    last = host.ask("b", force=True)
    assert host.step() == ["a", "b"]
    host.set("a", "stopping")
    assert host.queue.may_stop(last)


@pytest.mark.parametrize("second", CAUSES)
def test_one_at_a_time_in_a_group(second):
    host = Host(a="g", b="g", c="g")
    first = host.ask("a", "operator")
    host.ask("b", second)
    assert (host.step(), host.step(), host.queue.busy_groups()) == (["a"], [], {"g"})
    host.come_back("a")
    assert (host.step(), first.state) == (["b"], "done")


@pytest.mark.parametrize(
    ("other", "allowed"),
    [("starting", set()), ("failed", {"operator"}), ("stopped", {"operator", "settings"})],
)
@pytest.mark.parametrize("requester", CAUSES)
def test_who_may_take_the_last_ready_engine(requester, other, allowed):
    host = Host(a="g", b="g")
    host.set("b", other)
    host.ask("a", requester)
    assert host.step() == (["a"] if requester in allowed else [])
    host.ask("a", "operator", force=True)
    assert host.step() == ["a"]


def test_an_engine_that_serves_nobody_waits_for_nobody_but_one_without_its_pool_does():
    host = Host(a="g", b="g")
    host.set("a", "degraded", serving=True)
    host.set("b", "degraded")
    host.ask("a", "recovery")
    host.ask("b", "policy", cause="engine-hung")
    assert host.step() == ["b"]


def test_engines_that_a_new_daemon_has_not_probed_yet_go_one_at_a_time_too():
    host = Host(a="g", b="g")
    for name in "ab":
        host.set(name, "starting")
        host.ask(name)
    assert host.step() == ["a"]


def test_a_failed_engine_outside_the_group_holds_nothing_up():
    host = Host(a="g", b="g", c=None)
    host.set("c", "failed")
    host.ask("a")
    assert host.step() == ["a"]


def test_settings_that_break_the_first_engine_reach_no_other_until_they_change():
    host = Host(a=None, b=None)
    first = host.ask("a")
    host.ask("b")
    assert host.step() == ["a"]
    host.set("a", "failed", reason="no such option")
    host.ask("b")
    assert (host.step(), first.state) == ([], "failed")
    assert "no such option" in first.describe()
    host.ask("b", cause="settings 2")
    assert host.step() == ["b"]


def test_after_a_restart_that_did_not_help_neither_recovery_nor_the_rule_touches_an_engine():
    host = Host(a="g", b="g", c=None)
    host.ask("a", "recovery")
    assert host.step() == ["a"]
    host.come_back("a", connected=False)
    host.step()
    for name in "bca":
        host.ask(name, "policy")
        host.ask(name, "recovery")
    host.now += 10 * RESTART_SECONDS
    assert host.step() == []
    host.queue.forget(DISCONNECTED)
    assert host.step() == ["b"]


def test_pool_holders_go_together_undrained_and_once():
    host = Host("pool", p=None, q=None)
    assert not any([host.ask(name, "recovery").drain for name in "pq"])  # noqa: C419 - both are asked for
    assert host.step() == ["p", "q"]
    host.come_back("p", connected=False)
    host.ask("p", "recovery")
    assert host.step() == []


def test_changed_settings_restart_one_pool_holder_at_a_time():
    host = Host("pool", p=None, q=None)
    for name in "pq":
        host.ask(name)
    assert (host.step(), host.step()) == (["p"], [])
    host.come_back("p")
    assert host.step() == ["q"]


def test_all_requests_for_one_run_are_one_restart():
    host = Host(a=None)
    host.ask("a")
    asked = [host.ask("a", requester) for requester in CAUSES]
    assert host.step() == ["a"]
    asked.append(host.ask("a"))
    assert host.step() == []
    host.come_back("a")
    assert (host.step(), {r.state for r in asked}) == ([], {"done"})


@pytest.mark.parametrize(
    ("state", "more", "outcome"),
    [("starting", {}, "done"), ("stopped", {}, "dropped"), ("ready", {"connected": True}, "dropped")],
)
def test_a_request_ends_when_its_reason_has(state, more, outcome):
    host = Host(a=None)
    asked, unknown = host.ask("a", "recovery"), host.ask("gone")
    host.set("a", state, **more)
    assert (host.step(), asked.state, unknown.state) == ([], outcome, "dropped")


@pytest.mark.parametrize("state", ["failed", "stopped"])
def test_an_operator_restarts_what_is_down_and_the_state_before_is_not_the_outcome(state):
    host = Host(a=None)
    host.set("a", state)
    asked = host.ask("a", "operator")
    assert (host.step(), host.step(), asked.state) == (["a"], [], "running")


def test_a_restart_has_a_deadline():
    host = Host(a=None)
    asked = host.ask("a")
    host.step()
    host.now += RESTART_SECONDS
    assert (host.step(), asked.state) == ([], "failed")


@pytest.mark.parametrize(
    ("constraints", "held"),
    [
        (Constraints(paused=True), {"recovery", "policy"}),
        (Constraints(over_budget=lambda _: "spent"), {"recovery"}),
        (Constraints(busy_groups={"g"}), set(CAUSES)),
        (Constraints(busy_groups={"h"}), set()),
    ],
)
@pytest.mark.parametrize("requester", CAUSES)
def test_pause_budget_and_other_nodes(requester, constraints, held):
    host = Host(a="g")
    host.constraints = constraints
    host.ask("a", requester, budgeted=requester == "recovery")
    assert host.step() == ([] if requester in held else ["a"])


def play(seed):
    """Requests, drains, stops, starts and crashes in any order. No restart ever mends the lost registration."""
    rng = random.Random(seed)
    host = Host(**{name: rng.choice(["g", "g", "h", None]) for name in "abcde"[: rng.randint(2, 5)]})
    outdated, draining, stops = set(host.units), [], collections.Counter()

    def stop(restart):
        others = restart_queue.others_in_group(restart.unit, host.units).values()
        if host.units[restart.unit].serving:
            assert not others or any(u.serving for u in others), "the group has no ready engine"
            stops[restart.cause if restart.cause == DISCONNECTED else (restart.cause, restart.unit)] += bool(
                restart.cause
            )
            assert max(stops.values()) <= 1, "a second restart for one cause"
        host.set(restart.unit, "stopping")

    for turn in range(300):
        name, chance = rng.choice(list(host.units)), rng.random()
        state, calm = host.units[name].state, turn >= 80
        if chance < 0.4 and not calm:
            requester = rng.choice(list(CAUSES))
            if requester == "operator" or (name in outdated if requester == "settings" else state == "ready"):
                host.ask(name, requester, drain=requester != "operator")
        elif chance < 0.55 and draining:
            if host.queue.may_stop(restart := draining.pop(0)):
                stop(restart)
        elif state == "starting":
            host.set(name, "ready", connected=False)
        elif state == "stopping" or (chance > 0.9 and not calm):
            host.set(name, "starting")
            outdated.discard(name)
        for restart in host.queue.step(host.now):
            (draining.append if restart.drain else stop)(restart)
    assert {r.cause for r in host.queue.requests if r.pending} <= {DISCONNECTED}, "a request was left waiting"


def test_whatever_is_asked_a_group_keeps_an_engine_and_no_cause_restarts_twice():
    for seed in range(200):
        play(seed)


@pytest.mark.parametrize(
    ("owner", "rule"), [(restart_queue, "_last_of_group"), (RestartQueue, "_not_helped")]
)
def test_that_property_fails_without_its_rule(monkeypatch, owner, rule):
    monkeypatch.setattr(owner, rule, lambda *_: "")
    with pytest.raises(AssertionError):
        test_whatever_is_asked_a_group_keeps_an_engine_and_no_cause_restarts_twice()
