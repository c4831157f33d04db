"""Model families against their classes in transformers and vLLM, and against what engines logged."""

import json
import re
from pathlib import Path

import pytest

from kvtierd.models.config import TextModel
from kvtierd.models.layers import head_shape, layer_kinds, state_part_bytes
from kvtierd.quantities import GIB
from kvtierd.tools.sizing.figures import TokenFigure, choose_best_figure
from kvtierd.tools.sizing.from_config import Parallelism, figure_of_config
from tests.support.mentions import Mentions

FIXTURES = Path(__file__).parents[3] / "fixtures"
RESOLVED = json.loads((FIXTURES / "models/resolved.json").read_text())["classes"]  # make model-classes
# Their classes have only a placeholder for the order of layers, so a file must give it.
NO_DEFAULT_LAYERS = {"bamba", "granitemoehybrid", "kimi_linear", "lfm2", "lfm2_moe", "minimax", "nemotron_h"}


def model(name, layers=None, **fields):
    return {"model_type": name, **({"num_hidden_layers": layers} if layers else {}), **fields}


@pytest.mark.parametrize("name", sorted(set(RESOLVED) - NO_DEFAULT_LAYERS))
def test_missing_fields_are_resolved_as_the_class_does(name):
    real, text = RESOLVED[name], TextModel(model(name))
    layers = layer_kinds(text)
    assert len(layers) == real["num_hidden_layers"]
    initials = {"full": "fi", "window": "sc", "state": "l", "both": "h", "none": "fs"}
    assert all(c in initials[layer] for c, layer in zip(real["layer_type_initials"], layers, strict=False))
    heads = real["num_attention_heads"]
    dim = real["head_dim"] or real["hidden_size"] / heads
    if not text.kind.latent and dim == int(dim):
        assert head_shape(text, 0, layers[0])[:2] == (real["num_key_value_heads"] or heads, dim)


@pytest.mark.parametrize("name", [name for name, real in RESOLVED.items() if real.get("state_bytes")])
def test_a_recurrent_state_has_the_size_that_vllm_gives_it(name):
    olmo = {
        "linear_num_key_heads": 30,
        "linear_num_value_heads": 30,
        "linear_key_head_dim": 96,
        "linear_value_head_dim": 192,
    }
    config = model(name, **(olmo if name == "olmo_hybrid" else {}))
    assert sum(state_part_bytes(TextModel(config), 2)) == RESOLVED[name]["state_bytes"]


def test_the_log_of_the_tiny_model_in_a_real_vllm():
    log = (FIXTURES / "engines/vllm/serving.log").read_text()
    gib = float(re.search(r"Explicitly set \(([\d.]+)/", log)[1])
    tokens = int(re.search(r"KV cache size: ([\d,]+)", log)[1].replace(",", ""))
    tiny = model("qwen3", 2, num_attention_heads=4, num_key_value_heads=2, head_dim=64)
    assert figure_of_config(tiny).bytes_per_token == gib * GIB / tokens


QWEN3_235B = model("qwen3_moe", 94, num_attention_heads=64, num_key_value_heads=4, head_dim=128)


@pytest.mark.parametrize(
    ("gib", "tokens", "tolerance"),
    [(8.23 + 8.23, 367_404, 0.001), (8.11, 178_880, 0.015)],
    ids=["sglang", "vllm"],
)
def test_logs_of_qwen3_235b_on_four_cards(gib, tokens, tolerance):
    """From https://github.com/vllm-project/vllm/issues/21348."""
    figure = figure_of_config(QWEN3_235B, spread=Parallelism(4))
    assert figure.bytes_on_cards == pytest.approx(4 * gib * GIB / tokens, rel=tolerance)


def test_the_log_of_deepseek_v32_with_an_8_bit_cache():
    """From https://github.com/sgl-project/sglang/pull/11309: the line that leaves the indexer out."""
    figure = figure_of_config(model("deepseek_v32"), dtype="fp8")
    assert figure.bytes_per_token - 61 * 128 * 2 == pytest.approx(54.52 * GIB / 1_462_784, rel=0.001)


