"""Reads the size of an engine's L1 and its unit of hits from what the engine shows. Pure."""

from __future__ import annotations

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


def read_vllm_shape(metrics: bytes) -> CacheShape:
    with contextlib.suppress(ValueError, LookupError):
        ranks = read_samples(metrics.decode(), [_VLLM_CACHE])[_VLLM_CACHE]
        options = ranks[0].labels
        block_tokens = _read_count(options, "block_size")
        # With several kinds of layers, the blocks hold fewer tokens than their product.
        tokens = _read_count(options, "kv_cache_size_tokens")
        tokens = tokens or block_tokens * _read_count(options, "num_gpu_blocks")
        unit_tokens = _read_count(options, "prefix_match_unit") or block_tokens
        return CacheShape(tokens or DEFAULT_L1_TOKENS, unit_tokens or 1, len(ranks))
    return CacheShape()


def read_sglang_shape(server_info: bytes) -> CacheShape:
    with contextlib.suppress(ValueError, TypeError):
        options = dict(json.loads(server_info))
        replicas = _read_count(options, "dp_size") or 1
        attention_groups = _read_count(options, "attn_dp_size") or 1
        return CacheShape(
            _read_count(options, "max_total_num_tokens") or DEFAULT_L1_TOKENS,
            _read_count(options, "page_size") or 1,
            min(replicas * attention_groups, MAX_RANKS),
        )
    return CacheShape()


def _read_count(options: Mapping[str, object], name: str) -> int:
    """Returns 0 for one that is missing or not set."""
    text = str(options.get(name))
    return int(text) if text.isdecimal() else 0
