"""When the guard keeps vllm-ascend 0.30 or one of its requests from the pool, and a failed load beside another connector.

The engines of a lab have the same keys. The tests that cost an engine its pool, or end it, come last.
"""

import contextlib
import uuid

import pytest

from tests.engines.connector_lab import (
    IDLE_CONNECTOR,
    POLL_SECONDS,
    WITHOUT_GUARD,
    ConnectorLab,
    RequestError,
    Wanted,
    prompt,
)
from tests.engines.connector_load import (
    ask_right,
    assert_prompt_logprobs_are_computed,
    has_right_prompt_logprobs,
    stored_prompt,
    wait_for_whole_hit,
)
from tests.engines.model_kinds import MERGED, model_of_kind
from tests.support.nodes import merge
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]

WITHOUT_POOL = "serves without the pool"
CHANGEABLE_WEIGHTS = {
    "args": {"enable-lora": True},
    # The developer mode has the route that reloads weights.
    "env": {"VLLM_ALLOW_RUNTIME_LORA_UPDATING": "1", "VLLM_SERVER_DEV_MODE": "1"},
}
BESIDE_IDLE = {"args": {"kv-transfer": IDLE_CONNECTOR}}
OWN_PLUGINS = {"env": {"VLLM_PLUGINS": "ascend_on_cpu"}}
BROKEN = {"env": {"LAB_BROKEN_MODULE": "kvtierd_pool_guard"}}
MISFIT = {"env": {"LAB_MISSING_NAME": "vllm.v1.core.kv_cache_manager.KVCacheManager.evict_blocks"}}
CAUSES = {"broken": "has not loaded kvtierd's pool guard", "misfit": "evict_blocks"}


class LabWithProblems(ConnectorLab):
    def wait_ready(self):
        super().wait_ready(
            tolerated_problems=tuple(f"kvtier-engine-{name} {WITHOUT_POOL}" for name in CAUSES)
        )


def want(name, connector, settings):
    return Wanted(name, connector, settings=merge(CHANGEABLE_WEIGHTS, settings))


@pytest.fixture(scope="module")
def lab():
    wanted = [
        want("guarded", "async", merge(OWN_PLUGINS, BESIDE_IDLE)),
        want("synchronous", "bulk", BESIDE_IDLE),
        want("broken", "async", BROKEN),
        want("misfit", "async", MISFIT),
    ]
    with LabWithProblems(wanted) as started:
        yield started


def new_prompt():
    return prompt(uuid.uuid4().hex)


def find_pool_problem(engine):
    """Returns what ``status`` says of an engine that has no pool, or ""."""
    beginning = f"{engine.unit.id} {WITHOUT_POOL}"
    return "".join(text for text in engine.node.status().problems if text.startswith(beginning))


def count_copies(engine):
    """Returns how many blocks all engines of the node have loaded and saved, as the endpoint has seen it."""
    engine.wait_for_sample()  # saves go on behind the answer
    clients = engine.node.status().clients
    return sum(client.loads for client in clients), sum(client.writes for client in clients)


def is_right(engine, reference, weights, tokens, **fields):
    answer = engine.ask(tokens, **fields)
    return reference.agrees(weights, tokens, answer.tokens, answer.logprobs)


def is_right_with_adapter(engine, reference, kind, tokens):
    """Loads this adapter for one request, always under the same name."""
    path = model_of_kind(kind)
    engine.request("POST", "/v1/load_lora_adapter", {"lora_name": "tuned", "lora_path": str(path)})
    is_answer_right = is_right(engine, reference, path / MERGED, tokens, model="tuned")
    engine.wait_for_sample()  # saves go on behind the answer
    engine.request("POST", "/v1/unload_lora_adapter", {"lora_name": "tuned"})
    return is_answer_right


def reload_weights(engine, model):
    call = {"method": "reload_weights", "kwargs": {"weights_path": str(model)}}
    engine.request("POST", "/collective_rpc", call)


def test_an_engine_with_the_operators_list_of_plugins_has_the_pool(lab, reference):
    engine = lab["guarded"]
    loads, saves = count_copies(engine)

    stored_prompt(engine, reference)

    later_loads, later_saves = count_copies(engine)
    assert later_loads > loads
    assert later_saves > saves
    assert find_pool_problem(engine) == ""


