"""Tensor parallelism over two ranks: vllm-ascend 0.30 and 0.23 with asynchronous scheduling, and SGLang.

Each rank stores and loads its own half of a block, so a load can fail on one rank and succeed on the other.
"""

import json
from collections.abc import Iterator

import pytest

from tests.engines.connector_faults import Routes, Trial, assert_only_misses
from tests.engines.connector_lab import BLOCK_TOKENS, WITHOUT_GUARD, ConnectorLab, Wanted, prompt
from tests.engines.connector_load import (
    ask_right,
    assert_long_prompts_come_right,
    assert_prompt_logprobs_are_computed,
    stored_prompt,
    wait_for_whole_hit,
)
from tests.engines.reference_model import Reference

VLLM = ("async", "v023")
ROUTES = {
    "async": ("async", "async", "async"),
    "v023": ("v023", "v023", "v023"),
    "sglang": ("sglang-2", "sglang", "sglang-2"),
}

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]


@pytest.fixture(scope="module")
def lab() -> Iterator[ConnectorLab]:
    names = sorted({name for route in ROUTES.values() for name in route})
    with ConnectorLab([Wanted(name, name.partition("-")[0], ranks=2) for name in names]) as started:
        yield started


@pytest.fixture
def routes(lab: ConnectorLab) -> Routes:
    return {connector: [lab[name] for name in route] for connector, route in ROUTES.items()}


@pytest.mark.parametrize("name", VLLM)
def test_scheduling_is_asynchronous(lab: ConnectorLab, reference: Reference, name: str) -> None:
    ask_right(lab[name], reference, prompt(f"scheduled by {name}"))
    assert lab[name].has_scheduled_ahead


@pytest.mark.parametrize("name", VLLM)
def test_a_request_for_the_prompts_log_probabilities_is_computed(
    lab: ConnectorLab, reference: Reference, name: str
) -> None:
    assert_prompt_logprobs_are_computed(lab[name], reference)


@pytest.mark.parametrize("ranks", [(0,), (1,), (0, 1)], ids=["first", "second", "both"])
@pytest.mark.parametrize("name", ROUTES)
def test_a_half_that_goes_after_the_lookup_is_computed_counted_once_and_stored_again(
    lab: ConnectorLab, reference: Reference, name: str, ranks: tuple[int, ...]
) -> None:
    engine = lab[name]
    tokens = stored_prompt(engine, reference)
    failed_before = engine.failed_loads()

    with engine.lose_a_key(ranks):
        answer = engine.ask(tokens)

    assert reference.agrees(engine.model, tokens, answer.tokens, answer.logprobs), answer
    wait_for_whole_hit(engine, reference, tokens)
    assert engine.failed_loads() == failed_before + 1


def test_a_lost_half_that_is_not_reported_gives_a_wrong_answer(reference: Reference) -> None:
    """The control of the test above."""
    with ConnectorLab([Wanted("unguarded", "async", ranks=2)], WITHOUT_GUARD) as lab:
        engine = lab["unguarded"]
        tokens = stored_prompt(engine, reference)
        (engine.hooks / "hide-failures").touch()

        with engine.lose_a_key([1]):
            answer = engine.ask(tokens)

        assert not reference.agrees(engine.model, tokens, answer.tokens, answer.logprobs)


@pytest.mark.parametrize("connector", ROUTES)
def test_long_prompts_of_several_clients_come_right_from_the_pool(
    routes: Routes, reference: Reference, connector: str
) -> None:
    assert_long_prompts_come_right(connector, routes[connector], reference)


@pytest.mark.parametrize("name", ROUTES)
def test_kvtierctl_verify_proves_it(lab: ConnectorLab, name: str) -> None:
    proof = json.loads(lab.node.kvtierctl("verify", name, "--yes", "--json").stdout)
    assert proof["ok"], proof
    assert next(step["l3"] for step in proof["steps"] if step["name"] == "restored") >= 16 * BLOCK_TOKENS


@pytest.mark.parametrize("action", ["purge", "kill -9 MetaService"])
def test_a_fault_between_the_loads_of_two_ranks_costs_only_misses(
    lab: ConnectorLab, routes: Routes, reference: Reference, action: str
) -> None:
    """The rank that comes first is held, and the other loads."""
    trial = Trial(lab, routes)
    trial.placed(action, "after lookup")
    assert_only_misses(lab, action, "one of two ranks after lookup", trial.costs(reference))


def test_a_stall_under_load_costs_only_misses(
    lab: ConnectorLab, routes: Routes, reference: Reference
) -> None:
    trial = Trial(lab, routes)
    trial.under_load("MetaService stopped", rounds=1)
    assert_only_misses(lab, "MetaService stopped", "two ranks under load", trial.costs(reference))
