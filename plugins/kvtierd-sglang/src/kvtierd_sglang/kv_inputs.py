"""Finds what decides SGLang's KV among its flags. The keys of ``npu_memcache`` have only the tokens and a rank."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import EngineContext, KvInputs
from kvtierd_sglang.flags import Options
from kvtierd_sglang.model_support import SINGLE_CACHE_FLAG

# They change the numbers in a page, their order, or which rank has which.
# Identities of version 1 count them too: a new flag needs a list of its own.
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
# Where these name an absolute path, its files count in place of it.
_PATHS: Final = ("speculative-draft-model-path", "quantization-param-path")
# One reorders the cache, and the other says which layers a pipeline stage has.
_VARIABLES: Final = ("SGLANG_USE_FIA_NZ", "SGLANG_PP_LAYER_PARTITION")
_COUNTED: Final = (
    *_FLAGS,
    *(name for names in _SIZES for name in names),
    *("dp-size", "data-parallel-size", "lora-paths"),
    SINGLE_CACHE_FLAG,
)


def kv_inputs(context: EngineContext, options: Options) -> KvInputs:
    """The model, its adapters, the release, and the flags and variables above, however the flags are spelled."""
    flags = {}
    for written, value in options.flags.items():
        for name in context.profile.meanings(written, _COUNTED):
            flags[name] = value
    if "speculative-draft-model" in flags:
        flags["speculative-draft-model-path"] = flags.pop("speculative-draft-model")
    weights, kv_options = _select(context, dataclasses.replace(options, flags=flags))
    if flags.get(SINGLE_CACHE_FLAG) is True:
        kv_options[SINGLE_CACHE_FLAG] = True
    for name in _PATHS:
        if _is_absolute(kv_options.get(name)):
            weights += (kv_options[name],)
            kv_options[name] = "files"
    for name in _VARIABLES:
        value = context.env.get(name, "").lower()
        if value not in {"", "0", "false"}:
            kv_options[name] = "1" if value == "true" else value
    option_file = kv_options.pop("config") if _is_absolute(kv_options.get("config")) else ""
    return KvInputs(
        weights=weights,
        options=kv_options,
        option_file=option_file,
        file_options=_COUNTED if option_file else (),
        version_1=_select(context, options),
    )


def _is_absolute(value: object) -> bool:
    return isinstance(value, str) and value.startswith("/")


def _select(context: EngineContext, options: Options) -> tuple[tuple[str, ...], dict[str, Any]]:
    """The weights and the options among these flags. For the flags as written, this is what kvtierd 0.3 counts."""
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
    return (context.model, *(path for _, path in adapters)), kv_options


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
