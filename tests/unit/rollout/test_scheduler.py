"""The restarts of one host: one rule a test, and what holds whatever is asked in whatever order."""

import collections
import random

import pytest

from kvtierd.node.restart_queue import DISCONNECTED, RESTART_SECONDS, Restart
from kvtierd.rollout import decision, scheduler
from kvtierd.settings import EngineSettings
from tests.support.node_lab import make_node, unit_spec
from tests.support.scheduler_lab import SchedulerLab

CAUSES = {"operator": "", "settings": "settings 1", "recovery": DISCONNECTED, "policy": DISCONNECTED}


class ScheduledHost:
    """Ready units by name and group. Each engine has a model of its own."""

    def __init__(self, directory, kind, groups):
        specs = [unit_spec(f"{kind}-{name}", id=name, group=group) for name, group in groups.items()]
        self.node = make_node(directory)
        self.node.plan = self.node.plan.model_copy(update={"units": tuple(specs)})
        engines = tuple(EngineSettings(name=name, plugin="x", model=name) for name in groups)
        self.node.settings = self.node.settings.model_copy(update={"engine": engines})
        for spec in specs:
            self.node.supervisor.show(f"{kind}-{spec.id}", run=f"{spec.id} 0")
            self.units[spec.id] = self.units.pop(f"{kind}-{spec.id}")
            self.node.supervisor.change(spec.id, id=spec.id, group=spec.group)
        self.queue = self.node.restarts
        self.connected = {}
        self.spent_budget = ""
        self.now = 100.0
        self.lab = SchedulerLab(
            self.node,
            is_connected=lambda view: self.connected.get(view.id),
            over_budget=lambda _: self.spent_budget,
        )
        self.scheduler = self.lab.scheduler

    @property
    def units(self):
        return self.node.supervisor.shown

    def set(self, name, state, connected=None, **more):
        self.connected[name] = connected
        self.now += 1
        instance = f"{name} {self.now}" if state == "starting" else self.units[name].instance
        fields = {"instance": instance, "serving": state == "ready"} | more
        pid = None if state in {"failed", "stopped"} else 1
        self.node.supervisor.change(name, state=state, since_unix_seconds=self.now, pid=pid, **fields)

    def come_back(self, name, **more):
        self.set(name, "starting")
        self.set(name, "ready", **more)

    def ask(self, name, requester="settings", **more):
        return self.queue.enqueue(
            Restart(name, requester, "a reason", **{"cause": CAUSES[requester], **more})
        )

    def step(self):
        return [restart.unit for restart in self.lab.step()]


@pytest.fixture
def make_host(tmp_path_factory, monkeypatch):
    def make(kind="engine", **groups):
        host = ScheduledHost(tmp_path_factory.mktemp("host"), kind, groups)
        host.lab.attempts.publish = lambda: None  # thousands of writes would take most of the time
        monkeypatch.setattr(scheduler, "monotonic_seconds", lambda: host.now)
        return host

    return make


def test_a_gateway_whose_old_server_still_runs_has_not_been_restarted(make_host):
    host = make_host(kind="gateway", a=None)
    restart = host.ask("a")
    host.step()
    host.set("a", "degraded", instance="a 0+1", serving=True)
    host.step()
    assert restart.state == "failed"


def test_forced_restarts_stop_a_whole_group_after_their_drains(make_host):
    host = make_host(a="g", b="g")
    host.ask("a", urgent=True, ignores_halt=True)
    last = host.ask("b", urgent=True, ignores_halt=True)
    assert host.step() == ["a", "b"]
    host.set("a", "stopping")
    assert host.scheduler.confirm_stop(last)


@pytest.mark.parametrize("second", CAUSES)
def test_one_at_a_time_in_a_group(make_host, second):
    host = make_host(a="g", b="g", c="g")
    first = host.ask("a", "operator")
    host.ask("b", second)
    assert (host.step(), host.step(), host.node.restarts.busy_groups()) == (["a"], [], {"g"})
    host.come_back("a")
    assert (host.step(), first.state) == (["b"], "done")


@pytest.mark.parametrize(
    ("other", "allowed"),
    [("starting", set()), ("failed", {"operator"}), ("stopped", {"operator", "settings"})],
)
@pytest.mark.parametrize("requester", CAUSES)
def test_who_may_take_the_last_ready_engine(make_host, requester, other, allowed):
    host = make_host(a="g", b="g")
    host.set("b", other)
    host.ask("a", requester)
    assert host.step() == (["a"] if requester in allowed else [])
    host.ask("a", "operator", urgent=True, ignores_halt=True)
    assert host.step() == ["a"]


def test_an_engine_that_serves_nobody_waits_for_nobody_but_one_without_its_pool_does(make_host):
    host = make_host(a="g", b="g")
    host.set("a", "degraded", serving=True)
    host.set("b", "degraded")
    host.ask("a", "recovery")
    host.ask("b", "policy", cause="engine-hung")
    assert host.step() == ["b"]


def test_engines_that_a_new_daemon_has_not_probed_yet_go_one_at_a_time_too(make_host):
    host = make_host(a="g", b="g")
    for name in "ab":
        host.set(name, "starting")
        host.ask(name)
    assert host.step() == ["a"]


def test_a_failed_engine_outside_the_group_holds_nothing_up(make_host):
    host = make_host(a="g", b="g", c=None)
    host.set("c", "failed")
    host.ask("a")
    assert host.step() == ["a"]


def test_after_a_restart_that_did_not_help_neither_recovery_nor_the_rule_touches_an_engine(make_host):
    host = make_host(a="g", b="g", c=None)
    host.ask("a", "recovery")
    assert host.step() == ["a"]
    host.come_back("a", connected=False)
    host.step()
    for name in "bca":
        host.ask(name, "policy")
        host.ask(name, "recovery")
    host.now += 10 * RESTART_SECONDS
    assert host.step() == []
    host.queue.forget_unproven(DISCONNECTED)
    assert host.step() == ["b"]


