"""Knows for each kind of model and each version of SGLang whether the pool works, and with which options.

The plugin's README has this as a table. SGLang keeps the layers with a sliding window in a cache of their own, which
``npu_memcache`` cannot store. Sources: that back end, ``configs/model_config.py`` and ``arg_groups/`` of 0.5.23 and 1.0.1.
"""

from typing import Final

from kvtierd.plugin_api import ModelCache, PoolSupport, version_of

SINGLE_CACHE_FLAG: Final = "disable-hybrid-swa-memory"
_FIRST_UNREAD_VERSION: Final = (1, 1)
# SGLang sets the flag by itself for these. Ministral has a window in every layer, and so only one cache.
_SINGLE_CACHE_FAMILIES: Final = frozenset({"gemma3n_text", "exaone_moe", "ministral"})
# Before 1.0, only listed architectures get a second cache. "" is gpt-oss, if only its name is known.
_SPLITS_ALL_SINCE: Final = (1,)
_EARLY_SPLIT_FAMILIES: Final = frozenset(
    {"", "gpt_oss", "llama4_text", "mimo_v2", "mimo_v2_flash", "gemma4_text", "gemma4_unified_text"}
)


def judge_model(model: ModelCache, version: str | None, *, has_single_cache: bool = False) -> PoolSupport:
    """Returns an obstacle to the pool for compressed KV, or for sliding-window layers in a cache of their own.

    From SGLang 1.1 on, no obstacle is known. An unknown version counts as 1.0.

    ``has_single_cache``: the engine has ``SINGLE_CACHE_FLAG``.
    """
    release = version_of(version) or _SPLITS_ALL_SINCE
    if release >= _FIRST_UNREAD_VERSION:
        return PoolSupport()
    if model.kind == "compressed":
        return PoolSupport(
            obstacle="SGLang cannot store the sliding-window and compressed layers of DeepSeek-V4 in MemCache",
            remedy='write l3 = "off" in args, or serve this model with vllm-ascend',
        )
    if model.kind == "window" and not has_single_cache and _has_separate_window_cache(model.family, release):
        return PoolSupport(
            obstacle="SGLang cannot store this model's sliding-window layers in MemCache",
            remedy=f"write {SINGLE_CACHE_FLAG} = true in args; these layers then keep every token, so L1 holds fewer",
        )
    return PoolSupport()


def _has_separate_window_cache(family: str, release: tuple[int, ...]) -> bool:
    if release < _SPLITS_ALL_SINCE:
        return family in _EARLY_SPLIT_FAMILIES
    return family not in _SINGLE_CACHE_FAMILIES
