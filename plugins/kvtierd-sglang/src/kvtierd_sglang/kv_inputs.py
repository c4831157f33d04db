"""Finds what decides SGLang's KV among its flags. The keys of ``npu_memcache`` have only the tokens and a rank."""

import dataclasses
import json
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import EngineContext, KvInputs
from kvtierd_sglang.flags import SglangOptions
from kvtierd_sglang.model_support import SINGLE_CACHE_FLAG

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
_PARALLEL_SIZE_FLAGS: Final = (
    ("tp-size", "tensor-parallel-size", "tp"),
    ("pp-size", "pipeline-parallel-size", "pp"),
    ("attn-dp-size", "attention-data-parallel-size"),
    ("attn-cp-size", "attention-context-parallel-size"),
    ("dcp-size", "decode-context-parallel-size"),
)
# Where these name an absolute path, its files count in place of it.
_PATH_FLAGS: Final = ("speculative-draft-model-path", "quantization-param-path")
# One reorders the cache, and the other says which layers a pipeline stage has.
_VARIABLES: Final = ("SGLANG_USE_FIA_NZ", "SGLANG_PP_LAYER_PARTITION")
_IDENTITY_FLAGS: Final = (
    *_FLAGS,
    *(name for names in _PARALLEL_SIZE_FLAGS for name in names),
    *("dp-size", "data-parallel-size", "lora-paths"),
    SINGLE_CACHE_FLAG,
)


def kv_inputs(context: EngineContext, options: SglangOptions) -> KvInputs:
    """Returns the inputs of the identity: model, adapters, and the flags and variables that change the KV.

    The spelling of a flag makes no difference.
    """
    flags = {}
    for written, value in options.flags.items():
        for name in context.profile.meanings(written, _IDENTITY_FLAGS):
            flags[name] = value
    if "speculative-draft-model" in flags:
        flags["speculative-draft-model-path"] = flags.pop("speculative-draft-model")
    weights, kv_options = _select_weights_and_options(context, dataclasses.replace(options, flags=flags))
    if flags.get(SINGLE_CACHE_FLAG) is True:
        kv_options[SINGLE_CACHE_FLAG] = True
    for name in _PATH_FLAGS:
        if _is_absolute_path(kv_options.get(name)):
            weights += (kv_options[name],)
            kv_options[name] = "files"
    for name in _VARIABLES:
        value = context.env.get(name, "").lower()
        if value not in {"", "0", "false"}:
            kv_options[name] = "1" if value == "true" else value
    option_file = kv_options.pop("config") if _is_absolute_path(kv_options.get("config")) else ""
    return KvInputs(
        weights=weights,
        options=kv_options,
        option_file=option_file,
        file_options=_IDENTITY_FLAGS if option_file else (),
        revision=str(kv_options.get("revision", "")),
    )


def _is_absolute_path(value: object) -> bool:
    return isinstance(value, str) and value.startswith("/")


def _select_weights_and_options(
    context: EngineContext, options: SglangOptions
) -> tuple[tuple[str, ...], dict[str, Any]]:
    """Returns the paths of model and adapters, and the options that change the KV, unless "auto" or false."""
    kv_options = {
        name: value
        for name, value in options.flags.items()
        if any(flag.startswith(name) for flag in _FLAGS) and value not in ("auto", False)
    }
    kv_options |= {names[0]: options.number(*names) for names in _PARALLEL_SIZE_FLAGS}
    if options.is_on("enable-dp-attention"):  # replicas are then groups of the attention
        kv_options["dp-size"] = options.number("dp-size", "data-parallel-size", "dp")
    given = options.flags.get("lora-paths", [])
    adapters = sorted(map(_parse_adapter, given if isinstance(given, list) else [given]))
    kv_options["adapters"] = [name for name, _ in adapters]
    return (context.model, *(path for _, path in adapters)), kv_options


def _parse_adapter(given: Any) -> tuple[str, str]:
    """Returns the name and path in an entry of ``lora-paths``, which is PATH, NAME=PATH or JSON."""
    try:
        entry = json.loads(given) if isinstance(given, str) else given
    except ValueError:
        entry = None
    if isinstance(entry, Mapping):
        return str(entry.get("lora_name")), str(entry.get("lora_path"))
    name, _, path = str(given).partition("=")
    return name, path or name
