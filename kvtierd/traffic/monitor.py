"""Feeds the scrapes of this node's gateway and engines to their watches, and keeps their records in ``traffic.json``."""

import dataclasses
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

from kvtierd.base.clock import monotonic_seconds, unix_seconds
from kvtierd.base.problems import Problem
from kvtierd.base.state_file import StateFile
from kvtierd.base.state_formats import TRAFFIC
from kvtierd.base.tasks import Job, suppress_and_log, write_in_thread
from kvtierd.cluster.peers.limits import MAX_BUCKETS, MAX_ENGINES, MAX_MODELS, fit
from kvtierd.cluster.v1.peers_pb2 import Traffic
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.engines.scraper import EngineScraper
from kvtierd.errors import StateError
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.gateway.scraper import GatewayScraper
from kvtierd.node.state import Node
from kvtierd.plan.engine import EngineObservation
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.plan.record import Record
from kvtierd.traffic import causes
from kvtierd.traffic.counts import (
    SERVED,
    SERVER_FAILURES,
    WINDOW_SECONDS,
    RecentCounts,
    count_in_classes,
    counter_increase,
    engine_responses,
)
from kvtierd.traffic.figures import add_outage, model_rows, problem_of
from kvtierd.traffic.gateway_source import GatewayTraffic, can_replace, engines_by_model
from kvtierd.traffic.outage import FORGET_SECONDS, OutageWatch, ServiceRecord
from kvtierd.traffic.teams import describe_lost_hits
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import placeholder_spec

UPDATE_SECONDS: Final = 0.9  # so that a daemon at rest updates in each round, and a busy one no more often
SAVE_SECONDS: Final = 5.0
PEER_SECONDS: Final = 60.0  # how old a peer's list of engines may be
RETIRED_SECONDS: Final = 86400.0  # a rename may wait long for its turn
MIN_REQUESTS_IN_USE: Final = 2  # in a minute; a single one may be kvtierd's own probe


class _LostAddress(Record):
    """A gateway or an engine that was removed while it served this model. No metric shows its clients any more."""

    model: str
    url: str
    role: str  # an engine's; "" for a gateway
    at_unix_seconds: float

    @property
    def is_gateway(self) -> bool:
        return not self.role


class _StoredTraffic(Record):
    """The content of the file. ``engines`` goes by URL, and ``retired`` has when each name was given up."""

    gateway_url: str = ""
    gateway: tuple[ServiceRecord, ...] = ()
    engines: dict[str, ServiceRecord] = {}  # noqa: RUF012
    lost: tuple[_LostAddress, ...] = ()
    retired: dict[str, float] = {}  # noqa: RUF012


