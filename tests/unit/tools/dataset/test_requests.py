"""Each form gives `size` and `bench` the same requests."""

import json

import pytest

from kvtierd.errors import WorkloadError
from kvtierd.tools.dataset.skips import Skips
from kvtierd.tools.load.runner import LoadSettings
from kvtierd.tools.load.start import RunRequest, read_sessions
from kvtierd.tools.sizing.trace import read_trace
from tests.support.mentions import Mentions

pytestmark = pytest.mark.orjson


@pytest.fixture
def write(tmp_path):
    def to_file(*lines):
        path = tmp_path / "requests"
        path.write_text("".join((x if isinstance(x, str) else json.dumps(x)) + "\n" for x in lines))
        return path

    return to_file


def bench(path, arrival="closed", **more):
    return read_sessions(RunRequest(path, path, LoadSettings("m", arrival=arrival), **more), "")[0]


def size(path, **more):
    return read_trace(path, block_tokens=16, skips=Skips(), **more)[0].consume_into_curve()


def turn(session, *ids, **more):
    return {"session_id": session, "input_length": 16 * len(ids), "hash_ids": ids, **more}


@pytest.mark.parametrize(
    ("lines", "questions"),
    [
        ([{"context": "C", "input": "Q", "length": 2}], ["C\n\nQ"]),
        ([{"context": "C", "question": "Q", "choice_A": "a", "choice_B": "b"}], ["C\n\nQ\n\n(A) a\n(B) b"]),
        ([{"instruction": "I", "input": "Q", "output": "A"}], ["I\n\nQ"]),
        ([{"input": "Q", "output": "A"}], ["Q"]),
        ([{"input": "Q", "messages": None}], ["Q"]),
        ([{"input": "a file", "text": "Q"}], ["Q"]),
        ([{"input": [{"role": r, "content": r[0]} for r in ("user", "ai", "user")]}], ["u\n\na\n\nu"]),
        ([{"input": "a file", "data": [{"input": "Q"}]}], ["Q"]),
        ([{"cases": [{"input": "x", "output": "y"}], "question": "Q"}], ["Q"]),
        (["\ufeffInput,Output\r", "Q,A\r"], ["Q"]),
        ([{"custom_id": "1", "body": {"prompt": "Q"}}], ["Q"]),
        ([{"prompt": "Q", "messages": None}], ["Q"]),
        ([{"prompt": [{"role": "user", "content": "Q"}]}], ["Q"]),
        ([{"conversation": [{"human": "Q", "assistant": "A"}, {"human": "R"}]}], ["Q", "R"]),
        ([{"turns": ["Q", "R"]}], ["Q", "R"]),
        ([{"turns": [{"text": "Q"}, {"text": "R", "delay": 5}]}], ["Q", "R"]),
        ([{"session_id": 0, "text_input": "Q"}, {"session_id": 0, "text_input": "R"}], ["Q", "R"]),
        (
            [{"delay": 1, "messages": [{"role": r, "content": r[0]} for r in ("user", "ai", "user")]}],
            ["u\n\na\n\nu"],
        ),
        (["id,messages", "1,\"[{'role': 'user', 'content': 'Q'}]\""], ["Q"]),
        ([json.dumps({"turns": [{"text": "Q"}, {"text": "R"}]}, indent=1)], ["Q", "R"]),
        ([{"question": "Received request a: why?"}], ["Received request a: why?"]),
    ],
)
def test_the_questions_of_each_form(write, lines, questions):
    (session,) = bench(write(*lines))
    assert list(session.questions()) == questions
    assert size(write(*lines)).requests == len(questions)


@pytest.mark.parametrize("field", ["context", "question"])
@pytest.mark.parametrize(("value", "count"), [(None, 1), ("", 1), ("text", 0)])
def test_a_null_part_of_a_prompt_is_counted_like_an_empty_one(write, field, value, count):
    skips = Skips()
    trace, *_ = read_trace(write({"input": "Q", field: value}), block_tokens=16, skips=skips)
    assert trace.consume_into_curve().requests == 1
    assert skips.count(f"a prompt was built with an empty {field}") == count


def test_input_is_the_whole_prompt_within_a_session_too(write):
    prompts = ["plan the trip", "plan the trip, then book it"]
    path = write(*({"session_id": "agent", "input": prompt, "output": "ok"} for prompt in prompts))
    (session,) = bench(path)
    assert list(session.questions()) == prompts
    assert all(options.whole_prompt for options in session.options)


@pytest.mark.parametrize("lines", [[{"input": 900, "output": 30}], ["input,output", "900,30"]])
def test_a_number_in_input_is_no_prompt(write, lines):
    with pytest.raises(WorkloadError, match="no request that can be used"):
        size(write(*lines))


