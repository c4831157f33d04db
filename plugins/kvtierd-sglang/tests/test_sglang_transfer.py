"""Prefill and decode engines meet at one store."""

import pytest
from kvtierd_sglang.plugin import SglangDriver
from sglang_contexts import FIXTURES

from kvtierd.plan.inventory import Inventory
from kvtierd.plan.planner import make_plan
from kvtierd.plan.runner.toolchain import Toolchain
from kvtierd.settings import Settings

URL, PROTOCOL = "ASCEND_MF_STORE_URL", "ASCEND_MF_TRANSFER_PROTOCOL"
TOOLS = Toolchain(
    python="/opt/python", run_meta_script="/opt/run_meta.py", run_pool_script="/opt/run_pool.py"
)


def engine(role, number, **fields):
    return {
        "name": f"{role}{number}", "plugin": "sglang", "version": "1.0.1", "model": "/m", "role": role,
        "devices": [number], "port": 30000 + number, **fields,
    }  # fmt: skip


def plan(*engines, host="a3-16dies", node=None, **sections):
    inventory = Inventory.model_validate_json((FIXTURES / "inventory" / f"{host}.json").read_text())
    settings = Settings(pool={"dram": "16GiB"}, engine=engines, **sections)
    return make_plan(settings, inventory, {"sglang": SglangDriver()}, TOOLS, node=node)


def values(made, name):
    return [unit.env.get(name) for unit in made.units if unit.kind == "engine"]


def store_owners(made):
    return [use.unit for use in made.ports if use.port == 24667]


def test_all_engines_get_the_address_of_the_first_prefill_engine():
    made = plan(engine("decode", 0), engine("prefill", 1), engine("prefill", 2), engine("both", 3))
    assert made.refusals == ()
    assert values(made, URL) == ["tcp://127.0.0.1:24667"] * 3 + [None]
    assert store_owners(made) == ["kvtier-engine-prefill1"]


@pytest.mark.parametrize(("node", "owners"), [("a", []), ("b", ["kvtier-engine-prefill1"])])
def test_on_two_hosts_it_is_the_prefill_host_s(node, owners):
    peers = [{"name": "a", "address": "10.0.0.1"}, {"name": "b", "address": "10.0.0.2"}]
    made = plan(
        engine("decode", 0, nodes=["a"]), engine("prefill", 1, nodes=["b"]), node=node,
        cluster={"mode": "static", "master": "a", "peers": peers},
    )  # fmt: skip
    assert (values(made, URL), store_owners(made)) == (["tcp://10.0.0.2:24667"], owners)


def test_the_operator_s_address_wins_and_reaches_the_decode_engine():
    made = plan(engine("prefill", 0, env={URL: "tcp://10.0.0.9:9000"}), engine("decode", 1))
    assert (values(made, URL), store_owners(made)) == (["tcp://10.0.0.9:9000"] * 2, [])


def test_a_decode_engine_alone_needs_the_variable_or_another_backend():
    assert [refusal.code for refusal in plan(engine("decode", 0)).refusals] == ["engine.no-store"]
    assert plan(engine("decode", 0, env={URL: "tcp://10.0.0.9:9000"})).refusals == ()
    assert plan(engine("decode", 0, args={"disaggregation-transfer-backend": "mooncake"})).refusals == ()


@pytest.mark.parametrize(("host", "protocol"), [("a2-8cards", "device_rdma"), ("a3-16dies", None)])
def test_a2_transfers_over_rdma(host, protocol):
    made = plan(engine("prefill", 0), engine("decode", 1, env={PROTOCOL: "sdma"}), host=host)
    assert values(made, PROTOCOL) == [protocol, "sdma"]
