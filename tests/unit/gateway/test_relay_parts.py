"""What the relay makes of a request, and its log."""

import asyncio
import json
import os

import pytest

from kvtierd.base.json_fields import finish
from kvtierd.gateway.relay import request_log
from kvtierd.gateway.relay.admission import Bodies, plan_descriptors
from kvtierd.gateway.relay.cache_shape import CacheShape, read_sglang_shape, read_vllm_shape
from kvtierd.gateway.relay.endings import SERVED, STREAM_BROKEN, StreamJudge, judge_whole
from kvtierd.gateway.relay.failures import AVOIDED_SECONDS, Failures
from kvtierd.gateway.relay.forms import parse_form
from kvtierd.gateway.relay.prefill_facts import take_cached_tokens, take_prompt_logprobs
from kvtierd.gateway.relay.refusals import RefusalError
from kvtierd.gateway.relay.routes import CHAT, parse_request


@pytest.mark.parametrize(
    "body",
    [
        b"{",
        b"[]",
        b"[" * 100_000,
        b'{"bootstrap_host": "elsewhere"}',
        b'{"kv_transfer\\u005fparams": {}}',
        b'{"vllm_xargs": {"kv_transfer_params": "x"}}',
        b'{"x": NaN, "sampling_params": {"y": NaN, "bootstrap_room": 1}}',
        '{"bootstrap_host": "elsewhere"}'.encode("utf-16"),
    ],
    ids=lambda body: body[:20].decode(errors="ignore").replace("\0", ""),
)
def test_what_is_no_request_or_sets_a_handover_is_refused(body):
    with pytest.raises(RefusalError) as raised:
        finish(parse_request(CHAT, body))
    assert raised.value.status == 400


def form(*parts, content_type="multipart/form-data; boundary=b"):
    body = b"".join(b"--b\r\nContent-Disposition: form-data; %b\r\n\r\n%b\r\n" % part for part in parts)
    return finish(parse_form("/v1/audio/transcriptions", content_type, body + b"--b--\r\n"))


def test_a_form_tells_its_model_and_its_file_may_hold_anything():
    file = (b'name="file"; filename="a.wav"', b'\r\n; name="model"\r\n\r\nx\r\n{"kv_transfer_params": 1}')
    assert form(file, (b"name=model", b"whisper"), (b'name="vllm_xargs"', b'{"a": 1}')).model == "whisper"


@pytest.mark.parametrize(
    "part",
    [
        (b'name="kv_transfer_params"', b"{}"),
        (b"name=bootstrap_host", b"elsewhere"),
        (b'name="vllm_xargs"', b' {"kv_transfer\\u005fparams": "x"}'),
        (b"NAME*=utf-8''vllm%5Fxargs", b'{"kv_transfer_params": "x"}'),
        (b'name="vllm_xargs[kv_transfer_params]"', b"x"),
    ],
)
def test_a_form_cannot_carry_a_handover(part):
    with pytest.raises(RefusalError, match="only the gateway sets"):
        form(part)


@pytest.mark.parametrize(
    "content_type",
    [
        "application/json",
        "multipart/form-data; boundary=c",
        "multipart/form-data; boundary=b; charset=utf-16",
    ],
)
def test_a_form_that_an_engine_might_read_otherwise_is_refused(content_type):
    with pytest.raises(RefusalError, match="the form cannot be read"):
        form((b'name="model"', b"m"), content_type=content_type)


def test_each_prompt_of_a_batch_gets_its_log_probabilities():
    prefill = json.dumps([{"meta_info": {"input_token_logprobs": [n]}} for n in (7, 8)]).encode()
    facts = take_prompt_logprobs(prefill)
    stream = b'data: {"index":1,"meta_info":{}}\n\ndata: [DONE]\n\n'
    assert facts.add_to_lines(stream) == stream.replace(b"{}", b'{"input_token_logprobs":[8]}')
    assert facts.add_to_answer(b'{"error": "meta_info"}') == b'{"error": "meta_info"}'


@pytest.mark.parametrize(
    ("prefill", "decode", "told"),
    [
        (
            {},
            {"prompt_tokens_details": {"cached_tokens": 9}},
            {"prompt_tokens_details": {"cached_tokens": 0}},
        ),
        (
            {"input_tokens_details": {"cached_tokens": 4}},
            {"input_tokens_details": {"cached_tokens": 9}},
            {"input_tokens_details": {"cached_tokens": 4}},
        ),
        (
            {"input_tokens": 2, "cache_read_input_tokens": 4, "cache_creation_input_tokens": 3},
            {"input_tokens": 0, "cache_read_input_tokens": 9},
            {"input_tokens": 2, "cache_read_input_tokens": 4, "cache_creation_input_tokens": 3},
        ),
    ],
)
def test_each_api_gets_the_cached_tokens_of_prefill(prefill, decode, told):
    facts = take_cached_tokens(json.dumps({"usage": prefill}).encode())
    for holder in (None, "message", "response"):
        answer = {holder: {"usage": decode}} if holder else {"usage": decode}
        changed = json.loads(facts.add_to_answer(json.dumps(answer).encode()))
        assert changed.get(holder, changed) == {"usage": told}


