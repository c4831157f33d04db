"""One host: its files, its processes, and the real daemon that runs on it."""

import asyncio
import math
import os
import random
import shutil
import signal
from pathlib import Path
from typing import NamedTuple

from kvtierd.base.clock import context_with_clock
from kvtierd.base.system_calls import context_with_system
from kvtierd.control.handlers import grpc_service
from kvtierd.daemon.loop import NodeDaemon
from kvtierd.host.view import HostView
from kvtierd.node.access import HostAccess
from kvtierd.revisions.main_file import allow_revisions
from kvtierd.rollout.boot_settings import choose_settings
from kvtierd.units.backend_choice import BackendChoice
from tests.rollouts.layout import (
    OPTION_FILE,
    HostSettings,
    ReplicaSettings,
    SharedSettings,
    model_path,
    values_in,
)
from tests.rollouts.world.backend import SimulatedBackend
from tests.rollouts.world.driver import make_plugins
from tests.rollouts.world.grpc_wire import GrpcStandIn
from tests.rollouts.world.system import DaemonLoop, HostClock, SimulatedSystem

RESTART_SECONDS = 3.0  # until the service manager starts a killed daemon again
REBOOT_SECONDS = 10.0
MEMINFO = "MemTotal: 24000000 kB\nMemAvailable: 20000000 kB\nHugetlb: 0 kB\n"


class WriteFault(NamedTuple):
    error_number: int
    until_seconds: float


class ControlSocket:
    """Serves a daemon's verbs on the simulated network, in place of ``ControlServer``."""

    def __init__(self, grpc_api, handlers):
        self._server = grpc_api.server()
        self._server.add_generic_rpc_handlers([grpc_service(handlers)])
        self._server.add_insecure_port(f"control of {grpc_api.node}")

    async def start(self):
        await self._server.start()

    async def close(self):
        self._server.hang_up()


class NoServiceManager:
    """Stands in for ``ServiceManager``, which opens a socket."""

    ping_seconds = math.inf

    def _ignore(self, *_arguments):
        pass

    notify_ready = ping_watchdog = set_status = notify_stopping = _ignore


