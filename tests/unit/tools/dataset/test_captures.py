"""A captured request is one request, and tools are part of its prompt, for `size`, `bench` and `dataset convert`."""

import json

import pytest

from kvtierd.tools.dataset.convert import ConvertOptions, convert
from kvtierd.tools.dataset.skips import Skips
from kvtierd.tools.load.runner import LoadSettings
from kvtierd.tools.load.start import RunRequest, read_sessions
from kvtierd.tools.sizing.trace import read_trace
from tests.support.mentions import Mentions

pytestmark = pytest.mark.orjson


def said(role, content, **more):
    return {"role": role, "content": content, **more}


CHAT = [said(role, letter * 500) for role, letter in zip(["user", "assistant"] * 3, "abcdef", strict=True)]
TOOL = {"name": "ls"}
CALL = {"name": "ls", "arguments": '{"path": "目录"}'}
MARK = {"cache_control": {"type": "ephemeral"}}
OPENING = [said("system", "S"), said("user", "Q")]
AGENTS = {
    "openai": {
        "tools": [TOOL],
        "messages": [
            *OPENING,
            said("assistant", None, tool_calls=[{"id": "1", "function": CALL}]),
            said("tool", "R"),
        ],
    },
    "functions": {
        "functions": [TOOL],
        "messages": [*OPENING, said("assistant", None, function_call=CALL), said("function", "R")],
    },
    "anthropic": {
        "system": [{"type": "text", "text": "S", **MARK}],
        "tools": [TOOL | MARK],
        "messages": [
            said("user", "Q"),
            said("assistant", [{"type": "tool_use", "id": "1", "name": "ls", "input": {"path": "目录"}}]),
            said("user", [{"type": "tool_result", "content": [{"type": "text", "text": "R"}], **MARK}]),
        ],
    },
}


@pytest.fixture
def write(tmp_path):
    def to_file(*records):
        path = tmp_path / "capture.jsonl"
        path.write_text("".join(json.dumps(record) + "\n" for record in records))
        return path

    return to_file


def bench(path, arrival="closed"):
    return read_sessions(RunRequest(path, path, LoadSettings("m", arrival=arrival)), "")[0]


def size(path, skips=None):
    return read_trace(path, block_tokens=100, skips=skips or Skips())[0].consume_into_curve()


def converted(path):
    output = path.with_name("qa.jsonl")
    convert(ConvertOptions((path,), output, min_length=0, repeat=1, output_format="qa"))
    return [json.loads(line)["question"] for line in output.read_text().splitlines()]


@pytest.mark.parametrize("wrap", [lambda body: {"body": body}, lambda body: {"model": "m", **body}])
def test_a_capture_hits_as_often_as_the_conversation_that_it_recorded(write, wrap):
    conversation = size(write({"model": "m", "messages": CHAT}))
    path = write(*(wrap({"messages": CHAT[:end]}) for end in (1, 3, 5)))
    capture = size(path)
    assert (capture.requests, capture.max_hits) == (conversation.requests, conversation.max_hits) == (3, 20)
    assert [len(session.questions()) for session in bench(path)] == [1, 1, 1]


def test_messages_that_may_be_either_are_a_conversation_and_say_so(write):
    skips = Skips()
    assert size(write({"messages": CHAT[:5]}), skips).requests == 3
    assert skips.hint == Mentions("captured request", "model")


@pytest.mark.parametrize("form", AGENTS)
def test_definitions_calls_and_results_are_in_the_prompt(write, form):
    system = 'S\n\n{"name": "ls"}'
    history = 'Q\n\nls({"path": "目录"})\n\nR'
    path = write({"model": "m", **AGENTS[form]})
    (session,) = bench(path)
    assert (session.system, session.questions()) == (system, (history,))
    assert converted(path) == [f"{system}\n\n{history}"]
    skips = Skips()
    assert size(path, skips).prompt_tokens == len(f"system\n{system}\nuser\n{history}\n".encode())
    assert skips.total == 0


def test_requests_with_other_tools_share_no_prefix(write):
    def hits(*names):
        return size(
            write(*({"body": {"tools": [{"name": name}], "messages": CHAT[:1]}} for name in names))
        ).max_hits

    assert (hits("ls", "ls"), hits("ls", "rm")) == (5, 0)


def test_in_a_conversation_the_results_of_one_step_are_one_request(write):
    steps = [
        ("human", "Q"),
        ("function_call", "C"),
        ("observation", "R1"),
        ("observation", {"R": 2}),
        ("gpt", "A"),
    ]
    path = write({"tools": "T", "conversations": [{"from": role, "value": text} for role, text in steps]})
    (session,) = bench(path)
    assert (session.system, session.questions(), size(path).requests) == ("T", ("Q", 'R1\n\n{"R": 2}'), 2)


def test_responses_and_token_counts_are_no_requests(write):
    request = {"body": {"messages": CHAT[:1]}}
    path = write(
        {"body": {"choices": [], "prompt_token_ids": [1, 2]}},
        request | {"path": "/v1/messages/count_tokens?beta=true"},
        request,
    )
    skips = Skips()
    assert (size(path, skips).requests, len(bench(path)), len(converted(path)), skips.total) == (1, 1, 1, 2)


def test_a_capture_is_replayed_at_its_times(write):
    path = write(*({"timestamp_rel_s": time, "body": {"messages": CHAT[:1]}} for time in (0, 2.5)))
    assert [session.timestamp_seconds for session in bench(path, "trace")] == [0, 2.5]


@pytest.mark.parametrize(
    "odd", [7, "x", [None], [[]], {"function": None}, [{"type": "tool_result", "content": 1}]]
)
def test_odd_tools_do_not_lose_the_request(write, odd):
    messages = [*OPENING, said("assistant", odd, tool_calls=odd), said("tool", odd)]
    assert size(write({"body": {"tools": odd, "messages": messages}})).requests == 1
