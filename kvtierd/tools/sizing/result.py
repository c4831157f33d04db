"""The result of ``kvtierctl size``, and its JSON."""

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from kvtierd.errors import KvtierError
from kvtierd.tools.sizing.demand import PoolSize
from kvtierd.tools.sizing.figures import TokenFigure
from kvtierd.tools.sizing.hit_rates import HitRates
from kvtierd.tools.sizing.ssd import SsdCurve
from kvtierd.tools.sizing.trace import TraceFacts

if TYPE_CHECKING:
    from kvtierd.tools.sizing.curve import HitCurve


@dataclasses.dataclass(frozen=True, slots=True)
class TraceResult:
    """The hit rates of a trace. ``skipped`` counts what was left out of it, and ``left_out`` says so in words."""

    rates: HitRates
    curve: HitCurve
    facts: TraceFacts
    ssd: SsdCurve | None
    skipped: Mapping[str, Any]
    left_out: list[str]

    def hit_rate(self, blocks: float) -> float:
        """Returns the share of prompt tokens that hit in a pool of ``blocks`` blocks."""
        # ``compute_hit_rates`` has refused a trace without prompt tokens.
        return float(self.curve.hits(blocks)) * self.facts.block_tokens / self.rates.prompt_tokens


@dataclasses.dataclass(slots=True)
class Estimate:
    """What could be computed. If a step has failed, ``failure`` is its error and later results are missing.

    Attributes:
        figures: Bytes per token by each source. Without any, the trace's sizes are in tokens.
        best: The figure that counts.
        pool_bytes: The KV cache that the pool must hold.
        expected_hit_rate: The least and the most, between the eviction thresholds.
        plot: The file that was drawn.
    """

    figures: list[TokenFigure] = dataclasses.field(default_factory=list)
    best: TokenFigure | None = None
    disagreements: list[str] = dataclasses.field(default_factory=list)
    notes: list[str] = dataclasses.field(default_factory=list)
    traced: TraceResult | None = None
    demand_tokens: int | None = None
    pool_bytes: int | None = None
    pool: PoolSize | None = None
    expected_hit_rate: tuple[float, float] | None = None
    plot: Path | None = None
    failure: KvtierError | None = None

    @property
    def bytes_per_token(self) -> float | None:
        return self.best.bytes_per_token if self.best else None

    @property
    def conditions(self) -> list[str]:
        """The assumptions under which the figures are valid, from all sources."""
        return [condition for figure in self.figures for condition in figure.conditions]

    def as_dict(self) -> dict[str, Any]:
        """Returns the JSON document that ``kvtierctl size --help`` describes."""
        document: dict[str, Any] = self._sources_dict(self.best) if self.best else {"bytes_per_token": None}
        document |= {"conditions": self.conditions, "disagreements": self.disagreements, "notes": self.notes}
        if self.traced is not None:
            document |= _trace_dict(self.traced, in_tokens=not self.figures)
        if self.demand_tokens is not None:
            document["demand_tokens"] = self.demand_tokens
        if self.pool_bytes is not None:
            document["pool_bytes"] = self.pool_bytes
        if self.expected_hit_rate is not None:
            document["expected_hit_rate"] = dict(zip(("least", "most"), self.expected_hit_rate, strict=True))
        if self.pool is not None:
            document |= _pool_dict(self.pool)
        if self.failure is not None:
            # This replaces a trace's sampling error, which has the same key.
            document["error"] = self.failure.as_dict()
        return document

    def _sources_dict(self, best: TokenFigure) -> dict[str, Any]:
        """Returns the JSON fields of the best figure, plus the lists "sources" and "engines".

        If ``best`` is from a log or metrics, the bytes per token of all figures are rounded to integers.
        """
        # A measured figure has no fractions that mean anything.
        is_measured = best.source in {"log", "metrics"} and best.bytes_per_token is not None

        def figure_as_dict(figure: TokenFigure) -> dict[str, Any]:
            per_token = figure.bytes_per_token
            gb = figure.gb_per_1k_tokens
            return {
                "bytes_per_token": round(per_token)
                if is_measured and per_token is not None
                else _round_for_json(per_token),
                "gb_per_1k_tokens": None if gb is None else round(gb, 6),
                "kv_tokens": figure.kv_tokens,
                "kv_bytes": figure.kv_bytes,
                "source": figure.source,
                "details": figure.details,
            }

        return figure_as_dict(best) | {
            "sources": [
                {**figure_as_dict(f), "bytes_on_cards": _round_for_json(f.bytes_on_cards)}
                for f in self.figures
            ],
            "engines": [
                {"name": name, **figure_as_dict(engine)} for f in self.figures for name, engine in f.engines
            ],
        }


def _trace_dict(traced: TraceResult, *, in_tokens: bool) -> dict[str, Any]:
    """Returns the JSON fields of a trace's result. With ``in_tokens``, sizes are in tokens and bytes are ``None``."""
    rates = traced.rates
    facts = traced.facts
    knee = dataclasses.asdict(rates.knee)
    curve = [dataclasses.asdict(point) for point in rates.points]
    if in_tokens:  # the sizes were computed with one byte for a token
        for point in (knee, *curve):
            point["pool_tokens"] = point["pool_bytes"]
            point["pool_bytes"] = None
    return {
        **({"ssd": dataclasses.asdict(traced.ssd)} if traced.ssd else {}),
        "curve": curve,
        "knee": knee,
        "requests": rates.requests,
        "blocks": rates.blocks,
        "distinct_blocks": rates.distinct_blocks,
        "max_hit_rate": rates.max_hit_rate,
        "all_bytes": None if in_tokens else rates.all_bytes,
        "prompt_tokens": rates.prompt_tokens,
        "block_tokens": facts.block_tokens,
        "form": facts.form,
        "unit": facts.unit,
        "sample_rate": rates.rate,
        "error": rates.error,
        "skipped": traced.skipped,
    }


def _pool_dict(pool: PoolSize) -> dict[str, Any]:
    """Returns the pool's JSON fields, without plan and notes. "pool_bytes" is the KV cache, not the capacity."""
    return {
        "pool_bytes": pool.kv_bytes,
        "dram_bytes": pool.dram_bytes,
        "dram_size_per_card": pool.dram_bytes_per_card,
        "capacity_bytes": pool.capacity_bytes,
        "hugepages": pool.hugepages.pages,
        "hugepage_bytes": pool.hugepages.page_size_bytes,
        "evict_high": pool.evict_high,
        "evict_low": pool.evict_low,
        "cards": pool.cards,
        "nodes": pool.nodes,
        "series": pool.series,
        "settings": pool.settings,
    }


def _round_for_json(value: float | None) -> Any:
    """Returns a whole number as an integer, any other rounded to three decimals, and ``None`` unchanged."""
    if value is None:
        return None
    return int(value) if value == int(value) else round(value, 3)
