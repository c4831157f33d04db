"""Datasets and traces as blocks: forms, order, what could be hits, and what is refused."""

import gzip
import json
import random
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer, Truncation
from tokenizers.models import WordLevel
from tokenizers.pre_tokenizers import Whitespace

from kvtierd.errors import WorkloadError
from kvtierd.tools.dataset.records import Skips
from kvtierd.tools.sizing.curve import HitCurve
from kvtierd.tools.sizing.trace import TraceFacts, read_trace
from tests.support.mentions import Mentions


def lines(path: Path, *records: Any) -> Path:
    path.write_text("".join(json.dumps(record) + "\n" for record in records), encoding="utf-8")
    return path


def read(path: Path, block_tokens: int = 4, **options: Any) -> tuple[HitCurve, TraceFacts]:
    trace, facts = read_trace(path, block_tokens=block_tokens, skips=Skips(), **options)
    return trace.consume_into_curve(), facts


@pytest.mark.orjson
def test_qa_pairs_are_prompts_as_they_are_and_the_last_token_is_computed(tmp_path: Path) -> None:
    path = lines(tmp_path / "qa.jsonl", *[{"question": "abcdefgh", "answer": "x"}] * 3)
    curve, facts = read(path)
    assert (facts.form, facts.unit, facts.requests) == ("qa", "bytes", 3)
    assert (curve.references, curve.prompt_tokens, curve.distinct_blocks) == (6, 24, 2)
    assert curve.max_hits == 2  # the second block holds the last token, so it is computed each time
    longer = lines(tmp_path / "longer.jsonl", *[{"question": "abcdefghi", "answer": ""}] * 3)
    assert read(longer)[0].max_hits == 4


@pytest.mark.orjson
def test_letters_outside_of_ascii_are_several_bytes(tmp_path: Path) -> None:
    path = lines(tmp_path / "qa.jsonl", {"question": "缓存", "answer": ""})
    assert read(path)[0].prompt_tokens == 6


SHAREGPT = {
    "id": "a",
    "conversations": [
        {"from": "human", "value": "q" * 40},
        {"from": "gpt", "value": "a" * 40},
        {"from": "human", "value": "r" * 40},
    ],
}


def test_a_conversation_is_a_request_for_each_question_with_all_before_it(tmp_path: Path) -> None:
    path = tmp_path / "sharegpt.json"
    path.write_text(json.dumps([SHAREGPT]))
    curve, facts = read(path)
    assert (facts.form, facts.requests) == ("sharegpt", 2)
    first = len("user\n") + 40 + 1
    assert curve.prompt_tokens == first + first + len("assistant\n") + 41 + first
    assert curve.max_hits == first // 4


