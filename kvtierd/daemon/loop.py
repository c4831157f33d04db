"""Starts the daemon, runs the reconcile loop, and shuts down.

The stages are settings -> inventory -> plan -> hugepages -> files -> units -> pool -> observation. Each round
compares the plan with what runs and starts the work that follows. A fault of the daemon never stops a unit.
``wiring`` builds the components, and ``components`` lists their steps.
"""

import asyncio
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path

from kvtierd import __version__
from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import repeat, seconds_to_tick, suppress_and_log, survive_errors
from kvtierd.base.wording import pluralize
from kvtierd.cluster.peers.facts import ShutdownNotice
from kvtierd.daemon.components import list_components
from kvtierd.daemon.heap import keep_heap_trimmed
from kvtierd.daemon.notify import ServiceManager
from kvtierd.daemon.wiring import Wiring
from kvtierd.errors import KvtierError
from kvtierd.memcache import traces
from kvtierd.node import homes
from kvtierd.node.access import HostAccess
from kvtierd.node.state import FallbackSettings
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.settings import Settings
from kvtierd.units.backend_choice import BackendChoice
from kvtierd.units.host_shutdown import is_shutting_down
from kvtierd.units.unit_state import UnitState

ROUND_SECONDS = 1.0  # in steady state; a change of a unit wakes the loop at once
BUSY_ROUND_SECONDS = 0.5  # while a unit or the pool is changing
RECOVERY_ROUND_SECONDS = 0.1  # while clients are held up because the MetaService died
STOP_ALL_SECONDS = 60.0
JOIN_AGAIN_SECONDS = 2.0
FILES_SECONDS = 4.0  # between two looks at the free space and the settings file


