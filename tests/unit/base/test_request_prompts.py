"""A request's prompt as the engine sees it."""

import base64
import json
import random

import pytest

from kvtierd.base.json_fields import FieldReader
from kvtierd.base.prompts import PICTURE_BYTES, PROMPT_FIELDS, find_prompt

LINE = "x-anthropic-billing-header: cc_version=2.1.0.a1b; cc_entrypoint=cli; cch=2ea42;"


def find(**fields):
    body = json.dumps(fields).encode()
    return find_prompt(FieldReader(PROMPT_FIELDS).read(body))


def parts(**fields):
    return {name: json.loads(bytes(part)) for name, part in find(**fields).parts.items()}


def block(text):
    return {"type": "text", "text": text}


def test_the_parts_come_in_the_engines_order():
    assert list(parts(messages=[], top_k=1, system="s", tools=[], cache_salt="a")) == [
        "cache_salt", "tools", "system", "messages",
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("given", "seen"),
    [
        ([block(LINE), block("Be brief.")], [block("Be brief.")]),
        ([{"text": LINE, "type": "text"}, block("b")], [block("b")]),
        ([block("a"), block(LINE)], [block("a"), block("")]),
        (f"{LINE}\nBe brief.", "Be brief."),
        (f"{LINE}Be brief.", "Be brief."),
    ],
)
def test_a_billing_line_leaves_each_system_text(given, seen):
    assert parts(system=given, instructions=given) == {"system": seen, "instructions": seen}
    user = {"role": "user", "content": given}
    messages = [{"content": given, "role": "system"}, user, {"role": "developer", "content": given}]
    changed = find(messages=messages).without_billing_line
    assert [message["content"] for message in json.loads(changed["messages"])] == [seen, given, seen]


@pytest.mark.parametrize(
    "text", [f'What is "{LINE}"?', f"See {LINE}", "x-anthropic-billing-header: what is it?"]
)
def test_a_text_that_only_mentions_the_line_stays(text):
    assert find(system=text, input=LINE, prompt=LINE).without_billing_line == {}


@pytest.mark.parametrize(
    "wrap",
    [
        lambda data: {"messages": [{"image_url": {"url": f"data:image/png;base64,{data}"}}, block("after")]},
        lambda data: {"messages": [{"source": {"type": "base64", "data": data}}, block("after")]},
        lambda data: {"image_data": [data], "text": "after"},
    ],
)
def test_a_picture_counts_by_its_hash(wrap):
    first, second = (base64.b64encode(random.Random(seed).randbytes(300_000)).decode() for seed in (1, 2))
    seen = str(parts(**wrap(first)))
    assert (PICTURE_BYTES < len(seen) < PICTURE_BYTES + 200, "after" in seen) == (True, True)
    assert str(parts(**wrap(first))) == seen != str(parts(**wrap(first[:-8] + second[-8:])))


def test_the_smallest_picture_is_found_at_any_offset():
    data = "A" * (PICTURE_BYTES - 2) + "=="
    for offset in range(0, 2 * PICTURE_BYTES, 17):
        assert data not in str(parts(messages=[block(" " * offset), {"data": data}]))


def test_a_long_word_in_a_text_is_no_picture():
    messages = [block("a" * 50_000), block(f'"data": "{"b" * 50_000}"')]
    assert parts(messages=messages) == {"messages": messages}
