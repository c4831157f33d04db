"""Gives the judge what the daemon's components know of the units and the traffic."""

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Collection

from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.engines.monitor import EngineMonitor
from kvtierd.node.state import Node
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.verdict.change_state import EngineRole, NodeReading
from kvtierd.rollout.verdict.window_traffic import Scrape
from kvtierd.traffic.monitor import TrafficMonitor, served_name
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitView


@dataclasses.dataclass(frozen=True, slots=True)
class VerdictSources:
    """Reads the node for a verdict. ``poll_gateway`` scrapes this node's gateway, if it has one."""

    node: Node
    attempts: AttemptTracker
    engines: EngineMonitor
    traffic: TrafficMonitor
    read_status: Callable[[], pb.StatusReply]
    poll_gateway: Callable[[], Awaitable[None]]

    def read(self) -> NodeReading:
        """Returns the node as it is now."""
        node = self.node
        plan = node.plan
        if plan is None:
            return NodeReading(self.read_status())
        # An address that an earlier change has just removed must be an outage before the next change, or it is blamed.
        self.traffic.update_now(plan)
        workers = plan.gateway.workers if plan.gateway else {}
        engines = {
            spec.id: EngineRole(
                served_name(spec),
                uses_pool=spec.uses_pool or spec.awaits_pool,
                is_headless=spec.talk is not None and spec.talk.base_url is None,
                has_gateway=spec.id in workers,
            )
            for spec in map(node.supervisor.running_spec, plan.units)
            if spec.kind == "engine"
        }
        views = node.supervisor.views()
        records = self.attempts.record
        return NodeReading(
            self.read_status(),
            planned=[unit.id for unit in plan.units],
            engines=engines,
            unproved={view.id for view in views if self._is_unproved(view)},
            turning_clients_away={
                view.id: failure.cause
                for view in views
                if (failure := records.get_or_empty(view.id).failure_with_clients(view.instance))
            },
        )

    def _is_unproved(self, view: UnitView) -> bool:
        """Returns whether the unit is not ready, and has never served with what it is to run."""
        if view.ready:
            return False
        record = self.attempts.record.get_or_empty(view.id)
        # A unit that is stopped and has never served may just be of a kind without revisions.
        has_never_served = record.good is None and view.state is not UnitState.STOPPED
        return has_never_served or record.tried_change is not None or self.attempts.has_new_settings(view.id)

    async def scrape(self) -> Scrape:
        """Has the engines and the gateway scraped now, and returns the metrics of those that have answered."""
        plan = self.node.plan
        if plan is None:
            return Scrape({})
        await asyncio.gather(self.engines.scrape_now(plan), self.poll_gateway())
        scraper = self.engines.scraper
        gateway = self.node.view(plan.gateway.unit or "") if plan.gateway else None
        return Scrape(
            {
                unit: each.observation
                for unit, each in scraper.samples.items()
                if unit not in scraper.problems
            },
            self.traffic.gateway_scraper.observation_of(gateway.instance if gateway else None),
            dict(scraper.problems),
        )

    def is_outage_suspected(self, models: Collection[str] | None) -> bool:
        """Returns whether most clients of one of these models (``None``: of any) fail, too briefly for an outage."""
        return self.traffic.is_outage_suspected(models)