@pytest.mark.orjson
def test_openai_messages(tmp_path: Path) -> None:
    messages = [{"role": "system", "content": "s" * 100}, {"role": "user", "content": "q"}]
    path = lines(tmp_path / "openai.jsonl", {"messages": messages}, {"messages": messages})
    curve, facts = read(path)
    assert facts.form == "openai"
    assert curve.max_hits == (curve.prompt_tokens // 2 - 1) // 4


@pytest.mark.orjson
def test_conversations_that_take_turns_need_a_larger_pool(tmp_path: Path) -> None:
    talks = [
        {"conversations": [{"from": who, "value": f"{name}{turn}" * 20} for turn in range(4) for who in ("human", "gpt")]}
        for name in "abcdef"
    ]  # fmt: skip
    path = lines(tmp_path / "talks.jsonl", *talks)
    alone, together = read(path)[0], read(path, concurrent=6)[0]
    assert alone.max_hits == together.max_hits > 0
    assert together.saturation_blocks > 3 * alone.saturation_blocks


MOONCAKE = [
    {"timestamp": 0, "input_length": 1100, "output_length": 5, "hash_ids": [1, 2, 3]},
    {"timestamp": 7, "input_length": 1024, "output_length": 5, "hash_ids": [1, 2]},
    {"timestamp": 5, "input_length": 1025, "output_length": 5, "hash_ids": [1, 2, 9]},
]


@pytest.mark.orjson
def test_a_mooncake_trace_says_its_block_size_and_its_partial_blocks_are_not_cached(tmp_path: Path) -> None:
    path = lines(tmp_path / "trace.jsonl", *MOONCAKE)
    curve, facts = read(path, block_tokens=128)
    assert (facts.form, facts.block_tokens, facts.unit) == ("mooncake", 512, "tokens")
    assert facts.notes[0] == Mentions("512 tokens", "128")
    assert (curve.references, curve.distinct_blocks, curve.prompt_tokens) == (6, 2, 3149)
    assert curve.max_hits == 1 + 2  # of 1,024 tokens the second block holds the last one
    assert facts.backwards == 1
    as_asked = lines(tmp_path / "128.jsonl", {"timestamp": 0, "input_length": 300, "hash_ids": [1, 2, 3]})
    assert read(as_asked, block_tokens=128)[1].block_tokens == 128


def with_ids(tokens: int, *ids: int) -> dict[str, Any]:
    return {"timestamp": 0, "input_length": tokens, "output_length": 1, "hash_ids": ids}


@pytest.mark.parametrize(
    ("block_tokens", "hit_tokens", "is_exact"),
    [(512, 2560, True), (1024, 2048, True), (768, 2304, False), (1400, 1400, False), (8192, 0, True)],
)
@pytest.mark.orjson
def test_hits_are_counted_in_the_engines_larger_blocks(
    tmp_path: Path, block_tokens: int, hit_tokens: int, is_exact: bool
) -> None:
    records = [with_ids(4096, 1, 2, 3, 4, 5, *own) for own in ((10, 11, 12), (20, 21, 22))]
    curve, facts = read(lines(tmp_path / "trace.jsonl", *records), block_tokens)
    assert (facts.block_tokens, curve.max_hits * block_tokens) == (block_tokens, hit_tokens)
    assert facts.notes == ([] if is_exact else [Mentions("512 tokens", str(block_tokens))])


@pytest.mark.parametrize("block_tokens", [528, 784, 1024, 2500])
@pytest.mark.orjson
def test_larger_blocks_agree_with_a_plain_count(tmp_path: Path, block_tokens: int) -> None:
    """An id may come again behind another prefix, and a partial last block may have none."""
    rng = random.Random(block_tokens)
    records = []
    seen: set[tuple[int, tuple[int, ...]]] = set()
    hits = 0
    for _ in range(200):
        tokens = rng.randrange(513, 6000)
        ids = tuple(rng.choices((1, 2), k=tokens // 512 + (tokens % 512 > 0 and rng.random() < 0.5)))
        records.append(with_ids(tokens, *ids))
        for end in range(block_tokens, min(tokens, 512 * len(ids)) + 1, block_tokens):
            block = (end, ids[: (end - 1) // 512 + 1])
            hits += block in seen and end < tokens
            seen.add(block)
    curve, _ = read(lines(tmp_path / "trace.jsonl", *records), block_tokens)
    assert (curve.max_hits, curve.distinct_blocks) == (hits, len(seen))


@pytest.mark.orjson
def test_no_request_of_a_trace_is_lost_behind_the_first_ones(tmp_path: Path) -> None:
    path = lines(tmp_path / "trace.jsonl", *[MOONCAKE[0]] * 1000)
    assert read(path)[0].requests == 1000


@pytest.mark.orjson
def test_block_ids_of_64_bits_and_negative_ones(tmp_path: Path) -> None:
    big = {**MOONCAKE[0], "hash_ids": [2**64 - 1, -5, 3]}
    assert read(lines(tmp_path / "trace.jsonl", big, big))[0].max_hits == 2


@pytest.mark.orjson
def test_a_trace_of_an_unusual_block_size_must_be_named(tmp_path: Path) -> None:
    path = lines(
        tmp_path / "trace.jsonl", {"timestamp": 0, "input_length": 1000, "hash_ids": [1, 2, 3, 4, 5]}
    )
    with pytest.raises(WorkloadError) as error:
        read(path, block_tokens=128)
    assert error.value.stable_code == "sizing.block-size"
    assert read(path, block_tokens=200)[1].block_tokens == 200


VLLM_LOG = r"""INFO 11-29 16:22:07 [utils.py:347] starting
INFO 11-29 16:22:21 [logger.py:41] Received request cmpl-1: prompt: 'it\'s\na "prompt" of some length', params: SamplingParams(n=1), prompt_token_ids: None, lora_request: None.
(APIServer pid=1) INFO 11-29 16:22:22 [logger.py:41] Received request cmpl-2: prompt: "it's\na \"prompt\" of some length", params: SamplingParams(n=1), prompt_token_ids: None, lora_request: None.
INFO 11-29 16:22:23 [logger.py:41] Received request cmpl-3: prompt: 'x prompt_token_ids: [7, 7, 7, 7, 7], y', params: SamplingParams(n=1), prompt_token_ids: [1, 2, 3, 4, 5, 6, 7, 8, 9], lora_request: None.
INFO 11-29 16:22:24 [logger.py:41] Received request cmpl-4: prompt: 'cut off he
"""  # noqa: E501


def test_a_vllm_log_with_its_requests(tmp_path: Path) -> None:
    path = tmp_path / "vllm.log"
    path.write_text(VLLM_LOG)
    skips = Skips()
    trace, facts = read_trace(path, block_tokens=4, skips=skips)
    curve = trace.consume_into_curve()
    length = len('it\'s\na "prompt" of some length')
    assert (facts.form, facts.requests) == ("vllm-log", 3)
    assert curve.prompt_tokens == 2 * length + 9
    assert curve.max_hits == (length - 1) // 4
    assert skips.total == 1


@pytest.mark.orjson
def test_the_engine_s_tokenizer_counts(tmp_path: Path) -> None:
    words = {word: number for number, word in enumerate(["[UNK]", "one", "two", "three", "four"])}
    tokenizer = Tokenizer(WordLevel(words, unk_token="[UNK]"))
    tokenizer.pre_tokenizer = Whitespace()
    tokenizer.truncation = Truncation(max_length=2)  # as left by a training
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    question = {"question": "one two three four one", "answer": ""}
    path = lines(tmp_path / "qa.jsonl", question, question)
    curve, facts = read(path, tokenizer=tmp_path)
    assert (facts.unit, curve.prompt_tokens, curve.max_hits) == ("tokens", 10, 1)
    assert not facts.notes
    (tmp_path / "tokenizer.json").write_text("{}")
    with pytest.raises(WorkloadError) as error:
        read(path, tokenizer=tmp_path)
    assert error.value.stable_code == "sizing.tokenizer"


@pytest.mark.orjson
def test_packed_files_are_read(tmp_path: Path) -> None:
    path = tmp_path / "trace.jsonl.gz"
    path.write_bytes(gzip.compress("".join(json.dumps(r) + "\n" for r in MOONCAKE).encode()))
    assert read(path)[1].form == "mooncake"


@pytest.mark.parametrize(
    ("content", "code"),
    [
        (b"", "dataset.empty"),
        (b"\n\n", "dataset.empty"),
        (b"just text\n", "sizing.form"),
        (b'{"other": 1}\n', "sizing.form"),
        (b"\x7fELF\2\1\1" + bytes(9) + b"\3\0>\0\1\0\0\0\x10\0\0\0@\0", "dataset.encoding"),
        (b'{"question": ""}\n', "dataset.empty"),
        (b"INFO Received request a: prompt: None, params: x\n", "dataset.empty"),
    ],
)
@pytest.mark.orjson
def test_what_is_no_trace_is_said(tmp_path: Path, content: bytes, code: str) -> None:
    path = tmp_path / "file"
    path.write_bytes(content)
    with pytest.raises(WorkloadError) as error:
        read(path)
    assert error.value.stable_code == code
    assert error.value.hint


@pytest.mark.orjson
def test_a_session_a_line_has_ids_of_its_own(tmp_path: Path) -> None:
    agent = {"type": "subagent", "requests": [{"in": 5, "out": 1, "hash_ids": [9]}]}
    requests = [{"in": 9, "out": 1, "hash_ids": [1, 2]}, agent, {"in": 13, "out": 1, "hash_ids": [1, 2, 3]}]
    curve, facts = read(lines(tmp_path / "sessions.jsonl", *[{"id": "s", "requests": requests}] * 2))
    assert (facts.requests, curve.prompt_tokens, curve.distinct_blocks, curve.max_hits) == (6, 54, 8, 4)
