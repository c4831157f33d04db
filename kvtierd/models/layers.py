"""Which layers of a model cache what, and the shapes of their keys, values and recurrent states. No I/O."""

from collections.abc import Mapping
from typing import Final, Literal

from kvtierd.errors import WorkloadError
from kvtierd.models.config import MEASURE_HINT, TextModel
from kvtierd.models.kinds import GEMMA4, MIMO_V2

Layer = Literal["full", "window", "state", "both", "none"]
"""``both``: attention and a recurrent state. ``none``: no cache of its own."""

_MAX_LAYERS: Final = 10_000
_LAYER_TYPES: Final[Mapping[str, Layer]] = {
    **dict.fromkeys(("full_attention", "attention", "global_attention", "global"), "full"),
    **dict.fromkeys(("indexed_attention", "deepseek_sparse_attention", "minimax_m3_sparse"), "full"),
    **dict.fromkeys(("sliding_attention", "chunked_attention", "local_attention", "local"), "window"),
    **dict.fromkeys(("linear_attention", "mamba", "mamba2", "conv", "recurrent"), "state"),
    **dict.fromkeys(("mlp", "moe"), "none"),
    "hybrid": "both",
}
# Fields with an entry for each layer. The first one that a model has wins, also over _ATTENTION_LISTS.
_PATTERNS: Final[Mapping[str, Mapping[str, Layer]]] = {
    "layer_types": _LAYER_TYPES,
    "hybrid_override_pattern": {"*": "full", "M": "state", "-": "none", "E": "none"},
    "attn_type_list": {"1": "full", "0": "state"},
    "hybrid_layer_pattern": {"0": "full", "1": "window"},
}
# Lists of the attention layers, with the number that each gives to the first layer.
_ATTENTION_LISTS: Final = {
    "linear_attn_config.full_attn_layers": 1,
    "full_attn_idxs": 0,
    "attn_layer_indices": 0,
}
# Fields with a word for each layer, and whether the word means that the layer has an indexer of its own.
_LATENT_INDEXER_FIELDS: Final = {
    "indexer_types": {"full": True, "shared": False},
    "index_topk_pattern": {"F": True, "S": False, "full": True, "shared": False},
}
_SPARSE_INDEXER_FIELDS: Final = {
    "layer_types": {"minimax_m3_sparse": True, "full_attention": False},
    "sparse_attention_config.sparse_attention_freq": {"1": True, "0": False},
}
# Every n-th layer has full attention. The classes have these in code; a test compares with what they derive.
_FULL_INTERVALS: Final = {
    **dict.fromkeys(("gemma2", "gpt_oss"), 2),
    **dict.fromkeys(("afmoe", "cohere2", "cohere2_moe", "llama4_text", "olmo3"), 4),
    **dict.fromkeys(("qwen3_next", "qwen3_5_text", "qwen3_5_moe_text", "olmo_hybrid"), 4),
    "gemma3n_text": 5,
    **dict.fromkeys(("gemma3_text", *GEMMA4, *MIMO_V2), 6),
}


def layer_kinds(model: TextModel) -> list[Layer]:
    """Returns what each layer caches. Raises ``WorkloadError`` if the configuration is not understood."""
    count = _layer_count(model)
    if not 0 < count <= _MAX_LAYERS:
        raise model.field_error(f"there are {count:,} layers")
    layers = _listed_layers(model, count) or _derived_layers(model, count)
    if model.name in GEMMA4:
        layers[-1] = "full"
    # The last layers may reuse the KV of earlier ones, and then cache nothing.
    unshared_count = count - (model.optional_int("num_kv_shared_layers", minimum=0) or 0)
    return [layer if index < unshared_count else "none" for index, layer in enumerate(layers)]


def _layer_count(model: TextModel) -> int:
    """Returns the number of layers; LongCat's count twice. Raises ``WorkloadError`` if the number is missing."""
    if model.name == "longcat_flash":
        return 2 * model.required_int("num_layers")  # two attention blocks in each
    listed = model.get(*_PATTERNS)
    if model.name == "nemotron_h" and isinstance(listed, list):
        return len(listed)
    return model.required_int("num_hidden_layers")


