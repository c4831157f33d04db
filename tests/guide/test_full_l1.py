"""Bursts of hits on a full L1 of vllm-ascend 0.13: with the pool guard, and without it as by hand."""

import pytest

from tests.engines.burst import L1_BLOCKS, assert_bursts_are_answered
from tests.engines.connector_lab import EngineClient
from tests.guide.guide_lab import WITHOUT_GUARD, GuideLab

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]


@pytest.mark.parametrize("settings", [{}, WITHOUT_GUARD], ids=["guard", "no guard"])
def test_every_request_gets_the_right_answer(reference, settings):
    args = {"enable-prefix-caching": False, "num-gpu-blocks-override": L1_BLOCKS}
    with GuideLab(settings, engines=1, engine={"args": args}) as lab:
        engine = EngineClient("vllm1", "v013", lab.model, lab.ports["vllm1"])

        assert_bursts_are_answered(engine, reference)
