"""The cache layout of known model families, by the ``model_type`` of their text model.

A family that is not listed is not guessed at: two models with the same fields can cache different things. After adding
one, run ``make model-classes`` to record the defaults of its class.
"""

import dataclasses
from collections.abc import Mapping
from typing import Final, Literal


@dataclasses.dataclass(frozen=True, slots=True)
class AttentionKind:
    """What the layers of a model family cache.

    Attributes:
        latent: One compressed vector per token and layer (MLA) in place of keys and values per head.
        indexer: Sparse attention, which caches one more key per token in the layers that have an indexer.
        state: The recurrent layers of a hybrid model.
        aliases: Standard field name to the name in the file, for classes that transformers does not have.
    """

    latent: bool = False
    indexer: bool = False
    state: Literal["gated_delta", "kda", "mamba", "mamba2", "lightning", "conv"] | None = None
    aliases: Mapping[str, str] = dataclasses.field(default_factory=dict)


GEMMA4: Final = ("gemma4_text", "gemma4_unified_text")
MIMO_V2: Final = ("mimo_v2_flash", "mimo_v2")

KINDS: Final[Mapping[str, AttentionKind]] = {
    **dict.fromkeys(
        (
            "afmoe", "apertus", "aquila", "arcee", "baichuan", "bailing_moe", "bloom", "cohere", "cohere2", "cohere2_moe",
            "dots1", "ernie4_5", "ernie4_5_moe", "ernie4_5_vl_moe_text", "exaone4", "exaone_moe", "gemma", "gemma2",
            "gemma3_text", "gemma3n_text", *GEMMA4, "glm", "glm4", "glm4_moe", "glm4v_text", "glm4v_moe_text", "gpt2",
            "gpt_bigcode", "gpt_neox", "gpt_oss", "gptj", "granite", "granitemoe", "granitemoeshared", "hunyuan_v1_dense",
            "hunyuan_v1_moe", "hy_v3", "internlm", "internlm2", "internlm3", "llama", "llama4_text", *MIMO_V2, "minicpm",
            "minimax_m2", "ministral", "ministral3", "mistral", "mixtral", "nemotron", "olmo", "olmo2", "olmo3", "olmoe",
            "opt", "orion", "phi", "phi3", "phimoe", "qwen2", "qwen2_5_omni_text", "qwen2_5_vl_text", "qwen2_moe",
            "qwen2_vl_text", "qwen3", "qwen3_moe", "qwen3_omni_moe_text", "qwen3_vl_moe_text", "qwen3_vl_text", "seed_oss",
            "smollm3", "solar_open", "stablelm", "starcoder2", "xverse",
        ),
        AttentionKind(),
    ),
    "chatglm": AttentionKind(
        aliases={
            "num_hidden_layers": "num_layers", "num_key_value_heads": "multi_query_group_num", "head_dim": "kv_channels"
        }
    ),
    **dict.fromkeys(("deepseek_v2", "deepseek_v3", "kimi_k2", "glm4_moe_lite", "longcat_flash"), AttentionKind(latent=True)),
    **dict.fromkeys(("deepseek_v32", "glm_moe_dsa"), AttentionKind(latent=True, indexer=True)),
    **dict.fromkeys(("minimax_m3_text", "minimax_m3_vl_text"), AttentionKind(indexer=True)),
    **dict.fromkeys(("qwen3_next", "qwen3_5_text", "qwen3_5_moe_text", "olmo_hybrid"), AttentionKind(state="gated_delta")),
    "kimi_linear": AttentionKind(latent=True, state="kda"),
    "jamba": AttentionKind(state="mamba"),
    **dict.fromkeys(("bamba", "falcon_h1", "granitemoehybrid", "nemotron_h"), AttentionKind(state="mamba2")),
    **dict.fromkeys(("minimax", "minimax_m1", "minimax_text_01"), AttentionKind(state="lightning")),
    **dict.fromkeys(("lfm2", "lfm2_moe"), AttentionKind(state="conv")),
}  # fmt: skip

NESTED_CONFIG_KEYS: Final = ("text_config", "llm_config", "language_config", "thinker_config")
"""The keys under which multimodal models nest their language model's configuration."""
