"""What a host's shortage says of the units that have grown there."""

import pytest

from kvtierd.plan.unit_memory import UnitMemory
from kvtierd.policy.decider import Decider
from kvtierd.policy.proposals import RemoveHolder
from kvtierd.policy.recording import format_snapshot_line, parse_snapshot_line
from tests.support.mentions import InOrder, Mentions
from tests.support.scenes import GIB, NOW, at, host, policy, snapshot

ENGINE = "kvtier-engine-x"
LEAKING = UnitMemory(ENGINE, 40 * GIB, 7 * GIB)
STEADY = UnitMemory("kvtier-engine-large", 90 * GIB, 90 * GIB - 1000)


def short_host(*units, node="a", **changes):
    """It lacks 6 GiB."""
    return host(node, available_bytes=10 * GIB, headroom_bytes=16 * GIB, units=units, **changes)


def problem_in(scene):
    decider = Decider(policy(short_hold=0.0))
    decider.step(scene)
    (problem,) = decider.problems()
    return problem


def test_the_grown_unit_is_named_and_not_the_largest_and_the_pool_is_left_alone():
    problem = problem_in(snapshot(host=short_host(STEADY, LEAKING)))
    assert (problem.code, problem.unit, problem.subject) == ("tier.host-short", ENGINE, "a")
    assert problem.message == Mentions("10 GiB available", f"{ENGINE} has grown by 33 GiB to 40 GiB")
    assert problem.hint == "engine-x may leak memory: kvtierctl restart engine-x on a frees it"
    assert "large" not in problem.text


@pytest.mark.parametrize(
    "unit",
    [
        pytest.param(STEADY, id="steady"),
        pytest.param(UnitMemory(ENGINE, 21 * GIB, 20 * GIB), id="warmed up"),
        pytest.param(UnitMemory(ENGINE, 100 << 20, 10 << 20), id="tiny"),
        pytest.param(UnitMemory(ENGINE, 40 * GIB), id="still starting"),
    ],
)
def test_no_unit_is_blamed_for_a_shortage_that_it_does_not_explain(unit):
    problem = problem_in(snapshot(host=short_host(unit)))
    assert problem.hint == Mentions("[pool] dram")
    assert not problem.unit
    assert "engine" not in problem.text


def test_growth_alone_is_no_problem():
    decider = Decider(policy(short_hold=0.0))
    decider.step(snapshot(host=host(units=(LEAKING,))))
    assert decider.problems() == []


def test_a_leak_is_named_on_a_node_without_a_pool():
    problem = problem_in(snapshot(pool=None, host=short_host(STEADY, LEAKING)))
    assert (problem.code, problem.unit) == ("tier.host-short", ENGINE)
    assert problem.hint == "engine-x may leak memory: kvtierctl restart engine-x on a frees it"


@pytest.mark.parametrize(
    "scene",
    [
        pytest.param(snapshot(pool=None, host=short_host(STEADY)), id="a small host"),
        pytest.param(snapshot(pool=None, host=host(units=(LEAKING,))), id="room to grow"),
        pytest.param(snapshot(pool=None, is_master=False, host=short_host(LEAKING)), id="left to the master"),
    ],
)
def test_without_a_pool_nothing_else_is_a_shortage(scene):
    decider = Decider(policy(short_hold=0.0))
    assert decider.step(scene) == ()
    assert decider.problems() == []


def test_a_leak_that_explains_only_a_part_says_so():
    problem = problem_in(snapshot(host=short_host(UnitMemory(ENGINE, 3 * GIB, GIB))))
    assert problem.hint == InOrder("restart engine-x", "4 GiB more are missing")
    assert "dram" not in problem.text


def test_units_that_explain_it_together_are_summed():
    others = [UnitMemory(f"kvtier-engine-{name}", 22 * GIB, 20 * GIB) for name in "yz"]
    problem = problem_in(snapshot(host=short_host(*others, UnitMemory(ENGINE, 23 * GIB, 20 * GIB))))
    assert problem.message == InOrder(f"{ENGINE} has grown by 3 GiB", "2 other units by 4 GiB")


def test_a_followers_unit_is_named_but_is_not_the_masters_unit_of_that_name():
    problem = problem_in(snapshot(peers=(short_host(LEAKING, node="b"),)))
    assert (problem.unit, problem.subject) == ("", "b")
    assert problem.hint == Mentions("restart engine-x on b")


def test_a_holder_is_still_taken_back_and_the_reason_says_for_whom():
    decider = Decider(policy(short_hold=0.0))
    (proposal,) = decider.step(snapshot(host=short_host(LEAKING, holders=("kvtier-pool-added-0",))))
    assert isinstance(proposal.action, RemoveHolder)
    assert proposal.reason == Mentions(f"{ENGINE} has grown by 33 GiB")
    (problem,) = decider.problems()
    assert problem.hint == InOrder("restart engine-x", "kvtier-pool-added-0")


def test_advice_on_a_grown_unit_does_not_wait_for_earlier_advice_and_is_repeated_only_after_relief():
    decider = Decider(policy(short_hold=0.0))

    def advice_at(seconds, scene):
        return [proposal.action.text for proposal in decider.step(at(NOW + seconds, snapshot(host=scene)))]

    assert advice_at(0, short_host()) == [Mentions("[pool] dram")]
    assert advice_at(10, short_host(LEAKING)) == [Mentions("restart engine-x")]
    assert advice_at(3000, short_host(LEAKING)) == []
    assert advice_at(3010, host()) == []
    assert advice_at(3020, short_host(LEAKING)) == [Mentions("restart engine-x")]


def test_a_recording_keeps_the_units():
    scene = snapshot(host=short_host(LEAKING, UnitMemory("kvtier-engine-y", GIB)))
    assert parse_snapshot_line(format_snapshot_line(scene), 1).host == scene.host
