"""Finds what decides a vLLM engine's KV among its arguments, as far as the keys of its connector lack it."""

import json
from collections.abc import Mapping
from typing import Any, Final

from kvtierd.plugin_api import IDENTITY_MARK, EngineContext, KvInputs
from kvtierd_vllm.arguments import options_in_effect, with_canonical_names
from kvtierd_vllm.forms import AscendForm
from kvtierd_vllm.model_support import HYBRID_MANAGER_OFF
from kvtierd_vllm.transfer import TransferOptions

# They change the numbers in a block or their order. NAME.KEY is a key of a JSON option.
_OPTIONS: Final = frozenset(
    {
        *("dtype", "kv-cache-dtype", "kv-cache-dtype-skip-layers", "override-attention-dtype"),
        *("mamba-cache-dtype", "mamba-ssm-cache-dtype", "lora-dtype"),
        *("quantization", "quantization-config", "load-format", "revision", "code-revision"),
        *("hf-overrides", "hf-config-path", "rope-scaling", "rope-theta", "disable-sliding-window"),
        *("model-impl", "model-class-overrides", "mm-processor-kwargs", "config"),
        *("speculative-config.method", "speculative-config.model"),  # a draft model's layers are in the block
        *("additional-config.enable_kv_nz", "additional-config.enable_kvpp"),
        *("additional-config.enable_sparse_c8", "additional-config.enable_sparse_li_c8"),
        "additional-config.enable_sparse_sfa_c8",
        *("calculate-kv-scales", "default-mm-loras", "attention-config.indexer_kv_dtype"),
        *("speculative-config.quantization", "speculative-config.revision"),
    }
)
# Where these name an absolute path, its files count in place of it.
_PATH_OPTIONS: Final = frozenset({"default-mm-loras", "hf-config-path", "speculative-config.model"})
_MAX_LENGTH: Final = "max-model-len"  # LongRoPE chooses the rotation of all positions by it
_ADAPTERS: Final = "lora-modules"
_PARTITION: Final = "VLLM_PP_LAYER_PARTITION"
# vllm-ascend's keys have a worker's rank, but not how many ranks share a block.
_SPLIT_OPTIONS: Final = (
    *("tensor-parallel-size", "pipeline-parallel-size"),
    *("decode-context-parallel-size", "prefill-context-parallel-size"),
    *("cp-kv-cache-interleave-size", "dcp-kv-cache-interleave-size"),
)
_ABBREVIATIONS: Final = {
    "tp": "tensor-parallel-size",
    "pp": "pipeline-parallel-size",
    "dcp": "decode-context-parallel-size",
    "pcp": "prefill-context-parallel-size",
    "sc": "speculative-config",
}
_IDENTITY_OPTIONS: Final = tuple(sorted({*_OPTIONS, *_SPLIT_OPTIONS, *_ABBREVIATIONS, _ADAPTERS}))
_LONG_NAMES: Final = sorted(
    {name.partition(".")[0] for name in (*_OPTIONS, *_SPLIT_OPTIONS, _ADAPTERS, _MAX_LENGTH)}
)


def ascend_kv_inputs(context: EngineContext, form: AscendForm, transfer: TransferOptions) -> KvInputs:
    """Returns the inputs of the identity, with how blocks are split and how their bytes are ordered.

    The split has a form that is equal on prefill and decode engines.
    """
    inputs = _build_kv_inputs(context, transfer)
    options = inputs.options | _find_layer_grouping(context, transfer)
    shares_layer_memory = (
        transfer.use_layerwise and "layerwise_num_shared_buffers" in transfer.store_options()
    )
    changes = {
        "options": options | _find_byte_order(context, form, transfer),
        "needs_pool": bool(shares_layer_memory),
    }
    return inputs.model_copy(update=changes)


def _find_byte_order(context: EngineContext, form: AscendForm, transfer: TransferOptions) -> dict[str, Any]:
    """Returns an entry if the connector may copy parts of a block, for which it orders an MLA block's bytes otherwise.

    The block keeps its key and its size. Layer-wise copies always have that order, and keys of their own.
    """
    # A decode engine's option may be written under its former name.
    by_former_name = transfer.consumer_is_to_put if context.role == "decode" else None
    saves_decoded_tokens = transfer.store_options().get("save_decode_cache", by_former_name)
    copies_parts = saves_decoded_tokens or transfer.discard_partial_chunks is False
    has_two_orders = form.is_since_0_31 and not transfer.use_layerwise
    return {"byte-order": "by component"} if copies_parts and has_two_orders else {}


def _find_layer_grouping(context: EngineContext, transfer: TransferOptions) -> dict[str, Any]:
    """Returns the settings that change which layers a block holds. Unset ones are left out, so that keys stay."""
    grouping: dict[str, Any] = {}
    is_decode = context.role == "decode"  # it uses the form of the prefill engines
    partition = transfer.prefill_pp_layer_partition if is_decode else context.env.get(_PARTITION)
    if partition:
        grouping[_PARTITION] = partition.replace(" ", "")
    has_no_manager = options_in_effect(context).get(HYBRID_MANAGER_OFF) is True
    if has_no_manager and context.model_cache.is_hybrid:
        grouping[HYBRID_MANAGER_OFF] = True
    return grouping


