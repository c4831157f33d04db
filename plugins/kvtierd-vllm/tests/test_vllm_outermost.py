"""What the engine reads only in its outermost connector stays there when the pool's connector joins it."""

import json

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from kvtierd_vllm.importing import import_command
from kvtierd_vllm.transfer import OUTERMOST_OPTIONS, without_store
from vllm_contexts import context, option, transfer

from kvtierd.plan.engine_profile import argument_problems
from kvtierd.plugin_api import EngineCommand

EXTRA = "kv_connector_extra_config"
PROFILE = VllmAscendDriver().profile("0.30.0").recorded
EVEN = {"prefill": {"dp_size": 1, "tp_size": 2}, "decode": {"dp_size": 1, "tp_size": 2}}
UNEVEN = EVEN | {"decode": {"dp_size": 1, "tp_size": 1}}


def launch(table, role="prefill", l3="on"):
    args = {"tensor-parallel-size": 2, "l3": l3, "kv-transfer": table}
    return VllmAscendDriver().launch(context(args=args, role=role, version="0.30.0"))


def complaints(made):
    return [problem.text for problem in argument_problems(made.argv, PROFILE)]


@pytest.mark.parametrize("name", OUTERMOST_OPTIONS)
@pytest.mark.parametrize("is_beside_store", [False, True])
def test_it_is_outermost_with_the_pool_without_it_and_when_it_is_taken_out(name, is_beside_store):
    table = EVEN | ({name: "given"} if is_beside_store else {EXTRA: {name: "given"}})
    pooled = launch(table)
    alone = transfer(launch(table, l3="off"))
    assert (transfer(pooled)["kv_connector"], transfer(pooled)[EXTRA][name]) == ("MultiConnector", "given")
    assert alone[EXTRA][name] == "given"
    assert json.loads(without_store(option(pooled, "--kv-transfer-config")))[EXTRA] == alone[EXTRA]
    assert complaints(pooled) == []


@pytest.mark.parametrize("name", OUTERMOST_OPTIONS)
def test_the_pools_connector_alone_takes_it_without_a_warning(name):
    made = launch({name: "given"}, role="both")
    assert (transfer(made)[EXTRA][name], complaints(made)) == ("given", [])
    assert complaints(launch({f"{name}x": "given"}, role="both"))


@pytest.mark.parametrize(
    ("connector", "sides", "outside"),
    [
        ("MooncakeLayerwiseConnector", UNEVEN, UNEVEN),
        ("MooncakeLayerwiseConnector", EVEN, {}),
        ("MooncakeConnectorV1", UNEVEN, {}),
    ],
)
def test_the_sides_are_outside_only_for_the_connector_that_needs_their_ratio(connector, sides, outside):
    extra = transfer(launch(sides | {"kv_connector": connector}))[EXTRA]
    del extra["connectors"]
    assert extra == outside


def test_only_the_outermost_connector_has_the_engines_id():
    made = launch(EVEN | {"engine_id": "7"})
    assert transfer(made)["engine_id"] == "7"
    assert not any("engine_id" in inner for inner in transfer(made)[EXTRA]["connectors"])
    assert json.loads(without_store(option(made, "--kv-transfer-config")))["engine_id"] == "7"


@pytest.mark.parametrize("others", [[], [{"kv_connector": "MooncakeConnectorV1", EXTRA: EVEN}]])
def test_import_keeps_it_from_a_multi_connector(others):
    store = {"kv_connector": "AscendStoreConnector", EXTRA: {"backend": "memcache"}}
    extra = {"connectors": [*others, store], "ascend_local_comm_res_path": "/etc/hixlep"}
    config = {"kv_connector": "MultiConnector", "kv_role": "kv_producer", EXTRA: extra}
    command = EngineCommand(argv=("vllm", "serve", "/m", "--kv-transfer-config", json.dumps(config)))
    settings = import_command(command, PROFILE).settings
    made = launch(settings["args"]["kv-transfer"], role=settings.get("role", "both"))
    assert transfer(made)[EXTRA]["ascend_local_comm_res_path"] == "/etc/hixlep"
