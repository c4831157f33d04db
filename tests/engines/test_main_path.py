"""One real vllm-ascend with the driver's defaults and one real SGLang: a hit, a restart and a crash of the MetaService.

Every answer is compared with what transformers computes. The other files of this directory are for a release.
"""

import os
import signal
import uuid
from collections.abc import Iterator

import pytest

from tests.engines.connector_lab import (
    BLOCK_TOKENS,
    READY_SECONDS,
    ConnectorLab,
    RequestError,
    Wanted,
    prompt,
)
from tests.engines.connector_load import BLOCKS, ask_right, stored_prompt, wait_for_whole_hit
from tests.engines.reference_model import Reference
from tests.support.demo_node import kvtierctl
from tests.support.waiting import wait_until

CONNECTORS = {"vllm-ascend": "async", "sglang": "sglang"}  # by the engine's name

pytestmark = [pytest.mark.real, pytest.mark.timeout(1500)]


@pytest.fixture(scope="module")
def lab() -> Iterator[ConnectorLab]:
    with ConnectorLab([Wanted(name, connector) for name, connector in CONNECTORS.items()]) as started:
        yield started


def test_the_status_counts_the_requests_as_their_client_does(lab: ConnectorLab) -> None:
    def figures() -> tuple[int, int]:
        rows = lab.node.status().models
        return sum(row.requests for row in rows), sum(f.requests for row in rows for f in row.failures)

    for engine in lab.engines.values():
        engine.wait_for_sample()  # requests count from an engine's first scrape
    assert {row.source for row in lab.node.status().models} == {"engines"}
    wait_until(lambda: figures() == (0, 0), 90, "a minute without requests")
    for engine in lab.engines.values():
        for _ in range(3):
            engine.ask(prompt(uuid.uuid4().hex, 1))
        for _ in range(2):
            with pytest.raises(RequestError, match="HTTP 400"):
                engine.ask([1] * 100_000)
        with pytest.raises(RequestError, match="HTTP 40"):
            engine.request("POST", "/wp-login.php", {})

    # Each engine may have had one of kvtierd's idle probes in the same scrape as a request.
    wait_until(lambda: figures() in {(10, 4), (11, 4), (12, 4)}, what=figures)
    assert all(row.ttft_p50_seconds > 0 for row in lab.node.status().models)


@pytest.mark.parametrize("name", CONNECTORS)
def test_a_new_prompt_misses_and_then_hits(lab: ConnectorLab, reference: Reference, name: str) -> None:
    engine = lab[name]
    tokens = prompt(uuid.uuid4().hex, BLOCKS)

    assert ask_right(engine, reference, tokens).pool_tokens == 0
    wait_for_whole_hit(engine, reference, tokens)

    assert engine.failed_loads() == 0  # vLLM reports the tokens of a failed load as cached too


@pytest.mark.parametrize("name", CONNECTORS)
def test_the_first_request_after_a_restart_hits(lab: ConnectorLab, reference: Reference, name: str) -> None:
    engine = lab[name]
    tokens = stored_prompt(engine, reference)
    old_pid = engine.unit.pid

    kvtierctl(lab.node, "restart", name, "--wait", str(READY_SECONDS))
    lab.wait_ready()

    assert engine.unit.pid != old_pid
    assert ask_right(engine, reference, tokens).pool_tokens == BLOCKS * BLOCK_TOKENS
    assert engine.failed_loads() == 0


def test_a_killed_metaservice_costs_only_misses(lab: ConnectorLab, reference: Reference) -> None:
    prompts = {engine: stored_prompt(engine, reference) for engine in lab.engines.values()}
    engine_pids = [engine.unit.pid for engine in prompts]
    meta_pid = wait_until(lambda: lab.node.pid("meta-main"), what="the MetaService runs")

    def is_pool_back() -> bool:
        for engine, tokens in prompts.items():
            ask_right(engine, reference, tokens)
        is_replaced = lab.node.pid("meta-main") not in {0, meta_pid}
        return is_replaced and lab.node.status().tier_state == "joinable"

    os.kill(meta_pid, signal.SIGKILL)
    wait_until(is_pool_back, 60, lab.node.describe)

    lab.wait_ready()
    for engine in prompts:
        stored_prompt(engine, reference)
    assert [engine.unit.pid for engine in prompts] == engine_pids
