"""Builds the node's components, and connects them to each other, to the supervisor and to the peers."""

import asyncio
import contextlib
import dataclasses
import functools
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from pathlib import Path

from kvtierd.base.events import EventLog
from kvtierd.base.tasks import BackgroundTasks, survive_errors
from kvtierd.cluster.coordination import make_coordination, make_node_facts
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.cluster.peers.server import HolderChange, RpcHandlers
from kvtierd.cluster.v1.peers_pb2 import NodeSummary
from kvtierd.control.handlers import handlers_of
from kvtierd.control.server import ControlServer
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.component_table import ComponentTable
from kvtierd.daemon.crashes import explain_crash
from kvtierd.daemon.difference_watch import DifferenceWatch
from kvtierd.daemon.export.server import MetricsServer
from kvtierd.daemon.export.status import ClusterOverview
from kvtierd.daemon.operations import UnitOperations
from kvtierd.daemon.preconditions import StartPreconditions, make_start_checks
from kvtierd.daemon.report import status_message
from kvtierd.daemon.restarts import Restarter
from kvtierd.daemon.sources import NodeSources
from kvtierd.daemon.status import StatusCollector
from kvtierd.daemon.storage import StorageWatch
from kvtierd.daemon.verbs.cluster import ClusterVerbs
from kvtierd.daemon.verbs.cluster_status import ClusterStatusVerbs
from kvtierd.daemon.verbs.engines import EngineVerbs
from kvtierd.daemon.verbs.forwarding import ForwardingVerbs
from kvtierd.daemon.verbs.logs import LogVerbs
from kvtierd.daemon.verbs.maintenance import MaintenanceVerbs
from kvtierd.daemon.verbs.policy import PolicyVerbs
from kvtierd.daemon.verbs.service import NodeVerbs
from kvtierd.daemon.verbs.settings_history import SettingsHistoryVerbs
from kvtierd.daemon.verbs.verdict import VerdictVerbs
from kvtierd.doctor.gateway_precheck import gateway_refusals, replaced_file_refusals
from kvtierd.engines.drain import shows_progress
from kvtierd.engines.guards import GuardWatch
from kvtierd.engines.identity import IdentityController
from kvtierd.engines.l3 import L3Control
from kvtierd.engines.load_check import LoadCheck
from kvtierd.engines.monitor import EngineMonitor
from kvtierd.engines.multi_host import MultiHostEngines
from kvtierd.engines.output_parser import logs_client_text
from kvtierd.engines.patches import remove_markers
from kvtierd.engines.probes import EngineProbes
from kvtierd.engines.proof import GenerationProof
from kvtierd.engines.verify.watch import HitProofWatch
from kvtierd.errors import ActionError, UnitError
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.gateway.workers import EngineEntry
from kvtierd.node import homes
from kvtierd.node.access import HostAccess
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.gateway_keys import GatewayKeys
from kvtierd.node.history.entries import Origin, Source
from kvtierd.node.joining.cluster_entry import ClusterEntry
from kvtierd.node.planning.inputs import SOCKET_NAME
from kvtierd.node.pool_fit import PoolFit
from kvtierd.node.port_filter.keeper import FILTER_FAILED, PortFilter
from kvtierd.node.replanning import Replanner
from kvtierd.node.restart_queue import Restart, RestartQueue
from kvtierd.node.settings_watch import SettingsWatch
from kvtierd.node.state import FallbackSettings, Node
from kvtierd.node.stores.adjustments import adjustments_file, read_adjustments
from kvtierd.node.stores.identities import IdentityStore, UnprovenLoad
from kvtierd.observe.observer import Observer
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.engine import EngineDriver, EngineObservation
from kvtierd.plan.engines.pool_guard import with_pool_behind_guard
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.plan.units import META_ID
from kvtierd.policy.actions import NodeActions
from kvtierd.policy.controller import PolicyController
from kvtierd.policy.healing.healer import Healer
from kvtierd.policy.healing.replaced_weights import ReplacedWeights
from kvtierd.policy.proposals import WRONG_BLOCKS
from kvtierd.pool.clients.watch import ClientWatcher
from kvtierd.pool.copies.monitor import CopyMonitor
from kvtierd.pool.curve.feed import CurveFeed
from kvtierd.pool.failover.mastership import Mastership
from kvtierd.pool.failover.switchover import SwitchoverSteps
from kvtierd.pool.freeze_watch import FreezeWatch
from kvtierd.pool.joining import JoinWait
from kvtierd.pool.lease_watch import LeaseWatch
from kvtierd.pool.link import PoolLink
from kvtierd.pool.monitor import PoolMonitor
from kvtierd.pool.ssd.monitor import SsdMonitor
from kvtierd.revisions.service import RevisionService
from kvtierd.rollout.attempts import AttemptTracker
from kvtierd.rollout.client_verdicts import ClientVerdicts
from kvtierd.rollout.edited_options import EditedOptions
from kvtierd.rollout.engine_moves import EngineMoves
from kvtierd.rollout.pending_changes import PendingChanges
from kvtierd.rollout.renames import EngineRenames
from kvtierd.rollout.restart_record import RestartRecord
from kvtierd.rollout.scheduler import RestartScheduler
from kvtierd.rollout.settings_recorder import SettingsRecorder
from kvtierd.rollout.stale_weights import StaleWeights
from kvtierd.rollout.starts import RevisionSelector
from kvtierd.rollout.unapplied_edits import UnappliedEdits
from kvtierd.rollout.verdict.judge import ChangeJudge
from kvtierd.rollout.verdict.sources import VerdictSources
from kvtierd.rollout.way_back import plan_way_back
from kvtierd.settings import Settings
from kvtierd.settings.runtime_dir import record_validated
from kvtierd.traffic.monitor import TrafficMonitor
from kvtierd.units.backend import UnitProcess
from kvtierd.units.backend_choice import BackendChoice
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
        choice: BackendChoice,
        access: HostAccess,
        *,
        witness: bool = False,
        fallback: FallbackSettings | None = None,
    ) -> None:
        self.table = ComponentTable()
        self.tasks = BackgroundTasks()
        self.stopping = asyncio.Event()
        self.backend_note = choice.note
        self.controller: PolicyController | None = None
        self.node = node = self._make_node(settings_file, settings, choice, access, witness=witness)
        node.fallback = fallback

        self.pool = pool = PoolLink(node)
        self.mastership = mastership = Mastership(node, pool)
        self.switchover = SwitchoverSteps(node, pool, mastership)
        self.pool_monitor = PoolMonitor(node, pool, mastership)
        self.joins = JoinWait(node, pool)
        self.freezes = FreezeWatch(node, pool)
        self.clients = ClientWatcher(node, pool, mastership)
        self.curve = CurveFeed(node, pool)

        identities = IdentityStore(node.state_dir, node.events.report_damaged_file)
        self.attempts = AttemptTracker(node, identities, self._is_suspect, self._is_taking_revision)
        self.changes = PendingChanges(node, self.attempts, identities)
        self.renames = EngineRenames(node, self.attempts)
        self.moves = EngineMoves(node, self.attempts)
        self.settings_recorder = SettingsRecorder(
            node, self.attempts.record, self._is_pool_up, self._bad_change_unix_seconds
        )
        self.edits = UnappliedEdits(node, self.attempts, self.settings_recorder.edited_files)
        self.stale_weights = StaleWeights(node, self.attempts, identities, self.edits.reverted_engines)
        self.starts = RevisionSelector(node, self.attempts, identities, self.edits)

        probes = EngineProbes(self._find_driver)
        self.proof = GenerationProof(probes, self._warn_of_embedding_with_pool)
        self.loads = LoadCheck(node, identities, self._report_wrong_blocks)
        self.identity = IdentityController(
            node, identities, self.loads, self._attach_l3, self.starts.old_key_plan
        )
        self.engines = engines = EngineMonitor(
            node, pool, probes, lambda: self.healer.incidents.open, self._without_proofs
        )
        self.l3 = L3Control(node, pool, engines.scraper, identities, lambda unit: unit in replaced.runs)
        replaced: ReplacedWeights = ReplacedWeights(node, engines.scraper, self.l3)
        self.healer: Healer = Healer(
            node, pool, self.identity, engines.lines.failed_loads, replaced, self._why_healing_waits
        )
        self.hit_proofs = HitProofWatch(
            node,
            self.l3,
            self._why_proof_waits,
            self.healer.report_wrong_hits,
            self.engines.hangs.hang_reason,
        )
        self.edited_options = EditedOptions(node, self.attempts)
        self.multi_host = MultiHostEngines(node)
        self.guards = GuardWatch(node, self.multi_host.other_parts)
        self.leases = LeaseWatch(node, pool, lambda: self.observer.snapshot)
        self.gateway = gateway = GatewayMembership(
            node,
            self._why_unfit,
            engines.hangs.suspicion,
            self.starts.old_worker,
            self.hit_proofs.should_clients_wait,
            self._list_missing_engines,
            self._find_guarded_ports,
            self._is_on_trial,
        )
        self.traffic = traffic = TrafficMonitor(node, gateway, engines.scraper, self._advise_on_outage)
        self.verdicts = ClientVerdicts(node, self.attempts.record, traffic)

        self.entry = ClusterEntry(node, self._clear_rollout_state)
        self.gateway_keys = GatewayKeys(
            node,
            functools.partial(replaced_file_refusals, access.view) if access.checks_before_starts else None,
        )
        self.applier = applier = SettingsApplier(
            node,
            pool.follow_plan,
            gateway.all_workers,
            gateway.refresh,
            self.changes.preview_halts,
            self.edited_options.find_engines,
            traffic.names_lost,
            functools.partial(gateway_refusals, access.view) if access.checks_before_starts else None,
            self.entry,
            self.gateway_keys,
            units_to_retry=self.attempts.units_to_retry,
            preview_moves=self._preview_moves,
            has_gate_turned_off=lambda: pool.has_gate_turned_off,
            why_drain_is_short=self._why_drain_would_be_short,
        )
        self.restart_record = RestartRecord(node, self.edits.reverted_engines)
        self.storage = StorageWatch(node)
        self.settings_watch = SettingsWatch(node)
        self.replanner = Replanner(node, applier, self.join_cluster)
        self.fit = PoolFit(node, applier)
        self.port_filter = PortFilter(
            node, self.starts.recorded_filtered_ports, gateway.local.list_direct_callers
        )
        self.preconditions = StartPreconditions(
            node,
            pool,
            mastership,
            gateway.local,
            make_start_checks(node),
            self.fit,
            engines.lines.explain_failed_join,
        )

        self.sources = NodeSources(node, pool, engines, self.curve, gateway.local, traffic.gateway_scraper)
        sources = dataclasses.replace(self.sources.make_sources(), healing=self.healer.snapshot)
        self.observer = observer = Observer(sources, view=access.view, state_dir=node.state_dir)
        self.copies = CopyMonitor(node, pool, self._count_failed_loads)
        self.ssd = SsdMonitor(node, applier, pool, observer.build_snapshot)
        self.actions = NodeActions(node, applier, pool, self.l3, lambda: observer.snapshot)
        self.operations = UnitOperations(
            node, pool, gateway, engines.scraper, self.multi_host, self.port_filter.update
        )
        self.scheduler = RestartScheduler(
            node,
            self.attempts,
            self.changes,
            gateway,
            is_connected=lambda view: pool.recovery.is_connected(view.id, view.instance),
            awaits_clients=self.verdicts.awaits_clients,
            over_budget=self._why_over_budget,
            other_reason=self._why_not_restart,
            waiters=self.moves.find_waiters,
        )
        self.restarter = Restarter(
            node, pool, gateway, self.operations, self.scheduler, self._why_hurry_drain
        )

        policy = PolicyVerbs(node, gateway, lambda: self.controller)
        self.status = status = StatusCollector(
            node=node,
            table=self.table,
            pool=pool,
            copies=self.copies,
            keys=self.identity,
            gateway=gateway,
            observer=observer,
            edited_options=self.edited_options,
            restart_record=self.restart_record,
            settings_watch=self.settings_watch,
            gateway_keys=self.gateway_keys,
            multi_host=self.multi_host,
            traffic=traffic,
            decisions=policy.decisions,
            is_blocked=self.preconditions.is_blocked,
            has_new_settings=self.attempts.has_new_settings,
        )
        self.judge = ChangeJudge(
            VerdictSources(
                node,
                self.attempts,
                engines,
                traffic,
                lambda: status_message(status.read()),
                self.sources.poll_gateway,
            ),
            self.settings_recorder,
        )
        self.history_verbs = SettingsHistoryVerbs(node, self.settings_recorder, applier)
        self.revisions = RevisionService(
            node,
            self.attempts.record,
            applier,
            self.judge,
            self._apply_revision,
            traffic.names_in_use,
            self.verdicts.find_bad_change,
        )
        cluster = ClusterVerbs(node, pool, mastership, self.switchover)
        self.maintenance = MaintenanceVerbs(node, gateway.local)
        self.logs = LogVerbs(node, cluster.events)
        self.differences = DifferenceWatch(node, self.gateway_keys, self._list_running_engines)
        self.cluster_status = ClusterStatusVerbs(
            status, cluster.peers, self.attempts.record, self.differences
        )
        self.metrics_server = MetricsServer(
            node, status.read, lambda: observer.snapshot, self._action_counts, self._poll_cluster_overview
        )
        self.handlers = handlers_of(*self._make_verbs(cluster, policy), self.cluster_status)
        self.handlers |= handlers_of(EngineVerbs(node, observer.build_snapshot, engines.scraper))
        # Last, since its Switchover takes the place of the one that only the master answers.
        self.forwarding = ForwardingVerbs(node, dict(self.handlers))
        self.handlers |= handlers_of(self.forwarding)
        self._control_server: ControlServer | None = None

    def _make_node(
        self,
        settings_file: Path,
        settings: Settings,
        choice: BackendChoice,
        access: HostAccess,
        *,
        witness: bool,
    ) -> Node:
        """Builds the node with its plugins, event log, restart queue, and a supervisor that calls back here."""
        state = Path(settings.paths.state)
        supervisor = Supervisor(
            choice.backend,
            rng=access.rng,
            start_precondition=self._check_start,
            why_occupied=self._why_occupied,
            stop_precondition=self._why_not_stop,
            choose=self._choose_spec,
            expected=self._predict_spec,
            prepare=self._prepare_start,
            prepare_in_place=self._prepare_restart_in_place,
            around_stop=self._drain_around_stop,
            explain_crash=self._explain_crash,
            logs_client_text=self._logs_client_text,
            extra_checks={"meta": self._check_meta, "engine": self._check_engine},
            on_event=self._on_unit_event,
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
        """Returns the objects that have ``@verb`` methods, except for the cluster's status."""
        units = NodeVerbs(
            self.node,
            status=self.status,
            pool=self.pool,
            gateway=self.gateway,
            operations=self.operations,
            l3=self.l3,
            hit_proofs=self.hit_proofs,
            reload=self.reload,
            preview=self.applier.preview,
        )
        verdict = VerdictVerbs(
            self.node, self.judge, self.settings_recorder, self.applier.preview, units.reload
        )
        return (
            units,
            cluster,
            policy,
            self.history_verbs,
            verdict,
            self.logs,
            self.maintenance,
            self.revisions,
        )

    # -- the control socket

    async def open_control_socket(self) -> None:
        """Starts to serve the verbs, and returns. Raises ``StateError``."""
        self._control_server = self.node.access.control_server(
            self.handlers, self.node.runtime_dir / SOCKET_NAME, self.port_filter.admit_operator
        )
        await self._control_server.start()

    async def close_control_socket(self) -> None:
        if self._control_server is not None:
            await self._control_server.close()

    # -- the settings

    async def record_validated(self) -> None:
        """Caches in the runtime directory that the settings files are valid, if they are."""
        await asyncio.to_thread(record_validated, self.node.settings_file, self.node.runtime_dir)

    async def reload(self, restart_changed: bool, origin: Origin | None = None) -> pb.ReloadReply:
        """Reloads the settings, joins the cluster if that is now possible, and follows a changed list of peers.

        With ``restart_changed`` this is an apply: the changed units restart, and their edits count as applied.
        """
        self.tasks.start("record the validated settings", self.record_validated())
        await self.settings_watch.refresh()
        history = self.settings_recorder.refreshed_history()
        if origin is not None and origin.source is Source.ROLLBACK and history.entry(history.returned_to):
            way_back = await plan_way_back(history, history.returned_to)
            origin = origin._replace(relinked=self.history_verbs.find_relinked(way_back))
        reply = await self.applier.reload(restart_changed, origin=origin)
        if restart_changed:
            self.edits.record_apply()
        self.replanner.stop_waiting()
        if self.node.has_tried_planning:
            await self.join_cluster()  # the first plan may have failed, or been standalone
        changed = await self.node.membership.apply_peer_changes()
        if changed:
            self.node.events.add("info", "cluster.peers-changed", changed)
            reply.notes.append(changed)
        # With a plan, the reply has it.
        if self.node.witness and (pending := self.node.membership.pending_change):
            reply.notes.append(pending.text)
        return reply

    async def _apply_revision(self, retired_names: Sequence[str], origin: Origin) -> pb.ReloadReply:
        self.traffic.retire(retired_names)
        return await self.reload(True, origin)

    def _preview_moves(self, settings: Settings, plan: NodePlan) -> tuple[dict[str, str], list[str]]:
        """Returns the deadlocks and the order of the engines that would move onto each other's ports or devices."""
        return self.moves.preview(plan, self.renames.preview_successors(settings, plan))

    # -- the policy and the metrics

    def run_policy(self) -> None:
        """Runs a round of the policy controller, which is built on first use, once planning has been tried.

        Does nothing while the daemon stops.
        """
        # Units that are being stopped need no help.
        if not self.node.has_tried_planning or self.stopping.is_set():
            return
        if self.controller is None:
            self.controller = PolicyController(self.node, self.actions, self.observe, self.scheduler.why_wait)
        self.controller.run_round()

    def run_exporter(self) -> None:
        """Runs the metrics server, from the first attempt to plan until the daemon is told to stop."""
        if self.node.has_tried_planning and not self.stopping.is_set():
            self.metrics_server.run_round()

    async def observe(self) -> Snapshot:
        """Takes and returns a new snapshot, and polls the hit rate curve with the pool's figures."""
        snapshot = await self.observer.step()
        self.curve.poll(snapshot.pool)
        return snapshot

    def _why_healing_waits(self) -> str:
        """Returns why the policy defers its rule for wrong blocks, or ""."""
        return self.controller.decider.why_rule_waits(WRONG_BLOCKS) if self.controller is not None else ""

    def _why_over_budget(self, restart: Restart) -> str:
        """Returns why the policy's budgets do not allow the restart, or "". Before the first plan they allow none."""
        if self.controller is None:
            return "the settings have not been planned yet"
        return self.controller.why_over_budget(restart)

    def _is_taking_revision(self, node: str) -> bool:
        return self.revisions.is_in_progress_on(node)

    def _is_suspect(self, node: str, unit: str) -> bool:
        """Returns whether the engine on that node may hold wrong blocks."""
        return self.healer.is_suspect(node, unit)

    def _action_counts(self) -> Mapping[tuple[str, str], int]:
        """Returns the number of the policy's actions by rule and outcome; empty before the controller exists."""
        return self.controller.counts if self.controller is not None else {}

    def _poll_cluster_overview(self) -> ClusterOverview:
        """Returns the cluster's recent status, or else the nodes that are being asked. Starts a refresh when due."""
        answers = self.cluster_status.poll_status()
        if answers is None:
            return ClusterOverview(awaited=self.cluster_status.known_nodes())
        return ClusterOverview(answers)

    def _bad_change_unix_seconds(self) -> float | None:
        """Returns when this node made the change since which clients are turned away, or ``None``."""
        return self.verdicts.bad_change_unix_seconds()

    def _is_pool_up(self) -> bool:
        """Returns whether the node is in a cluster with a master and the pool is joinable, as far as it needs either."""
        node = self.node
        has_master = node.settings.cluster.mode == "standalone" or bool(node.membership.master)
        needs_pool = node.settings.has_pool and not node.witness
        return (
            has_master
            and not self.entry.needs_to_join
            and not (needs_pool and self.pool.pool_view.state != "joinable")
        )

    def is_steady(self) -> bool:
        """Returns whether the pool is healthy and no unit is changing state, so that slow polling is enough."""
        return self.pool_monitor.is_healthy and STEADY_STATES.issuperset(self.node.supervisor.states())

    # -- the cluster

    async def join_cluster(self) -> None:
        """Joins the cluster of the settings, once: when the node passes its checks, and has a plan or is a witness.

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
            prepare=self.mastership.prepare_takeover,
            switchover_step=self.switchover.take_step,
            drain_pool=self.pool.drains.take_step,
            events=node.events.last,
            logs=self.logs.output_for_peers,
            forward=self.forwarding.answer_peer,
            summary=self.cluster_status.summary,
            change_holders=None if node.witness else self._change_holders,
            report_workers=self.gateway.local.accept_from_peer,
            report_accesses=self.curve.accept_peer_sample,
            revisions=self.revisions.handlers,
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
        self.mastership.update_eligibility()  # before an election can begin
        node.membership.start(node.supervisor.wake, node.events)

    def _list_running_engines(self) -> Sequence[NodeSummary.RunningEngine]:
        return self.cluster_status.running_engines()

    async def _find_guarded_ports(self, ports: Collection[int]) -> Collection[int]:
        return await self.port_filter.find_guarded(ports)

    def _list_missing_engines(self) -> tuple[EngineEntry, ...]:
        return self.differences.missing_entries()

    def _clear_rollout_state(self) -> None:
        """Empties the units' rollout records, in memory."""
        self.attempts.record.engines.clear()

    def facts(self) -> NodeFacts:
        """Returns what this node tells its peers with each heartbeat."""
        facts = dataclasses.replace(
            self.mastership.add_facts(
                self.fit.add_facts(make_node_facts(self.node.plan, self.node.settings))
            ),
            engine_parts=self.preconditions.pool_wait.parts.local_parts,
            engine_keys=self.identity.local_keys,
            part_runs=self.multi_host.local_runs,
            incidents=self.healer.incidents.all,
            proofs=self.hit_proofs.local_facts(),
            ports=self.port_filter.facts(),
            marks=self.maintenance.marks_for_peers(),
        )
        facts = self.attempts.add_facts(facts)
        facts = self.differences.add_facts(facts)
        facts = self.changes.follower_halts.add_facts(facts)
        if self.controller is None:
            return facts
        return self.controller.add_facts(self.sources.add_facts(facts, self.observer.snapshot))

    async def _change_holders(self, change: HolderChange) -> tuple[str, int]:
        """Passes a peer's change of pool holders on to the policy controller, and returns that result.

        Raises ``ActionError`` if the controller has not been started yet.
        """
        if self.controller is None:
            raise ActionError(
                f"{self.node.name} has not started its policy controller yet", code="act.not-yet"
            )
        return await self.controller.change_holders(change)

    # -- callbacks of the supervisor

    def _check_start(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        """Returns the first reason why the unit may not start yet, or ``None``. May begin background checks."""
        cards = self.replanner.why_wait() if spec.kind in {"pool", "engine"} else None
        why = cards or self.multi_host.why_not_start(spec.id)
        why = why or self.preconditions.check_start(spec, views)
        return why or self.ssd.request_check_before_start(spec)

    def _why_occupied(self, spec: UnitSpec) -> str | None:
        """Returns which other engines have the ports or devices of this start, or ``None``."""
        return self.moves.why_not_start(spec)

    async def _choose_spec(self, spec: UnitSpec) -> UnitSpec:
        """Returns the specification to start, planned or last good, and records and publishes the start.

        See ``RevisionSelector.choose_spec``, which may also write files and queue a restart.
        """
        return await self.starts.choose_spec(spec)

    def _predict_spec(self, spec: UnitSpec) -> UnitSpec:
        """Returns the specification that the unit's next start is likely to get, planned or last good."""
        return self.starts.predict_spec(spec)

    async def _prepare_start(self, spec: UnitSpec) -> UnitSpec:
        """Prepares the unit's home and removes its markers, then returns the final specification for the start.

        That has an old revision's paths, the identity of the weights, the pool behind its guard and a new log tag, where
        these apply. A gateway's keys are recorded, and the packet filter is brought up to date.

        Raises:
            UnitError: the start would leave loopback without the packet filter. The supervisor tries again.
        """
        with survive_errors("update the packet filter"):
            await self.port_filter.update()
        if why := self.port_filter.why_not_start(self.starts.chosen_filtered_ports(spec.id)):
            raise UnitError(
                f"it {why}", hint="kvtierctl status says what that lacks", code=FILTER_FAILED.code
            )
        await asyncio.to_thread(homes.prepare_home, self.node.settings.paths.state, spec)
        self.healer.clear_guard_report(spec)  # first, since a marker can be a report with late saves
        remove_markers(self.node.state_dir, spec)
        record_keys = await self.gateway_keys.prepare_start(spec)
        record_keys()  # at once, since no process with the old keys is left
        spec = await self.identity.prepare(self.starts.redirect(spec))
        self.hit_proofs.prepare(spec)
        driver = self._find_driver(spec.plugin or "")
        # A guard that cannot be heard gets no pool.
        spec = with_pool_behind_guard(spec, driver, offers_pool=not self.node.guards.is_left_over(spec.id))
        return self.engines.log_tags.add_new_tag(spec, driver)

    async def _prepare_restart_in_place(self, spec: UnitSpec) -> Callable[[], None]:
        return await self.gateway_keys.prepare_start(spec)

    def _count_failed_loads(self) -> dict[str, int]:
        """Returns the totals of the last snapshot, for the engines that count their failed loads."""
        engines = self.observer.snapshot.engines if self.observer.snapshot else ()
        return {engine.unit: engine.failed_loads for engine in engines if engine.failed_loads is not None}

    def _logs_client_text(self, spec: UnitSpec) -> bool:
        """Returns whether, by the unit's driver, the unit's output may contain text of clients."""
        return logs_client_text(self._find_driver(spec.plugin or ""))

    @contextlib.asynccontextmanager
    async def _drain_around_stop(self, spec: UnitSpec) -> AsyncIterator[None]:
        """Keeps the pool drained, if need be, while the unit stops and until its parts on other hosts have ended."""
        async with self.pool.drains.drain_while_leaving(spec, spec.stop.timeout_seconds) as drains:
            yield
            if drains:
                # An engine's workers on other hosts may end by themselves now, and take their memory along.
                await self.multi_host.wait_for_partners_to_end(spec.id)

    def _why_not_restart(self, restart: Restart) -> str | None:
        """Returns why a safeguard, a refused peer, the engine's new place or parts, or a joining rank defer a restart.

        A failed safeguard defers no crashed or frozen unit. The first wait for a rank starts a time limit and adds an
        event.
        """
        view = self.node.view(restart.unit)
        # A unit that has crashed or is frozen serves nobody, so a safeguard has nothing to protect.
        is_planned_stop = view is not None and view.pid is not None and restart.requester != "watchdog"
        if is_planned_stop and (why := self.table.why_planned_stops_wait()):
            return why
        # Its facts are dropped, so it may be restarting the only other engine.
        if is_planned_stop and (refusals := self.node.membership.network.too_old_peers()):
            return refusals[0].text
        why = self.moves.why_not_restart(restart) or self.multi_host.why_not_restart(restart)
        return why or self.joins.defer_restart_if_joining(restart)

    def _why_not_stop(self, unit_id: str) -> str | None:
        """Returns why the gateway or the engine's other parts defer the unit's stop, or ``None``.

        Begins the drain of an engine that a gateway routes to.
        """
        return self.gateway.drain_before_stop(unit_id) or self.multi_host.why_not_stop(unit_id)

    def _is_on_trial(self, unit: str) -> bool:
        view = self.node.view(unit)
        runs_change = view is not None and not view.stale
        return runs_change and (self.judge.is_judging(unit) or self.verdicts.has_untried_change(unit))

    def _advise_on_outage(self) -> str:
        return self.revisions.advise_on_outage()

    def _why_unfit(self, unit_id: str) -> str:
        """Returns why an engine must get no requests (a hang, a broken part, or the proof of its hits), or ""."""
        if self.engines.hangs.hang_reason(unit_id):
            return "it is hung"
        return self.multi_host.broken_reason(unit_id) or self.hit_proofs.why_unfit(unit_id)

    def _why_hurry_drain(self, unit_id: str) -> str | None:
        """Returns why an engine's restart cannot wait for long answers now, else ``None``."""
        # Also for an engine that is no suspect: it holds the turn, which the healing of the others needs.
        if self.healer.incidents.open:
            return "wrong blocks are being removed"
        return self._why_unfit(unit_id) or None

    def _why_drain_would_be_short(self, unit_id: str) -> str | None:
        """Returns why a restart that began now would not wait for long answers, as far as the engine's state tells."""
        sample = self.engines.scraper.samples.get(unit_id)
        if sample is None or not shows_progress(sample.observation):
            return "its metrics do not tell whether it makes progress"
        return self._why_hurry_drain(unit_id)

    def _why_proof_waits(self, unit_id: str) -> str:
        """Returns why the pool would give the engine's probes no hit now, or ""."""
        if why := self.identity.why_pending(unit_id):
            return why
        if self.healer.incidents.open:
            return "wrong blocks are being removed"
        pool_view = self.pool.pool_view
        is_closed = self.pool.is_unready and (pool_view.state == "down" or pool_view.phase == "recovering")
        if is_closed or self.pool.saves_paused:
            return "the pool is not ready"
        return ""

    def _without_proofs(self, unit_id: str, observation: EngineObservation) -> EngineObservation:
        return self.hit_proofs.without_proofs(unit_id, observation)

    async def _explain_crash(self, spec: UnitSpec, process: UnitProcess, lines: Sequence[str]) -> str:
        return await explain_crash(self.node, self.engines.lines, spec, process, lines)

    async def _check_meta(self, spec: UnitSpec, process: UnitProcess) -> str | None:
        """Returns why the MetaService is not ready, or ``None``."""
        return await self.preconditions.check_meta(spec, process)

    async def _check_engine(self, spec: UnitSpec, process: UnitProcess) -> str | None:
        """Returns why the engine is not ready, or ``None``: it must generate a token and pass the check of its load."""
        # In this order: only a generated token shows that the weights have been loaded.
        why = await self.proof.check(spec, process)
        return why or self.loads.check_readiness(spec, process.instance, self.multi_host.other_parts(spec.id))

    async def _attach_l3(self, unit_id: str, wait_seconds: float) -> None:
        """Attaches the L3 of an engine that was started before its weights were hashed. Raises ``UnitError``."""
        await self.l3.switch(unit_id, on=True, wait_seconds=wait_seconds, by="kvtierd")

    def _report_wrong_blocks(self, unit_id: str, load: UnprovenLoad, why: str) -> None:
        """Tells the healer that the engine's weights changed while they were loaded."""
        self.healer.report_changed_weights(unit_id, load, why)

    def _warn_of_embedding_with_pool(self, spec: UnitSpec) -> None:
        """Adds a warning event if the engine uses the pool. The caller has found that the engine embeds or reranks."""
        if spec.uses_pool:
            message = 'it embeds or reranks, and uses the pool, which few such models can; l3 = "off" in its args ends that'
            self.node.events.add("warning", "engine.embeds", message, unit=spec.id)

    def _find_driver(self, name: str) -> EngineDriver | None:
        return self.node.plugins.drivers.get(name)

    def _on_unit_event(self, event: UnitEvent) -> None:
        """Adds a unit's event to the event log, and tells the watch of the cards when a unit has become ready."""
        self.node.events.add(event.severity, event.kind, event.message, unit=event.unit_id)
        if event.kind == "ready":
            self.preconditions.cards.record_ready(event.unit_id)
