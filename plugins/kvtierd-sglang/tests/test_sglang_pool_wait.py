"""The engine's start when its pool is missing."""

import pytest
from kvtierd_sglang.driver import SglangDriver
from sglang_contexts import context

from kvtierd.plan.engines.pool_wait import action_after_wait, spanned_nodes, without_pool
from kvtierd.plan.model import UnitSpec
from kvtierd.settings import Settings

DRIVER = SglangDriver()
ARGS = {"l2": "on"}


def unit(**changes):
    return UnitSpec(
        id="e", kind="engine", name="e", argv=DRIVER.launch(context(**changes)).argv, uses_pool=True
    )


@pytest.mark.parametrize("role", ["both", "prefill"])
def test_it_starts_as_with_l3_off(role):
    on, off = unit(role=role, args=ARGS), unit(role=role, args=ARGS | {"l3": "off"})
    assert on.argv != without_pool(on, DRIVER).argv == off.argv


def test_a_part_of_an_engine_waits_only_if_the_others_are_unknown():
    part = unit(args={"nnodes": 2}, nodes=("a", "b"))
    engine = {"name": "e", "plugin": DRIVER.name, "nodes": ["a", "b"]}
    known, unknown = (Settings(pool={"dram": "1GiB"}, engine=engines) for engines in ([engine], []))
    assert [spanned_nodes(u, known, DRIVER) for u in (unit(), part)] == [(), ("a", "b")]
    assert [action_after_wait(part, s, DRIVER, endpoint=True) for s in (known, unknown)] == [
        "restart",
        "wait",
    ]