def _listed_layers(model: TextModel, count: int) -> list[Layer] | None:
    """Returns each layer's kind from a list or pattern in the configuration; ``None`` if it has neither.

    Raises ``WorkloadError`` for an unknown entry, or a list that does not fit ``count``.
    """
    for field, meanings in _PATTERNS.items():
        if entries := _per_layer_entries(model, field, count):
            unknown_entries = ", ".join(sorted(set(entries) - set(meanings)))[:200]
            if unknown_entries and field == "layer_types":
                raise WorkloadError(
                    f"{model.name} has layers of a kind that is not known: {unknown_entries}",
                    hint=MEASURE_HINT,
                    code="sizing.model-unknown",
                )
            if unknown_entries:
                raise model.field_error(f"{field} has unknown entries: {unknown_entries}")
            return [meanings[entry] for entry in entries]
    for field, first in _ATTENTION_LISTS.items():
        if (full := model.get(field)) is not None:
            numbers = range(first, first + count)
            if not isinstance(full, list) or any(number not in numbers for number in full):
                raise model.field_error(f"{field} is not a list of its {count} layers: {full!s:.80}")
            return ["full" if number in full else "state" for number in numbers]
    return None


def _derived_layers(model: TextModel, count: int) -> list[Layer]:
    """Returns each layer's kind from the family's rule, or from the interval of full attention.

    Without either, all layers are full; a family with recurrent layers then raises ``WorkloadError``.
    """
    if model.name == "falcon_h1":
        return ["both"] * count
    if model.name == "ministral":
        return ["window"] * count
    if model.name == "jamba":
        period = model.required_int("attn_layer_period")
        offset = model.optional_int("attn_layer_offset", minimum=0)
        return ["full" if index % period == offset else "state" for index in range(count)]
    other: Layer = "state" if model.kind.state else "window"
    field = "full_attention_interval" if model.kind.state else "sliding_window_pattern"
    pattern = model.get(field)
    is_spelled_out = str(pattern).endswith("LG")  # EXAONE writes LLLG: three local layers, one global
    interval = len(pattern) if is_spelled_out else model.optional_int(field, minimum=0)
    interval = interval or _FULL_INTERVALS.get(model.name)
    if interval is None and model.kind.state:
        raise model.field_error("nothing says which layers have attention: layer_types is missing")
    # The last layer of each interval has full attention; without an interval all have.
    layers: list[Layer] = [other if (index + 1) % (interval or 1) else "full" for index in range(count)]
    if model.name in MIMO_V2:
        layers[0] = "full"
    return layers


def _per_layer_entries(model: TextModel, field: str, count: int) -> list[str] | None:
    """Returns a field's entry for each layer as text, or ``None`` if the field is not set.

    Entries of the layers for multi-token prediction are dropped. Any other length raises ``WorkloadError``.
    """
    value = model.get(field)
    if value is None:
        return None
    extra = model.optional_int("num_nextn_predict_layers", minimum=0) or 0
    if not isinstance(value, list | str) or len(value) not in {count, count + extra}:
        raise model.field_error(f"{field} does not have one entry for each of {count} layers: {value!s:.80}")
    return [str(entry) for entry in value[:count]]


def indexer_layers(model: TextModel, count: int) -> list[int]:
    """Returns the indexes of the layers, of ``count`` in all, that have an indexer of their own.

    Raises ``WorkloadError`` if the configuration's list has unknown entries or the wrong length.
    """
    if not model.kind.indexer:
        return []
    fields = _LATENT_INDEXER_FIELDS if model.kind.latent else _SPARSE_INDEXER_FIELDS
    for field, has_indexer in fields.items():
        if entries := _per_layer_entries(model, field, count):
            if set(entries) - set(has_indexer):
                raise model.field_error(f"{field} has entries other than {', '.join(has_indexer)}")
            return [index for index, entry in enumerate(entries) if has_indexer[entry]]
    if not model.kind.latent:
        return []
    interval = model.optional_int("index_topk_freq", minimum=0) or 1
    offset = model.optional_int("index_skip_topk_offset", minimum=0)
    start = 1 if offset is None else offset - 1
    return [index for index in range(count) if index < start or (index - start) % interval == 0]


def indexer_dim(model: TextModel) -> int:
    """Returns the number of elements in the indexer's key."""
    return model.required_int("sparse_attention_config.sparse_index_dim", "index_head_dim")