class NodeDaemon:
    """Runs the components of one node, which are the attributes of ``parts``."""

    def __init__(
        self,
        settings_file: Path,
        settings: Settings,
        choice: BackendChoice,
        *,
        witness: bool = False,
        access: HostAccess | None = None,
        fallback: FallbackSettings | None = None,
    ) -> None:
        access = access or HostAccess()
        self.parts = Wiring(settings_file, settings, choice, access, witness=witness, fallback=fallback)
        self.parts.table.fill(list_components(self.parts))
        self.node = self.parts.node

    # -- start and stop

    async def run(self, service: ServiceManager) -> None:
        """Runs until SIGTERM or SIGINT. Units keep running unless ``stop_units_on_exit`` is set.

        In mode lease, a master whose MetaService runs on extends its lease before the shutdown.

        Raises:
            KvtierError: the control socket cannot be used, or the units cannot be listed.
        """
        try:
            await self._start(service)
            await self._run_until_stopped(service)
            # Before the shutdown, which closes the coordinator and the network that this needs.
            await self.parts.mastership.extend_lease()
        finally:
            service.notify_stopping()
            await self._shut_down()

    async def _start(self, service: ServiceManager) -> None:
        """Adopts running units, joins the cluster, opens the control socket, reports ready and begins planning.

        Also installs the signal handlers and starts the periodic tasks. A witness accepts its settings and plans
        nothing.
        """
        node = self.node
        # Each step needs earlier ones: joining the cluster reads the adopted units and may cut another node's
        # plan down to them, and the pool link is built from what is left.
        # Readiness is reported once socket and signals work.
        adopted = await node.supervisor.adopt()
        self.parts.entry.restore_plan()
        await self.parts.join_cluster()  # early, to renew the lease that the previous daemon held
        await self.parts.pool.follow_plan()
        await self.parts.open_control_socket()
        self._install_signal_handlers(service)
        node.events.add(
            "info",
            "daemon.started",
            f"kvtierd {__version__} started, {pluralize(len(adopted), 'running unit')} found",
        )
        if problem := self.parts.settings_watch.problem:
            node.events.add("error", "daemon.fallback", problem.text)
        service.notify_ready()
        self._watch_files()
        if self.parts.entry.needs_to_join:  # its address or certificate may come later
            self._start_periodic_task("join the cluster", JOIN_AGAIN_SECONDS, self.parts.join_cluster)
        if node.witness:
            self.parts.tasks.start("keep the settings", self._accept_witness_settings())
        else:
            # In the background: a hung npu-smi must block neither the watchdog nor supervision.
            self.parts.tasks.start("plan", self._run_planning())

    def _install_signal_handlers(self, service: ServiceManager) -> None:
        """Makes SIGTERM and SIGINT stop the daemon, and SIGHUP reload the settings."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._request_stop)
        loop.add_signal_handler(
            signal.SIGHUP, lambda: self.parts.tasks.start("reload", self._reload_by_signal(service))
        )

    def _request_stop(self) -> None:
        self.parts.stopping.set()
        self.node.supervisor.wake()

    async def _accept_witness_settings(self) -> None:
        """Accepts the settings, as a node's first plan does, so that a later boot or rollback can return to them."""
        with suppress_and_log("read the settings", KvtierError):  # it is in status
            await self.parts.applier.reload(False, is_first=True)

    async def _run_planning(self) -> None:
        """Makes the first plan, begins the start checks and the trimming of heap and logs, then runs the replanner."""
        await self.parts.replanner.make_first_plan(
            cold=self.node.supervisor.running_digests().keys() <= {META_ID, ENDPOINT_ID}
        )
        self.parts.preconditions.start_checks.start_first_run()
        await self.parts.record_validated()
        if self.node.access.owns_process:
            self.parts.tasks.start("trim the heap", keep_heap_trimmed())
        self._start_log_pruning()
        await self.parts.replanner.run()

    def _start_periodic_task(
        self, name: str, period_seconds: float, work: Callable[[], Awaitable[object]]
    ) -> None:
        self.parts.tasks.start(name, repeat(name, period_seconds, work))

    def _watch_files(self) -> None:
        """Starts the periodic checks of the free space, the settings file and the gateway's keys."""
        self._start_periodic_task("watch the free space", FILES_SECONDS, self.parts.storage.check)
        self._start_periodic_task("watch the settings file", FILES_SECONDS, self.parts.settings_watch.refresh)
        self._start_periodic_task("watch the gateway's keys", FILES_SECONDS, self.parts.gateway_keys.refresh)

    def _start_log_pruning(self) -> None:
        self._start_periodic_task("prune MemCache's traces", traces.PRUNE_SECONDS, self._prune_traces)
        self._start_periodic_task("trim the units' logs", traces.PRUNE_SECONDS, self._trim_unit_logs)

    async def _prune_traces(self) -> None:
        """Prunes MemCache's trace files of the pool holders and of the units that use the pool."""
        units = self.node.plan.units if self.node.plan is not None else ()
        for root in {unit.namespace for unit in units if unit.kind == "pool" or unit.uses_pool}:
            await asyncio.to_thread(traces.prune_traces, root)

    async def _trim_unit_logs(self) -> None:
        await asyncio.to_thread(homes.trim_logs, self.node.settings.paths.state)

    async def _reload_by_signal(self, service: ServiceManager) -> None:
        """Reloads the settings without restarts, and tells systemd. A refusal shows only in events and status."""
        service.notify_reloading(monotonic_seconds())
        try:
            with suppress_and_log("reload the settings", KvtierError):  # it is in the events and in status
                await self.parts.reload(False)
        finally:
            service.notify_ready()

    async def _shut_down(self) -> None:
        """Sends the peers a shutdown notice, and closes all components.

        Before that, drains the pool if the host shuts down, or else stops all units if ``stop_units_on_exit`` is set.
        """
        node = self.node
        # Units stop first: that takes rounds, and a round uses the components that are closed below.
        host_shuts_down = node.backend.name == "systemd" and await is_shutting_down()
        if host_shuts_down:
            # systemd stops the units when this daemon has ended, and not before.
            looping = self.parts.tasks.start("keep the lease while draining", self._loop_while_stopping())
            await self.parts.pool.drains.drain_before_shutdown()
            looping.cancel()
        elif node.settings.daemon.stop_units_on_exit and node.has_tried_planning:
            looping = self.parts.tasks.start("supervise while stopping", self._loop_while_stopping())
            with suppress_and_log("stop all units", KvtierError):
                await self.parts.operations.stop_all(STOP_ALL_SECONDS, persist=False)
            looping.cancel()
        await self._send_shutdown_notice(host_shuts_down=host_shuts_down)
        await self.parts.table.close()
        node.events.add("info", "daemon.stopped", "kvtierd stopped; units that run go on")

    async def _send_shutdown_notice(self, *, host_shuts_down: bool) -> None:
        """Tells the peers whether the whole host or only the daemon stops, if the stop was asked for.

        A witness or a stopped node always reports that the host stops.
        """
        node = self.node
        # A daemon that ends because of an error also shuts down, and must read as a fault.
        if not self.parts.stopping.is_set() or not node.membership.is_clustered:
            return
        nothing_runs_on = host_shuts_down or node.witness or node.is_stopped
        with survive_errors("say farewell to the peers"):
            await node.membership.network.announce_shutdown(
                ShutdownNotice.HOST if nothing_runs_on else ShutdownNotice.DAEMON
            )

    async def _loop_while_stopping(self) -> None:
        """Runs rounds at short intervals until cancelled, so that stops and drains go on during the shutdown."""
        while True:
            await self.run_round()
            await asyncio.sleep(RECOVERY_ROUND_SECONDS)

    # -- the loop

    async def _run_until_stopped(self, service: ServiceManager) -> None:
        """Runs rounds until the daemon is told to stop, and sends systemd the status line and watchdog pings.

        A round in which supervision fails sends no ping.
        """
        while not self.parts.stopping.is_set():
            is_supervised = await self.run_round()
            if is_supervised:
                # Also while another step fails: a restart by the watchdog would not cure that.
                service.ping_watchdog()
            else:
                await asyncio.sleep(BUSY_ROUND_SECONDS)
            service.set_status(self._status_line())
            await self.node.supervisor.wait(min(self._seconds_to_next_round(), service.ping_seconds))

    async def run_round(self) -> bool:
        """Runs each component's step once, and returns whether supervision worked."""
        return await self.parts.table.run_round(self.node.plan)

    def _seconds_to_next_round(self) -> float:
        """Returns the pause after a round: longest in steady state, shortest while the pool's clients are blocked."""
        if self.parts.is_steady():
            return seconds_to_tick(ROUND_SECONDS)
        clients_blocked = (
            self.parts.pool.pool_view.phase == "recovering" or not self.parts.pool_monitor.is_endpoint_open
        )
        pause_seconds = RECOVERY_ROUND_SECONDS if clients_blocked else BUSY_ROUND_SECONDS
        return min(pause_seconds, self.parts.mastership.seconds_until_meta_start())

    def _status_line(self) -> str:
        """Returns the line for ``systemctl status``: the pool's state, and how many units are ready."""
        states = self.node.supervisor.states()
        ready = sum(state is UnitState.READY for state in states)
        tier = (
            f"tier {self.parts.pool.pool_view.state.replace('_', ' ')}"
            if self.node.settings.has_pool
            else "no pool"
        )
        return f"{tier}; {ready} of {len(states)} units ready"
