"""Passes every scrape of an engine to its benefit tracker."""

import dataclasses

from kvtierd.engines.benefit.names import BenefitReason
from kvtierd.engines.benefit.tracker import BenefitTracker
from kvtierd.engines.hangs.probe_filter import MAX_PROBE_TOKENS
from kvtierd.engines.scraper import TimedObservation
from kvtierd.node.state import Node
from kvtierd.observe.benefit import Benefit
from kvtierd.plan.model import UnitSpec
from kvtierd.pool.link import PoolLink


class BenefitWatch:
    """A tracker for each engine, from its first request on."""

    def __init__(self, node: Node, pool: PoolLink) -> None:
        self._node = node
        self._pool = pool
        self._trackers: dict[str, BenefitTracker] = {}

    def benefit_of(self, unit: UnitSpec) -> Benefit | None:
        """Returns what the pool does for this engine; ``None`` without recent requests that could use the pool."""
        benefit = self._trackers[unit.id].benefit if unit.id in self._trackers else None
        if benefit is None or (benefit.reason == BenefitReason.NO_METRICS and not unit.uses_pool):
            return None
        setting = getattr(self._node.plugins.drivers.get(unit.plugin or ""), "min_load_setting", "")
        return dataclasses.replace(benefit, min_load_setting=str(setting))

    def record_sample(self, unit_id: str, sample: TimedObservation) -> None:
        """Passes a new observation to the engine's tracker, which is created at the engine's first real request.

        Does nothing without a pool.
        """
        node = self._node
        observation = sample.observation
        if node.plan is None or (
            unit_id not in self._trackers and (observation.l1_query_tokens or 0) <= MAX_PROBE_TOKENS
        ):
            return
        spec = node.plan.unit(unit_id)
        view = node.view(unit_id)
        if spec is None or view is None or not node.settings.has_pool:
            return
        if node.guards.why_no_pool(unit_id, view.instance):
            self._trackers.pop(unit_id, None)  # its requests would count as misses of the pool
            return
        if unit_id not in self._trackers:
            self._trackers = {
                unit: tracker for unit, tracker in self._trackers.items() if node.plan.unit(unit)
            }
            self._trackers[unit_id] = BenefitTracker()
        status = self._pool.status
        lookups = None if status is None else (status.timed_lookups, status.lookup_microseconds / 1e6)
        self._trackers[unit_id].record_scrape(
            sample.at_seconds,
            observation,
            instance=view.instance,
            uses_pool=node.supervisor.running_spec(spec).uses_pool,
            detached=node.detached.is_detached(unit_id, view.instance),
            lookups=lookups,
        )