@pytest.mark.parametrize(
    ("config", "cards", "block", "padding_percent"),
    [
        (model("qwen3_next"), 2, 544, 1.49),  # Qwen3-Next-80B-A3B, vLLM 0.10.2
        (
            model("qwen3_5", 64, linear_num_value_heads=48, mamba_ssm_dtype="float32"),
            4,
            784,
            0.13,
        ),  # the 27B models
    ],
)
def test_block_size_and_padding_that_vllm_logged(config, cards, block, padding_percent):
    """From logs in public GitHub repositories: "Setting attention block size to", "Padding mamba page size by"."""
    figure = figure_of_config(config, spread=Parallelism(cards), block_tokens=16)
    assert figure.block_tokens == block
    pages_bytes = 3 * block * figure.bytes_on_cards  # three recurrent layers to each with attention
    assert round(100 * (pages_bytes / figure.state_bytes - 1), 2) == padding_percent


def test_the_state_that_vllm_ascend_reported():
    """Qwen3.5-35B-A3B on 8 cards, https://github.com/vllm-project/vllm-ascend/issues/7393: 262,144 bytes of matrix."""
    config = model("qwen3_5_moe", mamba_ssm_dtype="float32", linear_conv_kernel_dim=1)  # no convolution state
    assert sum(state_part_bytes(TextModel(config), 8)) == 8 * 262_144


@pytest.mark.parametrize(("given", "block"), [(None, 640), (128, 640), (1024, 1024)])
def test_recurrent_states_count_in_the_pool(given, block):
    figure = figure_of_config(model("qwen3_next"), block_tokens=given)
    assert figure.bytes_per_token == 24_576 + 39_518_208 / block
    assert Mentions("36", f"{block:,}", "--block-size") in figure.notes
    assert choose_best_figure([TokenFigure("log", 24_600, 24_600), figure]) is figure
    assert choose_best_figure([TokenFigure("given", 1, 1), figure]).source == "given"


SPARSE = {"sparse_index_dim": 64, "sparse_attention_freq": [0, 1, 1]}


@pytest.mark.parametrize(
    ("config", "elements"),
    [
        (
            model("gemma3", text_config=model("gemma3_text", 48, hidden_size=3840, num_attention_heads=16)),
            48 * 4 * 512,
        ),
        (
            model("qwen3_omni_moe", thinker_config={"text_config": {"num_hidden_layers": 3, "head_dim": 64}}),
            3 * 4 * 128,
        ),
        (model("llava", text_config={"num_hidden_layers": 2}), 2 * 32 * 256),
        (model("kimi_k25", text_config=model("kimi_k2", 3, kv_lora_rank=512, qk_rope_head_dim=64)), 3 * 576),
        (model("mistral", 2), 2 * 8 * 256),
        (model("mistral", 2, num_key_value_heads=None), 2 * 32 * 256),
        (model("bloom", n_layer=3, num_attention_heads=4, n_embed=512), 3 * 4 * 256),
        (model("deepseek_v2", 2, use_mla=False), 2 * 32 * 256),
        (model("glm_moe_dsa", 4, indexer_types=["full", "shared", "shared", "full"]), 4 * 576 + 2 * 128),
        (model("glm_moe_dsa", 4, index_topk_pattern="FSSS"), 4 * 576 + 128),
        (model("glm_moe_dsa", 78, index_topk_freq=4, index_skip_topk_offset=3), 78 * 576 + 21 * 128),
        (
            model("minimax_m3_vl", text_config={"num_hidden_layers": 3, "sparse_attention_config": SPARSE}),
            3 * 4 * 256 + 128,
        ),
        (model("gemma3n_text", 30, num_kv_shared_layers=10), 20 * 2 * 512),
        (model("gemma4_text", 6, attention_k_eq_v=True, num_global_key_value_heads=1), 5 * 4 * 512 + 1024),
        (model("gemma4_text", 6, per_layer_config={"05": {"head_dim": 128}}), 5 * 4 * 512 + 4 * 256),
        (model("mimo_v2_flash", 3, hybrid_layer_pattern=[0, 1, 1]), (4 + 8 + 8) * (192 + 128)),
        ({"architectures": ["LongcatFlashForCausalLM"], "num_layers": 3}, 6 * 576),
        (model("nemotron_h", layers_block_type=["mamba", "moe", "attention"]), 8 * 256),
        (model("lfm2", 4, hidden_size=2048, full_attn_idxs=[0, 3]), 2 * 8 * 128),
        (model("exaone4", 4, sliding_window_pattern="LLLG"), 4 * 32 * 256),
    ],
)
def test_layouts(config, elements):
    assert figure_of_config(config).bytes_on_cards == 2 * elements


def test_defaults_are_named():
    assert Mentions("head_dim", "256") in figure_of_config(model("gemma3_text", 2)).notes
