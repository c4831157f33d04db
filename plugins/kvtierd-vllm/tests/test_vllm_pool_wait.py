"""The engine's start when its pool is missing."""

import json

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from vllm_contexts import TWO_NODES, context

from kvtierd.plan.engines.pool_wait import action_after_wait, spanned_nodes, without_pool
from kvtierd.plan.model import UnitSpec
from kvtierd.settings import Settings

DRIVER = VllmAscendDriver()
ARGS = {"tensor-parallel-size": 2}


def unit(**changes):
    return UnitSpec(
        id="e", kind="engine", name="e", argv=DRIVER.launch(context(**changes)).argv, uses_pool=True
    )


def test_it_starts_as_with_l3_off():
    on, off = unit(args=ARGS, model="Qwen/Q"), unit(args=ARGS | {"l3": "off"}, model="Qwen/Q")
    assert on.argv != without_pool(on, DRIVER).argv == off.argv


def test_a_part_of_an_engine_waits_only_if_the_others_are_unknown():
    part = unit(args={"data-parallel-size": 2, "data-parallel-size-local": 1}, **TWO_NODES)
    engine = {"name": "e", "plugin": DRIVER.name, "nodes": ["a", "b"]}
    known, unknown = (Settings(pool={"dram": "1GiB"}, engine=engines) for engines in ([engine], []))
    assert [spanned_nodes(u, known, DRIVER) for u in (unit(), part)] == [(), ("a", "b")]
    assert [action_after_wait(part, s, DRIVER, endpoint=True) for s in (known, unknown)] == [
        "restart",
        "wait",
    ]


@pytest.mark.parametrize(("role", "kv_role"), [("prefill", "kv_producer"), ("decode", "kv_consumer")])
def test_prefill_and_decode_keep_their_transfer_connector(role, kv_role):
    sides = {side: {"dp_size": 1, "tp_size": 2} for side in ("prefill", "decode")}
    on = unit(role=role, version="0.23.0", args=ARGS | {"kv-transfer": sides})
    off = without_pool(on, DRIVER)
    (changed,) = (word for word, before in zip(off.argv, on.argv, strict=True) if word != before)
    assert json.loads(changed) == {
        "kv_connector": "MooncakeConnectorV1",
        "kv_role": kv_role,
        "kv_port": "28000",
        "kv_load_failure_policy": "fail",
        "kv_connector_extra_config": sides,
    }
