"""What a driver's optional ``read_start`` tells ``kvtierctl size`` about an engine's start."""

import dataclasses
from typing import Literal

from kvtierd.plan.model_cache import CacheKind


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StartFacts:
    """The configuration that one log line states. ``None`` is unknown; later lines override earlier ones.

    Attributes:
        begins: The line is logged once per start, by the server or by each of its data-parallel engines.
        cards: Cards of one data-parallel engine.
        stages: Pipeline stages.
        replicas: Data-parallel engines.
        block_tokens: The tokens of one block of the prefix cache.
        blocks_per_hit: How many blocks make the unit of hits, as with context parallelism.
        max_request_tokens: The longest request that the engine accepts.
        used_memory_ratio: The share of the logged KV memory that the cache really takes.
        hybrid: What shows that the cache of a request is not proportional to its tokens.
        condition: Any other limit of "memory divided by tokens", as a sentence.
        cache_kind, kv_heads: The kind of the model's cache, as in ``ModelCache``, and its key-value heads; MLA has one.
        family: The model's ``model_type``, if the line shows it exactly.
        head_cards: The cards over which the heads are spread. State it only if the pool keeps a repeated head once.
    """

    begins: Literal["server", "engine"] | None = None
    cards: int | None = None
    stages: int | None = None
    replicas: int | None = None
    block_tokens: int | None = None
    max_request_tokens: int | None = None
    used_memory_ratio: float | None = None
    hybrid: str | None = None
    condition: str | None = None
    cache_kind: CacheKind | None = None
    kv_heads: int | None = None
    head_cards: int | None = None
    family: str | None = None
    blocks_per_hit: int | None = None

    def updated(self, later: StartFacts) -> StartFacts:
        """Returns a copy in which each field that ``later`` knows has the value from ``later``."""
        new_values = {name: value for name in self.__slots__ if (value := getattr(later, name)) is not None}
        return dataclasses.replace(self, **new_values)
