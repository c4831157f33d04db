"""Follows the clients of this node's gateway, model by model."""

import dataclasses
from collections.abc import Collection, Iterable, Mapping

from kvtierd.cluster.peers.limits import MAX_MODELS
from kvtierd.cluster.v1.peers_pb2 import Traffic
from kvtierd.gateway.workers import WorkerReport
from kvtierd.plan.engines.identity import short_hash
from kvtierd.plan.gateway import GatewayObservation
from kvtierd.traffic import causes
from kvtierd.traffic.counts import (
    NO_MODEL,
    REFUSALS,
    SERVED,
    SERVER_FAILURES,
    WINDOW_SECONDS,
    RecentCounts,
    Responses,
    responses_by_model,
)
from kvtierd.traffic.figures import add_outage
from kvtierd.traffic.outage import QUIET_SECONDS, OutageWatch, ServiceRecord
from kvtierd.traffic.teams import TeamTraffic


@dataclasses.dataclass(slots=True)
class ModelEngines:
    """A model's engines on all nodes. ``runs`` has, by node, a hash of the ids of the offered workers."""

    engines: int = 0
    routed: int = 0
    routed_roles: set[str] = dataclasses.field(default_factory=set)
    runs: dict[str, str] = dataclasses.field(default_factory=dict)

    @property
    def can_serve(self) -> bool:
        return has_all_roles(self.routed_roles)

    @property
    def missing_role(self) -> str:
        """The role without a routed engine, if only prefill or only decode engines are routed; else ""."""
        if self.can_serve or not self.routed_roles:
            return ""
        return "decode" if "prefill" in self.routed_roles else "prefill"


def has_all_roles(roles: Collection[str]) -> bool:
    """Returns whether the roles include "both", or "prefill" and "decode", so that a request can be answered."""
    return "both" in roles or ("prefill" in roles and "decode" in roles)


def can_replace(roles: Collection[str], role: str) -> bool:
    """Returns whether engines of ``roles`` make up for an engine of ``role``: they have that role, or all roles."""
    return role in roles or has_all_roles(roles)


def engines_by_model(reports: Mapping[str, WorkerReport], routed: Collection[str]) -> dict[str, ModelEngines]:
    """Counts the nodes' engines, and the routed ones, by served name. ``routed`` holds the ids of workers.

    Engines without a served name are left out. An engine that is listed as "out" never counts as routed.
    """
    models: dict[str, ModelEngines] = {}
    for node, report in reports.items():
        for entry in report.engines:
            if not entry.served_name:
                continue
            model = models.setdefault(entry.served_name, ModelEngines())
            model.engines += 1
            worker = entry.worker if entry.listing != "out" else None
            model.runs[node] = short_hash(model.runs.get(node, ""), worker.id if worker else "")
            if worker is not None and worker.id in routed:
                model.routed += 1
                model.routed_roles.add(worker.role)
    return models


