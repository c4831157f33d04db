"""Follows the clients of one of this node's engines, by its own metrics."""

from __future__ import annotations

from kvtierd.cluster.peers.wire import MAX_BUCKETS
from kvtierd.cluster.v1.peers_pb2 import Traffic
from kvtierd.plan.engine import EngineObservation
from kvtierd.traffic import causes
from kvtierd.traffic.counts import WINDOW_SECONDS, RecentCounts, counter_increase, engine_responses
from kvtierd.traffic.figures import add_outage
from kvtierd.traffic.outage import OutageWatch, ServiceRecord


class EngineTraffic:
    """The responses, TTFT and outage at one engine address. It belongs to the address, so it outlasts a unit's rename.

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

    def set_engine(self, unit: str, model: str, role: str) -> None:
        """Records which engine runs at the address now. A new model discards the TTFT samples."""
        if model != self.model:
            self._first_tokens = RecentCounts()
        self.unit = unit
        self.model = model
        self.role = role

    def add_scrape(self, at_seconds: float, instance: str, observation: EngineObservation) -> None:
        """Records the responses and first tokens since the previous scrape of the same instance."""
        last = self._last
        self._last = (instance, observation)
        if last is None or last[0] != instance or last[1] is observation:
            return
        self.watch.add_responses(
            at_seconds, counter_increase(engine_responses(last[1]), engine_responses(observation))
        )
        self._first_tokens.add(at_seconds, counter_increase(last[1].ttft_buckets, observation.ttft_buckets))

    def add_figures(self, traffic: Traffic, now_seconds: float, now_unix_seconds: float) -> None:
        """Adds the engine's row for the last minute to ``traffic``, and any outage.

        A prefill engine's row has neither responses nor TTFT.
        """
        watch = self.watch
        row = traffic.models.add(model=self.model, engines=1, ready_engines=int(watch.is_ready))
        # A prefill engine gets the same requests as a decode engine, and sends its first token to nobody.
        if self._last is not None and self.role != "prefill":
            observation = self._last[1]
            row.has_responses = engine_responses(observation) is not None
            row.responses.update(+watch.responses_in_last_minute(now_seconds))
            bounds = sorted(observation.ttft_buckets or ())[-MAX_BUCKETS:]
            first_tokens = self._first_tokens.sum_since(now_seconds - WINDOW_SECONDS)
            if first_tokens:
                row.ttft_bounds_seconds.extend(bounds)
                row.ttft_counts.extend(first_tokens[bound] for bound in bounds)
        record = watch.record
        if record.failure:
            add_outage(
                traffic,
                failure=record.failure,
                problem=causes.describe_engine_outage(record, self.unit, self.model, is_ready=watch.is_ready),
                changed_nodes=record.blamed_nodes,
                change_age_seconds=max(0.0, now_unix_seconds - record.changed_unix_seconds),
                is_current=watch.has_failing_clients(now_seconds),
            )
