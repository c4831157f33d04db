"""kvtierctl size goes by what the engine's plugin knows of a model."""

import json

import pytest

from tests.support.model_configs import QWEN_3_5_27B
from tests.unit.cli.size_lab import Ctl


@pytest.fixture
def size(capsys):
    return Ctl(capsys)


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "config.json"
    path.write_text(json.dumps(QWEN_3_5_27B))
    return path


def test_the_block_goes_by_the_version_and_without_one_both_are_named(size, config):
    newest = size.json("--config", config, "--tp", 2)
    assert "/ 896 tokens" in newest["details"]
    assert "0.23.0.post1 and 0.26.0rc1, have blocks of 1,536 tokens" in newest["conditions"][0]
    assert "/ 1,536 tokens" in size.json("--config", config, "--tp", 2, "--engine-version", "0.23")["details"]


def test_a_pool_that_cannot_hit_is_a_condition(size, config):
    assert "can give no hit" in size.json("--config", config, "--engine-version", "0.18.0")["conditions"][0]
    config.write_text('{"model_type": "gpt_oss"}')
    assert "disable-hybrid-swa-memory" in size.json("--config", config, "--plugin", "sglang")["conditions"][0]


def test_a_mistyped_engine_is_refused(size, config):
    assert "is no version" in size("--config", config, "--engine-version", "latest", code=2)
    assert "sglang" in size("--config", config, "--plugin", "sgl", code=1)


@pytest.mark.parametrize(
    ("model", "architecture", "settings", "counted_cards"),
    [
        ("DeepSeek-V4-Flash", "", "device_config=npu", 1),
        ("m", "DeepseekV3ForCausalLM", "device_config=npu", 1),
        ("m", "DeepseekV3ForCausalLM", "decode_context_parallel_size=2, device_config=npu", 2),
        ("DeepSeek-R1-Distill-Qwen-32B", "Qwen2ForCausalLM", "device_config=npu", 4),
        ("DeepSeek-V4-Flash", "", "device_config=cuda", 4),
    ],
)
def test_a_log_of_vllm_ascend_counts_a_single_head_once(
    size, tmp_path, model, architecture, settings, counted_cards
):
    lines = [
        f"non-default args: {{'model': '/w/{model}'}}",
        f"Resolved architecture: {architecture}",
        f"Initializing a V1 LLM engine (v0.23.0) with config: model='/w/{model}', tensor_parallel_size=4, {settings}",
        "Available KV cache memory: 1.00 GiB",
        "GPU KV cache size: 65,536 tokens",
    ]
    log = tmp_path / "start.log"
    log.write_text("".join(f"INFO 01-02 03:04:05 [core.py:1] {line}\n" for line in lines))
    assert size.json("--log", log)["bytes_per_token"] == counted_cards * 16384


@pytest.mark.parametrize(
    ("version", "settings", "hit_tokens"),
    [
        ("0.30.0", "decode_context_parallel_size=16", 2048),
        ("0.30.0", "prefill_context_parallel_size=2", 128),
        ("0.23.0", "prefill_context_parallel_size=2, decode_context_parallel_size=2", 512),
    ],
)
@pytest.mark.orjson
def test_context_parallelism_enlarges_the_unit_of_hits(size, tmp_path, version, settings, hit_tokens):
    lines = [
        f"Initializing a V1 LLM engine (v{version}) with config: tensor_parallel_size=16, {settings}, device_config=npu",
        "Available KV cache memory: 1.00 GiB",
        "GPU KV cache size: 65,536 tokens",
    ]
    log = tmp_path / "start.log"
    log.write_text("".join(f"INFO 01-02 03:04:05 [core.py:1] {line}\n" for line in lines))
    trace = tmp_path / "trace.jsonl"
    trace.write_text((json.dumps({"prompt": list(range(5000))}) + "\n") * 2)
    assert f'"block_tokens": {hit_tokens},' in json.dumps(size.json("--log", log, "--trace", trace))
