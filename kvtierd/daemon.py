"""kvtierd: settings -> inventory -> plan -> hugepages -> files -> units -> tier -> observation, in one loop.

This is the only file that names every stage. One round of the loop compares plan and reality and starts what
follows from it; nothing else changes the host. A fault of the daemon never stops a unit.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import structlog

from kvtierd import __version__
from kvtierd.act.adjusted import adjustments_file, read_adjustments
from kvtierd.cluster.peers.facts import NodeFacts
from kvtierd.control.server import ControlServer
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.engines.l3_switch import DetachedEngines
from kvtierd.engines.proof import GenerationProof
from kvtierd.errors import ClusterError, KvtierError
from kvtierd.events import EventLog
from kvtierd.files import DirectoryLock
from kvtierd.http_get import fetch_text
from kvtierd.node.apply import SettingsApplier
from kvtierd.node.cluster.coordination import facts_of, make_coordination, name_of_witness
from kvtierd.node.cluster.mastership import Mastership
from kvtierd.node.gating import Gates, make_start_checks
from kvtierd.node.metrics_server import MetricsServer
from kvtierd.node.policy.actions import NodeActions
from kvtierd.node.policy.controller import PolicyController
from kvtierd.node.policy.sources import NodeSources
from kvtierd.node.recovery import ClientWatcher
from kvtierd.node.replanning import Replanner
from kvtierd.node.restarts import Restarter
from kvtierd.node.state import Node
from kvtierd.node.tier_monitor import TierMonitor
from kvtierd.node.verbs.service import NodeVerbs
from kvtierd.observe.engines import EngineObserver, ScrapeTarget
from kvtierd.observe.logs.engine_lines import LineObserver, watch_output
from kvtierd.plan.engine import EngineDriver
from kvtierd.plan.model import NodePlan, UnitSpec
from kvtierd.plan.units import ENDPOINT_ID, META_ID
from kvtierd.plugins import load_plugins
from kvtierd.provision.assembly import DEFAULT_SETTINGS, SOCKET_NAME
from kvtierd.provision.carry_out import last_plan
from kvtierd.readable import readable_lines
from kvtierd.service import ServiceManager, configure_logging
from kvtierd.settings import Settings, load_settings
from kvtierd.state_formats import L3_DETACHED
from kvtierd.units.choice import Choice, choose_backend
from kvtierd.units.supervisor import Supervisor
from kvtierd.units.views import UnitEvent, UnitView

log = structlog.get_logger(__name__)

ROUND_SECONDS = 1.0  # when all is well; changes of units are seen at once, whatever this is
BUSY_ROUND_SECONDS = 0.5  # while something is not
RECOVERY_ROUND_SECONDS = 0.1  # while clients are held up because the MetaService died
CLUSTER_AGAIN_SECONDS = 2.0
RESTING = frozenset({"ready", "stopped", "failed"})
STOP_ALL_SECONDS = 60.0


class NodeDaemon:
    """The stages and the loop of one node."""

    def __init__(
        self, settings_file: Path, settings: Settings, choice: Choice, *, witness: bool = False
    ) -> None:
        backend = choice.backend
        self._proof = GenerationProof(self._driver)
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
        self.node = Node(
            settings_file=settings_file,
            settings=settings,
            plugins=load_plugins(),
            events=events,
            backend=backend,
            backend_note=choice.note,
            supervisor=supervisor,
            observer=EngineObserver(fetch_text),
            lines=LineObserver(backend.follow),
            detached=DetachedEngines(Path(settings.paths.state) / L3_DETACHED.name, events.damaged),
            adjusted=read_adjustments(adjustments_file(Path(settings.paths.state))),
            witness=witness,
        )
        self._applier = SettingsApplier(self.node)
        self._replanner = Replanner(self.node, self._applier, self._join_cluster)
        self._verbs = NodeVerbs(self.node, self._reload, self._applier.preview)
        self._stopping = asyncio.Event()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._observing: asyncio.Task[None] | None = None
        self._next_observation = 0.0
        self._gates = Gates(self.node)
        self._gates.start_checks = make_start_checks(self.node)
        self._tier = TierMonitor(self.node)
        self._restarter = Restarter(self.node, self._verbs)
        self._clients = ClientWatcher(self.node)
        self._sources = NodeSources(self.node)
        self.node.observer.adjust = self._sources.hangs.without_probes
        self.node.current_snapshot = self._sources.observer.current
        self._actions = NodeActions(self.node, self._applier, self._verbs)
        self._controller: PolicyController | None = None
        self._metrics_server: MetricsServer | None = None
        self._mastership: Mastership | None = None

    # -- life

    async def run(self, service: ServiceManager) -> None:
        """Until a signal ends it. Units stay, unless the settings say otherwise.

        Raises:
            KvtierError: the control socket cannot be used, or the units cannot be looked at.
        """
        node = self.node
        server = ControlServer(self._verbs, node.runtime / SOCKET_NAME)
        try:
            adopted = await node.supervisor.adopt()
            node.plan = last_plan(node.settings, node.events.damaged)
            if node.plan is not None:
                await self._applier.connect_tier(node.settings, node.plan)
                self._join_cluster()  # at once: a lease that an earlier daemon held goes on
            await server.start()
            self._watch_signals(service)
            node.events.add(
                "info", "daemon.started", f"kvtierd {__version__} started, {len(adopted)} running units found"
            )
            service.ready()
            if node.witness:
                self._join_cluster()
                node.planned = True
                await self._loop(service)
                return
            # Beside the loop: a hung npu-smi must keep neither the watchdog nor the running units waiting.
            self._spawn(self._plan())
            await self._loop(service)
            if self._mastership is not None:
                await self._mastership.extend_lease()
        finally:
            service.stopping()
            await self._wind_up(server)

    def _watch_signals(self, service: ServiceManager) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stopping.set)
        loop.add_signal_handler(signal.SIGHUP, lambda: self._spawn(self._reload_by_signal(service)))

    def _spawn(self, work: Any) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _plan(self) -> None:
        await self._replanner.first(
            cold=self.node.supervisor.running_digests().keys() <= {META_ID, ENDPOINT_ID}
        )
        self.node.planned = True
        if self._gates.start_checks is not None:
            self._gates.start_checks.begin()
        await self._replanner.run()

    def _join_cluster(self) -> None:
        """Takes part in the cluster, once it is known which of its nodes this is."""
        node = self.node
        if self._mastership is not None or node.settings.cluster.mode == "standalone":
            return
        if node.plan is None and not node.witness:
            return
        meta = node.view(META_ID)
        part = make_coordination(
            node.settings,
            node.plan.node if node.plan is not None else name_of_witness(node.settings),
            self._facts,
            witness=node.witness,
            meta_runs=meta is not None and meta.pid is not None,
        )
        self._mastership = Mastership(node, part)
        self._gates.mastership = self._tier.mastership = self._mastership
        if self._controller is not None:
            self._controller.join(self._mastership)
        self._mastership.judge_fitness()  # before an election can begin
        self._verbs.cluster.join(part, self._mastership)
        # Whatever the master says anew is acted on at once, not in the next round.
        part.network.leader_cache.listeners.append(node.supervisor.wake)
        self._spawn(self._keep_running("network", part.network.run))
        if (fence := part.fence) is not None:
            self._spawn(self._keep_running("fence", lambda: fence.run(node.supervisor.wake)))
        self._spawn(
            self._keep_running("coordinator", lambda: part.coordinator.run(lambda _: node.supervisor.wake()))
        )

    def _facts(self) -> NodeFacts:
        if self._mastership is None:
            return facts_of(self.node.plan, self.node.settings)
        return self._mastership.facts()

    async def _keep_running(self, what: str, run: Callable[[], Awaitable[None]]) -> None:
        """A fault in here must not end the daemon, and not go unseen."""
        while True:
            try:
                await run()
            except KvtierError as error:
                self.node.events.add("error", f"cluster.{what}", str(error))
            except Exception as error:
                log.exception("cluster.failed", what=what)
                self.node.events.add(
                    "error", f"cluster.{what}", f"internal error: {type(error).__name__}: {error}"
                )
            await asyncio.sleep(CLUSTER_AGAIN_SECONDS)

    async def _reload(self, restart_changed: bool) -> pb.ReloadReply:
        reply = await self._applier.reload(restart_changed)
        self._replanner.stop_waiting()
        if self.node.planned:
            self._join_cluster()  # when the first plan of this start failed, or there was no cluster in it
        if self._mastership is not None and self._mastership.outdated:
            reply.notes.append(self._mastership.outdated)
        return reply

    async def _reload_by_signal(self, service: ServiceManager) -> None:
        service.reloading(time.monotonic())
        try:
            with contextlib.suppress(KvtierError):  # it is in the events and in status
                await self._reload(False)
        finally:
            service.ready()

    async def _wind_up(self, server: ControlServer) -> None:
        node = self.node
        if node.settings.daemon.stop_units_on_exit and node.planned:
            going_round = asyncio.create_task(self._go_round())
            with contextlib.suppress(KvtierError):
                await self._verbs.stop_all(STOP_ALL_SECONDS, remember=False)
            going_round.cancel()
        self._restarter.cancel()
        for task in (*self._tasks, self._observing):
            if task is not None:
                task.cancel()
        if self._metrics_server is not None:
            await self._metrics_server.close()
        if self._controller is not None:
            await self._controller.close()
        if self._mastership is not None:
            await self._mastership.part.coordinator.close()
            await self._mastership.part.network.close()
        if self._gates.start_checks is not None:
            await self._gates.start_checks.close()
        self._sources.hangs.cancel()
        await self._proof.close()
        await node.lines.close()
        if node.keeper is not None:
            await node.keeper.close()
        await server.close()
        await node.supervisor.close()
        await node.backend.close()
        node.events.add("info", "daemon.stopped", "kvtierd stopped; units that run go on")

    async def _go_round(self) -> None:
        while True:
            await self._round()
            await asyncio.sleep(RECOVERY_ROUND_SECONDS)

    # -- the loop

    async def _loop(self, service: ServiceManager) -> None:
        while not self._stopping.is_set():
            try:
                await self._round()
            except Exception:
                # A fault of ours must not take the supervision away; if every round fails, the watchdog ends us.
                log.exception("round.failed")
                await asyncio.sleep(BUSY_ROUND_SECONDS)
            else:
                service.alive()
            service.status(self._status_line())
            pause_seconds = min(self._pause_seconds(), service.ping_seconds)
            waiting = asyncio.ensure_future(self.node.supervisor.wait(pause_seconds))
            stopping = asyncio.ensure_future(self._stopping.wait())
            await asyncio.wait((waiting, stopping), return_when=asyncio.FIRST_COMPLETED)
            for task in (waiting, stopping):
                task.cancel()

    async def _round(self) -> None:
        plan = self.node.plan
        if plan is None:
            if self.node.witness and self._mastership is not None:
                self._mastership.show()
            await self.node.supervisor.step(None)
            self._restarter.round(None)
            return
        if self._mastership is not None:
            await self._mastership.round()
        await self.node.supervisor.step(plan.units)
        await self._tier.round(at_rest=self._at_rest())
        self._sources.hangs.round(plan)
        self._observe(plan)
        self._clients.round(plan, self._mastership)
        self._run_policy()
        self._restarter.round(self._controller)

    def _run_policy(self) -> None:
        """What the policy makes of what is seen, and showing it; from the first plan of this start on."""
        if not self.node.planned or self._stopping.is_set():  # units that are being stopped need no help
            return
        if self._controller is None:
            self._controller = PolicyController(self.node, self._sources, self._actions)
            self._verbs.policy.attach(self._controller)
            if self._mastership is not None:
                self._controller.join(self._mastership)
            self._metrics_server = MetricsServer(self.node, self._controller)
        self._controller.round()
        if self._metrics_server is not None:
            self._metrics_server.round()

    def _pause_seconds(self) -> float:
        if self._at_rest():
            return ROUND_SECONDS
        held_up = self.node.tier.phase == "recovering" or not self._tier.endpoint_is_open
        pause_seconds = RECOVERY_ROUND_SECONDS if held_up else BUSY_ROUND_SECONDS
        return (
            pause_seconds
            if self._mastership is None
            else min(pause_seconds, self._mastership.due_in_seconds())
        )

    def _at_rest(self) -> bool:
        """Everything is as it should be: then looking seldom is enough."""
        return self._tier.is_well and all(v.state in RESTING for v in self.node.supervisor.views())

    def _status_line(self) -> str:
        views = self.node.supervisor.views()
        ready = sum(v.state == "ready" for v in views)
        return f"tier {self.node.tier.state.replace('_', ' ')}; {ready} of {len(views)} units ready"

    def _observe(self, plan: NodePlan) -> None:
        if time.monotonic() < self._next_observation or (self._observing and not self._observing.done()):
            return
        self._next_observation = time.monotonic() + self.node.settings.observe.interval
        targets = {}
        units = [self.node.supervisor.running_spec(unit) for unit in plan.units]
        for unit in units:
            view = self.node.view(unit.id)
            driver = self.node.plugins.drivers.get(unit.plugin or "")
            if view and driver and unit.metrics_url and view.state in {"ready", "degraded"}:
                targets[unit.id] = ScrapeTarget(unit.id, unit.metrics_url, driver)
        self._observing = asyncio.create_task(self.node.observer.scrape(targets))
        watch_output(self.node.lines, self.node.supervisor, units, self._driver)

    # -- what the supervisor asks

    def _why_not_start(self, spec: UnitSpec, views: Mapping[str, UnitView]) -> str | None:
        cards = self._replanner.why_wait() if spec.kind in {"pool", "engine"} else None
        return cards or self._gates.why_not(spec, views)

    def _driver(self, name: str) -> EngineDriver | None:
        return self.node.plugins.drivers.get(name)

    def _unit_event(self, event: UnitEvent) -> None:
        self.node.events.add(event.severity, event.kind, event.message, unit=event.unit_id)


async def _run(
    settings_file: Path, settings: Settings, service: ServiceManager, *, witness: bool = False
) -> None:
    paths = settings.paths
    choice = await choose_backend(settings.daemon.backend, Path(paths.runtime), Path(paths.logs))
    await NodeDaemon(settings_file, settings, choice, witness=witness).run(service)


def is_witness(settings: Settings, *, required: bool = False) -> bool:
    """Whether [cluster] peers names this machine as a witness. Raises ``ClusterError`` if not, and ``required``."""
    try:
        name_of_witness(settings)
    except ClusterError:
        if required:
            raise
        return False
    return True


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
    arguments = argument_parser().parse_args()
    file = arguments.settings.absolute()
    service = ServiceManager()
    locks: list[DirectoryLock] = []
    try:
        settings = load_settings(file)
        witness = is_witness(settings, required=arguments.witness)
        configure_logging(settings.daemon.log_level, settings.daemon.log_format)
        for directory in (settings.paths.state, settings.paths.runtime):
            locks.append(DirectoryLock(Path(directory)))
            locks[-1].acquire()
        asyncio.run(_run(file, settings, service, witness=witness))
    except KvtierError as error:
        print(readable_lines(f"kvtierd: {error}"), file=sys.stderr)
        sys.exit(error.exit_code)
    finally:
        for lock in locks:
            lock.release()


if __name__ == "__main__":
    main()
