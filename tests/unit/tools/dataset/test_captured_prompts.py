"""A captured request has the prompt that the engine sees: without a billing line, and with its pictures."""

import base64
import json
import random

import pytest

from kvtierd.tools.dataset.captures import BILLING_LINE_SKIP
from kvtierd.tools.dataset.conversations import Turn
from kvtierd.tools.dataset.requests import RequestReader
from kvtierd.tools.dataset.skips import Skips

pytestmark = pytest.mark.orjson

LINE = "x-anthropic-billing-header: cc_version=2.1; cch=2ea42;"
QUESTION = {"role": "user", "content": "Q"}


def text(words):
    return {"type": "text", "text": words}


@pytest.fixture
def read(tmp_path):
    def read_turns(*records, skips=None):
        path = tmp_path / "capture.jsonl"
        path.write_text("".join(json.dumps(record) + "\n" for record in records))
        return [each.turns for each in RequestReader(path, skips or Skips()).conversations()]

    return read_turns


@pytest.mark.parametrize("is_in_body", [True, False])
@pytest.mark.parametrize(
    "fields",
    [
        {"system": [text(LINE), text("S")], "messages": [QUESTION]},
        {"system": f"{LINE}\nS", "messages": [QUESTION]},
        {"messages": [{"role": "system", "content": f"{LINE}\n\nS"}, QUESTION]},
        {"messages": [{"role": "system", "content": [text(LINE), text("S")]}, QUESTION]},
        {"instructions": f"{LINE}\nS", "input": "Q"},
        {"instructions": f"{LINE}\nS", "input": [QUESTION]},
    ],
)
def test_the_billing_line_is_left_out_and_counted(read, fields, is_in_body):
    request = {"model": "m", **fields}
    skips = Skips()
    turns = read({"body": request} if is_in_body else request, skips=skips)
    assert turns == [(Turn("system", "S"), Turn("user", "Q"))]
    assert (skips.count(BILLING_LINE_SKIP), skips.total) == (1, 1)


def test_a_user_may_quote_the_line(read):
    assert read({"body": {"messages": [{"role": "user", "content": LINE}]}}) == [(Turn("user", LINE),)]


def test_half_of_a_surrogate_pair_stays(read):
    turns = read({"body": {"system": f"{LINE}\n\ud83d", "messages": [QUESTION]}})
    assert turns == [(Turn("system", "\ud83d"), Turn("user", "Q"))]


def test_the_calls_of_a_responses_request_count_and_embeddings_do_not(read):
    call = {"type": "function_call", "name": "ls", "arguments": "{}", "call_id": "1"}
    result = {"type": "function_call_output", "output": "R", "call_id": "1"}
    turns = read({"body": {"input": [QUESTION, call, result]}}, {"body": {"input": ["a", "b"]}})
    assert turns == [(Turn("user", "Q\n\nls({})\n\nR"),)]


def anthropic_picture(data):
    return {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": data}}


@pytest.mark.parametrize("size_bytes", [60, 300_000])
@pytest.mark.parametrize(
    "make_part",
    [
        anthropic_picture,
        lambda data: {"type": "tool_result", "content": [anthropic_picture(data)]},
        lambda data: {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}},
        lambda data: {"type": "image_url", "image_url": {"url": f"https://example.org/{data[:9]}"}},
    ],
)
def test_only_equal_pictures_give_equal_prompts(read, make_part, size_bytes):
    def request(seed, **mark):
        data = base64.b64encode(random.Random(seed).randbytes(size_bytes)).decode()
        return {"body": {"messages": [{"role": "user", "content": [make_part(data) | mark, text("Q")]}]}}

    first, again, other = read(request(1), request(1, cache_control={"type": "ephemeral"}), request(2))
    assert first == again != other
    assert len(first[0].text) < 5000