class GatewayTraffic:
    """The responses and outages at this node's gateway, by model.

    Only the names that nodes have reported get a watch, so clients cannot add any.

    Attributes:
        watches: By model. Each counts the failures without a model too, since they may be its clients'.
    """

    def __init__(self, node: str, records: Iterable[ServiceRecord], now_seconds: float) -> None:
        self.watches = {record.model: OutageWatch(record, now_seconds) for record in records}
        self.teams = TeamTraffic()
        self._node = node
        self._models: Mapping[str, ModelEngines] = {}
        self._responses: dict[str, RecentCounts[str]] = {}
        self._last: tuple[str, GatewayObservation] | None = None
        self._left_seconds: dict[str, float] = {}  # when each model lost its last engine

    def add_scrape(self, at_seconds: float, instance: str, observation: GatewayObservation) -> None:
        """Passes the responses since the previous scrape of the same instance to each model's watch.

        Of the failures without a model, refusals count for every model, and server failures for the whole gateway.
        """
        last = self._last
        self._last = (instance, observation)
        # During a restart in place, either process may have answered.
        if last is None or last[0] != instance:
            return
        self.teams.add_increase(at_seconds, last[1], observation)
        rows = responses_by_model(last[1], observation, self.watches.keys() - {NO_MODEL})
        for model, responses in rows.items():
            self._responses.setdefault(model, RecentCounts()).add(at_seconds, responses)
        unnamed = rows[NO_MODEL]
        refusals = Responses({name: unnamed[name] for name in REFUSALS})
        for model, watch in self.watches.items():
            if model == NO_MODEL:
                served = sum(responses[SERVED] for responses in rows.values())
                failures = {name: unnamed[name] for name in SERVER_FAILURES}
                watch.add_responses(at_seconds, Responses({SERVED: served, **failures}))
            elif model in rows:
                watch.add_responses(at_seconds, rows[model] + refusals)

    def update(
        self,
        now_seconds: float,
        now_unix_seconds: float,
        run: str | None,
        models: Mapping[str, ModelEngines],
        retired: Collection[str],
    ) -> None:
        """Updates the outage watches, adds one for each new model, and drops those of retired or deserted models.

        ``run`` identifies the gateway's process and settings; it is ``None`` while there is no process.
        """
        self._models = models
        for model in (NO_MODEL, *models):
            if model not in self.watches and len(self.watches) < MAX_MODELS:
                self.watches[model] = OutageWatch(ServiceRecord(model=model), now_seconds)
        for model, watch in list(self.watches.items()):
            engines = models.get(model, ModelEngines())
            setup = engines.runs | {self._node: short_hash(engines.runs.get(self._node, ""), run or "")}
            is_ready = run is not None and (engines.can_serve or model == NO_MODEL)
            watch.update(
                now_seconds,
                now_unix_seconds,
                model,
                setup if model else {},
                is_ready=is_ready,
                lacks_role=bool(engines.missing_role),
            )
            if model == NO_MODEL or model in models:
                self._left_seconds.pop(model, None)
            elif model in retired or not self._track_lost_model(model, now_seconds):
                del self.watches[model]
                self._responses.pop(model, None)
                self._left_seconds.pop(model, None)

    def _track_lost_model(self, model: str, now_seconds: float) -> bool:
        """Records when a model lost its last engine, and returns whether to keep its watch.

        The watch is kept during an outage, and for ``QUIET_SECONDS`` if the model was in use.
        """
        record = self.watches[model].record
        is_new_loss = now_seconds - self._left_seconds.setdefault(model, now_seconds) < QUIET_SECONDS
        return bool(record.failure) or (bool(record.changed_nodes) and is_new_loss)

    def figures(self, now_seconds: float, now_unix_seconds: float, *, is_scraped: bool) -> Traffic:
        """Returns each model's engine counts and responses of the last minute, and the outages.

        ``is_scraped`` affects only the rows' ``has_responses``.
        """
        traffic = Traffic()
        has_models = self._last is not None and self._last[1].model_responses is not None
        for model, watch in sorted(self.watches.items()):
            engines = self._models.get(model, ModelEngines())
            recent = self._responses.get(model, RecentCounts()).sum_since(now_seconds - WINDOW_SECONDS)
            traffic.models.add(
                model=model,
                ready_engines=engines.routed,
                engines=engines.engines,
                has_responses=is_scraped and (has_models or model == NO_MODEL),
                responses=+recent,
            )
            record = watch.record
            if not record.failure:
                continue
            # Nobody is to blame for the time that the only engine takes to load.
            is_loading = engines.engines > 0 and not engines.can_serve
            add_outage(
                traffic,
                failure=record.failure,
                problem=causes.describe_gateway_outage(
                    record,
                    self._node,
                    engines=engines.engines,
                    can_serve=engines.can_serve,
                    missing_role=engines.missing_role,
                ),
                changed_nodes=() if is_loading else record.blamed_nodes,
                change_age_seconds=max(0.0, now_unix_seconds - record.changed_unix_seconds),
                is_current=watch.has_failing_clients(now_seconds),
            )
        return traffic
