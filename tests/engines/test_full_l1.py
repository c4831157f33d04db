"""Bursts of hits on a full L1: with the options that kvtierd adds, and beside that without them. tests/guide has 0.13."""

import contextlib
import dataclasses
import uuid

import pytest

from kvtierd.workload.demo import free_ports
from tests.engines.burst import L1_BLOCKS, assert_bursts_are_answered, send_burst, store_dialogues
from tests.engines.connector_lab import (
    BLOCK_TOKENS,
    IDLE_CONNECTOR,
    WITHOUT_GUARD,
    ConnectorLab,
    EngineClient,
    Wanted,
    prompt,
)
from tests.engines.connector_load import ask_right
from tests.support.nodes import merge

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1800)]

SMALL_L1 = {"args": {"num-gpu-blocks-override": L1_BLOCKS, "max-model-len": 2048}}
# The idle connector is in the place of Mooncake's, so nothing is handed over.
PREFILL = merge(SMALL_L1, {"role": "prefill", "args": {"kv-transfer": IDLE_CONNECTOR}})
AS_BY_HAND = merge(
    SMALL_L1, {"args": {"kv-transfer": {"load_async": False, "kv_load_failure_policy": "fail"}}}
)
AS_IN_0_5_0 = merge(PREFILL, {"args": {"kv-transfer": {"load_async": True}}})
SMALL_SGLANG = {"args": {"max-total-tokens": L1_BLOCKS * BLOCK_TOKENS, "context-length": 2048}}
PATIENCE_SECONDS = 20


def with_free_kv_port(settings):
    """The default port is among those that the labs of other tests claim."""
    return merge(settings, {"args": {"kv-transfer": {"kv_port": free_ports(1)[0]}}})


@pytest.fixture(scope="module")
def lab():
    wanted = [
        Wanted("v023", "v023", settings=SMALL_L1),
        Wanted("v023-prefill", "v023", settings=with_free_kv_port(PREFILL)),
        Wanted("control", "v023", settings=with_free_kv_port(AS_IN_0_5_0)),
        Wanted("v030", "async", settings=SMALL_L1),
        Wanted("sglang", "sglang", settings=SMALL_SGLANG),
    ]
    with ConnectorLab(wanted) as started:
        yield started


@pytest.mark.parametrize("name", ["v023", "v023-prefill", "v030", "sglang"])
def test_every_request_gets_the_right_answer(lab, reference, name):
    engine = lab[name]
    assert engine.has_async_loads == (name in {"v023", "v030"})

    # SGLang looks up beside its scheduler. A held lookup would not hold that, but only let its prefetches time out.
    hold_engine = contextlib.nullcontext if engine.connector == "sglang" else engine.hold_next_lookup
    assert_bursts_are_answered(engine, reference, hold_engine)

    assert engine.unit.restarts == 0
    if engine.connector != "sglang":
        assert "vllm_ascend." in (engine.hooks / "scheduler").read_text()


def test_every_request_gets_the_right_answer_without_what_kvtierd_adds(reference):
    wanted = [Wanted("v023", "v023", settings=AS_BY_HAND), Wanted("v030", "async", settings=AS_BY_HAND)]
    with ConnectorLab(wanted, WITHOUT_GUARD) as lab:
        for engine in lab.engines.values():
            assert_bursts_are_answered(engine, reference, engine.hold_next_lookup)
            assert engine.unit.restarts == 0


def test_control_a_prefill_engine_of_0_23_hangs_with_load_async(lab, reference):
    engine = lab["control"]
    (warning,) = lab.find_notes("engine.hazard")
    (note,) = [note for note in lab.node.status().notes if "can hang" in note]
    assert "engine control" in warning
    assert "engine-control" in note
    client = EngineClient(engine.name, engine.connector, engine.model, engine.port)
    dialogues = store_dialogues(client, reference)
    impatient = dataclasses.replace(client, timeout_seconds=PATIENCE_SECONDS)

    prompts = [prompt(dialogue, 10) for dialogue in dialogues]
    answers = send_burst(impatient, prompts, engine.hold_next_lookup)

    assert None in answers
    # The guard has freed the blocks of the clients that have left.
    ask_right(impatient, reference, prompt(uuid.uuid4().hex))
    assert engine.unit.restarts == 0
