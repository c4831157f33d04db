"""Parses the configuration that vLLM and vLLM Ascend log while they start. No I/O."""

import re
from typing import Final

from kvtierd.plugin_api import ModelCache, StartFacts
from kvtierd_vllm.model_support import DEEPSEEK_V4, count_blocks_per_hit

# Each costs one pass over the log, and none may occur in the lines that a serving engine repeats.
MARKERS: Final = (
    "KV cache size", "KV cache m", "for KV ", "vailable memory", "kv_cache_size=", " blocks: ", "Maximum concurrency",
    "args: ", "with config: ", "lock size", "Overriding num_gpu", "Resolved architecture", "logical KV budget",
    "mamba page size",
)  # fmt: skip

_BLOCK: Final = re.compile(
    r"(?:[Ss]etting (?:\w+ ){0,3}block size to|[Ff]orcing kv cache block size to|[Bb]lock size (?:is|must be) set to"
    r"|kv lcm block sizes) ([1-9]\d{0,5})\b"
)
_LENGTH: Final = re.compile(r"Maximum concurrency for (\d[\d,]{0,14}) tokens")
_OVERRIDE: Final = re.compile(r"num_gpu_blocks=([1-9]\d{0,11}) with num_gpu_blocks_override=([1-9]\d{0,11})")
_VERSION: Final = re.compile(r"LLM engine \(v([\d.]{3,20})")
_MODEL: Final = re.compile(r"(?:\bmodel(?:=|': )'|Resolved architecture: )([^'\s]{1,300})")
_HYBRID_SIGNS: Final = {
    "mamba page size": "recurrent layers",
    "padding layers, may waste": "layers of several kinds",
    "kv lcm block sizes": "several KV cache groups",
}
_LAYERS_BY_KIND: Final = {
    "window": "sliding-window layers",
    "recurrent": "recurrent layers",
    "compressed": "compressed layers",
}
# Not by a model's name: many that are called DeepSeek are distilled into other architectures.
_LATENT_ARCHITECTURE: Final = re.compile(r"(?:DeepseekV32?|GlmMoeDsa)ForCausalLM")
_INDEXER_MODEL: Final = re.compile(r"glm[-_]?(?:5|moedsa)|deepseek[-_]?v3[._]?2(?![0-9])", re.IGNORECASE)
_INDEXERS: Final = (
    "this model has indexers, which layers may share and an engine may pad: the figure is what this engine version"
    " reserves, and the pool may store less; compare with --config"
)
_OFFLOADED: Final = (
    "the engine offloads part of its KV cache, so the logged memory and tokens may not belong together; compare with"
    " --config"
)


def read_start(text: str) -> StartFacts | None:
    """Returns what a line without colour codes says about the engine's configuration, or ``None``."""
    facts = _parse_model_facts(text)
    is_server = "non-default args: " in text or "args: Namespace(" in text
    if is_server or ("LLM engine " in text and "with config: " in text):
        tensor = _parse_int_setting(text, "tensor_parallel_size")
        stages = _parse_int_setting(text, "pipeline_parallel_size")
        context = _parse_int_setting(text, "prefill_context_parallel_size") or 1
        # vLLM Ascend's connector stores a head once, however many cards hold it. Context parallelism splits tokens.
        splits = _parse_int_setting(text, "decode_context_parallel_size") or 1
        head_cards = max(1, (tensor or 1) // splits) if "device_config=npu" in text else None
        version = _VERSION.search(text)
        blocks_per_hit = count_blocks_per_hit(version[1] if version else None, decode=splits, prefill=context)
        return facts.updated(
            StartFacts(
                head_cards=head_cards,
                blocks_per_hit=blocks_per_hit if blocks_per_hit > 1 else None,
                begins="server" if is_server else "engine",
                cards=(tensor or 1) * (stages or 1) * context if tensor or stages else None,
                stages=stages or (1 if tensor else None),
                replicas=_parse_int_setting(text, "data_parallel_size"),
                block_tokens=_parse_int_setting(text, "block_size") if is_server else None,
                max_request_tokens=_parse_int_setting(text, "max_model_len" if is_server else "max_seq_len"),
            )
        )
    block = _BLOCK.search(text)
    length = _LENGTH.search(text)
    override = _OVERRIDE.search(text)
    offloaded = "logical KV budget" in text or "Sparse KV offload" in text or "+ host KV cache size" in text
    facts = facts.updated(
        StartFacts(
            block_tokens=int(block[1]) if block else None,
            max_request_tokens=int(length[1].replace(",", "")) if length else None,
            used_memory_ratio=int(override[2]) / int(override[1]) if override else None,
            hybrid=next((kind for sign, kind in _HYBRID_SIGNS.items() if sign in text), None),
            condition=_OFFLOADED if offloaded else None,
        )
    )
    return None if facts == StartFacts() else facts


def _parse_model_facts(text: str) -> StartFacts:
    """Returns what the model's name or architecture in a line implies about its cache."""
    match = _MODEL.search(text)
    name = match[1] if match else ""
    # Before vLLM logged its cache groups, only a model's name showed its kind.
    kind = ModelCache.from_name(name).kind
    is_compressed = kind == "compressed"
    return StartFacts(
        cache_kind="compressed" if is_compressed else None,
        family=DEEPSEEK_V4 if name == "DeepseekV4ForCausalLM" else None,
        kv_heads=1 if is_compressed or _LATENT_ARCHITECTURE.fullmatch(name) else None,
        hybrid=_LAYERS_BY_KIND.get(kind),
        condition=_INDEXERS if _INDEXER_MODEL.search(name) else None,
    )


def _parse_int_setting(text: str, name: str) -> int | None:
    """Returns the named positive number at the top level of the logged arguments, or ``None``.

    Nested configurations use the same names.
    """
    top_depth = 1 if "args: {" in text else 0
    for match in re.finditer(rf"\b{name}(?:=|': )([1-9]\d{{0,9}})(?=[,)}}]|\s*$)", text):
        depth = text.count("{", 0, match.start()) - text.count("}", 0, match.start())
        if depth <= top_depth:
            return int(match[1])
    return None
