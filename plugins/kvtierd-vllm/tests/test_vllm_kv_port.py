"""The default port of the transfer between prefill and decode."""

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from kvtierd_vllm.kv_port import KV_PORT_PURPOSE
from vllm_contexts import TWO_NODES, context, noted, transfer
from vllm_plans import SPLIT


def port_and_note(earlier=None, table=None, args=None, **changes):
    earlier_ports = {name: {KV_PORT_PURPOSE: port} for name, port in (earlier or {}).items()}
    args = {"kv-transfer": SPLIT | (table or {}), **(args or {})}
    made = VllmAscendDriver().launch(
        context(role="prefill", args=args, earlier_ports=earlier_ports, **changes)
    )
    port = made.extra_ports[KV_PORT_PURPOSE]
    assert transfer(made)["kv_connector_extra_config"]["connectors"][0]["kv_port"] == str(port)
    return port, "engine.kv-port" in noted(made)


@pytest.mark.parametrize(
    ("series", "index", "port"), [("800I-A2", 0, 28000), ("A5", 1, 28100), ("A3", 0, 36000)]
)
def test_a_new_engine_listens_above_the_random_ports(series, index, port):
    assert port_and_note(series=series, index=index) == (port, False)


def test_an_engine_keeps_its_port_until_the_note_s_advice_is_followed():
    assert port_and_note({"e1": 20101}) == (20101, True)
    assert port_and_note({"e1": 20101}, {"kv_port": 28000}) == (28000, False)


def test_engines_that_are_written_before_another_avoid_its_port():
    assert [port_and_note({"other": 28000}, index=index)[0] for index in (0, 1)] == [28100, 28200]


def test_a_part_on_a_new_node_has_the_port_of_a_part_on_0_3():
    assert port_and_note(args={"nnodes": 2, "tensor-parallel-size": 4}, **TWO_NODES) == (20001, True)
