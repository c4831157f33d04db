"""For how long a restart waits for the requests of an engine behind the gateway, in virtual time."""

import asyncio
import dataclasses

import pytest

from kvtierd.base.clock import boottime_seconds
from kvtierd.daemon.long_drains import ALONE_SECONDS, LongDrain
from kvtierd.engines.drain import drain
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.gateway.workers import Confirmation, EngineCount
from kvtierd.node.restart_queue import DRAIN_SECONDS, RESTART_SECONDS, Restart
from kvtierd.plan.engine import EngineObservation
from kvtierd.policy.actions import build_restart_request
from kvtierd.policy.proposals import Proposal, RestartUnit
from kvtierd.rollout.outcomes import UnitProgress, update_request
from tests.support.mocks import mock_of
from tests.support.node_lab import make_node, set_settings

pytestmark = pytest.mark.usefixtures("virtual_time")

A = "engine-a"
TIMEOUT_SECONDS = 300.0


class DrainLab:
    """An engine whose two requests end after ``busy_seconds``, and that computes until ``stalls_seconds``."""

    def __init__(self, directory):
        self.node = make_node(directory, A)
        set_settings(self.node, gateway={"request_timeout": f"{TIMEOUT_SECONDS:g}s"})
        self.busy_seconds = 200.0
        self.stalls_seconds = float("inf")
        self.counter = "progress"
        self.has_stand_in = True
        self.is_listed = True
        self.why_hurry = None

    def at(self, seconds, action):
        asyncio.get_running_loop().call_later(seconds, action)

    def set_at(self, seconds, **values):
        self.at(seconds, lambda: vars(self).update(values))

    async def drain(self, restart=None):
        clock = asyncio.get_running_loop().time
        began_seconds = clock()
        self.restart = self.node.queue_restart(restart or Restart(A, "settings", "why"))
        self.restart.mark_running(began_seconds)

        async def observe():
            seconds = clock() - began_seconds
            work = int(min(seconds, self.busy_seconds, self.stalls_seconds))
            counters = {
                "progress": {"progress": work},
                "l1": {"progress": 0, "l1_used_ratio": work / 1000},
                "none": {},
            }
            running = 2 if seconds < self.busy_seconds else 0
            return EngineObservation(running=running, waiting=0, **counters[self.counter])

        gateway = mock_of(
            GatewayMembership, is_listed=lambda _: self.is_listed, has_stand_in=lambda _: self.has_stand_in
        )
        extension = LongDrain(self.node, gateway, self.restart, lambda _: self.why_hurry).make_extension()
        return await drain(observe, deadline_seconds=DRAIN_SECONDS, clock=clock, extension=extension)


@pytest.fixture
def lab(tmp_path, monkeypatch):
    monkeypatch.setattr("kvtierd.daemon.long_drains.monotonic_seconds", boottime_seconds)
    return DrainLab(tmp_path)


def by_a_rule(**how):
    return build_restart_request(Proposal("rule", A, RestartUnit(A, rolling=True, **how), "why"))


def about(seconds):
    return pytest.approx(seconds, abs=2)


@pytest.mark.parametrize(
    ("restart", "seconds"),
    [
        (Restart(A, "settings", "why"), 200),
        (Restart(A, "operator", "why", drain=False), 200),
        (Restart(A, "recovery", "why", cause="pool-ready"), 200),
        (by_a_rule(drained=True), 200),
        (Restart(A, "operator", "now", urgent=True), 30),
        (by_a_rule(drained=True, flush_first=True), 30),
        (by_a_rule(drained=False), 30),
    ],
    ids=["apply", "restart", "rejoin", "rule", "urgent", "healing", "hang"],
)
async def test_only_a_planned_restart_waits_for_long_answers(lab, restart, seconds):
    outcome = await lab.drain(dataclasses.replace(restart))
    assert (outcome.seconds, outcome.is_complete) == (about(seconds), seconds == 200)


@pytest.mark.parametrize(
    ("state", "seconds", "why"),
    [
        ({"busy_seconds": 1e9}, TIMEOUT_SECONDS, "request_timeout"),
        ({"stalls_seconds": 50}, 80, "no progress"),
        ({"stalls_seconds": 0}, 30, "no progress"),
        ({"counter": "l1"}, 200, "drained"),
        ({"counter": "none"}, 30, "metrics"),
        ({"has_stand_in": False}, 30, "no other engine"),
        ({"is_listed": False}, 30, "cuts off 2 requests"),
    ],
)
async def test_what_limits_the_wait(lab, state, seconds, why):
    vars(lab).update(state)
    outcome = await lab.drain()
    assert outcome.seconds == about(seconds)
    assert why in outcome.describe()


@pytest.mark.parametrize(
    ("event", "seconds"),
    [
        (lambda lab: setattr(lab, "has_stand_in", False), 100 + ALONE_SECONDS),
        (lambda lab: setattr(lab, "has_stand_in", None), 200),
        (lambda lab: setattr(lab, "why_hurry", "it is hung"), 100),
        (lambda lab: lab.node.restarts.mark_rollback(), 100),
        (lambda lab: lab.node.restarts.drop(A, "it was stopped"), 100),
        (lambda lab: lab.node.restarts.call_off_drain(A, "settings", "reverted"), 100),
        (lambda lab: lab.node.queue_restart(Restart(A, "recovery", "wrong hits", urgent=True)), 100),
        (lambda lab: lab.node.queue_restart(Restart(A, "operator", "again")), 200),
    ],
    ids=["alone", "silent gateway", "hang", "rollback", "stop", "revert", "conviction", "second restart"],
)
async def test_what_ends_the_wait_early(lab, event, seconds):
    lab.at(100, lambda: event(lab))
    assert (await lab.drain()).seconds == about(seconds)


async def test_a_gateway_that_restarts_cuts_nothing_off(lab):
    lab.set_at(100, has_stand_in=False)
    lab.set_at(102, has_stand_in=True)
    assert (await lab.drain()).is_complete


async def test_the_wait_is_shown_and_extends_the_waits_of_commands(lab):
    seen = []
    lab.at(100, lambda: seen.extend((lab.node.is_awaiting_start(), lab.restart.describe())))
    await lab.drain()
    lab.restart.mark_drained()
    assert seen[0]
    assert "2 requests may finish first, for up to 5m00s" in seen[1]
    assert not lab.node.is_awaiting_start()


@pytest.mark.parametrize(("seconds_after", "state"), [(1, "running"), (RESTART_SECONDS, "failed")])
async def test_the_time_of_a_restart_counts_from_the_end_of_its_drain(lab, seconds_after, state):
    restart = lab.node.queue_restart(Restart(A, "settings", "why"))
    restart.mark_running(0.0)
    restart.mark_draining("requests", 2 * RESTART_SECONDS)
    update_request(restart, UnitProgress(lab.node.view(A)), 2 * RESTART_SECONDS + seconds_after)
    assert restart.state == state


@pytest.mark.parametrize(
    ("model", "role", "is_routed"), [("m", "decode", True), ("m", "prefill", False), ("n", "decode", False)]
)
async def test_a_stand_in_has_the_same_name_and_role(model, role, is_routed):
    counts = (EngineCount("m", "decode", 1, 2), EngineCount("m", "prefill", 0, 1))
    assert Confirmation(counts=counts).routes_to(model, role) is is_routed
