"""Tells from a model's files that it embeds, scores or classifies, and generates no text. Pure.

Only sure signs count: a model that is taken for one of these by mistake would lose the pool.
"""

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
    """Returns whether config.json names architectures, and all of them lack a head for tokens."""
    config = _parse_json_or_none(config_json)
    names = config.get("architectures") if isinstance(config, dict) else None
    return isinstance(names, list) and bool(names) and all(_ARCHITECTURE.search(str(name)) for name in names)


def has_pooling_module(modules_json: str) -> bool:
    """Returns whether modules.json of Sentence Transformers makes embeddings of the model's output."""
    modules = _parse_json_or_none(modules_json)
    if not isinstance(modules, list):
        return False
    return any(
        isinstance(module, dict) and str(module.get("type")).endswith(".Pooling") for module in modules
    )


def _parse_json_or_none(text: str) -> Any:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        return None
