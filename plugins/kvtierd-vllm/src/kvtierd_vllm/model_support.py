"""Knows for each kind of model and each version of vllm-ascend whether the pool works, how, and in which blocks.

The plugin's README has this as a table. Sources: the connector, ``patch_mamba_config.py`` and ``utils.py`` of
vllm-ascend 0.13 to 0.35, and ``config/vllm.py`` of vLLM 0.20 to 0.30.
"""

from typing import Final

from kvtierd.plugin_api import EngineContext, ModelCache, PoolSupport, Remarks
from kvtierd_vllm.arguments import options_in_effect, read_count
from kvtierd_vllm.forms import NEWEST_FORM, parse_release
from kvtierd_vllm.transfer import TransferOptions

DEEPSEEK_V4: Final = (
    "deepseek_v4"  # its model_type. Those of later models begin alike, and have other blocks.
)
HYBRID_MANAGER_OFF: Final = "disable-hybrid-kv-cache-manager"
_MANAGER_SWITCHES: Final = frozenset(
    {HYBRID_MANAGER_OFF, f"no-{HYBRID_MANAGER_OFF}", "enable-hybrid-kv-cache-manager"}
)
# With these options, the layers have other sizes than config.json says.
_SIZE_OPTIONS: Final = ("kv-cache-dtype", "mamba-cache-dtype", "mamba-ssm-cache-dtype", "hf-overrides")

_CONNECTOR_HAS_MANAGER_SINCE: Final = (0, 20)  # vLLM's hybrid KV cache manager, which recurrent layers need
_MANAGER_IS_DEFAULT_SINCE: Final = (0, 22)  # before, vLLM turns the manager off for any connector
_BLOCK_FITS_STATE_SINCE: Final = (0, 30)  # before, the keys alone are matched to the state's matrix
_SMALL_COMPRESSED_BLOCKS_SINCE: Final = (0, 23)
_PREFILL_KEEPS_BLOCKS_SINCE: Final = (0, 30)  # before, its context parallelism enlarges them too
_USUAL_BLOCK_TOKENS: Final = 128
_COMPRESSED_BLOCK_SIZES: Final = (32, 64, 128)  # the first replaces any other
_COMPRESSION_RATIO: Final = 128  # DeepSeek-V4's highest: one entry of a block stands for so many tokens


def judge_model(
    model: ModelCache, version: str | None, *, tensor_parallel: int = 1, block_tokens: int | None = None
) -> PoolSupport:
    """Returns the model's obstacle to using the pool, or its block size if that is special.

    ``block_tokens`` is --block-size. An unknown version counts as the newest.
    """
    release = parse_release(version) or NEWEST_FORM.first
    has_manager = release >= _CONNECTOR_HAS_MANAGER_SINCE
    if model.kind == "recurrent" and not has_manager:
        return PoolSupport(
            obstacle=f"vllm-ascend {version} cannot start a model with recurrent layers together with the pool",
            remedy="run vllm-ascend 0.20.2rc1 or later",
        )
    if model.kind == "recurrent" and model.sizes is not None:
        fits_state = release >= _BLOCK_FITS_STATE_SINCE
        fit_block = model.sizes.fit_block_to_state if fits_state else model.sizes.fit_block_to_matrix
        return PoolSupport(
            block_tokens=max(block_tokens or 0, fit_block(tensor_parallel, _USUAL_BLOCK_TOKENS))
        )
    if model.family == DEEPSEEK_V4 and has_manager:
        return PoolSupport(block_tokens=_COMPRESSION_RATIO * _count_compressed_entries(release, block_tokens))
    return PoolSupport()


def judge_engine(context: EngineContext, transfer: TransferOptions) -> PoolSupport:
    """Returns the result of ``judge_model`` for an engine's settings.

    Context parallelism enlarges the unit of hits. That is left out if the version is unknown, or an option changes the
    layers' sizes.
    """
    options = options_in_effect(context)
    support = judge_model(
        _effective_model_cache(context, transfer),
        context.version,
        tensor_parallel=read_count(options, "tensor-parallel-size", Remarks()),
        block_tokens=read_count(options, "block-size", Remarks(), default=0) or None,
    )
    has_other_sizes = any(options.get(name, "auto") != "auto" for name in _SIZE_OPTIONS)
    if has_other_sizes or parse_release(context.version) is None:
        return support.model_copy(update={"block_tokens": None})
    blocks = count_blocks_per_hit(
        context.version,
        decode=read_count(options, "decode-context-parallel-size", Remarks()),
        prefill=read_count(options, "prefill-context-parallel-size", Remarks()),
    )
    if blocks == 1 or support.obstacle:
        return support
    block_tokens = support.block_tokens or read_count(
        options, "block-size", Remarks(), default=_USUAL_BLOCK_TOKENS
    )
    return support.model_copy(update={"block_tokens": blocks * block_tokens})


def count_blocks_per_hit(version: str | None, *, decode: int, prefill: int) -> int:
    """Returns how many blocks make one unit of hits with these context-parallel sizes."""
    release = parse_release(version) or NEWEST_FORM.first
    return decode if release >= _PREFILL_KEEPS_BLOCKS_SINCE else decode * prefill


def needs_hybrid_manager(context: EngineContext, transfer: TransferOptions) -> bool:
    """Returns whether the engine starts with the pool only if kvtierd turns on vLLM's hybrid KV cache manager.

    Returns False if the version is unknown, or the operator has written a switch for that manager.
    """
    release = parse_release(context.version)
    if release is None or not _MANAGER_SWITCHES.isdisjoint(options_in_effect(context)):
        return False
    if context.model_cache.kind == "compressed":
        return release >= NEWEST_FORM.first  # it would run out of memory
    is_recurrent = _effective_model_cache(context, transfer).kind == "recurrent"
    return is_recurrent and _CONNECTOR_HAS_MANAGER_SINCE <= release < _MANAGER_IS_DEFAULT_SINCE


def _effective_model_cache(context: EngineContext, transfer: TransferOptions) -> ModelCache:
    """Returns the model's kind of cache, or full attention if the operator has written ``hybrid = false``."""
    return ModelCache(kind="full") if transfer.hybrid is False else context.model_cache


def _count_compressed_entries(release: tuple[int, int], block_size: int | None) -> int:
    """Returns how many entries a block of compressed KV has in this release with this --block-size."""
    if release < _SMALL_COMPRESSED_BLOCKS_SINCE:
        return _USUAL_BLOCK_TOKENS
    return (
        block_size
        if block_size is not None and block_size in _COMPRESSED_BLOCK_SIZES
        else _COMPRESSED_BLOCK_SIZES[0]
    )
