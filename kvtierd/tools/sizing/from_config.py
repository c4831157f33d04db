"""Computes bytes per token from a model's config.json and the engine's parallelism.

Keys and values: ``2 x layers x key-value heads x size of a head x bytes of an element``. MLA keeps one vector of
``kv_lora_rank + qk_rope_head_dim`` elements per layer instead. Recurrent layers (linear attention, Mamba) put one
state per block into the pool. What is not known is an error, never a guess.
"""

import collections
import dataclasses
import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from kvtierd.errors import WorkloadError
from kvtierd.models.cache import describe_cache
from kvtierd.models.config import TextModel
from kvtierd.models.layers import (
    Layer,
    head_shape,
    indexer_dim,
    indexer_layers,
    latent_shape,
    layer_kinds,
    state_part_bytes,
)
from kvtierd.plan.model_cache import LayerSizes
from kvtierd.tools.sizing.figures import TokenFigure

_ASCEND_BLOCK_TOKENS: Final = 128

ELEMENT_BYTES: Final = {
    "bf16": 2.0,
    "fp16": 2.0,
    "fp32": 4.0,
    "fp8": 1.0,
    "int8": 1.0,
    "fp4": 0.5,
    "int4": 0.5,
}
_DTYPE_ALIASES: Final = {
    **{name: name for name in ELEMENT_BYTES},
    "bfloat16": "bf16",
    "float16": "fp16",
    "half": "fp16",
    "float32": "fp32",
    "float": "fp32",
    **dict.fromkeys(("fp8_e4m3", "fp8_e5m2", "fp8_ds_mla", "float8_e4m3fn", "hif8", "mxfp8"), "fp8"),
    **dict.fromkeys(("c8", "faquant", "fakquant"), "int8"),
    "c4": "int4",
    "nvfp4": "fp4",
}
# compressed-tensors, ModelOpt, and three of msModelSlim
_QUANTISATION_FIELDS: Final = (
    "kv_cache_scheme",
    "kv_cache_quant_algo",
    "kv_cache_type",
    "kv_quant_type",
    "fa_quant_type",
)
_LAYER: Final = re.compile(r"(?:model\.|language_model\.|thinker\.)*layers\.(\d{1,6})\.")


@dataclasses.dataclass(frozen=True, slots=True)
class Parallelism:
    """The tensor, pipeline and data parallel sizes, each at least 1."""

    tensor: int = 1
    pipeline: int = 1
    data: int = 1


@dataclasses.dataclass(frozen=True, slots=True)
class _LayerCache:
    """What one layer caches per token. ``formula`` has ``{}`` for the number of such layers."""

    size_bytes: float
    copies: int
    formula: str
    notes: tuple[str, ...]


def figure_of_config(
    config: Mapping[str, Any],
    *,
    spread: Parallelism = Parallelism(),
    dtype: str | None = None,
    quantisation_files: Mapping[str, Mapping[str, Any]] | None = None,
    block_tokens: int | None = None,
) -> TokenFigure:
    """Computes from a model's configuration the bytes that one token takes in the pool and on the cards.

    Args:
        config: config.json.
        spread: The parallel sizes.
        dtype: Data type of the KV cache (``--kv-cache-dtype``); ``None`` or ``auto``: as the model's files say.
        quantisation_files: Those beside config.json, by name.
        block_tokens: The engine's block size, which matters for hybrid models.

    Raises:
        WorkloadError: ``sizing.model-unknown``, ``sizing.model-field``, ``sizing.dtype``, ``sizing.parallel``.
    """
    model = TextModel(config)
    types = cache_dtype(model, dtype, quantisation_files or {})
    layers = layer_kinds(model)
    if spread.pipeline > len(layers):
        raise WorkloadError(
            f"{spread.pipeline} pipeline stages for {len(layers)} layers",
            hint="--pp is at most the number of layers",
            code="sizing.parallel",
        )
    caches = []
    for index, layer in enumerate(layers):
        # These kinds have attention. "both" also has a recurrent state, which is counted below.
        if layer not in {"full", "window", "both"}:
            continue
        layer_dtype = types.of_layer(index)
        if model.kind.latent:
            caches.append(_mla_layer_cache(model, layer_dtype, spread.tensor))
        else:
            caches.append(
                _attention_layer_cache(model, head_shape(model, index, layer), layer_dtype, spread.tensor)
            )
    if not caches:
        raise model.field_error("no layer has attention")
    caches += [_indexer_layer_cache(model, spread.tensor) for _ in indexer_layers(model, len(layers))]
    formula = " + ".join(cache.formula.format(count) for cache, count in collections.Counter(caches).items())
    notes = [note for cache in caches for note in cache.notes]
    states_bytes = 0
    block = None
    conditions = []
    model_cache = describe_cache(
        model, tensor_parallel=spread.tensor, element_bytes=ELEMENT_BYTES[types.name]
    )
    if recurrent := layers.count("state") + layers.count("both"):
        states_bytes = recurrent * sum(state_part_bytes(model, spread.tensor))
        assert model_cache.sizes is not None  # a missing field has raised by now
        block = _hybrid_block_tokens(model_cache.sizes, spread.tensor, block_tokens)
        formula = f"hybrid, {formula} + {states_bytes:,} bytes of state / {block:,} tokens"
        conditions.append(
            f"{recurrent} of {len(layers)} layers are recurrent: their state adds {states_bytes / block:,.0f} bytes per"
            f" token in the pool if it is stored with every block of {block:,} tokens, less if the engine skips blocks;"
            " if the engine logs another attention block size, give it as --block-size"
        )
    notes += [*conditions, types.note, *_model_notes(model, layers, spread)]
    return TokenFigure(
        source="config",
        bytes_per_token=sum(cache.size_bytes for cache in caches) + states_bytes / (block or 1),
        bytes_on_cards=sum(cache.size_bytes * cache.copies for cache in caches),
        details=f"{model.name}, {formula}",
        notes=tuple(dict.fromkeys(filter(None, notes))),
        conditions=tuple(conditions),
        block_tokens=block,
        state_bytes=states_bytes,
        model=model_cache,
    )


