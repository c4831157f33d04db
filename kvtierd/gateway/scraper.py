"""Scrapes this node's gateway. Its totals continue across restarts of the gateway."""

from collections.abc import Callable
from typing import Final, NamedTuple

from kvtierd.gateway import client
from kvtierd.observe.counters import Counters
from kvtierd.observe.snapshot import GatewaySnapshot
from kvtierd.plan.gateway import GatewayDriver, GatewayObservation, GatewayPlan

COUNTERS: Final = ("requests", "failed", "rejected", "retries")


class GatewayTarget(NamedTuple):
    """The gateway on this node. ``instance`` is ``None`` while it is not running."""

    plan: GatewayPlan
    driver: GatewayDriver
    instance: str | None


class GatewayScraper:
    """The latest metrics of the gateway."""

    def __init__(self) -> None:
        self._counters = Counters(windows_seconds=())
        self._instance: str | None = None
        self._latest = GatewayObservation()
        self._problem = ""

    async def poll(self, target: GatewayTarget, clock: Callable[[], float]) -> None:
        """Scrapes the gateway once, and stores the observation and its counters, or the error."""
        try:
            observation = await client.scrape_gateway(target.plan, target.driver)
        except client.GatewayError as error:
            self._problem = ": ".join(filter(None, (error.message, error.why)))
        else:
            self._counters.record_sample(
                clock(), target.instance, {name: getattr(observation, name) for name in COUNTERS}
            )
            self._latest = observation
            self._problem = ""
        self._instance = target.instance

    def observation_of(self, instance: str | None) -> GatewayObservation | None:
        """Returns the last scrape, if that has succeeded and was of this instance."""
        is_current = instance is not None and instance == self._instance and not self._problem
        return self._latest if is_current else None

    def snapshot(self, target: GatewayTarget) -> GatewaySnapshot:
        """Returns the gateway's figures.

        Gauges are unknown unless the last scrape succeeded and was of the running instance.
        """
        scraped = target.instance is not None and target.instance == self._instance
        up = scraped and not self._problem
        return GatewaySnapshot(
            unit=target.plan.unit or "",
            url=target.plan.url,
            up=up,
            problem=self._problem if scraped else "",
            healthy_workers=self._latest.healthy_workers if up else None,
            in_flight=self._latest.in_flight if up else None,
            requests=self._counters.total("requests"),
            failed=self._counters.total("failed"),
            rejected=self._counters.total("rejected"),
            retries=self._counters.total("retries"),
            team_counts=self._latest.team_counts,
        )