def test_repeated_ids_are_numbered(write):
    assert [s.id for s in bench(write(*[{"id": "a", "prompt": "Q"}] * 2))] == ["a", "a#2"]


def test_bench_finds_blocks_of_16(write):
    path = write(turn(None, 1, 2, 3, 4), turn(None, 1, 2, 5, 6))
    first, second = (s.questions()[0].split() for s in bench(path))
    assert (len(first), first[:32]) == (64, second[:32])
    assert first[32] != second[32]
    assert size(path).max_hits == 2


def test_turns_with_a_delay_belong_to_their_session(write):
    path = write(
        turn("a", 1, timestamp=0), turn("a", 1, 2, delay=500), turn("b", 3), turn("b", 3, 4, delay=1)
    )
    (session,) = bench(path, limit=1)
    assert [options.delay_seconds for options in session.options] == [0, 0.5]
    assert (size(path).requests, size(path).max_hits) == (4, 2)
    assert size(path, concurrent=2).saturation_blocks > size(path).saturation_blocks


def test_a_turn_with_only_its_new_tokens_gets_the_history(write):
    curve = size(write(turn("a", 1, 2, output_length=10), turn("a", 3, delay=1)))
    assert (curve.prompt_tokens, curve.max_hits) == (32 + 32 + 10 + 16, 2)


def test_lengths_alone_can_be_replayed_but_give_no_curve(write):
    path = write("Timestamp,Request tokens,Response tokens,Log Type", "5,30,2,API log", "9,50,3,API log")
    got = [(s.timestamp_seconds, len(s.questions()[0].split())) for s in bench(path, "trace")]
    assert got == [(5, 30), (9, 50)]
    with pytest.raises(WorkloadError) as caught:
        size(path)
    assert caught.value.hint == Mentions("--requests 2 --input 40")


@pytest.mark.parametrize(
    ("times", "record"),
    [
        ((0, 2000), turn(None, 1)),
        ((0.0, 2.0), turn(None, 1, parent_chat_id=-1)),
        ((0.5, 2000.5), {"prompt": "Q"}),
        ((1_760_000_000, 1_760_000_002), turn(None, 1)),
        ((1_760_000_000_000, 1_760_000_002_000), {"prompt": "Q"}),
        (("2025-03-01T10:00:00Z", "2025-03-01 11:00:02+01:00"), {"prompt": "Q"}),
    ],
)
def test_time_units_are_told_apart(write, times, record):
    first, second = bench(write(*(record | {"timestamp": time} for time in times)), "trace")
    assert second.timestamp_seconds - first.timestamp_seconds == pytest.approx(2)


def test_an_ambiguous_time_unit_is_asked_for_only_to_replay(write):
    path = write(turn(None, 1, timestamp=0), turn(None, 1, timestamp=1.5))
    assert len(bench(path)) == size(path).requests == 2
    with pytest.raises(WorkloadError) as caught:
        bench(path, "trace")
    assert caught.value.stable_code == "load.time-unit"
    assert bench(path, "trace", time_unit="s")[1].timestamp_seconds == 1.5


LOG = [
    f"DEBUG 03-01 10:00:00 [l.py:1] Request a details: prompt: 'max_tokens=1', prompt_token_ids: {[*range(20)]}, x.",
    f"DEBUG 03-01 10:00:03 [l.py:1] Request b details: prompt: None, prompt_token_ids: {[*range(30)]}, x.",
    "INFO 03-01 10:00:00 [l.py:2] Received request a: params: SamplingParams(max_tokens=7), lora_request: None.",
    "INFO 03-01 10:00:03 [l.py:2] Received request b: params: SamplingParams(max_tokens=9), lora_request: None.",
]


@pytest.mark.parametrize("wrap", [str, "[pod/vllm-0] {}".format, lambda line: {"log": line + "\n"}])
def test_a_vllm_log_with_prompts_at_debug_level(write, wrap):
    path, skips = write(*map(wrap, LOG)), Skips()
    trace, facts = read_trace(path, block_tokens=16, skips=skips)
    assert (facts.unit, trace.prompt_tokens, trace.consume_into_curve().max_hits, skips.total) == (
        "tokens",
        50,
        1,
        0,
    )
    a, b = bench(path, "trace")
    assert (a.questions(), len(b.questions()[0].split())) == (("max_tokens=1",), 30)
    assert (a.output_tokens, b.output_tokens, b.timestamp_seconds - a.timestamp_seconds) == (7, 9, 3)


@pytest.mark.parametrize("read", [size, bench])
def test_a_vllm_log_at_info_level_names_the_level_that_is_needed(write, read):
    with pytest.raises(WorkloadError) as caught:
        read(write(*LOG[2:]))
    assert (caught.value.stable_code, caught.value.hint) == (
        "dataset.empty",
        Mentions("VLLM_LOGGING_LEVEL=DEBUG"),
    )