def head_shape(model: TextModel, index: int, layer: Layer) -> tuple[int, int, int]:
    """Returns one layer's (key-value heads, elements of a key, elements of a value)."""
    heads = _kv_heads(model)
    dim = _head_dim(model)
    if model.name in MIMO_V2:
        if layer == "full":
            return heads, dim, model.required_int("v_head_dim")
        heads = model.optional_int("swa_num_key_value_heads") or 2 * heads
        return (
            heads,
            model.optional_int("swa_head_dim") or dim,
            model.required_int("swa_v_head_dim", "v_head_dim"),
        )
    overrides = model.get("per_layer_config")
    if isinstance(overrides, dict):
        # Its keys are layer numbers, which may have leading zeros.
        key = next((key for key in overrides if key.lstrip("0") == str(index).lstrip("0")), None)
        layer_config = overrides.get(key)
        if isinstance(layer_config, dict):
            heads = (
                model.check_dimension("num_key_value_heads", layer_config.get("num_key_value_heads")) or heads
            )
            dim = model.check_dimension("head_dim", layer_config.get("head_dim")) or dim
    elif model.name in GEMMA4 and layer == "full":
        dim = model.optional_int("global_head_dim") or 512
        if model.get("attention_k_eq_v"):  # one projection for both, but cached twice
            heads = model.optional_int("num_global_key_value_heads") or heads
    return heads, dim, dim


def _kv_heads(model: TextModel) -> int:
    """Returns the key-value heads, by default the attention heads. Raises ``WorkloadError`` if they do not fit."""
    heads = model.required_int("num_attention_heads")
    if model.name == "gpt_bigcode" and model.get("multi_query"):
        return 1
    if model.name == "chatglm" and not model.get("multi_query_attention"):
        return heads
    kv_heads = model.optional_int("num_key_value_heads") or heads
    if heads % kv_heads:
        raise model.field_error(f"num_key_value_heads ({kv_heads}) does not divide {heads} heads")
    return kv_heads


def _head_dim(model: TextModel) -> int:
    """Returns ``head_dim``, else the hidden size per head. Raises ``WorkloadError`` if that is not whole."""
    if dim := model.optional_int("head_dim", "attention_head_dim"):
        return dim
    hidden = model.required_int("hidden_size", "n_embed")
    heads = model.required_int("num_attention_heads")
    if hidden % heads:
        raise model.field_error(f"there is no head_dim, and {hidden} does not divide by {heads} heads")
    return hidden // heads


def latent_shape(model: TextModel) -> tuple[int, int]:
    """Returns the number of elements in MLA's latent and in its rotary part."""
    return model.required_int("kv_lora_rank"), model.required_int("qk_rope_head_dim")


def state_part_bytes(model: TextModel, tensor_parallel: int) -> tuple[int, int]:
    """Returns the sizes of a recurrent layer's (convolution inputs, state matrix) over all cards, as in vLLM.

    ``tensor_parallel`` matters only for Mamba2, which has at least one group on each card.

    Raises ``WorkloadError`` if a field is missing or the family has no recurrent layers.
    """
    field = model.required_int
    match model.kind.state:
        case "gated_delta":
            key_dim = field("linear_key_head_dim")
            values = field("linear_num_value_heads") * field("linear_value_head_dim")
            channels = 2 * field("linear_num_key_heads") * key_dim + values
            kernel = field("linear_conv_kernel_dim")
            matrix = values * key_dim
        case "kda":
            dim = field("linear_attn_config.head_dim", "linear_head_dim")
            values = field("linear_attn_config.num_heads", "linear_num_heads") * dim
            kernel = field("linear_attn_config.short_conv_kernel_size", "linear_conv_kernel_dim")
            channels = 3 * values
            matrix = values * dim
        case "mamba" | "mamba2":
            if model.name == "nemotron_h":
                channels = field("mamba_num_heads") * field("mamba_head_dim")
            else:
                channels = model.optional_int("mamba_d_ssm") or field("mamba_expand") * field("hidden_size")
            size = field("mamba_d_state", "ssm_state_size")
            kernel = field("mamba_d_conv", "conv_kernel")
            matrix = channels * size
            if model.kind.state == "mamba2":
                channels += 2 * max(field("mamba_n_groups", "n_groups"), tensor_parallel) * size
        case "lightning":
            channels = 0
            kernel = 1
            matrix = field("num_attention_heads") * _head_dim(model) ** 2
        case "conv":
            channels = field("conv_dim", "hidden_size")
            kernel = field("conv_L_cache")
            matrix = 0
        case None:
            raise model.field_error("there are recurrent layers, which this family does not have")
    fp32 = model.kind.state == "kda" or model.get("mamba_ssm_dtype", "mamba_ssm_cache_dtype") == "float32"
    return channels * (kernel - 1) * 2, matrix * (4 if fp32 else 2)
