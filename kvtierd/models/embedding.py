"""Tells from a model's files that it embeds, scores or classifies, and generates no text. Pure.

Only sure signs count: a model that is taken for one of these by mistake would lose the pool.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

# Not every name that ends in Model: ChatGLMModel and InternVLChatModel generate.
_ARCHITECTURE: Final = re.compile(
    r"(Classification|RewardModel|EmbeddingModel|EmbedModel|BidirectionalModel|ForRanking|ForRetrieval)$"
    r"|(Bert|Roberta)(Model|ForMaskedLM)$"
    r"|^(CLIP|Gemma2|Gemma3Text|Gte|GteNew|Llama|Mistral|Qwen2|Qwen3|Siglip)Model$"
)


def has_embedding_architecture(config_json: str) -> bool:
    """Whether all architectures in config.json lack a head for tokens."""
    config = _parsed(config_json)
    names = config.get("architectures") if isinstance(config, dict) else None
    return isinstance(names, list) and bool(names) and all(_ARCHITECTURE.search(str(name)) for name in names)


def has_pooling_module(modules_json: str) -> bool:
    """Whether modules.json, the file of Sentence Transformers, makes embeddings of the model's output."""
    modules = _parsed(modules_json)
    if not isinstance(modules, list):
        return False
    return any(
        isinstance(module, dict) and str(module.get("type")).endswith(".Pooling") for module in modules
    )


def _parsed(text: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError):
        return None
