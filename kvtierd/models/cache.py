"""Tells from a model's config.json which kind of cache its layers keep. No I/O."""

import contextlib
import json
from collections.abc import Mapping
from typing import Final

from kvtierd.errors import WorkloadError
from kvtierd.models.config import TextModel
from kvtierd.models.layers import head_shape, latent_shape, layer_kinds, state_part_bytes
from kvtierd.plan.model_cache import LayerSizes, ModelCache

_EXPERT_COUNTS: Final = ("num_experts", "moe_num_experts", "n_routed_experts", "num_local_experts")


def read_model_cache(config_json: str) -> ModelCache:
    """Describes the cache with elements of 16 bits. Its kind is ``unknown`` if the file or the family is not understood."""
    with contextlib.suppress(WorkloadError, ValueError, RecursionError):
        config = json.loads(config_json)
        if not isinstance(config, dict):
            return ModelCache()
        model_type = str(config.get("model_type"))
        # Also its successors, which a driver tells apart by the family.
        if model_type.startswith("deepseek_v4"):
            cache = ModelCache(kind="compressed", family=model_type)
        else:
            cache = describe_cache(TextModel(config))
        return cache.model_copy(update={"has_experts": _has_experts(config)})
    return ModelCache()


def _has_experts(config: Mapping[str, object]) -> bool:
    """Returns whether the config, or one nested in it, has a number of experts."""
    if any(config.get(name) for name in _EXPERT_COUNTS):
        return True
    return any(_has_experts(value) for value in config.values() if isinstance(value, dict))


def describe_cache(model: TextModel, *, tensor_parallel: int = 1, element_bytes: float = 2.0) -> ModelCache:
    """Returns the kind of the model's cache. Raises ``WorkloadError`` if its layers are not understood.

    Only a recurrent model gets ``sizes``, which are all that ``tensor_parallel`` and ``element_bytes`` affect.
    """
    layers = set(layer_kinds(model))
    if layers.isdisjoint({"state", "both"}):
        return ModelCache(kind="window" if "window" in layers else "full", family=model.name)
    try:
        sizes = _measure_layers(model, tensor_parallel, element_bytes)
    except WorkloadError:
        sizes = None  # a field is missing, but the kind is known all the same
    return ModelCache(kind="recurrent", family=model.name, sizes=sizes)


def _measure_layers(model: TextModel, tensor_parallel: int, element_bytes: float) -> LayerSizes:
    """Returns the size of one recurrent layer's state, and of one attention layer's KV for a token."""
    if model.kind.latent:
        kv_heads = 1
        rank, rope = latent_shape(model)
        key_bytes = rank * element_bytes
        token_bytes = key_bytes + rope * max(2.0, element_bytes)  # the rotary part is never quantised
    else:
        kv_heads, key, value = head_shape(model, 0, "full")
        key_bytes = kv_heads * key * element_bytes
        token_bytes = kv_heads * (key + value) * element_bytes
    parts = state_part_bytes(model, tensor_parallel)
    return LayerSizes(
        state_bytes=sum(parts),
        matrix_bytes=max(parts),
        token_bytes=token_bytes,
        key_bytes=key_bytes,
        kv_heads=kv_heads,
    )
