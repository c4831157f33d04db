"""On which routes an engine puts ``cache_salt`` into the keys of its blocks. Pure.

The versions are the oldest whose source shows it. ``tests/engines/test_teams.py`` tries each route.
"""

import functools
import re
from typing import Final

from kvtierd.gateway.relay.routes import (
    CHAT,
    COMPLETIONS,
    GENERATE,
    INFERENCE_ROUTES,
    MESSAGES,
    RESPONSES,
    TOKENIZER_ROUTES,
)

_ALWAYS: Final = (CHAT, COMPLETIONS, RESPONSES, *TOKENIZER_ROUTES)
_SINCE_VERSION: Final[dict[str, dict[tuple[int, int], tuple[str, ...]]]] = {
    "vllm": {
        (0, 0): _ALWAYS,
        (0, 23): ("/v1/embeddings", "/pooling", "/classify"),
        (0, 28): (MESSAGES,),
        (0, 30): ("/v1/chat/completions/batch", "/score", "/v1/score", "/rerank", "/v1/rerank", "/v2/rerank"),
        (0, 32): ("/generative_scoring", "/v1/systemone"),
        (0, 35): ("/v1/decisions",),
    },
    "sglang": {
        (0, 0): (*_ALWAYS, GENERATE),
        (1, 0): (MESSAGES,),
    },
}
_VERSION: Final = re.compile(r"(\d+)\.(\d+)")


@functools.lru_cache(maxsize=64)
def list_unsalted_routes(kind: str, version: str) -> frozenset[str]:
    """An unknown version counts as the oldest. The engine of another plugin is bound to take the salt on all routes."""
    if kind not in _SINCE_VERSION:
        return frozenset()
    match = _VERSION.match(version)
    number = (int(match[1]), int(match[2])) if match else (0, 0)
    salted = [routes for since, routes in _SINCE_VERSION[kind].items() if since <= number]
    return INFERENCE_ROUTES.difference(*salted)