class TrafficMonitor:
    """Knows the clients of this node's gateway and engines, and hears of those of the other gateways.

    Args:
        advise: Returns what ends an outage since a change, where that is not a rollback on the host; else "".

    Attributes:
        gateway_scraper: The observer polls it.
    """

    def __init__(
        self,
        node: Node,
        gateway: GatewayMembership,
        engine_scraper: EngineScraper,
        advise: Callable[[], str] = str,
    ) -> None:
        self._advise = advise
        self.gateway_scraper = GatewayScraper()
        self.job = Job("save what is known of the clients")
        self._node = node
        self._gateway = gateway
        self._engine_scraper = engine_scraper
        self._file = StateFile(node.state_dir / TRAFFIC.name, TRAFFIC, node.events.report_damaged_file)
        self._saved = stored = self._file.load(_StoredTraffic.from_stored, _StoredTraffic())
        self._gateway_url = stored.gateway_url
        self._gateway_source: GatewayTraffic | None = None
        self._engines: dict[str, EngineTraffic] = {}
        self._lost = list(stored.lost)
        self._retired = dict(stored.retired)
        self._is_restored = False
        self._next_update_seconds = 0.0
        self._last_plan: NodePlan | None = None
        self._next_save_seconds = 0.0
        self._reported: set[str] = set()
        self._lost_hits: list[Problem] = []

    # -- the round

    def run_round(self, plan: NodePlan) -> None:
        """Updates the outage watches from the latest scrapes, adds outage events, and saves changes in the background.

        Also puts the retired names and the gateway's figures into the reports. Runs at most every ``UPDATE_SECONDS``.
        """
        now = monotonic_seconds()
        if now < self._next_update_seconds:
            return
        self._next_update_seconds = now + UPDATE_SECONDS
        self._last_plan = plan
        if not self._is_restored:
            self._restore_watches(now)
        self._expire_retired_names(plan)
        self._gateway.retired_names = tuple(self._retired)
        self._update_engine_traffic(plan, now)
        self._update_gateway_traffic(plan, now)
        self._lost = [lost for lost in self._lost if not self._can_forget(lost)][-MAX_MODELS:]
        self._record_events()
        if now >= self._next_save_seconds and (stored := self._state_to_save()) != self._saved:
            self._next_save_seconds = now + SAVE_SECONDS
            self.job.start(self._save, stored)

    def update_now(self, plan: NodePlan) -> None:
        """Runs a round without delay if the plan has changed since the last one. The first is left to the daemon."""
        if self._last_plan is not None and plan is not self._last_plan:
            self._next_update_seconds = 0.0
            self.run_round(plan)

    async def close(self) -> None:
        """Ends the background save, and saves any state that has changed since."""
        await self.job.close()
        if self._is_restored and (stored := self._state_to_save()) != self._saved:
            await self._save(stored)

    def retire(self, names: Collection[str]) -> None:
        """Records the served names that an apply or reload gives up, so that their loss is no outage.

        Only the last ``MAX_MODELS`` names are kept.
        """
        retired = self._retired | dict.fromkeys(names, unix_seconds())
        self._retired = dict(list(retired.items())[-MAX_MODELS:])
        self._next_update_seconds = 0.0

    def _expire_retired_names(self, plan: NodePlan) -> None:
        """Forgets each retired name after a day, or after ``PEER_SECONDS`` if the plan serves that name."""
        for name, at_unix_seconds in list(self._retired.items()):
            is_planned = any(
                unit.served_name == name for unit in plan.units if unit.id not in self._node.successors
            )
            if unix_seconds() - at_unix_seconds >= (PEER_SECONDS if is_planned else RETIRED_SECONDS):
                del self._retired[name]

    def _restore_watches(self, now_seconds: float) -> None:
        """Recreates the watches of engines and gateway from the previous daemon's records."""
        self._is_restored = True
        self._engines = {
            url: EngineTraffic(record, now_seconds) for url, record in self._saved.engines.items()
        }
        if self._gateway_url:
            self._gateway_source = GatewayTraffic(self._node.name, self._saved.gateway, now_seconds)

    def _update_engine_traffic(self, plan: NodePlan, now_seconds: float) -> None:
        """Gives each engine's watch its latest scrape and state, and adds and drops watches as addresses come and go.

        Without a gateway, an address that was removed while in use is recorded as lost.
        """
        node = self._node
        specs = {_base_url_of(spec): spec for spec in self._engine_specs(plan)}
        for url in self._engines.keys() - specs.keys():
            removed = self._engines.pop(url)
            if plan.gateway is None:  # a gateway sees what becomes of the clients
                self._record_lost_address(removed.watch.record, url, removed.role)
        for url, spec in specs.items():
            model = served_name(spec)
            source = self._engines.get(url)
            is_retired = source is not None and source.watch.record.model in self._retired.keys() - {model}
            if source is None or is_retired:
                source = self._engines[url] = EngineTraffic(ServiceRecord(model=model), now_seconds)
            source.set_engine(spec.id, model, _role(spec))
            view = node.view(spec.id)
            instance = view.instance if view is not None and view.started else None
            sample = self._engine_scraper.samples.get(spec.id)
            if instance is not None and sample is not None:
                source.add_scrape(now_seconds, instance, sample.observation)
            # An adopted engine counts as starting for a moment, and that is no change.
            run = view.instance if view is not None and view.pid is not None else None
            is_ready = view is not None and view.serving
            if view is not None and view.state is UnitState.STARTING:
                source.watch.record_no_connection(now_seconds)
            source.watch.update(now_seconds, unix_seconds(), model, {node.name: run or ""}, is_ready=is_ready)

    def _engine_specs(self, plan: NodePlan) -> Iterator[UnitSpec]:
        """Yields the running specification of each engine that has an address for clients, even while it is drained."""
        supervisor = self._node.supervisor
        draining = {source.unit for source in self._engines.values()} & supervisor.running_digests().keys()
        specs = [*(placeholder_spec(unit) for unit in sorted(draining)), *plan.units]
        for spec in map(supervisor.running_spec, specs):
            if spec.kind == "engine" and _base_url_of(spec):
                yield spec

    def _update_gateway_traffic(self, plan: NodePlan, now_seconds: float) -> None:
        """Updates the local gateway's watches from its latest scrape, and sets ``LocalGateway.traffic``.

        If the gateway was removed or has a new port or scheme, its old address is recorded as lost.
        """
        node = self._node
        local = self._gateway.local
        url = _planned_gateway_url(plan)
        spec = plan.unit(plan.gateway.unit or "") if plan.gateway is not None else None
        # The probe has the gateway's URL.
        if spec is not None and node.supervisor.running_spec(spec).readiness.probes != spec.readiness.probes:
            url = self._gateway_url or url  # until its restart, the gateway listens as it did
        if _scheme_and_port(url) != _scheme_and_port(self._gateway_url):
            for watch in self._gateway_source.watches.values() if self._gateway_source else ():
                self._record_lost_address(watch.record, self._gateway_url, "")
            self._gateway_source = GatewayTraffic(node.name, (), now_seconds) if url else None
        self._gateway_url = url
        source = self._gateway_source
        self._lost_hits = []
        if source is None or plan.gateway is None:
            local.traffic = None
            return
        view = node.view(plan.gateway.unit or "")
        instance = view.instance if view is not None and view.pid is not None else None
        observation = self.gateway_scraper.observation_of(instance)
        if instance is not None and observation is not None:
            source.add_scrape(now_seconds, instance, observation)
            self._lost_hits = list(describe_lost_hits(observation))
        if instance is not None and local.routed is None:
            return  # a new daemon has yet to ask the gateway, and must not take its engines for lost
        retired = {name for report in local.reports.values() for name in report.retired_names}
        models = engines_by_model(local.reports, local.routed or ())
        # A restart in place shows in the instance only to the daemon that has made it, and in the digest to the next.
        digest = node.supervisor.running_digests().get(plan.gateway.unit or "", "")
        run = None if instance is None else f"{instance} {digest}"
        source.update(now_seconds, unix_seconds(), run, models, retired)
        figures = source.figures(now_seconds, unix_seconds(), is_scraped=observation is not None)
        counted = engines_by_model(local.counted_reports(), local.routed or ())
        for row in figures.models:
            row.engines = counted[row.model].engines if row.model in counted else 0
        local.traffic = fit(figures) if instance is not None else None

    def _record_lost_address(self, record: ServiceRecord, url: str, role: str) -> None:
        """Remembers a removed address if its model was in use. ``role`` is "" for a gateway."""
        if record.model and record.usual is not None:
            lost = _LostAddress(model=record.model, url=url, role=role, at_unix_seconds=unix_seconds())
            self._lost.append(lost)

    def _can_forget(self, lost: _LostAddress) -> bool:
        """Returns whether a lost address has expired, its model is retired, or it is replaced and ``PEER_SECONDS`` old."""
        age_seconds = unix_seconds() - lost.at_unix_seconds
        if lost.model in self._retired or age_seconds >= FORGET_SECONDS:
            return True
        # Hosts that remove their engines at once each take the others' for the replacement, until they hear otherwise.
        return age_seconds >= PEER_SECONDS and self._is_replaced(lost)

    def _is_replaced(self, lost: _LostAddress) -> bool:
        """Returns whether another gateway or engine now serves the model of the removed address."""
        if not lost.is_gateway:
            sources = [source for source in self._engines.values() if source.model == lost.model]
            roles = {source.role for source in sources if source.watch.is_ready}
            return can_replace(roles | self._roles_elsewhere(lost.model, only_serving=True), lost.role)
        rows = (row for traffic in self._gateway.traffic().values() for row in traffic.models)
        is_served = any(row.model == lost.model and row.responses.get(SERVED) for row in rows)
        return is_served or (self._is_replacement_planned(lost) and self._is_gateway_serving())

    def _is_gateway_serving(self) -> bool:
        return any(view.kind == "gateway" and view.serving for view in self._node.supervisor.views())

    def _is_replacement_planned(self, lost: _LostAddress) -> bool:
        """Returns whether a gateway with the same scheme and port, or an engine on any node, will take the clients."""
        if lost.is_gateway:
            # A gateway that was just planned is not in ``_gateway_url`` until the next update.
            url = self._gateway_url or _planned_gateway_url(self._node.plan)
            return _scheme_and_port(lost.url) == _scheme_and_port(url)
        if any(source.model == lost.model for source in self._engines.values()):
            return True
        return can_replace(self._roles_elsewhere(lost.model), lost.role)

    def _record_events(self) -> None:
        """Adds an event when an outage that this node has seen itself begins or ends."""
        own = [*self.engine_figures().outages, *(self._gateway.local.traffic or Traffic()).outages]
        texts = {outage.model: outage.text for outage in reversed(own) if outage.is_current}
        for model in texts.keys() - self._reported:
            self._node.events.add("error", causes.OUTAGE.code, texts[model])
        for model in self._reported - texts.keys():
            self._node.events.add(
                "info", "clients.outage-over", f"the outage of {model or 'the gateway'} is over"
            )
        self._reported = set(texts)

    def _state_to_save(self) -> _StoredTraffic:
        gateway_watches = self._gateway_source.watches.values() if self._gateway_source else ()
        engines = {url: source.watch.record for url, source in self._engines.items()}
        return _StoredTraffic(
            gateway_url=self._gateway_url,
            gateway=tuple(watch.record for watch in gateway_watches if _is_worth_saving(watch.record)),
            engines={url: record for url, record in engines.items() if _is_worth_saving(record)},
            lost=tuple(self._lost),
            retired=self._retired,
        )

    async def _save(self, stored: _StoredTraffic) -> None:
        """Writes ``stored`` to the file. A ``StateError`` is suppressed, and a later round tries again."""
        # The status reports a full directory.
        with suppress_and_log("save what is known of the clients", StateError):
            await write_in_thread(self._file.write, stored.model_dump(mode="json"))
            self._saved = stored

    # -- what is known

    def engine_figures(self) -> Traffic:
        """Returns the last minute's traffic and the outages of this node's engines. A lost address is an outage too."""
        traffic = Traffic()
        for source in list(self._engines.values())[:MAX_ENGINES]:
            if source.unit:
                source.add_figures(traffic, monotonic_seconds(), unix_seconds())
        for lost in self._lost:
            if self._is_replaced(lost):
                continue
            is_starting = self._is_replacement_planned(lost)
            add_outage(
                traffic,
                problem=causes.describe_lost_address(
                    lost.model,
                    lost.url,
                    is_gateway=lost.is_gateway,
                    is_starting=is_starting,
                    gateway_url=self._gateway_url,
                ),
                changed_nodes=[] if is_starting else [self._node.name],
                change_age_seconds=max(0.0, unix_seconds() - lost.at_unix_seconds),
                is_current=True,
            )
        return fit(traffic)

    def gateway_figures(self) -> Traffic | None:
        """Returns the last minute's traffic and the outages of this node's gateway; ``None`` if none runs."""
        if self._gateway.local.traffic is None or self._gateway_source is None:
            return None
        # The teams are added only here, since the rest goes to every peer every few seconds.
        traffic = Traffic(teams=self._gateway_source.teams.list_rows(monotonic_seconds()))
        traffic.MergeFrom(self._gateway.local.traffic)
        return fit(traffic)

    def table(self) -> list[pb.ModelTraffic]:
        """Returns the last minute's traffic with a row for each model, from all gateways and this node's engines."""
        return model_rows(self._gateway.traffic(), [self.engine_figures()])

    def outages(self) -> list[Traffic.Outage]:
        """Returns one outage for each affected model.

        A current outage is preferred, then a local engine's, which knows the cause best.
        """
        by_model: dict[str, Traffic.Outage] = {}
        sources = [self.engine_figures(), *self._gateway.traffic().values()]
        outages = [outage for traffic in sources for outage in traffic.outages]
        for outage in sorted(outages, key=lambda outage: not outage.is_current):
            by_model.setdefault(outage.model, outage)
        return list(by_model.values())

    def problems(self) -> list[Problem]:
        """Returns each outage whose clients still fail, and each engine that lacks the expected hits."""
        return [*(self._describe(outage) for outage in self.outages() if outage.is_current), *self._lost_hits]

    def _describe(self, outage: Traffic.Outage) -> Problem:
        problem = problem_of(outage)
        advice = self._advise() if outage.changed_nodes else ""
        return dataclasses.replace(problem, hint=advice) if advice else problem

    def is_outage_suspected(self, models: Collection[str] | None) -> bool:
        """Returns whether one of these models (``None``: any) may have an outage at this node's gateway or engines."""
        watches = [source.watch for source in self._engines.values()]
        watches += self._gateway_source.watches.values() if self._gateway_source else ()
        now = monotonic_seconds()
        return any(
            watch.is_suspect(now) for watch in watches if models is None or watch.record.model in models
        )

    def engine_of(self, unit: str) -> EngineTraffic | None:
        return next((source for source in self._engines.values() if source.unit == unit), None)

    def names_lost(self, plan: NodePlan, served_names: Mapping[str, Collection[str]]) -> list[str]:
        """Returns the names in use whose last engine a new plan removes or renames.

        Only a ready local engine can lose a name. Engines on other nodes count as replacements.

        Args:
            served_names: By unit, the names of the new plan's engines.
        """
        in_use = self.names_in_use()
        lost = set()
        for source in self._engines.values():
            name = source.model
            if name not in in_use or not source.watch.is_ready:
                continue
            staying = [u for u in plan.units if name == served_name(u) or name in served_names.get(u.id, ())]
            roles = {_role(unit) for unit in staying if unit.kind == "engine"}
            if not can_replace(roles | self._roles_elsewhere(name), source.role):
                lost.add(name)
        return sorted(lost)

    def names_in_use(self) -> set[str]:
        """Returns the models with ``MIN_REQUESTS_IN_USE`` in the last minute at one source, not counting refusals."""
        sources = [self.engine_figures(), *self._gateway.traffic().values()]
        rows = [row for traffic in sources for row in traffic.models]
        # Refusals may be a scanner's.
        wanted = (SERVED, *SERVER_FAILURES)
        return {row.model for row in rows if count_in_classes(row.responses, wanted) >= MIN_REQUESTS_IN_USE}

    def _roles_elsewhere(self, name: str, *, only_serving: bool = False) -> set[str]:
        """Returns the roles in which engines of other nodes serve this name.

        With a gateway, only routed engines count. Without one, loading engines count too unless ``only_serving`` is set.
        """
        node = self._node
        if node.plan is not None and node.plan.gateway is not None:
            workers = [worker for worker in self._gateway.all_workers() if worker.node != node.name]
            return {worker.role for worker in workers if (worker.model, worker.state) == (name, "in")}
        peers = node.membership.peer_facts(PEER_SECONDS).values()
        replicas = [replica for facts in peers for replica in facts.replicas if replica.served_name == name]
        return {replica.role for replica in replicas if replica.serving or not only_serving}


def _base_url_of(spec: UnitSpec) -> str:
    return (spec.talk.base_url or "") if spec.talk else ""


def _planned_gateway_url(plan: NodePlan | None) -> str:
    """Returns "" if the plan has no gateway on this node."""
    return plan.gateway.url if plan is not None and plan.gateway is not None and plan.gateway.unit else ""


def _scheme_and_port(url: str) -> tuple[str, str]:
    """Returns the scheme and the port of a URL that ends with its port."""
    return url.partition(":")[0], url.rpartition(":")[2]


def served_name(spec: UnitSpec) -> str:
    """Returns the unit's served name, or else the unit's own name."""
    return spec.served_name or spec.name


def _role(spec: UnitSpec) -> str:
    return spec.setup.role if spec.setup else "both"


def _is_worth_saving(record: ServiceRecord) -> bool:
    """Returns whether the record's model is in use or has an outage."""
    return record.usual is not None or bool(record.failure)


# -- Follows the clients of one of this node's engines, by its own metrics.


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