def _hybrid_block_tokens(sizes: LayerSizes, tensor: int, given: int | None) -> int:
    """Returns a hybrid model's block size, which vLLM enlarges until a layer's KV is as large as a layer's state.

    A given size above 128 is returned unchanged. Otherwise the block grows in steps of ``given``, or of 128.
    """
    step = given or _ASCEND_BLOCK_TOKENS
    if step > _ASCEND_BLOCK_TOKENS:  # enlarged already, by a rule that differs between versions
        return step
    return sizes.fit_block_to_state(tensor, step)


def _attention_layer_cache(
    model: TextModel, shape: tuple[int, int, int], dtype: str, tensor: int
) -> _LayerCache:
    """Returns what an MHA, MQA or GQA layer caches per token. ``shape`` is (KV heads, key size, value size).

    Raises ``WorkloadError`` if the heads cannot be spread over ``tensor`` cards.
    """
    heads, key, value = shape
    if max(heads, tensor) % min(heads, tensor):
        raise WorkloadError(
            f"{heads} key-value heads of {model.name} cannot be spread over {tensor} tensor-parallel cards",
            why="engines need one of the two numbers to divide the other",
            hint="give the --tp that the engine runs with",
            code="sizing.parallel",
        )
    copies = max(1, tensor // heads)
    notes = []
    if copies > 1:
        notes.append(
            f"{heads} key-value heads on {tensor} cards: each is on {copies} of them; vLLM Ascend keeps it"
            " once in the pool, SGLang once for each card"
        )
    if ELEMENT_BYTES[dtype] < 2:
        notes.append("scales of the quantised KV cache are not counted")
    if heads == model.required_int("num_attention_heads"):
        attention = "MHA"
    elif heads == 1:
        attention = "MQA"
    else:
        attention = "GQA"
    if key == value:
        formula = f"{attention}: 2 x {{}} layers x {heads} heads x {key} x {dtype}"
    else:
        formula = f"{attention}: {{}} layers x {heads} heads x ({key} + {value}) x {dtype}"
    return _LayerCache(heads * (key + value) * ELEMENT_BYTES[dtype], copies, formula, tuple(notes))


def _mla_layer_cache(model: TextModel, dtype: str, tensor: int) -> _LayerCache:
    """Returns what an MLA layer caches per token, with a copy on each of ``tensor`` cards.

    A quantised ``dtype`` applies only to the latent; the rotary part keeps 16 bits.
    """
    rank, rope = latent_shape(model)
    element_bytes = ELEMENT_BYTES[dtype]
    notes = []
    size_bytes = (rank + rope) * element_bytes
    formula = f"({rank} + {rope}) x {dtype}"
    if element_bytes < 2:
        scales = rank // 128 if model.kind.indexer else 0  # sparse attention packs them with the latent
        # The rotary part has 2 bytes an element; a scale has 4 bytes, and covers 128 elements of the latent.
        size_bytes = rank * element_bytes + rope * 2 + scales * 4
        formula = f"({rank} x {dtype} + {rope} x bf16{f' + {scales} x fp32' if scales else ''})"
        notes.append("only the latent is quantised; its rotary part keeps 16 bits, as on Ascend")
    if tensor > 1:
        notes.append(f"each of {tensor} tensor-parallel cards holds the whole latent; the pool keeps it once")
    return _LayerCache(size_bytes, tensor, f"MLA: {{}} layers x {formula}", tuple(notes))


def _indexer_layer_cache(model: TextModel, tensor: int) -> _LayerCache:
    """Returns what an indexer layer caches per token, always as bf16, with a copy on each of ``tensor`` cards."""
    dim = indexer_dim(model)
    note = "the sparse attention's indexer keys count as bf16, as on Ascend; an 8-bit indexer needs about half of that part"
    return _LayerCache(dim * 2, tensor, f"indexer: {{}} layers x {dim} x bf16", (note,))


def _model_notes(model: TextModel, layers: list[Layer], spread: Parallelism) -> Iterator[str]:
    """Yields notes on windowed, cacheless and speculative layers, data parallelism, and assumed defaults."""
    if windowed := layers.count("window"):
        yield (
            f"{windowed} of {len(layers)} layers look at a window only; they are counted in full, as engines"
            " store whole blocks of all layers: an upper bound"
        )
    if without := layers.count("none"):
        yield f"{without} of {len(layers)} layers have no cache of their own"
    extra = model.get("num_nextn_predict_layers", "mtp_num_hidden_layers")
    if isinstance(extra, int) and extra > 0:
        yield f"layers for multi-token prediction ({extra}) cache too when speculation is on: not counted"
    if spread.data > 1:
        yield f"{spread.data} data-parallel engines have a cache each and share the pool"
    if model.defaults_used:
        values = ", ".join(f"{name} = {value}" for name, value in model.defaults_used.items())
        yield f"not in the file, so the defaults of the {model.name} class apply: {values}"


# -- The data type of a model's KV cache: as given, as its quantisation says, or that of the model.


@dataclasses.dataclass(frozen=True, slots=True)
class CacheDtype:
    """The cache's type, as a key of ``ELEMENT_BYTES``, and the layers that differ."""

    name: str
    note: str = ""
    unquantised_layers: frozenset[int] = frozenset()

    def of_layer(self, index: int) -> str:
        """Returns the name of the layer's data type, which is "bf16" for an unquantised layer."""
        return "bf16" if index in self.unquantised_layers else self.name


def cache_dtype(model: TextModel, given: str | None, files: Mapping[str, Mapping[str, Any]]) -> CacheDtype:
    """Returns the KV cache's data type: ``given``, else the quantisation's, else the model's (bf16 for fp32).

    ``files`` are the quantisation files by name. "auto" counts as not given, and a model without a type gives bf16.

    Raises:
        WorkloadError: ``sizing.dtype``.
    """
    if given is not None and given.lower() != "auto":
        return CacheDtype(_normalize_dtype(given, "--dtype"))
    # The first field that names a type wins: in config.json, then in ``files`` in their order.
    documents = {"the configuration": model.get("quantization_config", "compression_config"), **files}
    for source, document in documents.items():
        if not isinstance(document, dict):
            continue
        settings = (
            document | document["quantization"]
            if isinstance(document.get("quantization"), dict)
            else document
        )
        for field in _QUANTISATION_FIELDS:
            value = settings.get(field)
            if isinstance(value, dict):
                value = f"{'fp' if value.get('type') == 'float' else 'int'}{value.get('num_bits')}"
            if value and str(value).strip().lower() not in {"", "none", "null", "float", "auto"}:
                note = (
                    f"{source} says that the KV cache is quantised ({field}: {value}); --dtype overrides it"
                )
                return CacheDtype(
                    _normalize_dtype(value, f"{field} of {source}"), note, _layers_without_scale(settings)
                )
    written = model.get("dtype", "torch_dtype")
    name = None if written is None else _normalize_dtype(written, "the model's dtype")
    if name is None or name == "fp32":
        note = f"the model's dtype is {name or 'not given'}: engines then use 16 bits by default; --dtype overrides it"
        return CacheDtype("bf16", note)
    return CacheDtype(name)


def _normalize_dtype(value: object, origin: str) -> str:
    """Returns the data type's name in ``ELEMENT_BYTES``. Raises ``WorkloadError``, naming ``origin``, if unknown."""
    name = _DTYPE_ALIASES.get(str(value).strip().lower().removeprefix("torch."))
    if name is None:
        raise WorkloadError(
            f"{origin} is {value!r:.60}, which is not a known KV cache data type",
            hint=f"give --dtype with one of {', '.join(ELEMENT_BYTES)}",
            code="sizing.dtype",
        )
    return name


def _layers_without_scale(description: Mapping[str, Any]) -> frozenset[int]:
    """Returns the indexes of the layers that have no KV cache scale; empty if no layer has a scale.

    msModelSlim lists every tensor. A layer that it left unquantised has weights but no scale for its cache.
    """
    listed = set()
    scaled = set()
    for tensor in description:
        if match := _LAYER.match(tensor):
            listed.add(int(match[1]))
            if tensor.endswith(("kv_cache_scale", "fa_k.scale")):
                scaled.add(int(match[1]))
    return frozenset(listed - scaled if scaled else ())
