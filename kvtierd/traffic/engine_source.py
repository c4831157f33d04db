"""Follows the clients of one of this node's engines, by its own metrics."""

from __future__ import annotations

from kvtierd.cluster.peers.wire import MAX_BUCKETS
from kvtierd.cluster.v1.peers_pb2 import Traffic
from kvtierd.plan.engine import EngineObservation
from kvtierd.traffic import causes
from kvtierd.traffic.counts import WINDOW_SECONDS, RecentCounts, engine_responses, increase
from kvtierd.traffic.outage import OutageWatch, ServiceRecord


class EngineSource:
    """Belongs to the address that clients use, so it outlasts a rename of the unit.

    Attributes:
        unit, model, role: Those of what runs there now.
    """

    def __init__(self, record: ServiceRecord, now_seconds: float) -> None:
        self.watch = OutageWatch(record, now_seconds)
        self.unit = ""
        self.model = record.model
        self.role = "both"
        self._first_tokens = RecentCounts[float]()
        self._last: tuple[str, EngineObservation] | None = None

    def follow(self, unit: str, model: str, role: str) -> None:
        """Takes what runs at the address now."""
        if model != self.model:
            self._first_tokens = RecentCounts()
        self.unit = unit
        self.model = model
        self.role = role

    def add_scrape(self, at_seconds: float, instance: str, observation: EngineObservation) -> None:
        last = self._last
        self._last = (instance, observation)
        if last is None or last[0] != instance or last[1] is observation:
            return
        self.watch.add(at_seconds, increase(engine_responses(last[1]), engine_responses(observation)))
        self._first_tokens.add(at_seconds, increase(last[1].ttft_buckets, observation.ttft_buckets))

    def add_figures(self, traffic: Traffic, now_seconds: float, now_unix_seconds: float) -> None:
        """Adds the engine's row, and its outage if it has one."""
        watch = self.watch
        row = traffic.models.add(model=self.model, engines=1, ready_engines=int(watch.is_ready))
        # A prefill engine gets the same requests as a decode engine, and sends its first token to nobody.
        if self._last is not None and self.role != "prefill":
            observation = self._last[1]
            row.has_responses = engine_responses(observation) is not None
            row.responses.update(+watch.last_minute(now_seconds))
            bounds = sorted(observation.ttft_buckets or ())[-MAX_BUCKETS:]
            first_tokens = self._first_tokens.since(now_seconds - WINDOW_SECONDS)
            if first_tokens:
                row.ttft_bounds_seconds.extend(bounds)
                row.ttft_counts.extend(first_tokens[bound] for bound in bounds)
        record = watch.record
        if record.failure:
            traffic.outages.add(
                model=record.model,
                failure=record.failure,
                text=causes.engine_outage(record, self.unit, self.model, is_ready=watch.is_ready),
                changed_nodes=record.blamed_nodes,
                change_age_seconds=max(0.0, now_unix_seconds - record.changed_unix_seconds),
                is_current=watch.has_failing_clients(now_seconds),
            )
