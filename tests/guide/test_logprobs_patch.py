"""The logprobs patch beside the load guard, whose connector is a subclass of upstream's."""

import pytest

from tests.engines.connector_lab import EngineClient
from tests.engines.connector_load import has_right_prompt_logprobs, stored_prompt, wait_for_whole_hit
from tests.guide.guide_lab import GuideLab

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]


def test_the_whole_prompt_is_computed_and_other_requests_still_hit(reference):
    with GuideLab(engines=1, engine={"args": {"load-guard": True, "enable-prefix-caching": False}}) as lab:
        engine = EngineClient("vllm1", "v013", lab.model, lab.ports["vllm1"])
        tokens = stored_prompt(engine, reference)

        assert has_right_prompt_logprobs(engine, reference, tokens)

        wait_for_whole_hit(engine, reference, tokens)
