"""Starts the daemon, runs the reconcile loop, and shuts down.

The stages are settings -> inventory -> plan -> hugepages -> files -> units -> tier -> observation. Each round
compares the plan with what runs and starts the work that follows. A fault of the daemon never stops a unit.
``wiring`` builds the components, and ``components`` lists their steps.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Awaitable, Callable
from pathlib import Path

from kvtierd import __version__
from kvtierd.base.clock import monotonic_seconds
from kvtierd.base.tasks import repeat, seconds_to_tick, suppressed, surviving
from kvtierd.base.wording import counted
from kvtierd.cluster.peers.facts import Farewell
from kvtierd.daemon.components import list_components
from kvtierd.daemon.heap import keep_heap_trimmed
from kvtierd.daemon.notify import ServiceManager
from kvtierd.daemon.wiring import Wiring
from kvtierd.errors import KvtierError
from kvtierd.memcache import traces
from kvtierd.node import homes
from kvtierd.node.access import HostAccess
from kvtierd.node.state import Fallback
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.settings import Settings
from kvtierd.units.choice import Choice
from kvtierd.units.shutdown import is_shutting_down
from kvtierd.units.unit_state import UnitState

ROUND_SECONDS = 1.0  # in steady state; a change of a unit wakes the loop at once
BUSY_ROUND_SECONDS = 0.5  # while a unit or the tier is changing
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
        choice: Choice,
        *,
        witness: bool = False,
        access: HostAccess | None = None,
        fallback: Fallback | None = None,
    ) -> None:
        access = access or HostAccess()
        self.parts = Wiring(settings_file, settings, choice, access, witness=witness, fallback=fallback)
        self.parts.table.fill(list_components(self.parts))
        self.node = self.parts.node

    # -- start and stop

    async def run(self, service: ServiceManager) -> None:
        """Runs until SIGTERM or SIGINT. Units keep running unless ``stop_units_on_exit`` is set.

        Raises:
            KvtierError: the control socket cannot be used, or the units cannot be listed.
        """
        try:
            await self._start(service)
            await self._loop(service)
            # Before the shutdown, which closes the coordinator and the network that this needs.
            await self.parts.mastership.extend_lease()
        finally:
            service.stopping()
            await self._shut_down()

    async def _start(self, service: ServiceManager) -> None:
        """Adopts running units under the saved plan, opens the control socket and begins planning."""
        node = self.node
        # Each step needs earlier ones: joining the cluster reads the adopted units and may cut another node's
        # plan down to them, and the pool link is built from what is left.
        # Readiness is reported once socket and signals work.
        adopted = await node.supervisor.adopt()
        self.parts.entry.restore_plan()
        await self.parts.join_cluster()  # early, to renew the lease that the previous daemon held
        await self.parts.pool.follow_plan()
        await self.parts.open_control_socket()
        self._watch_signals(service)
        node.events.add(
            "info",
            "daemon.started",
            f"kvtierd {__version__} started, {counted(len(adopted), 'running unit')} found",
        )
        for problem in self.parts.settings_watch.problems():
            node.events.add("error", "daemon.fallback", problem)
        service.ready()
        self._watch_files()
        if self.parts.entry.is_outside:  # its address or certificate may come later
            self._repeat("join the cluster", JOIN_AGAIN_SECONDS, self.parts.join_cluster)
        if node.witness:
            self.parts.tasks.start("keep the settings", self._keep_settings_of_witness())
        else:
            # In the background: a hung npu-smi must block neither the watchdog nor supervision.
            self.parts.tasks.start("plan", self._plan())

    def _watch_signals(self, service: ServiceManager) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop)
        loop.add_signal_handler(
            signal.SIGHUP, lambda: self.parts.tasks.start("reload", self._reload_by_signal(service))
        )

    def _stop(self) -> None:
        self.parts.stopping.set()
        self.node.supervisor.wake()

    async def _keep_settings_of_witness(self) -> None:
        """Accepts the settings, as a node's first plan does, so that a later boot or rollback can return to them."""
        with suppressed("read the settings", KvtierError):  # it is in status
            await self.parts.applier.reload(False, is_first=True)

    async def _plan(self) -> None:
        await self.parts.replanner.first(
            cold=self.node.supervisor.running_digests().keys() <= {META_ID, ENDPOINT_ID}
        )
        self.parts.gates.start_checks.begin()
        await self.parts.record_validated()
        if self.node.access.owns_process:
            self.parts.tasks.start("trim the heap", keep_heap_trimmed())
        self._keep_logs_pruned()
        await self.parts.replanner.run()

    def _repeat(self, name: str, period_seconds: float, work: Callable[[], Awaitable[object]]) -> None:
        self.parts.tasks.start(name, repeat(name, period_seconds, work))

    def _watch_files(self) -> None:
        self._repeat("watch the free space", FILES_SECONDS, self.parts.storage.check)
        self._repeat("watch the settings file", FILES_SECONDS, self.parts.settings_watch.refresh)

    def _keep_logs_pruned(self) -> None:
        self._repeat("prune MemCache's traces", traces.PRUNE_SECONDS, self._prune_traces)
        self._repeat("trim the units' logs", traces.PRUNE_SECONDS, self._trim_logs)

    async def _prune_traces(self) -> None:
        units = self.node.plan.units if self.node.plan is not None else ()
        for root in {unit.namespace for unit in units if unit.kind == "pool" or unit.uses_pool}:
            await asyncio.to_thread(traces.prune_traces, root)

    async def _trim_logs(self) -> None:
        await asyncio.to_thread(homes.trim_logs, self.node.settings.paths.state)

    async def _reload_by_signal(self, service: ServiceManager) -> None:
        service.reloading(monotonic_seconds())
        try:
            with suppressed("reload the settings", KvtierError):  # it is in the events and in status
                await self.parts.reload(False)
        finally:
            service.ready()

    async def _shut_down(self) -> None:
        node = self.node
        # Units stop first: that takes rounds, and a round uses the components that are closed below.
        host_shuts_down = node.backend.name == "systemd" and await is_shutting_down()
        if host_shuts_down:
            # systemd stops the units when this daemon has ended, and not before.
            looping = self.parts.tasks.start("keep the lease while draining", self._loop_while_stopping())
            await self.parts.pool.drains.before_shutdown()
            looping.cancel()
        elif node.settings.daemon.stop_units_on_exit and node.planned:
            looping = self.parts.tasks.start("supervise while stopping", self._loop_while_stopping())
            with suppressed("stop all units", KvtierError):
                await self.parts.operations.stop_all(STOP_ALL_SECONDS, persist=False)
            looping.cancel()
        await self._say_farewell(host_shuts_down=host_shuts_down)
        await self.parts.table.close()
        node.events.add("info", "daemon.stopped", "kvtierd stopped; units that run go on")

    async def _say_farewell(self, *, host_shuts_down: bool) -> None:
        node = self.node
        # A daemon that ends because of an error also shuts down, and must read as a fault.
        if not self.parts.stopping.is_set() or not node.membership.clustered:
            return
        nothing_runs_on = host_shuts_down or node.witness or node.is_stopped
        with surviving("say farewell to the peers"):
            await node.membership.network.say_farewell(Farewell.HOST if nothing_runs_on else Farewell.DAEMON)

    async def _loop_while_stopping(self) -> None:
        while True:
            await self.round()
            await asyncio.sleep(RECOVERY_ROUND_SECONDS)

    # -- the loop

    async def _loop(self, service: ServiceManager) -> None:
        while not self.parts.stopping.is_set():
            is_supervised = await self.round()
            if is_supervised:
                # Also while another step fails: a restart by the watchdog would not cure that.
                service.alive()
            else:
                await asyncio.sleep(BUSY_ROUND_SECONDS)
            service.status(self._status_line())
            await self.node.supervisor.wait(min(self._pause_seconds(), service.ping_seconds))

    async def round(self) -> bool:
        """Runs each component's step once, and returns whether supervision worked."""
        return await self.parts.table.round(self.node.plan)

    def _pause_seconds(self) -> float:
        if self.parts.is_steady():
            return seconds_to_tick(ROUND_SECONDS)
        clients_blocked = self.parts.pool.tier.phase == "recovering" or not self.parts.tier.endpoint_is_open
        pause_seconds = RECOVERY_ROUND_SECONDS if clients_blocked else BUSY_ROUND_SECONDS
        return min(pause_seconds, self.parts.mastership.due_in_seconds())

    def _status_line(self) -> str:
        states = self.node.supervisor.states()
        ready = sum(state is UnitState.READY for state in states)
        tier = (
            f"tier {self.parts.pool.tier.state.replace('_', ' ')}"
            if self.node.settings.has_pool
            else "no pool"
        )
        return f"{tier}; {ready} of {len(states)} units ready"
