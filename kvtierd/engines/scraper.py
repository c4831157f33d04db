"""Scrapes the engines' metrics and parses them with their drivers. A failing driver affects only its own engine."""

import asyncio
import functools
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import NamedTuple

from kvtierd.base.clock import boottime_seconds
from kvtierd.base.foreign import DeadlineCalls, describe_exception
from kvtierd.errors import KvtierError
from kvtierd.plan.engine import EngineDriver, EngineObservation

DRIVER_SECONDS = 1.0
Fetch = Callable[[str], Awaitable[str]]


async def fetch_metrics(urls: Sequence[str], fetch: Fetch) -> str:
    """Returns the metrics of all of an engine's servers as one text. Fails if one does, since sums would shrink."""
    if len(urls) == 1:
        return await fetch(urls[0])
    return "\n".join(await asyncio.gather(*map(fetch, urls)))


class ScrapeTarget(NamedTuple):
    """An engine's metrics URLs, the driver that parses their responses, and the instance that answers there."""

    unit_id: str
    urls: tuple[str, ...]
    driver: EngineDriver
    instance: str | None = None


class TimedObservation(NamedTuple):
    """An engine's observation, when it was made (CLOCK_BOOTTIME), and of which instance."""

    observation: EngineObservation
    at_seconds: float
    instance: str | None = None


class _ParsedMetrics(NamedTuple):
    """A driver's last answer, and the metrics that it was for, without those that the driver ignores."""

    target: ScrapeTarget
    text: str
    observation: EngineObservation


class EngineScraper:
    """Holds each engine's latest observation (``samples``) and scrape error (``problems``).

    Args:
        fetch: Returns the text at a URL.
        adjust: Corrects a unit's observation before it is stored.
        on_sample: Called with each stored observation.
    """

    def __init__(
        self,
        fetch: Fetch,
        *,
        adjust: Callable[[str, EngineObservation], EngineObservation] = lambda _unit_id, seen: seen,
        on_sample: Callable[[str, TimedObservation], None] = lambda _unit_id, _sample: None,
    ) -> None:
        self._fetch = fetch
        self._adjust = adjust
        self._on_sample = on_sample
        self.samples: dict[str, TimedObservation] = {}
        self.problems: dict[str, str] = {}
        self._targets: dict[str, ScrapeTarget] = {}
        self._parsed: dict[str, _ParsedMetrics] = {}
        self._calls = DeadlineCalls()

    async def scrape(self, targets: Mapping[str, ScrapeTarget]) -> None:
        """Scrapes all targets at once; forgets engines that are not among them."""
        self._targets = dict(targets)
        for gone in set(self.samples) | set(self.problems):
            if gone not in targets:
                self.samples.pop(gone, None)
                self.problems.pop(gone, None)
                self._parsed.pop(gone, None)
        await asyncio.gather(*(self._scrape_target(t) for t in targets.values()))

    async def observe_now(self, unit_id: str) -> EngineObservation | None:
        """Scrapes one engine now; ``None`` if it is not a target or the scrape fails."""
        target = self._targets.get(unit_id)
        if target is None:
            return None
        await self._scrape_target(target)
        # A failed scrape leaves the previous sample in place, so ``problems`` decides whether this one is fresh.
        sample = self.samples.get(unit_id)
        return None if unit_id in self.problems or sample is None else sample.observation

    async def _scrape_target(self, target: ScrapeTarget) -> None:
        """Scrapes an engine, stores the observation and calls ``on_sample``. An error goes into ``problems`` instead."""
        try:
            text = await fetch_metrics(target.urls, self._fetch)
        except (KvtierError, OSError) as error:  # TimeoutError is an OSError
            reason = error.message if isinstance(error, KvtierError) else str(error)
            self.problems[target.unit_id] = f"its metrics cannot be read: {reason or 'no answer in time'}"
            return
        try:
            observation = await self._parse_metrics(target, text)
        except Exception as error:  # noqa: BLE001 - plugin code may raise anything
            self.problems[target.unit_id] = f"its driver cannot read its metrics: {describe_exception(error)}"
        else:
            observation = self._adjust(target.unit_id, observation)
            self.samples[target.unit_id] = TimedObservation(observation, boottime_seconds(), target.instance)
            self.problems.pop(target.unit_id, None)
            self._on_sample(target.unit_id, self.samples[target.unit_id])

    async def _parse_metrics(self, target: ScrapeTarget, text: str) -> EngineObservation:
        """Returns the driver's observation of the metrics, or the cached observation if they have not changed.

        Changes in the driver's ``ignored_metrics`` do not count. Raises ``TypeError`` if the driver returns no
        observation. The driver runs in its own thread, so that a hung driver blocks only this engine's metrics.
        """
        last = self._parsed.get(target.unit_id)
        ignored = getattr(target.driver, "ignored_metrics", ())
        relevant = (
            _line_prefix_pattern(ignored).sub("", text) if ignored and isinstance(ignored, tuple) else text
        )
        if last is not None and last.target == target and last.text == relevant:
            return last.observation
        answer: object = await self._calls.ask(
            f"observe() for {target.unit_id}",
            lambda: target.driver.observe(text),
            seconds=DRIVER_SECONDS,
        )
        if not isinstance(answer, EngineObservation):
            raise TypeError(f"observe() returned {type(answer).__name__}")
        if last is not None and last.observation == answer:
            answer = last.observation  # the same object lets later steps reuse their results
        self._parsed[target.unit_id] = _ParsedMetrics(target, relevant, answer)
        return answer


@functools.lru_cache(maxsize=32)
def _line_prefix_pattern(prefixes: tuple[str, ...]) -> re.Pattern[str]:
    """Returns a pattern for each line after the first that starts with one of the prefixes, with the newline before it."""
    return re.compile(rf"\n(?:{'|'.join(map(re.escape, prefixes))}).*")
