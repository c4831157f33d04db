"""Which findings of the rules are problems in the status, and for how long."""

import dataclasses

import pytest

from kvtierd.policy.decider import Decider
from kvtierd.policy.limits import DecisionContext
from tests.support.mentions import Mentions
from tests.support.scenes import GIB, NOW, PRESSED, QUIET, at, engine, host, play, policy, pool, snapshot
from tests.unit.policy.sample_pools import idle_pool

REFUSING = dataclasses.replace(QUIET, allocations=100, failed_allocations=100)
REFUSES_WITH_ROOM = snapshot(pool=pool(REFUSING, used_bytes=GIB))


def host_with(available_bytes):
    return snapshot(host=host("a", available_bytes=available_bytes, headroom_bytes=16 * GIB))


def problems_in_each_step(decider, scene, seconds, *, after=0, around=None):
    steps = []
    for elapsed in range(after, after + seconds + 1, 10):
        play(decider, at(NOW + elapsed, scene), 0, around=around)
        steps.append([(problem.code, problem.text) for problem in decider.problems()])
    return steps


@pytest.mark.parametrize(
    ("settings", "around"), [({}, None), ({"dry_run": True}, None), ({}, DecisionContext(paused=True))]
)
def test_an_error_is_a_problem_from_its_hold_time_until_it_ends_whatever_the_rule_does(settings, around):
    decider = Decider(policy(alloc_hold=20.0, **settings))
    steps = problems_in_each_step(decider, REFUSES_WITH_ROOM, 50, around=around)
    text = Mentions("allocations failed", "restart kvtier-meta", "kvtierctl why")
    assert steps == [[]] * 2 + [[("tier.alloc-failing", text)]] * 4
    assert problems_in_each_step(decider, snapshot(), 0, after=60) == [[]]
    assert problems_in_each_step(decider, REFUSES_WITH_ROOM, 0, after=70) == [[]]


def test_advice_stays_a_problem_after_it_was_given_and_hovering_keeps_the_time():
    decider = Decider(policy(short_hold=20.0))
    short = [("tier.host-short", Mentions("a has 15 GiB available", "host_free"))]
    assert problems_in_each_step(decider, host_with(15 * GIB), 40) == [[], [], short, short, short]
    assert problems_in_each_step(decider, host_with(16 * GIB), 0, after=50) == [[]]
    assert problems_in_each_step(decider, host_with(15 * GIB), 0, after=60) == [short]
    # Nobody has looked in between.
    assert problems_in_each_step(decider, host_with(15 * GIB), 0, after=600) == [[]]


def test_a_rule_that_is_off_gives_no_problem():
    decider = Decider(policy(short_hold=0.0, off=("host-short",)))
    assert problems_in_each_step(decider, host_with(15 * GIB), 0) == [[]]


@pytest.mark.parametrize(
    ("rule", "scene"),
    [
        ("pool-small", snapshot(pool=pool(PRESSED))),
        ("pool-idle", snapshot(pool=idle_pool())),
        ("thresholds", snapshot(pool=pool(REFUSING, used_bytes=60 * GIB))),
        # The status has these from the state of the unit or the pool.
        ("engine-hung", snapshot(engines=(engine(hung="no progress"),))),
        ("handover-failing", snapshot(engines=(engine(handovers="failing"),))),
        ("meta-hung", snapshot(pool=pool(hung_seconds=99.0))),
        ("alloc-failing", snapshot(pool=pool(REFUSING, capacity_bytes=0, used_bytes=0, segments=()))),
    ],
)
def test_sizes_and_causes_that_are_named_already_add_no_problem(rule, scene):
    decider = Decider(policy(grow_hold=0.0, idle_hold=0.0, alloc_hold=0.0))
    play(decider, scene, 0)
    assert any(each.rule == rule and each.proposal for each in decider.explain())
    assert decider.problems() == []
