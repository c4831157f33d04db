"""Describes what a model's layers cache, and what an engine's driver says that the pool can do with that."""

import math
import re
from collections.abc import Mapping
from typing import Final, Literal

from kvtierd.plan.record import Record

CacheKind = Literal["unknown", "full", "window", "recurrent", "compressed"]

_KINDS_BY_NAME: Final[Mapping[CacheKind, re.Pattern[str]]] = {
    "compressed": re.compile(r"deepseek[-_. ]?v4", re.IGNORECASE),
    "recurrent": re.compile(
        r"qwen[-_]?3[._]5|qwen[-_]?3[-_.]?next|kimi[-_.]?(linear|k3)|nemotron[-_.]?h|minimax[-_. ]?(text|vl|m1)|jamba",
        re.IGNORECASE,
    ),
    "window": re.compile(r"gpt[-_.]?oss", re.IGNORECASE),
}


class LayerSizes(Record):
    """The sizes from which an engine derives the block of a model with recurrent layers.

    Attributes:
        state_bytes, matrix_bytes: The state of one recurrent layer, and the larger of its two parts.
        token_bytes, key_bytes: What one attention layer caches for a token, and the keys or the latent within that.
        kv_heads: Of that layer. With more tensor-parallel cards than heads, several cards hold the same head.
    """

    state_bytes: int
    matrix_bytes: int
    token_bytes: float
    key_bytes: float
    kv_heads: int

    def fit_block_to_state(self, tensor_parallel: int, step_tokens: int) -> int:
        """Returns the least multiple of ``step_tokens`` whose KV on a card is as large as the state there."""
        return self._fit_block(self.state_bytes / self.token_bytes, tensor_parallel, step_tokens)

    def fit_block_to_matrix(self, tensor_parallel: int, step_tokens: int) -> int:
        """Returns the least multiple of ``step_tokens`` whose keys on a card are as large as the matrix there."""
        return self._fit_block(self.matrix_bytes / self.key_bytes, tensor_parallel, step_tokens)

    def _fit_block(self, tokens: float, tensor_parallel: int, step_tokens: int) -> int:
        """Returns ``tokens`` divided by the copies of each KV head, rounded up to a multiple of ``step_tokens``."""
        copies = max(1, tensor_parallel // self.kv_heads)
        return step_tokens * max(1, math.ceil(tokens / copies / step_tokens))


class ModelCache(Record):
    """What a model's layers cache: by its config.json, or else by its name.

    Attributes:
        kind: ``full``: all layers attend to all tokens, as with MLA too. ``window``: some see only the last tokens.
            ``recurrent``: some keep a state instead, as in Qwen3.5. ``compressed``: DeepSeek-V4 and V4.1.
        family: The ``model_type`` of its text model. It is empty if only the name is known, which is a reason for
            caution, but for no refusal and no figure.
        sizes: For ``recurrent``, if config.json has them.
        has_experts: Its config.json shows a mixture of experts.
    """

    kind: CacheKind = "unknown"
    family: str = ""
    sizes: LayerSizes | None = None
    has_experts: bool = False

    @classmethod
    def from_name(cls, name: str) -> ModelCache:
        """Recognises the hybrid models that vllm-ascend's and SGLang's documents name. Others are ``unknown``."""
        for kind, pattern in _KINDS_BY_NAME.items():
            if pattern.search(name):
                return cls(kind=kind)
        return cls()

    @property
    def is_hybrid(self) -> bool | None:
        """Whether the layers keep different kinds of KV; ``None`` is unknown."""
        return None if self.kind == "unknown" else self.kind != "full"


class PoolSupport(Record):
    """What the pool can do for one model on one engine. ``plan``, ``size`` and ``verify`` all go by it.

    Attributes:
        obstacle: Why the pool can give no hit; empty if no reason is known.
        remedy: What removes the obstacle, and its price.
        block_tokens: The unit of hits, if the model or an option makes that larger than the engine's usual block.
    """

    obstacle: str = ""
    remedy: str = ""
    block_tokens: int | None = None
