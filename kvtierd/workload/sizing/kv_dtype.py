"""The data type of a model's KV cache: as given, as its quantisation says, or that of the model. No I/O."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.errors import WorkloadError
from kvtierd.models.config import TextModel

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
