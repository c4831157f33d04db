"""Builds the node's components, and connects them to each other, to the supervisor and to the peers."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path

from kvtierd.base.events import EventLog
from kvtierd.base.tasks import Background
from kvtierd.cluster.coordination import facts_of, make_coordination
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.server import HolderChange, RpcHandlers
from kvtierd.control.handlers import handlers_of
from kvtierd.control.server import ControlServer
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.component_table import ComponentTable
from kvtierd.daemon.crashes import explain_crash
from kvtierd.daemon.export.server import MetricsServer
from kvtierd.daemon.export.status import Surroundings
from kvtierd.daemon.gates import Gates, make_start_checks
from kvtierd.daemon.operations import UnitOperations
from kvtierd.daemon.restarts import Restarter
from kvtierd.daemon.sources import NodeSources
from kvtierd.daemon.status import StatusCollector
from kvtierd.daemon.storage import StorageWatch
from kvtierd.daemon.verbs.cluster import ClusterVerbs
from kvtierd.daemon.verbs.cluster_status import ClusterStatusVerbs
from kvtierd.daemon.verbs.history import HistoryVerbs
from kvtierd.daemon.verbs.logs import LogVerbs
from kvtierd.daemon.verbs.policy import PolicyVerbs
from kvtierd.daemon.verbs.service import NodeVerbs
from kvtierd.doctor.changed_gateway import gateway_refusals
from kvtierd.engines.keys import KeyKeeper
from kvtierd.engines.l3 import L3Control
from kvtierd.engines.load_check import LoadCheck
from kvtierd.engines.monitor import EngineMonitor
from kvtierd.engines.output_parser import logs_client_text
from kvtierd.engines.patches import remove_markers
from kvtierd.engines.probes import EngineProbes
from kvtierd.engines.proof import GenerationProof
from kvtierd.engines.whole import MultiHostEngines
from kvtierd.errors import ActionError
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.node import homes
from kvtierd.node.access import HostAccess
from kvtierd.node.adjusted import adjustments_file, read_adjustments
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.assembly import SOCKET_NAME
from kvtierd.node.cluster_entry import ClusterEntry
from kvtierd.node.identities import Identities, UnprovenLoad
from kvtierd.node.pool_fit import PoolFit
from kvtierd.node.replanning import Replanner
from kvtierd.node.restart_queue import Restart, RestartQueue
from kvtierd.node.settings_watch import SettingsWatch
from kvtierd.node.state import Fallback, Node
from kvtierd.observe.observer import Observer
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.units import META_ID
from kvtierd.policy.actions import NodeActions
from kvtierd.policy.controller import PolicyController
from kvtierd.policy.healing.healer import Healer
from kvtierd.policy.healing.replaced_weights import ReplacedWeights
from kvtierd.policy.proposals import WRONG_BLOCKS
from kvtierd.pool.clients.watch import ClientWatcher
from kvtierd.pool.curve.feed import CurveFeed
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.failover.switchover import SwitchoverSteps
from kvtierd.pool.frozen import FreezeWatch
from kvtierd.pool.joining import JoinWait
from kvtierd.pool.link import PoolLink
from kvtierd.pool.monitor import TierMonitor
from kvtierd.pool.ssd.monitor import SsdMonitor
from kvtierd.rollout.attempts import Attempts
from kvtierd.rollout.client_verdicts import ClientVerdicts
from kvtierd.rollout.earlier_releases import EarlierReleases
from kvtierd.rollout.good_settings import SettingsHistory
from kvtierd.rollout.pending_changes import PendingChanges
from kvtierd.rollout.renames import Renames
from kvtierd.rollout.restart_record import RestartRecord
from kvtierd.rollout.scheduler import RestartScheduler
from kvtierd.rollout.settings_keeper import SettingsKeeper
from kvtierd.rollout.starts import UnitStarts
from kvtierd.rollout.unapplied_edits import UnappliedEdits
from kvtierd.settings import Settings
from kvtierd.settings.runtime_dir import record_validated
from kvtierd.traffic.monitor import TrafficMonitor
from kvtierd.units.backend import UnitProcess
from kvtierd.units.choice import Choice
from kvtierd.units.supervisor import Supervisor
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitEvent, UnitView

STEADY_STATES = frozenset({UnitState.READY, UnitState.STOPPED, UnitState.FAILED})


class Wiring:
    """Builds the components of one node, and holds them as attributes.

    Each component gets what it needs when it is built. One that must ask a later one gets a method of this class.

    Attributes:
        table: Filled by the daemon with the entries of ``kvtierd.daemon.components``.
        stopping: Set when the daemon has been told to stop.
        backend_note: Why the units' backend is not the one that the settings ask for, or "".
        controller: Built after the first plan, because its journal needs the node's name.
    """

    def __init__(
        self,
        settings_file: Path,
        settings: Settings,
        choice: Choice,
        access: HostAccess,
        *,
        witness: bool = False,
        fallback: Fallback | None = None,
    ) -> None:
        self.table = ComponentTable()
        self.tasks = Background()
        self.stopping = asyncio.Event()
        self.backend_note = choice.note
        self.controller: PolicyController | None = None
        self.node = node = self._make_node(settings_file, settings, choice, access, witness=witness)
        node.fallback = fallback

        self.pool = pool = PoolLink(node)
        self.mastership = mastership = Mastership(node, pool)
        self.switchover = SwitchoverSteps(node, pool, mastership)
        self.tier = TierMonitor(node, pool, mastership)
        self.joins = JoinWait(node, pool)
        self.freezes = FreezeWatch(node, pool)
        self.clients = ClientWatcher(node, pool, mastership)
        self.curve = CurveFeed(node, pool)

        identities = Identities(node.state, node.events.damaged)
        self.attempts = Attempts(node, identities, self._is_suspect)
        self.changes = PendingChanges(node, self.attempts, identities)
        self.renames = Renames(node, self.attempts)
        self.history = SettingsKeeper(
            node, self.attempts.history, self._is_pool_up, self._bad_change_unix_seconds
        )
        self.edits = UnappliedEdits(node, self.attempts, self.history.edited_files)
        self.starts = UnitStarts(node, self.attempts, identities, self.edits)

        probes = EngineProbes(self._driver)
        self.proof = GenerationProof(probes, self._warn_of_embedding_with_pool)
        self.loads = LoadCheck(node, identities, self._report_wrong_blocks)
        self.keys = KeyKeeper(node, identities, self.loads, self.starts.old_keys)
        self.engines = engines = EngineMonitor(node, pool, probes, lambda: self.healer.incidents.open)
        self.l3 = L3Control(node, pool, engines.scraper, identities, lambda unit: unit in replaced.runs)
        replaced: ReplacedWeights = ReplacedWeights(node, engines.scraper, self.l3)
        self.healer: Healer = Healer(
            node, pool, self.keys, engines.lines.failed_loads, replaced, self._why_healing_waits
        )
        self.multi_host = MultiHostEngines(node)
        self.gateway = gateway = GatewayMembership(
            node, self._why_unfit, engines.hangs.suspicion, self.starts.old_worker
        )
        self.traffic = traffic = TrafficMonitor(node, gateway, engines.scraper)
        self.verdicts = ClientVerdicts(node, self.attempts.history, traffic)

        self.entry = ClusterEntry(node, self._forget_history)
        self.applier = applier = SettingsApplier(
            node,
            pool.follow_plan,
            gateway.all_workers,
            gateway.refresh,
            self.changes.preview,
            self.changes.with_edited_options,
            traffic.names_lost,
            functools.partial(gateway_refusals, access.view) if access.checks_before_starts else None,
            self.entry,
        )
        self.restart_record = RestartRecord(node, applier.restart_changed, self.edits.left_out)
        self.storage = StorageWatch(node)
        self.settings_watch = SettingsWatch(node)
        self.replanner = Replanner(node, applier, self.join_cluster)
        self.fit = PoolFit(node, applier)
        self.gates = Gates(
            node,
            pool,
            mastership,
            gateway.local,
            make_start_checks(node),
            self.fit,
            engines.lines.explain_failed_join,
        )

        self.sources = NodeSources(node, pool, engines, self.curve, gateway.local, traffic.gateway_scraper)
        sources = dataclasses.replace(self.sources.sources(), healing=self.healer.snapshot)
        self.observer = observer = Observer(sources, view=access.view, state_dir=node.state)
        self.ssd = SsdMonitor(node, applier, pool, observer.current)
        self.actions = NodeActions(node, applier, pool, self.l3, lambda: observer.snapshot)
        self.operations = UnitOperations(node, pool, gateway, engines.scraper, self.multi_host)
        self.scheduler = RestartScheduler(
            node,
            self.attempts,
            self.changes,
            gateway,
            EarlierReleases(node, gateway),
            is_connected=lambda view: pool.recovery.connected(view.id, view.instance),
            awaits_clients=self.verdicts.awaits_clients,
            over_budget=self._why_over_budget,
            other_reason=self._why_not_restart,
        )
        self.restarter = Restarter(node, pool, gateway, self.operations, self.scheduler)

        policy = PolicyVerbs(node, gateway, lambda: self.controller)
        self.status = status = StatusCollector(
            node=node,
            table=self.table,
            pool=pool,
            keys=self.keys,
            gateway=gateway,
            observer=observer,
            restart_record=self.restart_record,
            settings_watch=self.settings_watch,
            multi_host=self.multi_host,
            traffic=traffic,
            decisions=policy.decisions,
            is_blocked=self.gates.is_blocked,
        )
        cluster = ClusterVerbs(node, pool, mastership, self.switchover)
        self.logs = LogVerbs(node, cluster.events)
        self.cluster_status = ClusterStatusVerbs(status, cluster.peers, self.attempts.history)
        self.metrics_server = MetricsServer(
            node, status.read, lambda: observer.snapshot, self._action_counts, self._surroundings
        )
        self.handlers = handlers_of(*self._make_verbs(cluster, policy), self.cluster_status)
        self._control_server: ControlServer | None = None

    def _make_node(
        self, settings_file: Path, settings: Settings, choice: Choice, access: HostAccess, *, witness: bool
    ) -> Node:
        state = Path(settings.paths.state)
        supervisor = Supervisor(
            choice.backend,
            rng=access.rng,
            gate=self._why_not_start,
            stop_gate=self._why_not_stop,
            choose=self._choose,
            expected=self._expected,
            prepare=self._prepare,
            around_stop=self._around_stop,
            explain_crash=self._explain_crash,
            logs_client_text=self._logs_client_text,
            extra_checks={"meta": self._check_meta, "engine": self._check_engine},
            on_event=self._unit_event,
            state_dir=Path(settings.paths.runtime),
        )
        return Node(
            settings_file=settings_file,
            settings=settings,
            plugins=access.load_plugins(),
            events=EventLog(state),
            backend=choice.backend,
            supervisor=supervisor,
            restarts=RestartQueue(supervisor.view),
            adjusted=read_adjustments(adjustments_file(state)),
            witness=witness,
            access=access,
        )

    def _make_verbs(self, cluster: ClusterVerbs, policy: PolicyVerbs) -> tuple[object, ...]:
        units = NodeVerbs(
            self.node,
            status=self.status,
            pool=self.pool,
            gateway=self.gateway,
            operations=self.operations,
            l3=self.l3,
            reload=self.reload,
            preview=self.applier.preview,
        )
        history = HistoryVerbs(self.node, self.history, self.applier, self.verdicts)
        return units, cluster, policy, history, self.logs

    # -- the control socket

    async def open_control_socket(self) -> None:
        """Serves the verbs. Raises ``StateError``."""
        self._control_server = self.node.access.control_server(self.handlers, self.node.runtime / SOCKET_NAME)
        await self._control_server.start()

    async def close_control_socket(self) -> None:
        if self._control_server is not None:
            await self._control_server.close()

    # -- the settings

    async def record_validated(self) -> None:
        await asyncio.to_thread(record_validated, self.node.settings_file, self.node.runtime)

    async def reload(self, restart_changed: bool) -> pb.ReloadReply:
        self.tasks.start("record the validated settings", self.record_validated())
        await self.settings_watch.refresh()
        reply = await self.applier.reload(restart_changed)
        if restart_changed:
            self.edits.record_apply()
        self.replanner.stop_waiting()
        if self.node.planned:
            await self.join_cluster()  # the first plan may have failed, or been standalone
        changed = await self.node.membership.follow_peers()
        if changed:
            self.node.events.add("info", "cluster.peers-changed", changed)
            reply.notes.append(changed)
        if self.node.witness and (note := self.node.membership.outdated):  # with a plan, the reply has it
            reply.notes.append(note)
        return reply

    # -- the policy and the metrics

    def run_policy(self) -> None:
        """Runs the policy controller, after the first attempt to plan."""
        if not self.node.planned or self.stopping.is_set():  # units that are being stopped need no help
            return
        if self.controller is None:
            self.controller = PolicyController(self.node, self.actions, self.observe, self.scheduler.why_wait)
        self.controller.round()

    async def close_policy(self) -> None:
        if self.controller is not None:
            await self.controller.close()

    def run_exporter(self) -> None:
        """Runs the metrics server, from the first attempt to plan until the daemon is told to stop."""
        if self.node.planned and not self.stopping.is_set():
            self.metrics_server.round()

    async def observe(self) -> Snapshot:
        snapshot = await self.observer.step()
        self.curve.poll(snapshot.pool)
        return snapshot

    def _why_healing_waits(self) -> str:
        return self.controller.decider.why_held_back(WRONG_BLOCKS) if self.controller is not None else ""

    def _why_over_budget(self, restart: Restart) -> str:
        if self.controller is None:
            return "the settings have not been planned yet"
        return self.controller.why_over_budget(restart)

    def _is_suspect(self, node: str, unit: str) -> bool:
        return self.healer.is_suspect(node, unit)

    def _action_counts(self) -> Mapping[tuple[str, str], int]:
        return self.controller.counts if self.controller is not None else {}

    def _surroundings(self) -> Surroundings:
        answers = self.cluster_status.recent()
        if answers is None:
            return Surroundings(awaited=self.cluster_status.known_nodes())
        return Surroundings(answers)

    def _bad_change_unix_seconds(self) -> float | None:
        return self.verdicts.bad_change_unix_seconds()

    def _is_pool_up(self) -> bool:
        node = self.node
        has_master = node.settings.cluster.mode == "standalone" or bool(node.membership.master)
        needs_pool = node.settings.has_pool and not node.witness
        return (
            has_master
            and not self.entry.is_outside
            and not (needs_pool and self.pool.tier.state != "joinable")
        )

    def is_steady(self) -> bool:
        """The tier is healthy and no unit is changing state, so slow polling is enough."""
        return self.tier.healthy and STEADY_STATES.issuperset(self.node.supervisor.states())

    # -- the cluster

    async def join_cluster(self) -> None:
        """Joins the cluster of the settings, once: as soon as the node passes its checks and has a plan.

        Raises:
            ClusterError: a stored epoch is damaged.
        """
        node = self.node
        name = await self.entry.admit()
        if name is not None and (node.plan is not None or node.witness):
            self.join_cluster_as(name)

    def join_cluster_as(self, name: str) -> None:
        """Opens the peer port and takes part in elections, without any check."""
        node = self.node
        handlers = RpcHandlers(
            prepare=self.mastership.prepare,
            switchover_step=self.switchover.take,
            drain_pool=self.pool.drains.take,
            events=node.events.last,
            logs=self.logs.output_for_peers,
            summary=self.cluster_status.summary,
            change_holders=None if node.witness else self._change_holders,
            report_workers=self.gateway.local.accept_from_peer,
            report_accesses=self.curve.accept,
        )
        meta = node.view(META_ID)
        meta_runs = meta is not None and meta.pid is not None
        node.membership.join(
            make_coordination(
                node.settings,
                name,
                self.facts,
                handlers,
                witness=node.witness,
                meta_runs=meta_runs,
                grpc_api=node.access.grpc_api,
            )
        )
        self.mastership.update_fitness()  # before an election can begin
        node.membership.start(node.supervisor.wake, node.events)

    def _forget_history(self) -> None:
        self.attempts.history.engines.clear()
        self.history.history = SettingsHistory()

    def facts(self) -> NodeFacts:
        """What this node tells its peers with each heartbeat."""
        facts = dataclasses.replace(
            self.mastership.add_facts(self.fit.add_facts(facts_of(self.node.plan, self.node.settings))),
            engine_parts=self.gates.pool_wait.parts.own,
            engine_keys=self.keys.own,
            part_runs=self.multi_host.own,
            incidents=self.healer.incidents.all,
        )
        facts = self.attempts.add_facts(facts)
        facts = self.changes.follower_halts.add_facts(facts)
        if self.controller is None:
            return facts
        return self.controller.add_facts(self.sources.add_facts(facts, self.observer.snapshot))

    async def _change_holders(self, change: HolderChange) -> tuple[str, int]:
        if self.controller is None:
            raise ActionError(
                f"{self.node.name} has not started its policy controller yet", code="act.not-yet"
            )
        return await self.controller.change_holders(change)

    # -- callbacks of the supervisor

    def _why_not_start(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        cards = self.replanner.why_wait() if spec.kind in {"pool", "engine"} else None
        why = cards or self.multi_host.why_not_start(spec.id)
        return why or self.gates.why_not(spec, views) or self.ssd.why_not_start(spec)

    async def _choose(self, spec: UnitSpec) -> UnitSpec:
        return await self.starts.choose(spec)

    def _expected(self, spec: UnitSpec) -> UnitSpec:
        return self.starts.expected(spec)

    async def _prepare(self, spec: UnitSpec) -> UnitSpec:
        await asyncio.to_thread(homes.prepare_home, self.node.settings.paths.state, spec)
        remove_markers(self.node.state, spec)
        spec = await self.keys.prepare(self.starts.redirect(spec))
        return self.engines.log_tags.add_new_tag(spec, self._driver(spec.plugin or ""))

    def _logs_client_text(self, spec: UnitSpec) -> bool:
        return logs_client_text(self._driver(spec.plugin or ""))

    @contextlib.asynccontextmanager
    async def _around_stop(self, spec: UnitSpec) -> AsyncIterator[None]:
        async with self.pool.drains.while_leaving(spec, spec.stop.timeout_seconds) as drains:
            yield
            if drains:
                # An engine's workers on other hosts may end by themselves now, and take their memory along.
                await self.multi_host.wait_for_partners_to_end(spec.id)

    def _why_not_restart(self, restart: Restart) -> str | None:
        view = self.node.view(restart.unit)
        # A unit that has crashed or is frozen serves nobody, so a safeguard has nothing to protect.
        is_planned_stop = view is not None and view.pid is not None and restart.requester != "watchdog"
        if is_planned_stop and (why := self.table.why_planned_stops_wait()):
            return why
        return self.multi_host.why_not_restart(restart) or self.joins.why_not_restart(restart)

    def _why_not_stop(self, unit_id: str) -> str | None:
        return self.gateway.why_not_stop(unit_id) or self.multi_host.why_not_stop(unit_id)

    def _why_unfit(self, unit_id: str) -> str:
        return "it is hung" if self.engines.hangs.reason(unit_id) else self.multi_host.broken(unit_id)

    async def _explain_crash(self, spec: UnitSpec, process: UnitProcess, lines: Sequence[str]) -> str:
        return await explain_crash(self.node, self.engines.lines, spec, process, lines)

    async def _check_meta(self, spec: UnitSpec, process: UnitProcess) -> str | None:
        return await self.gates.check_meta(spec, process)

    async def _check_engine(self, spec: UnitSpec, process: UnitProcess) -> str | None:
        # In this order: only a generated token shows that the weights have been loaded.
        why = await self.proof.check(spec, process)
        return why or self.loads.why_not_ready(spec, process.instance, self.multi_host.others(spec.id))

    def _report_wrong_blocks(self, unit_id: str, load: UnprovenLoad, why: str) -> None:
        self.healer.weights_changed(unit_id, load, why)

    def _warn_of_embedding_with_pool(self, spec: UnitSpec) -> None:
        if spec.uses_pool:
            message = 'it embeds or reranks, and uses the pool, which few such models can; l3 = "off" in its args ends that'
            self.node.events.add("warning", "engine.embeds", message, unit=spec.id)

    def _driver(self, name: str) -> EngineDriver | None:
        return self.node.plugins.drivers.get(name)

    def _unit_event(self, event: UnitEvent) -> None:
        self.node.events.add(event.severity, event.kind, event.message, unit=event.unit_id)
        if event.kind == "ready":
            self.gates.cards.became_ready(event.unit_id)
