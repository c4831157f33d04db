"""Upstream's connectors on one node with a pool holder: right answers, ``verify``, and faults of the pool."""

import json
from collections.abc import Iterator

import pytest

from tests.engines.connector_faults import ACTIONS, PLANNED, Routes, Trial, assert_only_misses
from tests.engines.connector_lab import BLOCK_TOKENS, ConnectorLab, Wanted, prompt
from tests.engines.connector_load import assert_long_prompts_come_right, assert_prompt_logprobs_are_computed
from tests.engines.reference_model import Reference
from tests.support.rounds import read_rounds

ROUNDS = read_rounds(default=5)  # of each planned action, in make search
# The engines of each connector's conversations. bulk and async have the same keys.
ROUTES = {
    "bulk": ("async", "bulk", "async"),
    "layer": ("layer-2", "layer", "layer-3"),
    "async": ("bulk", "async", "bulk"),
    "sglang": ("sglang-2", "sglang", "sglang-2"),
}
PLACED = {
    "after lookup": (
        "purge",
        "restart meta",
        "kill -9 MetaService",
        "kill -9 endpoint",
        "kill -9 pool holder",
    ),
    "within a load": ("purge", "kill -9 MetaService"),
    "within a save": (
        "purge",
        "restart meta",
        "restart endpoint",
        "kill -9 MetaService",
        "kill -9 pool holder",
    ),
}

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500 + 30 * ROUNDS)]


@pytest.fixture(scope="module")
def lab() -> Iterator[ConnectorLab]:
    names = sorted({name for route in ROUTES.values() for name in route})
    with ConnectorLab([Wanted(name, name.partition("-")[0]) for name in names]) as started:
        yield started


@pytest.fixture
def routes(lab: ConnectorLab) -> Routes:
    return {connector: [lab[name] for name in route] for connector, route in ROUTES.items()}


def test_the_reference_notices_one_wrong_block(lab: ConnectorLab, reference: Reference) -> None:
    engine, tokens = lab["bulk"], prompt("reference", blocks=16)
    answer = engine.ask(tokens)
    assert reference.agrees(engine.model, tokens, answer.tokens, answer.logprobs)
    for start in range(0, 16 * BLOCK_TOKENS, BLOCK_TOKENS):
        other = list(tokens)
        other[start : start + BLOCK_TOKENS] = prompt(start)[:BLOCK_TOKENS]
        assert not reference.agrees(engine.model, other, answer.tokens, answer.logprobs)


@pytest.mark.parametrize("connector", ROUTES)
def test_long_prompts_of_several_clients_come_right_from_the_pool(
    routes: Routes, reference: Reference, connector: str
) -> None:
    assert_long_prompts_come_right(connector, routes[connector], reference)


@pytest.mark.parametrize("name", ["bulk", "layer", "async"])
def test_scheduling_is_asynchronous(lab: ConnectorLab, name: str) -> None:
    lab[name].ask(prompt(f"scheduled by {name}"))
    assert lab[name].has_scheduled_ahead


def test_a_layer_wise_engine_computes_the_prompts_log_probabilities(
    lab: ConnectorLab, reference: Reference
) -> None:
    assert_prompt_logprobs_are_computed(lab["layer"], reference)


@pytest.mark.parametrize("connector", ROUTES)
def test_kvtierctl_verify_proves_it(lab: ConnectorLab, connector: str) -> None:
    """The engines of vLLM have no prefix cache, as in the guide's command for two hosts."""
    done = lab.node.kvtierctl("verify", connector, "--yes", "--json")
    proof = json.loads(done.stdout)
    assert proof["ok"], proof
    from_pool = {step["name"]: step["l3"] for step in proof["steps"]}
    assert from_pool["cold"] == 0
    assert from_pool["restored"] >= 16 * BLOCK_TOKENS


@pytest.mark.parametrize(
    ("action", "rounds"),
    [
        *((action, 1) for action in ACTIONS),
        *(pytest.param(action, ROUNDS, marks=pytest.mark.search) for action in ACTIONS if action in PLANNED),
    ],
)
def test_a_fault_under_load_costs_only_misses(
    lab: ConnectorLab, routes: Routes, reference: Reference, action: str, rounds: int
) -> None:
    trial = Trial(lab, routes)
    trial.under_load(action, rounds)
    assert_only_misses(lab, action, f"{rounds} x under load", trial.costs(reference))


@pytest.mark.parametrize(
    ("place", "action"), [(place, action) for place in PLACED for action in PLACED[place]]
)
def test_a_fault_between_two_calls_costs_only_misses(
    lab: ConnectorLab, routes: Routes, reference: Reference, place: str, action: str
) -> None:
    trial = Trial(lab, routes)
    trial.placed(action, place)
    assert_only_misses(lab, action, place, trial.costs(reference))
