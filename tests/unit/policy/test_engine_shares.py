"""When and how far a pool that the engines hold is grown, and what the operator is told otherwise."""

import dataclasses

import pytest

from kvtierd.observe.curve import PoolCurve
from kvtierd.observe.snapshot import HostSnapshot
from kvtierd.plan.shares import EngineShare
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.proposals import Advise, ResizeEngine, action_from_json, action_to_json
from kvtierd.policy.rules.shares import plan_engine_growth, plan_engine_shrink
from kvtierd.settings.policy import PolicySettings
from tests.support.mentions import InOrder

GIB = 1 << 30


def share(unit, gib=32, most=128, **more):
    values = {"min_bytes": 32 * GIB, "ceiling_bytes": 1024 * GIB, "group": "g", "serving": True} | more
    return EngineShare(unit, 1, gib * GIB, max_bytes=most * GIB, step_bytes=GIB, **values)


def host(*shares, name="a", room=500):
    return HostSnapshot(name, 0.0, room_bytes=room * GIB, shares=shares)


def curve(rate_at, settled=4.0):
    return PoolCurve("", 64 * GIB, tuple(rate_at(n / 8) for n in range(33)), settled)


TWICE = curve(lambda factor: min(factor / 2, 1.0))
CLIFF = curve(lambda factor: float(factor >= 3.5))
SCAN = curve(lambda _: 0.0)


def grow(traffic, *hosts, **history):
    return plan_engine_growth(hosts, traffic, PolicySettings(), ActionHistory(**history))


def test_one_restart_adds_what_pays_and_no_more():
    growth = grow(TWICE, host(share("x"), share("y")))
    assert growth.action == ResizeEngine("a", "x", 32 * GIB, 96 * GIB)
    assert growth.text == InOrder("64 GiB", "from 50% to 100%")
    assert action_from_json(action_to_json(growth.action)) == growth.action


@pytest.mark.parametrize(("most", "room", "gib"), [(48, 500, 48), (128, 10, 42)])
def test_a_step_stays_within_dram_max_and_the_host_s_room(most, room, gib):
    assert (
        grow(TWICE, host(share("x", most=most), share("y", most=most), room=room)).action.bytes == gib * GIB
    )


def test_a_cliff_is_approached_only_if_it_can_be_reached():
    growth = grow(CLIFF, host(share("x"), share("y")))
    assert (growth.action.bytes, growth.gain, growth.text) == (128 * GIB, 0, InOrder("in 2 restarts"))
    assert isinstance(grow(CLIFF, host(share("x", most=64), share("y", most=64))).action, Advise)


def test_a_scan_restarts_nothing():
    both = host(share("x"), share("y"))
    assert grow(SCAN, both).action == Advise(InOrder("too rarely"))
    assert grow(dataclasses.replace(SCAN, settled_factor=1.0), both).action is None


@pytest.mark.parametrize("other", [{"serving": False}, {"group": "h"}])
def test_the_last_ready_engine_of_a_group_is_never_restarted(other):
    advice = grow(TWICE, host(share("x"), share("y", **other))).action
    assert advice == Advise(InOrder("no other engine takes the requests of x"))


def test_an_engine_on_another_host_counts_and_a_host_that_was_short_is_left_alone():
    growth = grow(TWICE, host(share("x")), host(share("x"), name="b"), short_nodes={"a": 0.0})
    assert growth.action.node == "b"


def test_without_dram_max_the_advice_has_the_size_the_gain_and_the_cost():
    growth = grow(TWICE, host(share("x", most=32), share("y", most=32)))
    assert growth.text == InOrder("64 GiB", "from 50% to 100%")
    assert growth.action == Advise(
        InOrder('dram = "128GiB" on a', "2 engines, one at a time", "write dram_max")
    )


def test_the_advice_knows_of_an_old_ceiling_and_of_a_full_host():
    old = [share(unit, most=32, ceiling_bytes=32 * GIB) for unit in "xy"]
    assert grow(TWICE, host(*old)).action == Advise(InOrder("all engines at once"))
    assert grow(TWICE, host(*old, room=1)).action == Advise(InOrder("only 1 GiB to spare"))


def test_a_host_that_is_short_gets_back_the_largest_addition():
    short = host(share("x", 40), share("y", 64))
    assert plan_engine_shrink(short, [short]) == ResizeEngine("a", "y", 64 * GIB, 32 * GIB)
    alone, plain = host(share("x", 40)), host(share("x"), share("y"))
    assert plan_engine_shrink(alone, [alone]) == Advise(InOrder("policy reset"))
    assert plan_engine_shrink(plain, [plain]) is None
