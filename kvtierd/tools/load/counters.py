"""Computes per-tier hit rates from an engine's metrics, read before, during and after a run."""

import asyncio
import dataclasses
import functools
import itertools
import time
from collections.abc import Sequence
from typing import Any, Final

from kvtierd.base.http import fetch_text
from kvtierd.base.wording import join_names
from kvtierd.engines.ranks import RankAddress, list_ranks
from kvtierd.engines.scraper import fetch_metrics
from kvtierd.errors import KvtierError, WorkloadError
from kvtierd.plan.engine import EngineDriver, EngineObservation

TIERS: Final = ("l1", "l2", "l3")
DRIVER_ALIASES: Final = {"vllm": "vllm-ascend"}
QUIET_SECONDS: Final = 0.3
SETTLE_SECONDS: Final = 4.0


@dataclasses.dataclass(frozen=True, slots=True)
class TierCounts:
    """Tokens since the engine's start: (looked up, found) for l1, l2, l3. ``None`` is unknown."""

    tiers: tuple[tuple[int | None, int | None], ...]

    @classmethod
    def from_observation(cls, observation: EngineObservation) -> TierCounts:
        return cls(
            (
                (observation.l1_query_tokens, observation.l1_hit_tokens),
                (observation.l2_query_tokens, observation.l2_hit_tokens),
                (observation.l3_query_tokens, observation.l3_hit_tokens),
            )
        )


def counter_deltas(before: TierCounts, after: TierCounts) -> list[dict[str, int | None]]:
    """Returns each tier's increase of query_tokens and hit_tokens, in the order of ``TIERS``.

    Engines export a counter only after its first event, so a new one counts from zero. A decrease means that the
    engine restarted and gives ``None``.
    """
    return [
        {"query_tokens": _counter_delta(old_queries, queries), "hit_tokens": _counter_delta(old_hits, hits)}
        for (old_queries, old_hits), (queries, hits) in zip(before.tiers, after.tiers, strict=True)
    ]


def _counter_delta(before: int | None, after: int | None) -> int | None:
    """Returns ``after - before``, with an unknown ``before`` as 0; ``None`` if ``after`` is unknown or lower."""
    if after is None:
        return None
    grown = after - (before or 0)
    return grown if grown >= 0 else None


def tier_hit_rates(before: TierCounts, after: TierCounts) -> dict[str, Any]:
    """Returns the queried tokens, hit tokens and hit rate between two readings, per tier and overall.

    ``hit_rate`` is relative to the tier's own queries, ``share`` to all queried tokens (those of L1), so shares add up.
    """
    grown = counter_deltas(before, after)
    looked_up = grown[0]["query_tokens"]
    account: dict[str, Any] = {"looked_up_tokens": looked_up}
    hits = 0
    has_hit_counter = False
    for name, tier in zip(TIERS, grown, strict=True):
        query = tier["query_tokens"]
        hit = tier["hit_tokens"]
        has_hit_counter = has_hit_counter or hit is not None
        hits += hit or 0
        rate = None if hit is None or not query else hit / query
        share = None if hit is None or not looked_up else hit / looked_up
        account[name] = {**tier, "hit_rate": rate, "share": share}
    account["hit_tokens"] = hits if has_hit_counter else None
    account["hit_rate"] = hits / looked_up if has_hit_counter and looked_up else None
    return account


class EngineCounters:
    """Reads the hit counters of one engine.

    Args:
        urls: of its Prometheus metrics, one for each of its servers.
        driver: parses them.
    """

    def __init__(self, urls: Sequence[str], driver: EngineDriver) -> None:
        self._urls = urls
        self._driver = driver

    @property
    def source(self) -> str:
        """A readable description of the metrics source."""
        return f"{join_names(self._urls)}, read as {self._driver.name}"

    async def read(self) -> TierCounts:
        """Scrapes the counters once. Raises as ``_observe``."""
        return TierCounts.from_observation(await self._observe())

    async def read_ranks(self) -> tuple[RankAddress, ...]:
        """Returns the engine's data-parallel ranks, if it has several. Raises as ``_observe``."""
        return list_ranks(self._driver, await self._observe())

    async def _observe(self) -> EngineObservation:
        """Scrapes the metrics once.

        Raises:
            WorkloadError: ``load.metrics``: they cannot be read.
        """
        try:
            text = await fetch_metrics(self._urls, functools.partial(fetch_text, timeout_seconds=5.0))
            return self._driver.observe(text)
        except (KvtierError, ValueError) as error:
            raise WorkloadError(
                f"the hit counters at {join_names(self._urls)} cannot be read: {getattr(error, 'message', error)}",
                hint="--metrics-url and --engine-kind say where they are and in which form;"
                " without both, the hit rate comes from the answers",
                code="load.metrics",
            ) from error

    async def read_settled(self) -> TierCounts:
        """Scrapes until two readings in a row are equal, or for four seconds, and returns the last reading."""
        deadline = time.monotonic() + SETTLE_SECONDS
        before = await self.read()
        while time.monotonic() < deadline:
            await asyncio.sleep(QUIET_SECONDS)
            now = await self.read()
            if now == before:
                break
            before = now
        return before


def driver_for(kind: str) -> EngineDriver:
    """Returns the driver for an engine kind: vllm, sglang, refengine, or a driver's own name.

    Raises:
        PluginError: no installed plugin provides the driver.
    """
    from kvtierd.plugins import load_plugins

    return load_plugins().driver(DRIVER_ALIASES.get(kind, kind))


def hit_timeline(samples: Sequence[tuple[float, TierCounts]]) -> list[dict[str, float | None]]:
    """Returns the queried and hit tokens of each sampling interval, with the seconds since the run's start."""
    points: list[dict[str, float | None]] = []
    for (_, before), (at, after) in itertools.pairwise(samples):
        grown = counter_deltas(before, after)
        point: dict[str, float | None] = {"seconds": at, "looked_up": grown[0]["query_tokens"]}
        points.append(point | {name: tier["hit_tokens"] for name, tier in zip(TIERS, grown, strict=True)})
    return points