@pytest.mark.parametrize("name", CAUSES)
def test_an_engine_whose_guard_is_not_in_effect_serves_without_the_pool(lab, reference, name):
    engine = lab[name]
    stored = stored_prompt(lab["guarded"], reference)
    copies = count_copies(engine)

    answers = [ask_right(engine, reference, tokens) for tokens in (stored, new_prompt())]

    assert [answer.pool_tokens for answer in answers] == [0, 0]
    assert count_copies(engine) == copies
    assert CAUSES[name] in find_pool_problem(engine)
    assert engine.unit.restarts == 0


def test_a_request_for_the_prompts_log_probabilities_is_computed(lab, reference):
    assert_prompt_logprobs_are_computed(lab["guarded"], reference)


def test_adapters_that_are_loaded_at_run_time_stay_out_of_the_pool(lab, reference):
    engine = lab["guarded"]
    tokens = stored_prompt(engine, reference)
    copies = count_copies(engine)

    assert is_right_with_adapter(engine, reference, "adapter-1", tokens)
    assert is_right_with_adapter(engine, reference, "adapter-2", tokens)

    assert count_copies(engine) == copies
    wait_for_whole_hit(engine, reference, tokens)


def test_an_asynchronous_load_that_fails_beside_another_connector_is_computed(lab, reference):
    engine = lab["guarded"]
    tokens = stored_prompt(engine, reference)
    failed_before = engine.failed_loads()

    with engine.lose_a_key():
        ask_right(engine, reference, tokens)

    assert engine.failed_loads() == failed_before + 1
    wait_for_whole_hit(engine, reference, tokens)
    assert engine.unit.restarts == 0


def test_a_call_of_the_workers_that_changes_no_weights_keeps_the_pool(lab, reference):
    engine = lab["guarded"]

    engine.request("POST", "/collective_rpc", {"method": "get_model_inspection"})

    stored_prompt(engine, reference)
    assert find_pool_problem(engine) == ""


def test_an_engine_whose_weights_are_replaced_leaves_the_pool(lab, reference):
    engine = lab["guarded"]
    stored = stored_prompt(engine, reference)
    copies = count_copies(engine)
    model = model_of_kind("adapter-1") / MERGED

    reload_weights(engine, model)

    assert is_right(engine, reference, model, stored)
    assert is_right(engine, reference, model, new_prompt())
    assert count_copies(engine) == copies
    assert "reload_weights" in find_pool_problem(engine)
    wait_for_whole_hit(lab["synchronous"], reference, stored)  # the others keep the pool and its blocks


def test_a_synchronous_load_that_fails_beside_another_connector_ends_the_engine(lab, reference):
    """That connector might copy the wrong blocks before the scheduler hears of the failure."""
    engine = lab["synchronous"]
    tokens = stored_prompt(engine, reference)
    pid = engine.unit.pid
    assert engine.planned.on_failed_load == "ends-engine"

    with engine.lose_a_key(), pytest.raises(RequestError):
        engine.ask(tokens)

    wait_until(lambda: engine.unit.pid != pid, 60, lab.node.describe, POLL_SECONDS)
    assert "another connector would pass the wrong blocks on, so the engine ends" in engine.log()


@pytest.fixture(scope="class")
def engine():
    with ConnectorLab([want("unguarded", "async", {})], WITHOUT_GUARD) as lab:
        yield lab["unguarded"]


class TestControlsWithoutTheGuard:
    def test_an_adapter_gets_the_blocks_of_an_earlier_one_with_its_name(self, engine, reference):
        tokens = new_prompt()
        assert is_right_with_adapter(engine, reference, "adapter-1", tokens)
        assert not is_right_with_adapter(engine, reference, "adapter-2", tokens)

    def test_new_weights_get_the_blocks_of_the_old_ones(self, engine, reference):
        stored = stored_prompt(engine, reference)
        model = model_of_kind("adapter-1") / MERGED

        reload_weights(engine, model)

        assert is_right(engine, reference, model, new_prompt())
        assert not is_right(engine, reference, model, stored)
        reload_weights(engine, engine.model)

    def test_the_prompts_log_probabilities_are_wrong_after_a_hit(self, engine, reference):
        tokens = stored_prompt(engine, reference)

        # Whether the unfilled rows end the engine or only give wrong numbers depends on what their memory held.
        with contextlib.suppress(RequestError):
            assert not has_right_prompt_logprobs(engine, reference, tokens)
