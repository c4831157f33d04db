"""Reads the size of an engine's L1, its unit of hits and its limits from what the engine shows. Pure."""

import contextlib
import json
from collections.abc import Mapping
from typing import Final, NamedTuple

from kvtierd.gateway.relay.choice import DEFAULT_L1_TOKENS
from kvtierd.plan.samples import read_samples

MAX_RANKS: Final = 1024
_VLLM_CACHE: Final = "vllm:cache_config_info"


class CacheShape(NamedTuple):
    """The defaults stand for an engine that tells nothing. ``ranks`` are the data-parallel ones behind one port."""

    rank_tokens: int = DEFAULT_L1_TOKENS
    hit_unit_tokens: int = 1
    ranks: int = 1
    has_prefix_cache: bool = True
    rank_max_running_requests: int = 0
    version: str = ""


def read_vllm_shape(metrics: bytes) -> CacheShape:
    with contextlib.suppress(ValueError, LookupError):
        ranks = read_samples(metrics.decode(), [_VLLM_CACHE])[_VLLM_CACHE]
        options = ranks[0].labels
        block_tokens = _read_count(options, "block_size")
        # With several kinds of layers, the blocks hold fewer tokens than their product.
        tokens = _read_count(options, "kv_cache_size_tokens")
        tokens = tokens or block_tokens * _read_count(options, "num_gpu_blocks")
        unit_tokens = _read_count(options, "prefix_match_unit") or block_tokens
        has_prefix_cache = options.get("enable_prefix_caching") != "False"
        return CacheShape(tokens or DEFAULT_L1_TOKENS, unit_tokens or 1, len(ranks), has_prefix_cache)
    return CacheShape()


def read_version(page: bytes) -> str:
    """Returns "" unless it is a JSON object with a ``version``."""
    with contextlib.suppress(ValueError, LookupError, TypeError):
        return str(json.loads(page)["version"])
    return ""


def read_sglang_shape(server_info: bytes) -> CacheShape:
    with contextlib.suppress(ValueError, TypeError):
        options = dict(json.loads(server_info))
        replicas = _read_count(options, "dp_size") or 1
        attention_groups = _read_count(options, "attn_dp_size") or 1
        first_rank, *_ = options.get("internal_states") or [{}]
        return CacheShape(
            _read_count(options, "max_total_num_tokens") or DEFAULT_L1_TOKENS,
            _read_count(options, "page_size") or 1,
            min(replicas * attention_groups, MAX_RANKS),
            options.get("disable_radix_cache") is not True,
            _read_count(dict(first_rank), "effective_max_running_requests_per_dp"),
            str(options.get("version", "")),
        )
    return CacheShape()


def _read_count(options: Mapping[str, object], name: str) -> int:
    """Returns 0 for one that is missing or not set."""
    text = str(options.get(name))
    return int(text) if text.isdecimal() else 0
