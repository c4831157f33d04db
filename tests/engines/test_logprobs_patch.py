"""A request for the prompt's log-probabilities after a hit, on vllm-ascend 0.23 and 0.30. tests/guide has 0.13."""

import contextlib

import pytest

from tests.engines.connector_lab import ConnectorLab, RequestError, Wanted
from tests.engines.connector_load import has_right_prompt_logprobs, stored_prompt, wait_for_whole_hit

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]


@pytest.fixture(scope="module")
def lab():
    idle = {"kv_connector": "IdleConnector", "kv_connector_module_path": "idle_connector"}
    wanted = [
        Wanted("v023", "v023"),
        Wanted("layer", "layer"),
        Wanted("multi", "async", settings={"args": {"kv-transfer": idle}}),
        Wanted("damaged", "async", settings={"env": {"LAB_BROKEN_MODULE": "kvtierd_logprobs_patch"}}),
    ]
    with ConnectorLab(wanted) as started:
        yield started


@pytest.mark.parametrize("name", ["v023", "layer", "multi"])
def test_the_whole_prompt_is_computed_and_other_requests_still_hit(lab, reference, name):
    engine = lab[name]
    tokens = stored_prompt(engine, reference)

    assert has_right_prompt_logprobs(engine, reference, tokens)

    wait_for_whole_hit(engine, reference, tokens)
    assert engine.unit.restarts == 0


def test_an_engine_that_cannot_load_the_patch_starts_and_has_the_fault(lab, reference):
    engine = lab["damaged"]
    tokens = stored_prompt(engine, reference)
    (note,) = [note for note in lab.node.status().notes if "logprobs patch" in note]
    assert "engine-damaged" in note

    # The control. Whether the unfilled rows end the engine or only give wrong numbers depends on what their memory held.
    with contextlib.suppress(RequestError):
        assert not has_right_prompt_logprobs(engine, reference, tokens)
