"""Finds what decides SGLang's KV among its flags. The keys of ``npu_memcache`` have only the tokens and a rank."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import EngineContext, KvInputs
from kvtierd_sglang.flags import Options

# They change the numbers in a page, their order, or which rank has which.
_FLAGS: Final = (
    *("dtype", "kv-cache-dtype", "indexer-kv-cache-dtype", "qsa-indexer-dtype", "mamba-ssm-dtype"),
    *("quantization", "quantization-param-path", "modelopt-quant", "load-format", "revision"),
    *("json-model-override-args", "model-impl", "mm-process-config", "config"),
    *("page-size", "c128-page-size", "hicache-mem-layout", "hicache-io-backend", "cp-kv-layout"),
    *("enable-page-major-kv-layout", "enable-kv-cache-sharding", "enable-dp-attention"),
    *("speculative-algorithm", "speculative-draft-model-path", "speculative-draft-model"),
    "speculative-draft-kv-cache-dtype",
)
_SIZES: Final = (
    ("tp-size", "tensor-parallel-size", "tp"),
    ("pp-size", "pipeline-parallel-size", "pp"),
    ("attn-dp-size", "attention-data-parallel-size"),
    ("attn-cp-size", "attention-context-parallel-size"),
    ("dcp-size", "decode-context-parallel-size"),
)


def kv_inputs(context: EngineContext, options: Options) -> KvInputs:
    """The model, its adapters, the release and the flags above, also where they are abbreviated."""
    kv_options = {
        name: value
        for name, value in options.flags.items()
        if any(flag.startswith(name) for flag in _FLAGS) and value not in ("auto", False)
    }
    kv_options |= {names[0]: options.number(*names) for names in _SIZES}
    if options.on("enable-dp-attention"):  # replicas are then groups of the attention
        kv_options["dp-size"] = options.number("dp-size", "data-parallel-size", "dp")
    given = options.flags.get("lora-paths", [])
    adapters = sorted(map(_adapter, given if isinstance(given, list) else [given]))
    kv_options |= {
        "adapters": [name for name, _ in adapters],
        "release": (context.version or "").split(".")[:2],
    }
    return KvInputs(weights=(context.model, *(path for _, path in adapters)), options=kv_options)


def _adapter(given: Any) -> tuple[str, str]:
    """The name and path of an entry of ``lora-paths``: PATH, NAME=PATH or JSON."""
    try:
        entry = json.loads(given) if isinstance(given, str) else given
    except ValueError:
        entry = None
    if isinstance(entry, Mapping):
        return str(entry.get("lora_name")), str(entry.get("lora_path"))
    name, _, path = str(given).partition("=")
    return name, path or name
