"""Upstream's connectors on two nodes, set up as on A2 (memory in the engines, device_rdma), with several models."""

import json
from collections.abc import Iterator

import pytest

from tests.engines.connector_lab import BLOCK_TOKENS, ConnectorLab, Engine, Wanted, prompt
from tests.engines.connector_load import Load
from tests.engines.reference_model import Reference
from tests.support.waiting import wait_until

ORIGINAL = {"node": "a", "model": "legal/checkpoint-500"}
COPY = {"node": "b", "model": "copies/legal-v1"}
OTHER_WEIGHTS = {"model": "medical/checkpoint-500", "seed": 1}
ENGINES = (
    Wanted("bulk", "bulk", **ORIGINAL),
    Wanted("layer", "layer", **ORIGINAL),
    Wanted("sglang", "sglang", **ORIGINAL),
    Wanted("async-b", "async", **COPY),
    Wanted("layer-b", "layer", **COPY),
    Wanted("sglang-b", "sglang", **COPY),
    Wanted("other-bulk", "bulk", node="a", **OTHER_WEIGHTS),
    Wanted("other-sglang", "sglang", node="b", **OTHER_WEIGHTS),
)
# For each connector: an engine that stores, and one on the other node that loads.
ROUTES = {
    "bulk": ("async-b", "bulk"),
    "layer": ("layer", "layer-b"),
    "async": ("bulk", "async-b"),
    "sglang": ("sglang", "sglang-b"),
}

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]


@pytest.fixture(scope="module")
def lab() -> Iterator[ConnectorLab]:
    """Four engines a node, each with the least that a rank can bring. Untouched pages cost nothing."""
    pool = {"placement": "engine", "protocol": "device_rdma", "dram": "4GiB"}
    with ConnectorLab(ENGINES, {"pool": pool}) as started:
        yield started


def test_only_engines_bring_memory(lab: ConnectorLab) -> None:
    for node in lab.cluster.nodes.values():
        assert not [unit.id for unit in node.status().units if unit.kind == "pool"]


@pytest.mark.parametrize("connector", ROUTES)
def test_a_copy_of_the_weights_on_the_other_node_loads_what_was_stored(
    lab: ConnectorLab, reference: Reference, connector: str
) -> None:
    storing, loading = (lab[name] for name in ROUTES[connector])
    with Load({connector: (storing, loading, storing)}, clients=2, blocks=16) as load:

        def enough() -> bool:
            loaded = [
                request.answer.pool_tokens for request in load.hits(connector) if request.engine is loading
            ]
            return loaded.count(8 * BLOCK_TOKENS) >= 3

        wait_until(enough, 120, f"{loading.name} loads three times what {storing.name} has stored")
    assert [request.error for request in load.requests if request.error] == []
    assert [request.answer for request in load.requests if request.is_wrong(reference)] == []
    assert loading.failed_loads() == 0, "vLLM reports the tokens of a failed load as cached too"


def wait_for_hit(engine: Engine, tokens: list[int]) -> None:
    def hit() -> int:
        engine.empty_own_tiers()
        return engine.ask(tokens).pool_tokens

    wait_until(hit, 60, f"{engine.name} finds its blocks in the pool")


@pytest.mark.parametrize("name", ["bulk", "sglang"])
def test_other_weights_with_the_same_last_path_part_share_nothing(
    lab: ConnectorLab, reference: Reference, name: str
) -> None:
    legal, medical, tokens = lab[name], lab[f"other-{name}"], prompt(f"clash of {name}")
    wait_for_hit(legal, tokens)
    answer = medical.ask(tokens)
    assert answer.pool_tokens == 0
    assert reference.agrees(medical.model, tokens, answer.tokens, answer.logprobs)
    assert not reference.agrees(legal.model, tokens, answer.tokens, answer.logprobs)
    wait_for_hit(medical, tokens)


@pytest.mark.parametrize("name", ["async-b", "sglang-b"])
def test_kvtierctl_verify_proves_an_engine_that_is_not_on_the_master(lab: ConnectorLab, name: str) -> None:
    proof = json.loads(lab[name].node.kvtierctl("verify", name, "--yes", "--json").stdout)
    assert proof["ok"], proof
    assert next(step["l3"] for step in proof["steps"] if step["name"] == "restored") >= 16 * BLOCK_TOKENS
