"""Builds the node's components and runs the reconcile loop.

The stages are settings -> inventory -> plan -> hugepages -> files -> units -> tier -> observation. Each round
compares the plan with what runs and starts the work that follows. A fault of the daemon never stops a unit.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path

from kvtierd import __version__
from kvtierd.base.events import EventLog
from kvtierd.base.tasks import Background, repeat, seconds_to_tick, suppressed, surviving
from kvtierd.base.wording import counted
from kvtierd.changes.attempts import Attempts
from kvtierd.changes.hold import ChangeHold
from kvtierd.changes.starts import EngineStarts
from kvtierd.cluster.certificates.identity import own_name
from kvtierd.cluster.coordination import facts_of, make_coordination
from kvtierd.cluster.peers.facts import Farewell, NodeFacts
from kvtierd.cluster.peers.server import HolderChange, RpcHandlers
from kvtierd.control.handlers import handlers_of
from kvtierd.control.server import ControlServer
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.daemon.crashes import explain_crash
from kvtierd.daemon.export.server import MetricsServer
from kvtierd.daemon.export.status import Surroundings
from kvtierd.daemon.gates import Gates, make_start_checks
from kvtierd.daemon.heap import keep_heap_trimmed
from kvtierd.daemon.history_keeper import HistoryKeeper
from kvtierd.daemon.notify import ServiceManager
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
from kvtierd.engines.keys import KeyKeeper
from kvtierd.engines.l3 import L3Control
from kvtierd.engines.load_check import LoadCheck
from kvtierd.engines.monitor import EngineMonitor
from kvtierd.engines.output_parser import logs_client_text
from kvtierd.engines.probes import EngineProbes
from kvtierd.engines.proof import GenerationProof
from kvtierd.engines.whole import MultiHostEngines
from kvtierd.errors import ActionError, KvtierError
from kvtierd.gateway.membership import GatewayMembership
from kvtierd.memcache import traces
from kvtierd.node import homes
from kvtierd.node.adjusted import adjustments_file, read_adjustments
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.assembly import SOCKET_NAME
from kvtierd.node.carry_out import last_plan
from kvtierd.node.identities import Identities, UnprovenLoad
from kvtierd.node.pool_fit import PoolFit
from kvtierd.node.replanning import Replanner
from kvtierd.node.restart_queue import Constraints, Restart, RestartQueue
from kvtierd.node.restart_record import RestartRecord
from kvtierd.node.settings_watch import SettingsWatch
from kvtierd.node.state import Node
from kvtierd.observe.observer import Observer
from kvtierd.observe.snapshot import Snapshot
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.plugins import load_plugins
from kvtierd.policy.actions import NodeActions
from kvtierd.policy.controller import PolicyController
from kvtierd.policy.healing.healer import Healer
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
from kvtierd.settings import Settings
from kvtierd.settings.runtime_dir import record_validated
from kvtierd.units.backend import UnitProcess
from kvtierd.units.choice import Choice
from kvtierd.units.shutdown import is_shutting_down
from kvtierd.units.supervisor import Supervisor
from kvtierd.units.unit_state import UnitState
from kvtierd.units.views import UnitEvent, UnitView

ROUND_SECONDS = 1.0  # in steady state; a change of a unit wakes the loop at once
BUSY_ROUND_SECONDS = 0.5  # while a unit or the tier is changing
RECOVERY_ROUND_SECONDS = 0.1  # while clients are held up because the MetaService died
STEADY_STATES = frozenset({UnitState.READY, UnitState.STOPPED, UnitState.FAILED})
STOP_ALL_SECONDS = 60.0
FILES_SECONDS = 4.0  # between two looks at the free space and the settings file
NO_BUDGET = Constraints(over_budget=lambda _: "the settings have not been planned yet")


class NodeDaemon:
    """Owns the components of one node and calls them in order.

    Each component gets what it needs when it is built. One that must ask a later one gets a method of this class.
    """

    def __init__(
        self, settings_file: Path, settings: Settings, choice: Choice, *, witness: bool = False
    ) -> None:
        probes = EngineProbes(self._driver)
        self._proof = GenerationProof(probes, self._warn_of_embedding_with_pool)
        self.node = node = self._make_node(settings_file, settings, choice, witness=witness)

        self._pool = pool = PoolLink(node)
        self._applier = SettingsApplier(
            node, pool.follow_plan, self._all_workers, self._refresh_workers, self._why_halted
        )
        self._restart_record = RestartRecord(node, self._applier.restart_changed)
        self._storage = StorageWatch(node)
        self._settings_watch = SettingsWatch(node)
        self._replanner = Replanner(node, self._applier, self._join_cluster)
        self._fit = PoolFit(node, self._applier)
        self._mastership = mastership = Mastership(node, pool)
        self._switchover = SwitchoverSteps(node, pool, mastership)
        self._tier = TierMonitor(node, pool, mastership)
        self._joins = JoinWait(node, pool)
        self._freezes = FreezeWatch(node, pool)
        self._clients = ClientWatcher(node, pool, mastership)
        self._curve = CurveFeed(node, pool)

        identities = Identities(node.state, node.events.damaged)
        self._attempts = Attempts(node, identities)
        self._hold = ChangeHold(node, self._attempts, identities)
        self._starts = EngineStarts(node, self._attempts, identities)
        self._loads = LoadCheck(node, identities, self._report_wrong_blocks)
        self._keys = KeyKeeper(node, identities, self._loads, self._starts.old_keys)
        self._engines = engines = EngineMonitor(node, pool, probes, lambda: self._healer.incidents.open)
        l3 = L3Control(node, pool, engines.scraper, identities)
        self._history = HistoryKeeper(node, self._attempts.history)
        self._whole = MultiHostEngines(node)
        self._gateway = gateway = GatewayMembership(
            node, self._why_unfit, engines.hangs.suspicion, self._starts.old_worker
        )
        self._gates = Gates(node, pool, mastership, gateway.local, make_start_checks(node), self._fit)

        self._healer: Healer = Healer(
            node, pool, self._keys, engines.lines.failed_loads, self._why_healing_waits
        )
        self._sources = NodeSources(node, pool, engines, self._curve, gateway.local)
        sources = dataclasses.replace(self._sources.sources(), healing=self._healer.snapshot)
        self._observer = observer = Observer(sources, state_dir=node.state)
        self._ssd = SsdMonitor(node, self._applier, pool, observer.current)
        self._actions = NodeActions(node, self._applier, pool, l3, lambda: observer.snapshot)
        # Built after the first plan, because its journal needs the node's name.
        self._controller: PolicyController | None = None

        self._operations = UnitOperations(node, pool, gateway, engines.scraper, self._whole)
        self._restarter = Restarter(node, pool, gateway, self._operations)
        policy = PolicyVerbs(self.node, self._gateway, lambda: self._controller)
        status = StatusCollector(
            node,
            pool,
            self._gates,
            engines,
            self._keys,
            gateway,
            observer,
            self._restart_record,
            self._storage,
            self._settings_watch,
            choice.note,
            self._exporter_problem,
            self._whole,
            policy.decisions,
            self._healer.problems,
            start_notes=self._starts.notes,
        )
        cluster = ClusterVerbs(node, pool, mastership, self._switchover)
        self._cluster_status = ClusterStatusVerbs(status, cluster.peers, self._attempts.history)
        self._metrics_server = MetricsServer(
            node, status.read, lambda: observer.snapshot, self._action_counts, self._surroundings
        )
        self._handlers = handlers_of(*self._make_verbs(status, cluster, policy, l3), self._cluster_status)
        self._stopping = asyncio.Event()
        self._tasks = Background()

    def _make_node(self, settings_file: Path, settings: Settings, choice: Choice, *, witness: bool) -> Node:
        state = Path(settings.paths.state)
        supervisor = Supervisor(
            choice.backend,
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
        restarts = RestartQueue(
            units=lambda: {view.id: view for view in supervisor.views()},
            connected=lambda view: self._pool.recovery.connected(view.id, view.instance),
            routing=lambda: self._gateway,
            constraints=lambda: self._controller.restart_constraints() if self._controller else NO_BUDGET,
            other_parts=self._why_not_restart,
            changes=lambda: self._hold,
        )
        return Node(
            settings_file=settings_file,
            settings=settings,
            plugins=load_plugins(),
            events=EventLog(state),
            backend=choice.backend,
            supervisor=supervisor,
            restarts=restarts,
            adjusted=read_adjustments(adjustments_file(state)),
            witness=witness,
        )

    def _make_verbs(
        self, status: StatusCollector, cluster: ClusterVerbs, policy: PolicyVerbs, l3: L3Control
    ) -> tuple[object, ...]:
        units = NodeVerbs(
            self.node,
            status=status,
            pool=self._pool,
            gateway=self._gateway,
            operations=self._operations,
            l3=l3,
            reload=self._reload,
            preview=self._applier.preview,
        )
        history = HistoryVerbs(self.node, self._history, self._applier)
        return units, cluster, policy, history, LogVerbs(self.node, cluster.events)

    # -- start and stop

    async def run(self, service: ServiceManager) -> None:
        """Runs until SIGTERM or SIGINT. Units keep running unless ``stop_units_on_exit`` is set.

        Raises:
            KvtierError: the control socket cannot be used, or the units cannot be listed.
        """
        server = ControlServer(self._handlers, self.node.runtime / SOCKET_NAME)
        try:
            await self._start(server, service)
            await self._loop(service)
            # Before the shutdown, which closes the coordinator and the network that this needs.
            await self._mastership.extend_lease()
        finally:
            service.stopping()
            await self._shut_down(server)

    async def _start(self, server: ControlServer, service: ServiceManager) -> None:
        """Adopts running units under the saved plan, opens the control socket and begins planning."""
        node = self.node
        # Each step needs earlier ones: the pool link is built from the plan, and joining the cluster reads
        # the plan and whether a MetaService was adopted. Readiness is reported once socket and signals work.
        adopted = await node.supervisor.adopt()
        node.put_plan(last_plan(node.settings, node.events.damaged))
        await self._pool.follow_plan()
        self._join_cluster()  # early, to renew the lease that the previous daemon held
        await server.start()
        self._watch_signals(service)
        node.events.add(
            "info",
            "daemon.started",
            f"kvtierd {__version__} started, {counted(len(adopted), 'running unit')} found",
        )
        service.ready()
        self._watch_files()
        if not node.witness:
            # In the background: a hung npu-smi must block neither the watchdog nor supervision.
            self._tasks.start("plan", self._plan())

    def _watch_signals(self, service: ServiceManager) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop)
        loop.add_signal_handler(
            signal.SIGHUP, lambda: self._tasks.start("reload", self._reload_by_signal(service))
        )

    def _stop(self) -> None:
        self._stopping.set()
        self.node.supervisor.wake()

    async def _plan(self) -> None:
        await self._replanner.first(
            cold=self.node.supervisor.running_digests().keys() <= {META_ID, ENDPOINT_ID}
        )
        self._gates.start_checks.begin()
        await self._record_validated()
        self._tasks.start("trim the heap", keep_heap_trimmed())
        self._keep_logs_pruned()
        await self._replanner.run()

    def _repeat(self, name: str, period_seconds: float, work: Callable[[], Awaitable[object]]) -> None:
        self._tasks.start(name, repeat(name, period_seconds, work))

    def _watch_files(self) -> None:
        self._repeat("watch the free space", FILES_SECONDS, self._storage.check)
        self._repeat("watch the settings file", FILES_SECONDS, self._settings_watch.refresh)

    def _keep_logs_pruned(self) -> None:
        self._repeat("prune MemCache's traces", traces.PRUNE_SECONDS, self._prune_traces)
        self._repeat("trim the units' logs", traces.PRUNE_SECONDS, self._trim_logs)

    async def _prune_traces(self) -> None:
        units = self.node.plan.units if self.node.plan is not None else ()
        for root in {unit.namespace for unit in units if unit.kind == "pool" or unit.uses_pool}:
            await asyncio.to_thread(traces.prune_traces, root)

    async def _trim_logs(self) -> None:
        await asyncio.to_thread(homes.trim_logs, self.node.settings.paths.state)

    async def _record_validated(self) -> None:
        await asyncio.to_thread(record_validated, self.node.settings_file, self.node.runtime)

    async def _reload(self, restart_changed: bool) -> pb.ReloadReply:
        self._tasks.start("record the validated settings", self._record_validated())
        await self._settings_watch.refresh()
        reply = await self._applier.reload(restart_changed)
        self._replanner.stop_waiting()
        if self.node.planned:
            self._join_cluster()  # the first plan may have failed, or been standalone
        changed = await self.node.membership.follow_peers()
        if changed:
            self.node.events.add("info", "cluster.peers-changed", changed)
            reply.notes.append(changed)
        if note := self.node.membership.outdated:
            reply.notes.append(note)
        return reply

    async def _reload_by_signal(self, service: ServiceManager) -> None:
        service.reloading(time.monotonic())
        try:
            with suppressed("reload the settings", KvtierError):  # it is in the events and in status
                await self._reload(False)
        finally:
            service.ready()

    async def _shut_down(self, server: ControlServer) -> None:
        node = self.node
        # Units stop first: that takes rounds, and a round uses the components that are closed below.
        host_shuts_down = node.backend.name == "systemd" and await is_shutting_down()
        if host_shuts_down:
            # systemd stops the units when this daemon has ended, and not before.
            looping = self._tasks.start("keep the lease while draining", self._loop_while_stopping())
            await self._pool.drains.before_shutdown()
            looping.cancel()
        elif node.settings.daemon.stop_units_on_exit and node.planned:
            looping = self._tasks.start("supervise while stopping", self._loop_while_stopping())
            with suppressed("stop all units", KvtierError):
                await self._operations.stop_all(STOP_ALL_SECONDS, persist=False)
            looping.cancel()
        await self._say_farewell(host_shuts_down=host_shuts_down)
        # Background work is cancelled before the components that it calls are closed.
        self._restarter.cancel()
        self._hold.cancel()
        self._attempts.cancel()
        self._whole.cancel()
        self._pool.drains.cancel()
        self._loads.cancel()
        self._ssd.job.cancel()
        self._fit.job.cancel()
        self._healer.quarantine.job.cancel()
        self._healer.unconfirmed.job.cancel()
        self._cluster_status.job.cancel()
        self._tasks.cancel()
        await self._history.job.close()
        await self._metrics_server.close()
        if self._controller is not None:
            await self._controller.close()
        await self._observer.close()
        await self._curve.job.close()
        # Before the membership: the last report to the gateways travels over the cluster's links.
        await self._gateway.close()
        await node.membership.close()
        await self._gates.close()
        await self._proof.close()
        await self._engines.close()
        await self._pool.close()
        await server.close()
        # Last, since the components above use the supervisor, and the supervisor uses the backend.
        await node.supervisor.close()
        await node.backend.close()
        node.events.add("info", "daemon.stopped", "kvtierd stopped; units that run go on")

    async def _say_farewell(self, *, host_shuts_down: bool) -> None:
        node = self.node
        # A daemon that ends because of an error also shuts down, and must read as a fault.
        if not self._stopping.is_set() or not node.membership.clustered:
            return
        nothing_runs_on = host_shuts_down or node.witness or node.is_stopped
        with surviving("say farewell to the peers"):
            await node.membership.network.say_farewell(Farewell.HOST if nothing_runs_on else Farewell.DAEMON)

    async def _loop_while_stopping(self) -> None:
        while True:
            await self._try_round()
            await asyncio.sleep(RECOVERY_ROUND_SECONDS)

    # -- the loop

    async def _loop(self, service: ServiceManager) -> None:
        while not self._stopping.is_set():
            succeeded = await self._try_round()
            if succeeded:
                service.alive()  # so if every round fails, the watchdog restarts the daemon
            else:
                await asyncio.sleep(BUSY_ROUND_SECONDS)
            service.status(self._status_line())
            await self.node.supervisor.wait(min(self._pause_seconds(), service.ping_seconds))

    async def _try_round(self) -> bool:
        """Returns whether the round succeeded. A bug in it must not end supervision."""
        succeeded = False
        with surviving("supervise the node"):
            await self._round()
            succeeded = True
        return succeeded  # noqa: RET504 - also reached when the round has failed

    async def _round(self) -> None:
        plan = self.node.plan
        if plan is None:
            await self.node.supervisor.step(None)
            self._restarter.round(None)
            self._history.round()
            return
        await self._switchover.delay_round()
        # Mastership suspends or resumes the MetaService, and the supervisor's step acts on that. The
        # components after the step see the units as it has left them.
        await self._mastership.round()
        self._healer.round()  # an engine that starts after a healing must not count as having missed it
        await self.node.supervisor.step_if_needed(self._gates.pool_wait.units(plan))
        self._attempts.round(plan)
        self._fit.round()
        self._gates.cards.observe(self._observer.npus)
        self._loads.round()
        self._keys.round(plan)
        self._healer.round()
        self._whole.round(plan)
        self._ssd.round()
        self._history.round()
        self._gateway.round()
        await self._tier.round(steady=self._is_steady())
        self._engines.round(plan)
        self._clients.round(plan)
        self._freezes.round()
        self._gates.pool_memory.round(plan)
        self._run_policy()
        self._restart_record.round(plan)
        # After the components that queue restarts, so that these can begin in the same round.
        self._hold.round(plan)
        self._restarter.round(self._controller)
        self._gateway.round()  # a restart may have asked for its turn

    def _run_policy(self) -> None:
        """Runs the policy controller and the metrics server, after the first attempt to plan."""
        if not self.node.planned or self._stopping.is_set():  # units that are being stopped need no help
            return
        if self._controller is None:
            self._controller = PolicyController(self.node, self._actions, self._observe)
        self._controller.round()
        self._metrics_server.round()

    async def _observe(self) -> Snapshot:
        snapshot = await self._observer.step()
        self._curve.poll(snapshot.pool)
        return snapshot

    def _why_healing_waits(self) -> str:
        return self._controller.decider.why_held_back(WRONG_BLOCKS) if self._controller is not None else ""

    def _action_counts(self) -> Mapping[tuple[str, str], int]:
        return self._controller.counts if self._controller is not None else {}

    def _surroundings(self) -> Surroundings:
        answers = self._cluster_status.recent()
        if answers is None:
            return Surroundings(awaited=self._cluster_status.known_nodes())
        return Surroundings(answers)

    def _exporter_problem(self) -> str:
        return self._metrics_server.problem

    async def _why_halted(self, settings: Settings, plan: NodePlan, units: list[str]) -> dict[str, str]:
        return await self._hold.preview(settings, plan, units)

    async def _refresh_workers(self) -> None:
        await self._gateway.refresh()

    def _all_workers(self) -> list[pb.GatewayWorker]:
        return self._gateway.all_workers()

    def _pause_seconds(self) -> float:
        if self._is_steady():
            return seconds_to_tick(ROUND_SECONDS)
        clients_blocked = self._pool.tier.phase == "recovering" or not self._tier.endpoint_is_open
        pause_seconds = RECOVERY_ROUND_SECONDS if clients_blocked else BUSY_ROUND_SECONDS
        return min(pause_seconds, self._mastership.due_in_seconds())

    def _is_steady(self) -> bool:
        """The tier is healthy and no unit is changing state, so slow polling is enough."""
        return self._tier.healthy and STEADY_STATES.issuperset(self.node.supervisor.states())

    def _status_line(self) -> str:
        states = self.node.supervisor.states()
        ready = sum(state is UnitState.READY for state in states)
        tier = f"tier {self._pool.tier.state.replace('_', ' ')}" if self.node.settings.has_pool else "no pool"
        return f"{tier}; {ready} of {len(states)} units ready"

    # -- the cluster

    def _join_cluster(self) -> None:
        """Joins the cluster of the settings, once: as soon as there is one and the node knows its own name.

        Raises:
            ClusterError: the settings are not safe, or a stored epoch is damaged.
        """
        node = self.node
        if node.membership.clustered or node.settings.cluster.mode == "standalone":
            return
        if node.plan is None and not node.witness:
            return
        handlers = RpcHandlers(
            prepare=self._mastership.prepare,
            switchover_step=self._switchover.take,
            drain_pool=self._pool.drains.take,
            events=node.events.last,
            summary=self._cluster_status.summary,
            change_holders=None if node.witness else self._change_holders,
            report_workers=self._gateway.local.accept_from_peer,
            report_accesses=self._curve.accept,
        )
        name = node.name or own_name(node.settings)
        meta = node.view(META_ID)
        meta_runs = meta is not None and meta.pid is not None
        node.membership.join(
            make_coordination(
                node.settings, name, self._facts, handlers, witness=node.witness, meta_runs=meta_runs
            )
        )
        self._mastership.update_fitness()  # before an election can begin
        node.membership.start(node.supervisor.wake, node.events)

    def _facts(self) -> NodeFacts:
        """What this node tells its peers with each heartbeat."""
        facts = dataclasses.replace(
            self._mastership.add_facts(self._fit.add_facts(facts_of(self.node.plan, self.node.settings))),
            engine_parts=self._gates.pool_wait.parts.own,
            engine_keys=self._keys.own,
            part_runs=self._whole.own,
            attempts=self._attempts.history.own,
            incidents=self._healer.incidents.all,
        )
        if self._controller is None:
            return facts
        return self._controller.add_facts(self._sources.add_facts(facts, self._observer.snapshot))

    async def _change_holders(self, change: HolderChange) -> tuple[str, int]:
        if self._controller is None:
            raise ActionError(
                f"{self.node.name} has not started its policy controller yet", code="act.not-yet"
            )
        return await self._controller.change_holders(change)

    # -- callbacks of the supervisor

    def _why_not_start(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        cards = self._replanner.why_wait() if spec.kind in {"pool", "engine"} else None
        why = cards or self._whole.why_not_start(spec.id)
        return why or self._gates.why_not(spec, views) or self._ssd.why_not_start(spec)

    async def _choose(self, spec: UnitSpec) -> UnitSpec:
        return await self._starts.choose(spec)

    def _expected(self, spec: UnitSpec) -> UnitSpec:
        return self._starts.expected(spec)

    async def _prepare(self, spec: UnitSpec) -> UnitSpec:
        await asyncio.to_thread(homes.prepare_home, self.node.settings.paths.state, spec)
        spec = await self._keys.prepare(self._starts.redirect(spec))
        return self._engines.log_tags.add_new_tag(spec, self._driver(spec.plugin or ""))

    def _logs_client_text(self, spec: UnitSpec) -> bool:
        return logs_client_text(self._driver(spec.plugin or ""))

    @contextlib.asynccontextmanager
    async def _around_stop(self, spec: UnitSpec) -> AsyncIterator[None]:
        async with self._pool.drains.while_leaving(spec, spec.stop.timeout_seconds) as drains:
            yield
            if drains:
                # An engine's workers on other hosts may end by themselves now, and take their memory along.
                await self._whole.wait_for_partners_to_end(spec.id)

    def _why_not_restart(self, restart: Restart) -> str | None:
        return self._whole.why_not_restart(restart) or self._joins.why_not_restart(restart)

    def _why_not_stop(self, unit_id: str) -> str | None:
        return self._gateway.why_not_stop(unit_id) or self._whole.why_not_stop(unit_id)

    def _why_unfit(self, unit_id: str) -> str:
        return "it is hung" if self._engines.hangs.reason(unit_id) else self._whole.broken(unit_id)

    async def _explain_crash(self, spec: UnitSpec, process: UnitProcess, lines: Sequence[str]) -> str:
        return await explain_crash(self.node, self._engines.lines, spec, process, lines)

    async def _check_meta(self, spec: UnitSpec, process: UnitProcess) -> str | None:
        return await self._gates.check_meta(spec, process)

    async def _check_engine(self, spec: UnitSpec, process: UnitProcess) -> str | None:
        # In this order: only a generated token shows that the weights have been loaded.
        why = await self._proof.check(spec, process)
        return why or self._loads.why_not_ready(spec, process.instance, self._whole.others(spec.id))

    def _report_wrong_blocks(self, unit_id: str, load: UnprovenLoad, why: str) -> None:
        self._healer.weights_changed(unit_id, load, why)

    def _warn_of_embedding_with_pool(self, spec: UnitSpec) -> None:
        if spec.uses_pool:
            message = 'it embeds or reranks, and uses the pool, which few such models can; l3 = "off" in its args ends that'
            self.node.events.add("warning", "engine.embeds", message, unit=spec.id)

    def _driver(self, name: str) -> EngineDriver | None:
        return self.node.plugins.drivers.get(name)

    def _unit_event(self, event: UnitEvent) -> None:
        self.node.events.add(event.severity, event.kind, event.message, unit=event.unit_id)
        if event.kind == "ready":
            self._gates.cards.became_ready(event.unit_id)
