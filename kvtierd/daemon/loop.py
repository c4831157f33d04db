"""The kvtierd process: builds the node's components and runs the reconcile loop.

The stages are settings -> inventory -> plan -> hugepages -> files -> units -> tier -> observation. Each round
compares the plan with what runs and starts the work that follows. A fault of the daemon never stops a unit.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import gc
import signal
import sys
import time
from collections.abc import Coroutine, Mapping
from pathlib import Path
from typing import Any

from kvtierd.daemon.heap import keep_heap_trimmed, share_one_heap

# isort: split
import structlog

from kvtierd import __version__
from kvtierd.node.adjusted import adjustments_file, read_adjustments
from kvtierd.control.server import ControlServer
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.engines.l3_switch import DetachedEngines
from kvtierd.engines.proof import GenerationProof
from kvtierd.errors import KvtierError
from kvtierd.base.events import EventLog
from kvtierd.base.files import DirectoryLock
from kvtierd.base.http import ConnectionPool, fetch_text
from kvtierd.memcache import traces
from kvtierd.node.apply import SettingsApplier
from kvtierd.engines.monitor import EngineMonitor
from kvtierd.daemon.gates import Gates, make_start_checks
from kvtierd.engines.keys import KeyKeeper
from kvtierd.daemon.export.server import MetricsServer
from kvtierd.policy.actions import NodeActions
from kvtierd.policy.controller import PolicyController
from kvtierd.daemon.sources import NodeSources
from kvtierd.pool.clients.watch import ClientWatcher
from kvtierd.node.replanning import Replanner
from kvtierd.daemon.restarts import Restarter
from kvtierd.pool.ssd.monitor import SsdMonitor
from kvtierd.node.state import Node
from kvtierd.pool.monitor import TierMonitor
from kvtierd.daemon.verbs.service import NodeVerbs
from kvtierd.engines.scraper import EngineScraper
from kvtierd.engines.output import LineObserver
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.model import UnitSpec
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.plugins import load_plugins
from kvtierd.node import homes
from kvtierd.node.assembly import DEFAULT_SETTINGS, SOCKET_NAME
from kvtierd.node.carry_out import last_plan
from kvtierd.node.witness import is_witness
from kvtierd.base.readable import readable_lines
from kvtierd.daemon.notify import ServiceManager, configure_logging
from kvtierd.settings import Settings, load_settings
from kvtierd.settings.runtime_dir import record_validated
from kvtierd.base.state_formats import L3_DETACHED
from kvtierd.base.tasks import seconds_to_tick, sleep_to_tick
from kvtierd.units.choice import Choice, choose_backend
from kvtierd.units.supervisor import Supervisor
from kvtierd.units.views import UnitEvent, UnitView

log = structlog.get_logger(__name__)

ROUND_SECONDS = 1.0  # in steady state; a change of a unit wakes the loop at once
BUSY_ROUND_SECONDS = 0.5  # while a unit or the tier is changing
RECOVERY_ROUND_SECONDS = 0.1  # while clients are held up because the MetaService died
STEADY_STATES = frozenset({"ready", "stopped", "failed"})
STOP_ALL_SECONDS = 60.0


class NodeDaemon:
    """Owns the components of one node and calls them in order."""

    def __init__(
        self, settings_file: Path, settings: Settings, choice: Choice, *, witness: bool = False
    ) -> None:
        self._proof = GenerationProof(self._driver)
        self._scrape_pool: ConnectionPool = {}
        self.node = node = self._make_node(settings_file, settings, choice, witness=witness)
        self._applier = SettingsApplier(node)
        self._replanner = Replanner(node, self._applier, node.mastership.join_cluster)
        self._verbs = NodeVerbs(node, self._reload, self._applier.preview)
        self._start_checks = make_start_checks(node)
        self._gates = Gates(node, self._start_checks)
        node.start_problems = lambda: self._gates.cards.problems() + self._start_checks.problems()
        self._ssd = SsdMonitor(node, self._applier)
        self._tier = TierMonitor(node)
        self._engines = EngineMonitor(node, self._scrape_pool)
        self._clients = ClientWatcher(node)
        self._restarter = Restarter(node, self._verbs)
        self._sources = NodeSources(node)
        node.observer.adjust = self._sources.hangs.without_probes
        node.gateway.hung = self._sources.hangs.reason
        self._keys = KeyKeeper(node)
        node.supervisor.prepare = self._prepare
        node.supervisor.stop_gate = node.gateway.why_not_stop
        node.current_snapshot = self._sources.observer.current
        self._actions = NodeActions(node, self._applier, self._verbs)
        # These two need the node's name, so they are made after the first plan.
        self._controller: PolicyController | None = None
        self._metrics_server: MetricsServer | None = None
        self._stopping = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    def _make_node(self, settings_file: Path, settings: Settings, choice: Choice, *, witness: bool) -> Node:
        backend = choice.backend
        supervisor = Supervisor(
            backend,
            gate=self._why_not_start,
            extra_checks={
                "meta": lambda spec, process: self._gates.check_meta(spec, process),  # noqa: PLW0108
                "engine": self._proof.check,
            },
            on_event=self._unit_event,
            state_dir=Path(settings.paths.runtime),
        )
        events = EventLog(Path(settings.paths.state))
        return Node(
            settings_file=settings_file,
            settings=settings,
            plugins=load_plugins(),
            events=events,
            backend=backend,
            backend_note=choice.note,
            supervisor=supervisor,
            observer=EngineScraper(functools.partial(fetch_text, batched=True, pool=self._scrape_pool)),
            lines=LineObserver(backend.follow),
            detached=DetachedEngines(Path(settings.paths.state) / L3_DETACHED.name, events.damaged),
            adjusted=read_adjustments(adjustments_file(Path(settings.paths.state))),
            witness=witness,
        )

    async def _prepare(self, spec: UnitSpec) -> UnitSpec:
        await asyncio.to_thread(homes.prepare_home, self.node.settings.paths.state, spec)
        return await self._keys.prepare(spec)

    # -- start and stop

    async def run(self, service: ServiceManager) -> None:
        """Runs until SIGTERM or SIGINT. Units keep running unless ``stop_units_on_exit`` is set.

        Raises:
            KvtierError: the control socket cannot be used, or the units cannot be listed.
        """
        server = ControlServer(self._verbs.handlers, self.node.runtime / SOCKET_NAME)
        try:
            await self._start(server, service)
            await self._loop(service)
            await self.node.mastership.extend_lease()
        finally:
            service.stopping()
            await self._shut_down(server)

    async def _start(self, server: ControlServer, service: ServiceManager) -> None:
        """Adopts running units under the saved plan, opens the control socket and begins planning."""
        node = self.node
        adopted = await node.supervisor.adopt()
        node.plan = last_plan(node.settings, node.events.damaged)
        if node.plan is not None:
            await self._applier.connect_tier(node.settings, node.plan)
        node.mastership.join_cluster()  # early, to renew the lease that the previous daemon held
        await server.start()
        self._watch_signals(service)
        node.events.add(
            "info", "daemon.started", f"kvtierd {__version__} started, {len(adopted)} running units found"
        )
        service.ready()
        if node.witness:
            node.planned = True
        else:
            # In the background: a hung npu-smi must block neither the watchdog nor supervision.
            self._spawn(self._plan())

    def _watch_signals(self, service: ServiceManager) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stop)
        loop.add_signal_handler(signal.SIGHUP, lambda: self._spawn(self._reload_by_signal(service)))

    def _stop(self) -> None:
        self._stopping.set()
        self.node.supervisor.wake()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _plan(self) -> None:
        await self._replanner.first(
            cold=self.node.supervisor.running_digests().keys() <= {META_ID, ENDPOINT_ID}
        )
        self.node.planned = True
        self._start_checks.begin()
        await self._record_validated()
        self._spawn(keep_heap_trimmed())
        self._spawn(self._keep_logs_pruned())
        await self._replanner.run()

    async def _keep_logs_pruned(self) -> None:
        while True:
            units = self.node.plan.units if self.node.plan is not None else ()
            for root in {unit.namespace for unit in units if unit.kind == "pool" or unit.uses_pool}:
                await asyncio.to_thread(traces.prune_traces, root)
            await asyncio.to_thread(homes.trim_logs, self.node.settings.paths.state)
            await sleep_to_tick(traces.PRUNE_SECONDS)

    async def _record_validated(self) -> None:
        await asyncio.to_thread(record_validated, self.node.settings_file, self.node.runtime)

    async def _reload(self, restart_changed: bool) -> pb.ReloadReply:
        self._spawn(self._record_validated())
        reply = await self._applier.reload(restart_changed)
        self._replanner.stop_waiting()
        if self.node.planned:
            self.node.mastership.join_cluster()  # the first plan may have failed, or been standalone
        if note := self.node.mastership.outdated:
            reply.notes.append(note)
        return reply

    async def _reload_by_signal(self, service: ServiceManager) -> None:
        service.reloading(time.monotonic())
        try:
            with contextlib.suppress(KvtierError):  # it is in the events and in status
                await self._reload(False)
        finally:
            service.ready()

    async def _shut_down(self, server: ControlServer) -> None:
        node = self.node
        if node.settings.daemon.stop_units_on_exit and node.planned:
            looping = asyncio.create_task(self._loop_while_stopping())
            with contextlib.suppress(KvtierError):
                await self._verbs.stop_all(STOP_ALL_SECONDS, persist=False)
            looping.cancel()
        self._restarter.cancel()
        self._ssd.cancel()
        for task in self._tasks:
            task.cancel()
        if self._metrics_server is not None:
            await self._metrics_server.close()
        if self._controller is not None:
            await self._controller.close()
        await node.gateway.close()
        await node.mastership.close()
        await self._start_checks.close()
        await self._gates.cards.close()
        self._sources.hangs.cancel()
        await self._proof.close()
        await self._engines.close()
        if node.keeper is not None:
            await node.keeper.close()
        await server.close()
        await node.supervisor.close()
        await node.backend.close()
        node.events.add("info", "daemon.stopped", "kvtierd stopped; units that run go on")

    async def _loop_while_stopping(self) -> None:
        while True:
            await self._round()
            await asyncio.sleep(RECOVERY_ROUND_SECONDS)

    # -- the loop

    async def _loop(self, service: ServiceManager) -> None:
        while not self._stopping.is_set():
            try:
                await self._round()
            except Exception:
                # A bug must not end supervision; if every round fails, the watchdog restarts the daemon.
                log.exception("round.failed")
                await asyncio.sleep(BUSY_ROUND_SECONDS)
            else:
                service.alive()
            service.status(self._status_line())
            await self.node.supervisor.wait(min(self._pause_seconds(), service.ping_seconds))

    async def _round(self) -> None:
        plan = self.node.plan
        if plan is None:
            if self.node.witness:
                self.node.mastership.update_status()
            await self.node.supervisor.step(None)
            self._restarter.round(None)
            return
        await self.node.mastership.round()
        await self.node.supervisor.step_if_needed(self._gates.pool_wait.units(plan))
        self._gates.cards.observe(self._sources.observer.npus)
        self._keys.round(plan)
        self._ssd.round()
        self.node.gateway.round()
        await self._tier.round(steady=self._is_steady())
        self._sources.hangs.round(plan)
        self._engines.round(plan)
        self._clients.round(plan)
        self._gates.pool_memory.round(plan)
        self._run_policy()
        self._restarter.round(self._controller)
        self.node.gateway.round()  # a restart may have asked for its turn

    def _run_policy(self) -> None:
        """Runs the policy controller and the metrics server, after the first attempt to plan."""
        if not self.node.planned or self._stopping.is_set():  # units that are being stopped need no help
            return
        if self._controller is None:
            self._controller = PolicyController(self.node, self._sources, self._actions)
            self._verbs.policy.attach(self._controller)
            self._metrics_server = MetricsServer(self.node, self._controller)
        self._controller.round()
        if self._metrics_server is not None:
            self._metrics_server.round()

    def _pause_seconds(self) -> float:
        if self._is_steady():
            return seconds_to_tick(ROUND_SECONDS)
        clients_blocked = self.node.tier.phase == "recovering" or not self._tier.endpoint_is_open
        pause_seconds = RECOVERY_ROUND_SECONDS if clients_blocked else BUSY_ROUND_SECONDS
        return min(pause_seconds, self.node.mastership.due_in_seconds())

    def _is_steady(self) -> bool:
        """The tier is healthy and no unit is changing state, so slow polling is enough."""
        return self._tier.healthy and STEADY_STATES.issuperset(self.node.supervisor.states())

    def _status_line(self) -> str:
        states = self.node.supervisor.states()
        ready = sum(state == "ready" for state in states)
        tier = f"tier {self.node.tier.state.replace('_', ' ')}" if self.node.settings.has_pool else "no pool"
        return f"{tier}; {ready} of {len(states)} units ready"

    # -- callbacks of the supervisor

    def _why_not_start(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        cards = self._replanner.why_wait() if spec.kind in {"pool", "engine"} else None
        return cards or self._gates.why_not(spec, views) or self._ssd.why_not_start(spec)

    def _driver(self, name: str) -> EngineDriver | None:
        return self.node.plugins.drivers.get(name)

    def _unit_event(self, event: UnitEvent) -> None:
        self.node.events.add(event.severity, event.kind, event.message, unit=event.unit_id)
        if event.kind == "ready":
            self._gates.cards.became_ready(event.unit_id)


async def _run(
    settings_file: Path, settings: Settings, service: ServiceManager, *, witness: bool = False
) -> None:
    paths = settings.paths
    choice = await choose_backend(settings.daemon.backend, Path(paths.runtime), Path(paths.logs))
    await NodeDaemon(settings_file, settings, choice, witness=witness).run(service)


def argument_parser() -> argparse.ArgumentParser:
    """The command line of kvtierd."""
    parser = argparse.ArgumentParser(
        prog="kvtierd", description="Node daemon for a tiered KV cache on Ascend hosts."
    )
    parser.add_argument(
        "--settings",
        "-s",
        type=Path,
        default=DEFAULT_SETTINGS,
        metavar="FILE",
        help=f"settings file; default {DEFAULT_SETTINGS}",
    )
    parser.add_argument(
        "--witness", action="store_true",
        help="refuse to start unless [cluster] peers names this machine as a witness, which only votes for a master",
    )  # fmt: skip
    parser.add_argument("--version", action="version", version=f"kvtierd {__version__}")
    return parser


def main() -> None:
    """Entry point of kvtierd."""
    share_one_heap()
    gc.collect()  # what the imports left
    arguments = argument_parser().parse_args()
    file = arguments.settings.absolute()
    service = ServiceManager()
    try:
        settings = load_settings(file)
        witness = is_witness(settings, required=arguments.witness)
        configure_logging(settings.daemon.log_level, settings.daemon.log_format)
        with contextlib.ExitStack() as locks:
            for directory in (settings.paths.state, settings.paths.runtime):
                lock = DirectoryLock(Path(directory))
                locks.callback(lock.release)
                lock.acquire()
            asyncio.run(_run(file, settings, service, witness=witness))
    except KvtierError as error:
        print(readable_lines(f"kvtierd: {error}"), file=sys.stderr)
        sys.exit(error.exit_code)


if __name__ == "__main__":
    main()