def _build_kv_inputs(context: EngineContext, transfer: TransferOptions) -> KvInputs:
    """Returns the weights and options that change the KV, and the sizes by which blocks are split.

    Adapters count, since vLLM's block hash has only their names.
    Options set to "auto" are left out. An absolute path in one of ``_PATH_OPTIONS`` counts among the weights.
    """
    flat_args = _flatten_args(_args_by_full_name(context))
    options = {
        name: value
        for name, value in flat_args.items()
        if _is_option_listed(_OPTIONS, name) and value != "auto"
    }
    given = flat_args.get(_ADAPTERS, [])
    adapters = sorted(map(_parse_adapter, given if isinstance(given, list) else [given]))
    options["adapters"] = [name for name, _ in adapters]
    options |= _find_split(context, transfer, flat_args)
    weights = (context.model, *(path for _, path in adapters))
    for name in sorted(options):
        if _is_option_listed(_PATH_OPTIONS, name) and _is_absolute_path(options[name]):
            weights += (options[name],)
            options[name] = "files"
    option_file = options.pop("config") if _is_absolute_path(options.get("config")) else ""
    max_length = {_MAX_LENGTH: flat_args.get(_MAX_LENGTH, "")}
    if "longrope" in str(options) or "hf-config-path" in options:  # the model's config.json does not tell
        options |= max_length
    return KvInputs(
        weights=weights,
        options=options,
        long_rope_options=max_length if option_file or _MAX_LENGTH in flat_args else {},
        option_file=option_file,
        file_options=_IDENTITY_OPTIONS if option_file else (),
        revision=str(options.get("revision", "")),
    )


def _is_option_listed(names: frozenset[str], name: str) -> bool:
    """Returns whether ``names`` has the option, or the table that it is an entry of."""
    return name in names or name.partition(".")[0] in names


def _is_absolute_path(value: object) -> bool:
    return isinstance(value, str) and value.startswith("/")


def _args_by_full_name(context: EngineContext) -> dict[str, Any]:
    """Returns the arguments that may count for the identity, by their full names, and drops the others.

    vLLM also takes abbreviations, and ``no-`` before a switch. Such a switch comes back with its value negated.
    """
    args = {}
    for written, value in with_canonical_names(context.args).items():
        option, dot, key = written.partition(".")
        for name in context.profile.meanings(_ABBREVIATIONS.get(option, option), _LONG_NAMES):
            args[name + dot + key] = not value if option.startswith("no-") else value
    return args


def _find_split(
    context: EngineContext, transfer: TransferOptions, flat_args: dict[str, Any]
) -> dict[str, Any]:
    """Returns the parallel sizes that decide how blocks are split.

    A decode engine gets the prefill side's sizes. ``store_tp_size``, if set, replaces all sizes.
    """
    split = {name: str(flat_args.get(name, 1)) for name in _SPLIT_OPTIONS}
    if context.role != "both" and transfer.prefill and transfer.decode:
        # A decode engine reads and writes blocks in the form of the prefill engines.
        split["tensor-parallel-size"] = str(transfer.prefill.tp_size)
        if transfer.decode.tp_size != transfer.prefill.tp_size:
            split["decode-tensor-parallel-size"] = str(transfer.decode.tp_size)
        if context.role == "decode":
            split["pipeline-parallel-size"] = str(transfer.prefill_pp_size or 1)
    if store_tp_size := _store_tp_size(transfer):  # its blocks fit any tensor parallelism
        split = {"store-tp-size": str(store_tp_size)}
    return split


def with_identity(transfer: TransferOptions) -> TransferOptions:
    """Returns the options with the identity's mark added to ``cache_prefix``, if they have ``store_tp_size``.

    With that option (vllm-ascend 0.35) the keys have ``cache_prefix`` in place of the model's path.
    """
    if not _store_tp_size(transfer):
        return transfer
    prefix = f"{getattr(transfer, 'cache_prefix', '')}{IDENTITY_MARK}"
    return transfer.model_copy(update={"cache_prefix": prefix})


def _store_tp_size(transfer: TransferOptions) -> object:
    return getattr(transfer, "store_tp_size", None)


def _flatten_args(args: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the arguments by their long names, with each entry of a table or JSON object as NAME.KEY.

    Only one level is flattened, and ``lora-modules`` stays whole.
    """
    flat: dict[str, Any] = {}
    for written, given in with_canonical_names(args).items():
        name = _ABBREVIATIONS.get(written, written)
        value = given if name == _ADAPTERS else _decode_json_object(given)
        is_table = isinstance(value, Mapping) and name != _ADAPTERS
        flat |= {f"{name}.{key}": item for key, item in value.items()} if is_table else {name: value}
    return flat


def _parse_adapter(given: object) -> tuple[str, str]:
    """Returns the name and path in an entry of ``lora-modules``: NAME=PATH, JSON, or one word that is both."""
    entry = _decode_json_object(given)
    if isinstance(entry, Mapping):
        return str(entry.get("name")), str(entry.get("path"))
    name, _, path = str(given).partition("=")
    return name, path or name


def _decode_json_object(value: Any) -> Any:
    """Decodes a string that is a JSON object, and returns any other value unchanged."""
    try:
        return json.loads(value) if isinstance(value, str) and value.startswith("{") else value
    except ValueError:
        return value
