"""What the operator has written about hosts, ranks and connectors stands; the rest is derived."""

import json

import pytest
from kvtierd_vllm.ascend import VllmAscendDriver
from vllm_contexts import TWO_NODES, context, refused

SECOND = TWO_NODES | {"node": "b", "node_index": 1}
TP = {"tensor-parallel-size": 2}


def launch(**changes):
    return VllmAscendDriver().launch(context(**changes))


def has(made, text):
    return f" {text} " in f" {' '.join(made.argv)} "


def test_nnodes():
    args = TP | {"nnodes": 2, "pipeline-parallel-size": 2}
    head, follower = (launch(args=args, version="0.35.0", **node) for node in (TWO_NODES, SECOND))
    assert has(head, "--node-rank 0 --master-addr 10.1.0.1")
    assert has(follower, "--headless --node-rank 1 --master-addr 10.1.0.1")
    assert [(made.serves_http, made.clients, refused(made)) for made in (head, follower)] == [
        (True, 2, []),
        (False, 2, []),
    ]
    assert follower.readiness.probes[0].contains == "headless multiproc executor"
    assert refused(launch(args=args, version="0.35.0")) == ["engine.nodes", "engine.head-address"]


@pytest.mark.parametrize(
    ("args", "derived"),
    [
        ({"data-parallel-external-lb": True}, "--data-parallel-rank 1"),
        ({"data-parallel-rank": 0}, "--data-parallel-rank 0"),
        ({"data-parallel-hybrid-lb": True, "data-parallel-size-local": 1}, "--data-parallel-start-rank 1"),
    ],
)
def test_a_server_on_each_host(args, derived):
    made = launch(args=TP | {"data-parallel-size": 2} | args, **SECOND)
    assert (has(made, derived), made.serves_http, made.clients, refused(made)) == (True, True, 2, [])
    assert made.argv.count(derived.split()[0]) == 1


def test_a_follower_whose_head_is_in_other_settings():
    args = {
        "data-parallel-size": 4,
        "data-parallel-size-local": 1,
        "data-parallel-start-rank": 3,
        "headless": True,
    }
    made = launch(args=TP | args | {"data-parallel-address": "10.9.9.9"})
    assert (made.serves_http, refused(made)) == (False, [])
    assert [made.argv.count(word) for word in ("--headless", "--data-parallel-address", "10.9.9.9")] == [
        1,
        1,
        1,
    ]


def test_context_parallelism_has_workers_only_for_prefill():
    args = TP | {"prefill-context-parallel-size": 2, "decode-context-parallel-size": 2}
    assert launch(args=args, devices=(0, 1, 2, 3)).clients == 4


def test_a_named_connector_also_runs_without_the_pool():
    made = launch(
        role="decode", args=TP | {"l3": "off", "kv-transfer": {"kv_connector": "Own", "engine_id": "7"}}
    )
    transfer = json.loads(made.argv[made.argv.index("--kv-transfer-config") + 1])
    assert (transfer["kv_connector"], transfer["engine_id"], made.clients, refused(made)) == (
        "Own",
        "7",
        0,
        [],
    )


@pytest.mark.parametrize("version", ["0.99.0", "0.23.0"])
def test_an_unknown_option_of_the_store_is_not_refused(version):
    assert refused(launch(version=version, args=TP | {"kv-transfer": {"of_next_year": 1}})) == []
