"""What the relay makes of a request, and its log."""

import json
import os

import pytest

from kvtierd.gateway.relay import request_log
from kvtierd.gateway.relay.prompt_logprobs import PromptLogprobs
from kvtierd.gateway.relay.routes import CHAT, RefusalError, make_engine_body, make_stand_in, parse_request


def parse(route="/v1/completions", **fields):
    return parse_request(route, json.dumps(fields).encode())


@pytest.mark.parametrize(
    "body",
    [
        b"{",
        b"[]",
        b"[" * 100_000,
        b'{"bootstrap_host": "elsewhere"}',
        b'{"kv_transfer\\u005fparams": {}}',
        b'{"vllm_xargs": {"kv_transfer_params": "x"}}',
    ],
    ids=lambda body: body[:20].decode(),
)
def test_what_is_no_request_or_sets_a_handover_is_refused(body):
    with pytest.raises(RefusalError) as raised:
        parse_request(CHAT, body)
    assert raised.value.status == 400


def test_each_prompt_of_a_batch_gets_its_log_probabilities_however_the_stream_is_cut():
    logprobs = PromptLogprobs(
        json.dumps([{"meta_info": {"input_token_logprobs": [n]}} for n in (7, 8)]).encode()
    )
    stream = b'data: {"index": 1, "meta_info": {}}\n\ndata: [DONE]\n\n'
    passed = b"".join(logprobs.add_to_stream(bytes([byte])) for byte in stream)
    assert passed == stream.replace(b"{}", b'{"input_token_logprobs": [8]}')
    assert logprobs.add_to_answer(b'{"error": "own"}') == b'{"error": "own"}'


@pytest.mark.parametrize(
    ("fields", "prompt"),
    [
        (
            {"system": "a", "messages": [{"content": [{"text": "b"}, {"image_url": "x"}]}, {"content": "c"}]},
            "abc",
        ),
        ({"prompt": [1, 2]}, "1, 2"),
        ({"prompt": "\ud800"}, "?"),
        ({"input": 5}, " "),
    ],
)
def test_smg_gets_the_prompt_and_nothing_else(fields, prompt):
    _, stand_in = make_stand_in(parse(top_k=0, **fields), "m", is_disaggregated=False)
    assert json.loads(stand_in) == {"model": "m", "prompt": prompt}


def test_a_batch_gets_a_handover_for_each_prompt():
    _, stand_in = make_stand_in(parse(prompt=[[1], [2], [3]]), "m", is_disaggregated=True)
    assert len(json.loads(stand_in)["prompt"]) == 3


def test_only_rank_and_handover_come_from_smg():
    request = parse(prompt="hi", stream=True)
    routed = {"prompt": "other", "stream": False, "echo": False}
    assert make_engine_body(request, routed) is request.body
    assert json.loads(make_engine_body(request, routed | {"routed_dp_rank": 1})) == request.fields | {
        "routed_dp_rank": 1
    }


def test_a_log_that_takes_nothing_holds_no_request_up(monkeypatch):
    monkeypatch.setattr(request_log, "MAX_WAITING_LINES", 10)
    unread, pipe = os.pipe()
    log = request_log.RequestLog(pipe)
    for _ in range(2000):
        log.add(request_log.LogEntry("x" * 100, CHAT, status=200))

    metrics = log.add_to_metrics(b'smg_http_responses_total{path="stand-in"} 1\nother 1\n').decode()

    os.close(unread)
    log.close()
    os.close(pipe)
    assert ("stand-in" in metrics, "other 1" in metrics, '200"} 2000' in metrics) == (False, True, True)
    assert float(metrics.partition("\nkvtierd_gateway_dropped_log_lines_total ")[2].split()[0]) > 1000