class Host:
    """Attributes:
    daemon: That of ``daemon_loop``, once it is built.
    daemon_loop: The loop of the present or last daemon.
    mounted_seconds: From when on the weights are there.
    keeps_mount_point: Until then their directory is empty, and not absent.
    stays_off: It is off until a step switches it on.
    write_faults: Why the daemon can replace no file in the directory "state" or "settings".
    writes_until_kill: The daemon is killed when it has replaced so many more files; 0: it is not.
    """

    def __init__(self, world, name):
        layout = world.layout
        self.world = world
        self.name = name
        self.address = layout.address_of(name)
        self.directory = world.directory / name
        engines = layout.engines_by_host[name]
        self.settings = HostSettings(layout, name, list(layout.engines_by_host), {e: e for e in engines})
        self.clock = HostClock(world)
        self.backend = SimulatedBackend(world, self)
        self.plugin_release = 1
        self.weights_reads = 0
        self.weights_read_seconds = 0.05
        self.mounted_seconds = 0.0
        self.keeps_mount_point = False
        self.writes_until_kill = 0
        self.write_faults = {}
        self.stays_off = False
        self.daemon = None
        self.daemon_loop = None
        self.daemon_started_seconds = 0.0
        self._next_start = None
        self._old_loops = []  # see ``SimulatedLoop._tasks``
        (self.directory / "root/proc").mkdir(parents=True)
        (self.directory / "root/proc/meminfo").write_text(MEMINFO)
        if "revisions" in layout.features:
            self._prepare_for_revisions()
        if "replicas" in layout.features:
            self.settings = ReplicaSettings.first(layout, name)
        self.write_settings()

    # -- files

    def _prepare_for_revisions(self):
        self.settings = SharedSettings.first(self.world.layout, self.name)
        (self.directory / "conf.d").mkdir()
        drop_in = self.settings.drop_in(self.directory, self.world.ca_file)
        (self.directory / "conf.d/host.toml").write_text(drop_in)
        allow_revisions(self.settings_file)

    @property
    def settings_file(self):
        return self.directory / "kvtierd.toml"

    @property
    def has_weights(self):
        return self.world.now_seconds >= self.mounted_seconds

    def write_settings(self):
        self.settings_file.write_text(self.settings.as_toml(self.directory))

    def real_path(self, path):
        """Follows the link to a model's weights."""
        is_link = path == model_path(path[-1])
        return f"/weights/{path[-1]}/{self.settings.values['W']}" if is_link else path

    def read_file(self, path):
        """Returns the text of the engines' ``config`` file, or of a file that the daemon has written; else ``None``."""
        if path == OPTION_FILE:
            return f"server-{self.settings.layout.name_suffix}: {self.settings.values['C']}\n"
        is_own_file = Path(path).is_relative_to(self.directory) and Path(path).is_file()
        return Path(path).read_text() if is_own_file else None

    @property
    def can_write(self):
        return all(fault.until_seconds <= self.world.now_seconds for fault in self.write_faults.values())

    def check_write(self, path):
        """Raises the ``OSError`` of a fault in the file's directory."""
        if path.is_relative_to(self.directory / "state"):
            fault = self.write_faults.get("state")
        else:
            fault = self.write_faults.get("settings") if path.parent == self.directory else None
        if fault is not None and self.world.now_seconds < fault.until_seconds:
            raise OSError(fault.error_number, os.strerror(fault.error_number))

    def count_write(self, file_name):
        if file_name == self.settings_file.name:
            loop = self.world.loop
            loop.call_soon(self._read_new_settings, self.settings_file.read_text(), context=loop.context)
        if self.writes_until_kill == 1:
            self.kill_daemon(f"after writing {file_name}")
        self.writes_until_kill = max(0, self.writes_until_kill - 1)

    def _read_new_settings(self, old_text):
        """Follows the daemon's replacement of the main file, so that ``settings`` has what that file says."""
        text = self.settings_file.read_text()
        old_engines = set(self.settings.names)
        self.settings.read(text)
        values = " ".join(f"{key}={value}" for key, value in values_in(text).items())
        self.world.trace(f"  the file of {self.name} gets {values} {','.join(self.settings.nodes)}")
        self.world.judge.file_replaced(self, old_engines)
        self.world.judge.revisions.file_replaced(self, old_text, text)

    def listener_on(self, port):
        return next(
            (run for run in self.backend.runs.values() if run.listens and port in run.spec.ports), None
        )

    # -- the daemon

    @property
    def has_daemon(self):
        return self.daemon_loop is not None and self.daemon_loop.is_alive

    @property
    def listens_to_peers(self):
        servers = self.world.network.servers
        own = [server for address, server in servers.items() if not address.startswith("control")]
        return any(server.is_started and server.process.loop is self.daemon_loop for server in own)

    def start_daemon(self):
        for name in ("state", "runtime", "logs"):
            (self.directory / name).mkdir(exist_ok=True)
        system = SimulatedSystem(self)
        context = context_with_clock(self.clock).run(context_with_system, system)
        self._old_loops.append(self.daemon_loop)
        self.daemon = None
        self.daemon_loop = DaemonLoop(self, context)
        self.daemon_started_seconds = self.world.now_seconds
        self.world.judge.daemon_started(self)
        self.daemon_loop.start(self._run_daemon(system))

    async def _run_daemon(self, system):
        grpc_api = GrpcStandIn(self.world.network, self.name, self.daemon_loop)
        plugins = make_plugins(self.plugin_release)
        access = HostAccess(
            view=HostView(self.directory / "root", system),
            load_plugins=lambda: plugins,
            grpc_api=grpc_api,
            control_server=lambda handlers, *_: ControlSocket(grpc_api, handlers),
            rng=random.Random(self.world.noise.random()),
            checks_before_starts=False,
            filters_ports=False,
            owns_process=False,
        )
        try:
            start = choose_settings(self.settings_file)
            start.record_start()
            choice = BackendChoice(self.backend, "")
            self.daemon = NodeDaemon(
                self.settings_file, start.settings, choice, access=access, fallback=start.fallback
            )
            await self.daemon.run(NoServiceManager())
        except Exception as error:
            self.world.report_error("the daemon has crashed", error)
        self._end_daemon()

    def _end_daemon(self):
        if not self.has_daemon:
            return
        self.daemon_loop.is_alive = False
        self.world.judge.daemon_ended(self)
        for server in self.world.network.servers.values():
            if server.process.loop is self.daemon_loop:
                server.hang_up()

    def kill_daemon(self, occasion, down_seconds=RESTART_SECONDS):
        """Kills the daemon, and has the next one started after ``down_seconds``, unless that is ``None``."""
        self.world.trace(f"  the daemon of {self.name} is killed {occasion}")
        self._end_daemon()
        if self._next_start is not None:
            self._next_start.cancel()
        if down_seconds is not None:
            loop = self.world.loop
            self._next_start = loop.call_later(down_seconds, self.start_daemon, context=loop.context)

    async def stop_daemon(self):
        """Sends SIGTERM, and waits until the daemon has ended. No other one is started."""
        self.writes_until_kill = 0
        while not self.has_daemon or signal.SIGTERM not in self.daemon_loop.signal_handlers:
            await asyncio.sleep(0.1)
        loop = self.daemon_loop
        loop.call_soon(loop.signal_handlers[signal.SIGTERM], context=loop.context)
        while loop.is_alive:
            await asyncio.sleep(0.1)

    def power_off(self, down_seconds=REBOOT_SECONDS):
        """Ends all processes at once. The host boots after ``down_seconds``, unless that is ``None``."""
        self.kill_daemon("with its host", down_seconds)
        for run in self.backend.running():
            self.backend.end(run, "reboot")
        self.backend.runs.clear()
        self.clock = HostClock(self.world)
        shutil.rmtree(self.directory / "runtime", ignore_errors=True)
