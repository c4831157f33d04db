"""Restarts carried out: the drain, what may happen during it, and what the requester hears."""

import asyncio
from unittest import mock

import pytest

from kvtierd.daemon.restarts import Restarter
from kvtierd.engines.drain import DrainResult
from kvtierd.errors import ActionError, UnitError
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node.restart_queue import Restart
from kvtierd.policy.actions import NodeActions
from kvtierd.policy.proposals import Proposal, RestartUnit
from tests.support.mocks import mock_of
from tests.support.node_lab import event_kinds, make_node, make_pool
from tests.support.scheduler_lab import SchedulerLab

A, B = "engine-a", "engine-b"


@pytest.fixture
def node(tmp_path):
    return make_node(tmp_path, A, B, group="g")


def make_restarter(node, operations=None):
    return Restarter(
        node, make_pool(node), GatewayMembership(node, str), operations, SchedulerLab(node).scheduler
    )


async def one_round(node, during_drain=lambda: None):
    async def drain_only(*_):
        during_drain()
        return DrainResult(1.0, 0)

    await asyncio.sleep(0)
    restarter = make_restarter(node, mock_of(GatewayMembership, drain=drain_only))
    restarter.run_round(None)
    await asyncio.gather(*restarter._tasks._tasks)
    return node.supervisor.restarted


@pytest.mark.parametrize(
    ("requester", "drain", "events"),
    [
        ("settings", True, ["engine.drained"]),
        ("recovery", True, ["cluster.client-rolled", "engine.drained"]),
        ("policy", False, ["policy.roll"]),
    ],
)
async def test_what_is_said_of_a_restart(node, requester, drain, events):
    node.queue_restart(Restart(A, requester, "why", drain=drain))
    assert (await one_round(node), event_kinds(node)) == ([A], events)


async def test_an_engine_whose_partner_crashes_during_the_drain_goes_on_serving(node):
    node.queue_restart(Restart(A, "settings", "why", "settings 1"))
    assert await one_round(node, lambda: node.supervisor.show(B, "starting")) == []
    node.supervisor.show(B)
    assert await one_round(node) == [A]


async def test_one_that_is_stopped_during_the_drain_is_not_started_again(node):
    node.queue_restart(Restart(A, "settings", "why"))
    assert await one_round(node, lambda: node.restarts.drop(A, "stopped")) == []


@pytest.mark.parametrize(("run", "restarted"), [("1", [A]), ("2", [])], ids=["same process", "new process"])
async def test_a_process_that_starts_after_the_turn_was_given_is_not_stopped(node, run, restarted):
    node.queue_restart(Restart(A, "settings", "why", drain=False))
    restarter = make_restarter(node)
    restarter.run_round(None)

    node.supervisor.show(A, "starting", run=run)
    await asyncio.gather(*restarter._tasks._tasks)

    assert node.supervisor.restarted == restarted


async def test_a_group_that_is_left_without_an_engine_is_said(node):
    node.supervisor.show(B, "stopped", pid=None)
    node.queue_restart(Restart(A, "settings", "why"))
    assert await one_round(node) == [A]
    assert "engine.last-of-group" in event_kinds(node)


async def test_a_drain_that_fails_cuts_nothing_off(node):
    def refuse():
        raise UnitError("it is no engine")

    node.queue_restart(Restart(A, "settings", "why"))
    assert (await one_round(node, refuse), event_kinds(node)) == ([], ["engine.restart-failed"])


def by_a_rule(node):
    proposal = Proposal("failed-loads", A, RestartUnit(A, drained=True, rolling=True), "why")
    return asyncio.create_task(NodeActions(node, None, None, None, None).restart_unit(proposal))


@pytest.mark.parametrize(
    ("state", "code"), [("ready", None), ("failed", "act.half-done"), ("stopped", "act.no-unit")]
)
async def test_a_rule_hears_how_its_restart_ended(node, state, code):
    acting = by_a_rule(node)
    assert await one_round(node) == [A]
    node.supervisor.show(A, state, run="2")
    await one_round(node)
    (outcome,) = await asyncio.gather(acting, return_exceptions=True)
    assert (
        outcome.stable_code == code
        if isinstance(outcome, ActionError)
        else code is None and "ready" in outcome
    )


async def test_a_rule_that_gives_up_takes_its_request_back(node):
    node.supervisor.show(B, "starting")
    acting = by_a_rule(node)
    await one_round(node)
    acting.cancel()
    node.supervisor.show(B)
    assert await one_round(node) == []


async def test_the_debug_log_has_each_decision_of_the_queue_once(node, monkeypatch):
    log = mock.Mock()
    monkeypatch.setattr("kvtierd.daemon.restarts.log", log)
    restarter = make_restarter(node)

    def logged_in_two_rounds():
        log.reset_mock()
        restarter.run_round(None)
        restarter.run_round(None)
        calls = log.debug.call_args_list
        assert all(call.kwargs["unit"] == A for call in calls)
        return [(call.args[0], call.kwargs.get("why") or call.kwargs.get("outcome")) for call in calls]

    node.supervisor.show(B, "starting")
    first = node.queue_restart(Restart(A, "settings", "why", drain=False))
    assert logged_in_two_rounds() == [("restart.queued", None), ("restart.waits", first.detail)]
    node.supervisor.show(B, "backoff")
    assert logged_in_two_rounds() == [("restart.waits", first.detail)]

    node.queue_restart(Restart(A, "settings", "again", drain=False))
    node.supervisor.show(B)
    assert logged_in_two_rounds() == [
        ("restart.ended", "dropped"),
        ("restart.queued", None),
        ("restart.turn", None),
        ("restart.begins", None),
    ]
    await asyncio.gather(*restarter._tasks._tasks)
    node.supervisor.show(A, run="2")
    assert logged_in_two_rounds() == [("restart.ended", "done")]
