"""What clients get on each API from vLLM's prefill and decode behind the gateway, also when decode's L1 is full."""

import asyncio
import contextlib
import functools
import json
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import pytest

from kvtierd.gateway.client import scrape_gateway
from kvtierd.gateway.driver import RelayDriver
from kvtierd.gateway.relay.cache_shape import CacheShape, read_vllm_shape
from kvtierd.plan.model import NodePlan
from tests.engines.connector_lab import BLOCK_TOKENS, EngineClient, RequestError
from tests.engines.handover_vllm_lab import L1_BLOCKS, VllmHandoverLab, hook, scrape
from tests.support.waiting import wait_until

COMPLETIONS, CHAT, MESSAGES, RESPONSES = ROUTES = (
    "/v1/completions",
    "/v1/chat/completions",
    "/v1/messages",
    "/v1/responses",
)
DECODE = {"args": {"additional-config": {"recompute_scheduler_enable": True}}}
# The prompts of a burst fit into L1, and their answers do not. The generated model does not end this one by itself.
WHOLE_BLOCKS = 8
PROMPT = ("Which river is the longest? " * 40)[: WHOLE_BLOCKS * BLOCK_TOKENS + 60]
BURST_REQUESTS = 5
ANSWER_TOKENS = 220
MAX_BURSTS = 4
CUT_LINE = "Recompute triggered for request"

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(1500)]
on_each_route = pytest.mark.parametrize("route", ROUTES)
whole_and_streamed = pytest.mark.parametrize("is_streamed", [False, True], ids=["whole", "streamed"])


class Outcome(NamedTuple):
    """``error`` is "" for an answer that a client would take as finished."""

    error: str = ""
    answer_tokens: int = 0
    prompt_tokens: int = 0
    cached_tokens: int = 0


@pytest.fixture(scope="module")
def lab() -> Iterator[VllmHandoverLab]:
    with VllmHandoverLab(by_role={"decode": DECODE}) as started:
        started["decode"].fields = started.gateways["a"].fields
        for client in (started["decode"], *started.gateways.values()):
            client.timeout_seconds = 300
        yield started


def make_body(route: str, max_tokens: int, *, is_streamed: bool) -> dict[str, Any]:
    dialogue = [{"role": "user", "content": PROMPT}]
    with_usage = {"stream_options": {"include_usage": True}} if is_streamed else {}
    by_route = {
        COMPLETIONS: {"prompt": PROMPT, "max_tokens": max_tokens, **with_usage},
        CHAT: {"messages": dialogue, "max_tokens": max_tokens, **with_usage},
        MESSAGES: {"messages": dialogue, "max_tokens": max_tokens},
        RESPONSES: {"input": dialogue, "max_output_tokens": max_tokens},
    }
    return by_route[route] | {"temperature": 0, "stream": is_streamed}


def read_usage(usage: dict[str, Any]) -> Outcome:
    answer_tokens = usage.get("completion_tokens", usage.get("output_tokens", 0))
    prompt_tokens = usage.get("prompt_tokens", usage.get("input_tokens", 0))
    details = usage.get("prompt_tokens_details") or usage.get("input_tokens_details") or {}
    read_tokens = usage.get("cache_read_input_tokens") or 0
    prompt_tokens += read_tokens + (usage.get("cache_creation_input_tokens") or 0)
    return Outcome("", answer_tokens, prompt_tokens, details.get("cached_tokens") or read_tokens)


def ask(
    client: EngineClient, route: str, salt: str, max_tokens: int, *, is_streamed: bool, **fields: Any
) -> Outcome:
    """Only requests with one ``salt`` share their KV."""
    body = make_body(route, max_tokens, is_streamed=is_streamed) | {"cache_salt": salt}
    try:
        answer = client.request("POST", route, client.fields | body | fields)
    except RequestError as error:
        return Outcome(str(error))
    data = [line.removeprefix(b"data: ") for line in answer.splitlines() if line.startswith(b"data: {")]
    events = [json.loads(text) for text in (data if is_streamed else [answer])]
    if errors := [event["error"] for event in events if event.get("error")]:
        return Outcome(str(errors))
    holders = [event.get("response") or event.get("message") or event for event in events]
    usages = [holder["usage"] for holder in holders if holder.get("usage")]
    return read_usage(usages[-1] if usages else {})


def overfill(
    lab: VllmHandoverLab, client: EngineClient, route: str, *, is_streamed: bool, **fields: Any
) -> list[Outcome]:
    """Sends bursts until decode has cut an answer. On a busy machine, those of the first may not overlap."""
    salts = [uuid.uuid4().hex for _ in range(BURST_REQUESTS)]
    send = functools.partial(ask, client, route, max_tokens=ANSWER_TOKENS, is_streamed=is_streamed, **fields)
    earlier_cuts = lab["decode"].log().count(CUT_LINE)
    outcomes: list[Outcome] = []
    for _ in range(MAX_BURSTS):
        with ThreadPoolExecutor(BURST_REQUESTS) as threads:
            outcomes += threads.map(send, salts)
        if lab["decode"].log().count(CUT_LINE) > earlier_cuts:
            return outcomes
    pytest.fail(f"decode has cut no answer: {outcomes}")