def judge_stream(*contents):
    judge = StreamJudge()
    lines = [b"event: x\ndata: %b\n\n" % json.dumps(content).encode() for content in contents]
    passed = [judge.pass_on(each) for each in lines]
    return judge.judge_end(is_complete=True), passed == lines


@pytest.mark.parametrize(
    "contents",
    [
        [
            {"choices": [{"delta": {"content": "error"}}]},
            {"choices": [{"finish_reason": "stop"}]},
            {"usage": {}},
        ],
        [{"choices": [{"text": '"stop_reason": "recomputed", "error": {}', "finish_reason": "length"}]}],
        [{"type": "response.created", "response": {"error": None}}, {"type": "response.completed"}],
        [{"type": "message_stop"}],
    ],
)
def test_no_text_of_a_model_makes_a_stream_a_failure(contents):
    assert judge_stream(*contents) == (SERVED, True)


@pytest.mark.parametrize(
    ("last", "status", "passes"),
    [
        ({"type": "error", "error": {"type": "internal_error"}}, 502, True),
        ({"type": "error", "error": {"type": "invalid_request_error"}}, 400, True),
        ({"object": "error", "code": 500}, 502, True),
        ({"type": "response.failed", "response": {"error": {}}}, 502, True),
        ({"type": "message_delta", "delta": {"stop_sequence": "recomputed"}}, 503, False),
        ({"choices": [{"finish_reason": "abort"}]}, 502, False),
        ({"meta_info": {"finish_reason": {"type": "abort"}}}, 502, False),
        ({"type": "content_block_delta", "text": "message_stop"}, STREAM_BROKEN.status, True),
    ],
)
def test_each_way_in_which_a_stream_fails(last, status, passes):
    ending, has_passed = judge_stream({}, last)
    assert (ending.status, has_passed) == (status, passes)


def test_a_whole_answer_keeps_its_status_unless_it_was_cut():
    cut = b'{"stop_reason":"stop_sequence","stop_sequence":"recomputed"}'
    assert [judge_whole(200, cut).error, judge_whole(200, b"{}"), judge_whole(400, cut).status] == [
        "answer_cut", SERVED, 400,
    ]  # fmt: skip


def test_an_engine_is_avoided_by_those_whom_it_fails_and_by_all_once_it_fails_three():
    failures = Failures()
    for _ in range(100):
        failures.add("bad", 0)
    assert [failures.is_avoided_by(client, 1) for client in ("bad", "good")] == [True, False]
    failures.add("second", 1)
    failures.add("third", 1)
    assert [failures.is_avoided_by("good", now) for now in (2, 2 + AVOIDED_SECONDS)] == [True, False]
    failures.clear()
    assert not failures.is_avoided_by("bad", 2)


def test_the_size_and_the_unit_of_a_cache_come_from_the_engine():
    info = 'vllm:cache_config_info{block_size="128",num_gpu_blocks="10",prefix_match_unit="None",engine="%d"} 1\n'
    assert read_vllm_shape((info % 0 + info % 1).encode()) == CacheShape(1280, 128, 2)
    sglang = b'{"max_total_num_tokens": 900, "page_size": 64, "dp_size": 4}'
    assert read_sglang_shape(sglang) == CacheShape(900, 64, 4)
    assert read_sglang_shape(b'{"dp_size": 1, "attn_dp_size": 8}').ranks == 8
    assert read_vllm_shape(b"\xff") == read_sglang_shape(b"[1]") == CacheShape()


@pytest.mark.parametrize("limit", [256, 1024, 524_288])
@pytest.mark.parametrize("links", [1, 2])
def test_clients_and_their_links_leave_descriptors_over(limit, links):
    budget = plan_descriptors(limit, 1024, is_disaggregated=links == 2)
    assert budget.running_requests <= budget.open_requests < budget.connections
    assert budget.connections + links * budget.running_requests <= limit - 128
    assert (budget.running_requests == 1024) == (limit > 4096)


def test_a_log_that_takes_nothing_holds_no_request_up(monkeypatch):
    monkeypatch.setattr(request_log, "MAX_WAITING_LINES", 10)
    unread, pipe = os.pipe()
    log = request_log.RequestLog(pipe)
    for _ in range(2000):
        log.add(request_log.LogEntry("x" * 100, CHAT, ending=SERVED))

    metrics = log.render_metrics(0, (), "").decode()

    os.close(unread)
    log.close()
    os.close(pipe)
    assert '200"} 2000' in metrics
    assert float(metrics.partition("\nkvtierd_gateway_dropped_log_lines_total ")[2].split()[0]) > 1000


async def test_others_run_while_a_small_form_with_slow_heads_is_read():
    part = b"--b\r\nContent-Disposition: form-data" + b";" * 4000 + b"\r\n\r\nx\r\n"
    body = part * 60 + b"--b--\r\n"
    other = asyncio.create_task(asyncio.sleep(0))
    await Bodies(len(body)).work_on(body, parse_form("/", "multipart/form-data; boundary=b", body))
    assert other.done()
