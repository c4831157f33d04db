"""Passes every scrape of an engine to its benefit tracker."""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

from kvtierd.node.state import Node
from kvtierd.observe.benefit import Benefit
from kvtierd.engines.scraper import TimedObservation
from kvtierd.engines.hangs.probe_filter import MAX_PROBE_TOKENS
from kvtierd.plan.model import UnitSpec

if TYPE_CHECKING:
    from kvtierd.engines.benefit.tracker import BenefitTracker


class BenefitWatch:
    """A tracker for each engine, from its first request on."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._trackers: dict[str, BenefitTracker] = {}
        node.observer.on_sample = self._take

    def of(self, unit: UnitSpec) -> Benefit | None:
        """What the pool does for this engine; ``None`` without recent requests that could use it."""
        benefit = self._trackers[unit.id].benefit if unit.id in self._trackers else None
        if benefit is None or (benefit.reason == "no-metrics" and not unit.uses_pool):
            return None
        setting = getattr(self._node.plugins.drivers.get(unit.plugin or ""), "min_load_setting", "")
        return dataclasses.replace(benefit, min_load_setting=str(setting))

    def _take(self, unit_id: str, sample: TimedObservation) -> None:
        node, seen = self._node, sample.observation
        if node.plan is None or (
            unit_id not in self._trackers and (seen.l1_query_tokens or 0) <= MAX_PROBE_TOKENS
        ):
            return
        spec, view = node.plan.unit(unit_id), node.view(unit_id)
        if spec is None or view is None or not node.settings.has_pool:
            return
        if unit_id not in self._trackers:
            from kvtierd.engines.benefit.tracker import BenefitTracker

            self._trackers = {unit: kept for unit, kept in self._trackers.items() if node.plan.unit(unit)}
            self._trackers[unit_id] = BenefitTracker()
        # An endpoint of version 0.1.0 does not time lookups.
        totals = (node.endpoint_status or {}).get("totals", {})
        lookups = (
            (totals["timed_lookups"], totals["lookup_microseconds"] / 1e6)
            if "timed_lookups" in totals
            else None
        )
        self._trackers[unit_id].take(
            sample.at_seconds,
            seen,
            instance=view.instance,
            uses_pool=node.supervisor.running_spec(spec).uses_pool,
            detached=node.detached.is_off(unit_id, view.instance),
            lookups=lookups,
        )