def count_requests(lab: VllmHandoverLab) -> tuple[int, int]:
    """Returns how many the gateway of node a has had, and how many of them have failed."""
    plan = NodePlan.model_validate_json(lab.node.client.get_plan().plan_json)
    seen = asyncio.run(scrape_gateway(plan.gateway, RelayDriver()))
    return seen.requests or 0, seen.failed or 0


@contextlib.contextmanager
def counted(lab: VllmHandoverLab) -> Iterator[list[Outcome]]:
    """The gateway must count the outcomes that the block adds as their clients have seen them."""
    requests, failures = count_requests(lab)
    outcomes: list[Outcome] = []
    yield outcomes
    expected = (requests + len(outcomes), failures + sum(bool(outcome.error) for outcome in outcomes))
    wait_until(lambda: count_requests(lab) == expected, 10, lambda: f"{count_requests(lab)} to be {expected}")


def test_the_gateway_reads_the_size_of_l1_and_its_unit(lab: VllmHandoverLab) -> None:
    for engine in lab.engines.values():
        shape = read_vllm_shape(engine.request("GET", "/metrics"))
        assert shape == CacheShape(L1_BLOCKS * BLOCK_TOKENS, BLOCK_TOKENS, ranks=1)


@on_each_route
@whole_and_streamed
def test_the_cached_tokens_are_those_of_prefill(lab: VllmHandoverLab, route: str, is_streamed: bool) -> None:
    salt = uuid.uuid4().hex

    with counted(lab) as outcomes:
        outcomes.extend([ask(lab.gateways["a"], route, salt, 4, is_streamed=is_streamed) for _ in range(2)])

    prompt_tokens = ask(lab["decode"], route, uuid.uuid4().hex, 1, is_streamed=False).prompt_tokens
    assert outcomes == [Outcome("", 4, prompt_tokens, cached) for cached in (0, WHOLE_BLOCKS * BLOCK_TOKENS)]


def test_control_decode_counts_a_new_prompt_as_cached(lab: VllmHandoverLab) -> None:
    salt = uuid.uuid4().hex
    body = make_body(COMPLETIONS, 1, is_streamed=False) | {"cache_salt": salt}
    body["kv_transfer_params"] = {"do_remote_decode": True}
    params = json.loads(lab["prefill"].request("POST", COMPLETIONS, body))["kv_transfer_params"]

    outcome = ask(lab["decode"], COMPLETIONS, salt, 4, is_streamed=False, kv_transfer_params=params)

    assert outcome.cached_tokens > WHOLE_BLOCKS * BLOCK_TOKENS


@on_each_route
@whole_and_streamed
def test_an_answer_has_all_its_tokens_or_is_an_error(
    lab: VllmHandoverLab, route: str, is_streamed: bool
) -> None:
    with counted(lab) as outcomes:
        outcomes.extend(overfill(lab, lab.gateways["a"], route, is_streamed=is_streamed))

    errors = [outcome.error for outcome in outcomes if outcome.error]
    assert {outcome.answer_tokens for outcome in outcomes if not outcome.error} == {ANSWER_TOKENS}
    assert all("answer_cut" in error for error in errors), errors
    if errors:
        wait_until(lambda: any(row.failures for row in lab.node.status().models), 30, lab.node.describe)
    if not is_streamed:
        assert errors == [], "a whole answer is asked for again"
    assert not scrape(lab["decode"]).failed_handovers


def test_choices_that_decode_computes_alone_are_not_cut_in_silence_either(lab: VllmHandoverLab) -> None:
    fields = {"n": 3, "temperature": 1, "ignore_eos": True}

    with counted(lab) as outcomes:
        outcomes.extend(overfill(lab, lab.gateways["a"], CHAT, is_streamed=True, **fields))

    assert {outcome.answer_tokens for outcome in outcomes if not outcome.error} <= {3 * ANSWER_TOKENS}


@pytest.mark.parametrize("route", [COMPLETIONS, RESPONSES])
def test_control_at_the_port_of_decode_a_cut_answer_is_no_error(lab: VllmHandoverLab, route: str) -> None:
    """Upstream's proxy relies on that."""
    outcomes = overfill(lab, lab["decode"], route, is_streamed=False)

    assert [outcome.error for outcome in outcomes if outcome.error] == []
    assert min(outcome.answer_tokens for outcome in outcomes) < ANSWER_TOKENS


@on_each_route
def test_a_stream_whose_handover_fails_is_an_error(lab: VllmHandoverLab, route: str) -> None:
    """vLLM itself ends it without a token, and on most routes without an error."""
    gateway = lab.gateways["a"]

    with counted(lab) as outcomes:
        with hook(lab["decode"], "fail-transfers"):
            outcomes.append(ask(gateway, route, uuid.uuid4().hex, 4, is_streamed=True))
        outcomes.append(ask(gateway, route, uuid.uuid4().hex, 4, is_streamed=True))

    assert [bool(outcome.error) for outcome in outcomes] == [True, False]