def test_pool_holders_go_together_undrained_and_once(make_host):
    host = make_host("pool", p=None, q=None)
    assert not any([host.ask(name, "recovery").drain for name in "pq"])  # noqa: C419 - both are asked for
    assert host.step() == ["p", "q"]
    host.come_back("p", connected=False)
    host.ask("p", "recovery")
    assert host.step() == []


def test_changed_settings_restart_one_pool_holder_at_a_time(make_host):
    host = make_host("pool", p=None, q=None)
    for name in "pq":
        host.ask(name)
    assert (host.step(), host.step()) == (["p"], [])
    host.come_back("p")
    assert host.step() == ["q"]


def test_all_requests_for_one_run_are_one_restart(make_host):
    host = make_host(a=None)
    host.ask("a")
    asked = [host.ask("a", requester) for requester in CAUSES]
    assert host.step() == ["a"]
    asked[1] = host.ask("a")
    assert host.step() == []
    host.come_back("a")
    assert (host.step(), {r.state for r in asked}) == ([], {"done"})


@pytest.mark.parametrize(
    ("state", "more", "outcome"),
    [("starting", {}, "done"), ("stopped", {}, "dropped"), ("ready", {"connected": True}, "dropped")],
)
def test_a_request_ends_when_its_reason_has(make_host, state, more, outcome):
    host = make_host(a=None)
    asked, unknown = host.ask("a", "recovery"), host.ask("gone")
    host.set("a", state, **more)
    assert (host.step(), asked.state, unknown.state) == ([], outcome, "dropped")


@pytest.mark.parametrize("state", ["failed", "stopped"])
def test_an_operator_restarts_what_is_down_and_the_state_before_is_not_the_outcome(make_host, state):
    host = make_host(a=None)
    host.set("a", state)
    asked = host.ask("a", "operator")
    assert (host.step(), host.step(), asked.state) == (["a"], [], "running")


def test_a_restart_has_a_deadline(make_host):
    host = make_host(a=None)
    asked = host.ask("a")
    host.step()
    host.now += RESTART_SECONDS
    assert (host.step(), asked.state) == ([], "failed")


@pytest.mark.parametrize(
    ("state", "outcome"), [("ready", "done"), ("degraded", "running"), ("backoff", "failed")]
)
def test_a_restart_outlasts_a_long_start(make_host, state, outcome):
    host = make_host(a=None)
    asked = host.ask("a")
    host.step()
    host.set("a", "starting")
    host.now += 3 * RESTART_SECONDS
    assert (host.step(), asked.state) == ([], "running")
    host.set("a", state)
    assert (host.step(), asked.state) == ([], outcome)


@pytest.mark.parametrize(("limit", "held"), [("pause", {"recovery", "policy"}), ("budget", {"recovery"})])
@pytest.mark.parametrize("requester", CAUSES)
def test_pause_and_budget(make_host, requester, limit, held):
    host = make_host(a="g")
    host.node.paused = "" if limit == "pause" else None
    host.spent_budget = "spent" if limit == "budget" else ""
    host.ask("a", requester, budgeted=requester == "recovery")
    assert host.step() == ([] if requester in held else ["a"])


def test_a_restart_is_held_up_only_if_its_turn_does_not_come_by_itself(make_host):
    host = make_host(a="g", b="g")
    host.ask("a")
    second = host.ask("b")
    assert (host.step(), bool(second.detail), host.queue.blocked_requests()) == (["a"], True, [])
    host.set("a", "failed")
    assert (host.step(), host.queue.blocked_requests()) == ([], [second])


def test_asking_why_a_restart_would_wait_changes_nothing(make_host):
    host = make_host(a="g", b="g")
    host.ask("a")
    host.step()
    before = host.lab.attempts.record.snapshot()
    question = Restart("b", "policy", "")
    assert "must serve again first" in host.scheduler.why_wait(question)
    assert (host.lab.attempts.record.snapshot(), question.detail, len(host.queue.requests)) == (
        before,
        "",
        1,
    )


def play(make_host, seed):
    """Requests, drains, stops, starts and crashes in any order. No restart ever mends the lost registration."""
    rng = random.Random(seed)
    host = make_host(**{name: rng.choice(["g", "g", "h", None]) for name in "abcde"[: rng.randint(2, 5)]})
    outdated, draining, stops = set(host.units), [], collections.Counter()

    def stop(restart):
        others = decision.others_in_group(restart.unit, host.units).values()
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
            if host.scheduler.confirm_stop(restart := draining.pop(0)):
                stop(restart)
        elif state == "starting":
            host.set(name, "ready", connected=False)
        elif state == "stopping" or (chance > 0.9 and not calm):
            host.set(name, "starting")
            outdated.discard(name)
        for restart in host.scheduler.step():
            (draining.append if restart.drain else stop)(restart)
    assert {r.cause for r in host.queue.requests if r.is_pending} <= {DISCONNECTED}, (
        "a request was left waiting"
    )


@pytest.mark.slow
def test_whatever_is_asked_a_group_keeps_an_engine_and_no_cause_restarts_twice(make_host):
    for seed in range(100):
        play(make_host, seed)


@pytest.mark.parametrize("rule", ["_why_last_of_group", "_why_earlier_restart_blocks"])
def test_that_property_fails_without_its_rule(make_host, monkeypatch, rule):
    monkeypatch.setattr(decision, rule, lambda *_: "")
    with pytest.raises(AssertionError):
        test_whatever_is_asked_a_group_keeps_an_engine_and_no_cause_restarts_twice(make_host)
