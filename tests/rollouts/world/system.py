"""A host as its daemon reaches it: clock, event loop, programs, and the functions marked ``system_call``."""

import asyncio
import errno
import functools
import json
from pathlib import Path
from urllib.parse import urlsplit

from kvtierd.base.clock import Clock
from kvtierd.base.http import HttpAnswer, HttpError
from kvtierd.base.processes import Stat
from kvtierd.base.sockets import Listener
from kvtierd.errors import EndpointError
from kvtierd.host.mounted_paths import PathAnswer
from kvtierd.host.view import CommandResult
from kvtierd.host.weight_readers import WeightFile
from kvtierd.node.planning.inputs import read_inventory
from kvtierd.node.planning.option_files import with_option_files
from tests.rollouts.world import servers
from tests.rollouts.world.clients import start_counting
from tests.rollouts.world.event_loop import SimulatedLoop

INVENTORY_FILE = Path(__file__).parents[2] / "fixtures/inventory/emulated-small.json"
FIRST_UNIX_SECONDS = 1.9e9


@functools.cache
def recorded_inventory():
    return read_inventory(INVENTORY_FILE).model_copy(update={"ports_in_use": ()})


class HostClock(Clock):
    """The clocks of one boot. Each host's time of day is a little off."""

    def __init__(self, world):
        self.zero_seconds = world.now_seconds - world.noise.uniform(20, 30)
        self._scheduler = world.scheduler
        self._unix_offset_seconds = FIRST_UNIX_SECONDS + world.noise.uniform(-0.2, 0.2)

    def monotonic_seconds(self):
        return self._scheduler.now_seconds - self.zero_seconds

    boottime_seconds = monotonic_seconds

    def unix_seconds(self):
        return self._scheduler.now_seconds + self._unix_offset_seconds

    def boot_id(self):
        return f"boot-{self.zero_seconds}"


class SimulatedSystem:
    """Has a method for each ``system_call``, and is the ``CommandRunner`` of the host's view."""

    def __init__(self, host):
        self._host = host

    # -- programs and files

    async def run(self, argv, **_options):
        if not any(word.endswith("run_purge.py") for word in argv):
            return CommandResult.not_installed(tuple(argv))
        await asyncio.sleep(0.3)
        if not any(run.listens for run in self._host.backend.running("meta")):
            return CommandResult(tuple(argv), code=1)
        self._host.world.pool.purge()
        return CommandResult(tuple(argv), code=0)

    async def inventory_of_this_host(self, settings, plugins, **_options):
        inventory = recorded_inventory()
        pythons = filter(None, dict.fromkeys([settings.meta.python, *(e.python for e in settings.engine)]))
        installs = tuple(inventory.memcache[0].model_copy(update={"python": python}) for python in pythons)
        await asyncio.sleep(self._host.world.noise.uniform(0.05, 0.5))
        return await with_option_files(inventory.model_copy(update={"memcache": installs}), settings)

    def prepare_emulation(self, settings):
        pass

    def why_cannot_listen(self, address, port):
        return None

    def card_devices(self):
        return frozenset()

    def run_in_worker(self, worker, job):
        job()

    async def inspect_path(self, path, *, with_text=False, **_options):
        await asyncio.sleep(self._host.world.noise.uniform(0.01, 0.04))
        text = self._host.read_file(path)
        if text is not None:
            return PathAnswer(0, 0, text if with_text else "", path, is_file=True)
        has_directory = self._host.has_weights or self._host.keeps_mount_point
        if has_directory and self._host.real_path(path).startswith("/weights/"):
            return PathAnswer(0, 0, "", self._host.real_path(path))
        return PathAnswer(errno.ENOENT, 0, "", "")

    async def sample_weights(self, files, cache, user):
        self._host.weights_reads += 1
        await asyncio.sleep(self._host.weights_read_seconds * self._host.world.noise.uniform(0.5, 1))
        for path, states in files.items() if self._host.has_weights else ():
            real_path = self._host.real_path(path)
            states["model.safetensors"] = WeightFile(
                real_path, real_path, real_path, size_bytes=1, modified_ns=0
            )

    async def hash_weights(self, files, user, note_progress):
        for index, file in enumerate(files):
            note_progress(index, file.size_bytes, file.fingerprint)

    # -- processes. A process has one listening socket for each of its ports, whose inode is the process's id.

    def process_table(self):
        pids = [run.process.pid for run in self._host.backend.running()]
        return {pid: Stat(pid, "python", "S", ppid=0, session=pid, start_ticks=1) for pid in pids}

    def read_stat(self, pid):
        return self.process_table().get(pid)

    def read_anonymous_bytes(self, pid):
        return 0

    def processor_nanoseconds(self, pid):
        return int(self._host.clock.monotonic_seconds() * 1e6)

    def python_stacks(self, pid, user, left_seconds):
        return "no stacks are simulated"

    def listeners_on(self, ports):
        runs = [run for run in self._host.backend.running() if run.loaded_seconds is not None]
        return [
            Listener(port, "127.0.0.1", 0, run.process.pid)
            for run in runs
            for port in run.spec.ports
            if port in ports
        ]

    def socket_inodes(self, pid):
        return frozenset({pid})

    def listening_addresses(self, pid):
        listeners = self.listeners_on(range(65536))
        return frozenset((listener.address, listener.port) for listener in listeners if listener.inode == pid)

    async def ask_main_process(self, pid, purpose, request, max_answer_bytes):
        await asyncio.sleep(0.001)
        run = next((run for run in self._host.backend.running() if run.process.pid == pid), None)
        if run is None or run.kind not in {"gateway", "door"} or not run.listens:
            raise ConnectionRefusedError
        if run.kind == "gateway":
            start_counting(run)
        return b"ok"

    def runs_old_gateway(self, launcher_pid):
        return False

    async def knock_at_door(self, door, identity):
        await asyncio.sleep(0.001)
        host = next(host for host in self._host.world.hosts.values() if host.address == door.host)
        return "" if host.listener_on(door.port) else "Connection refused"

    # -- HTTP

    async def http_request(self, url, *, timeout_seconds=2.0, **_options):
        await asyncio.sleep(0.001)
        address = urlsplit(url)
        run = self._host.listener_on(address.port)
        if run is None:
            raise HttpError(f"{url} cannot be reached: Connection refused", code="http.unreachable")
        try:
            async with asyncio.timeout(timeout_seconds):
                body = await servers.answer_request(run, address.path)
        except TimeoutError:
            raise HttpError(f"{url} did not answer in time", code="http.timeout") from None
        if not run.is_running:
            raise HttpError(f"{url} did not answer completely", code="http.answer")
        return HttpAnswer(200, (body if isinstance(body, str) else json.dumps(body)).encode())


class DaemonLoop(SimulatedLoop):
    """The loop of a daemon, which connects only to the units of its host."""

    def __init__(self, host, context):
        super().__init__(host.world.scheduler, context, host.clock.zero_seconds)
        self.host = host

    def before_replacing_file(self, path):
        self.host.check_write(path)
        self.host.count_write(path.name)

    async def create_connection(self, protocol_factory, host, port):
        if self.host.listener_on(port) is None:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        return self._connect(protocol_factory, None)

    async def create_unix_connection(self, protocol_factory, path):
        endpoint = self.host.backend.last_runs.get("endpoint")
        if endpoint is None or not endpoint.listens:
            raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")
        return self._connect(protocol_factory, endpoint)

    def _connect(self, protocol_factory, endpoint):
        protocol = protocol_factory()
        transport = EndpointTransport(self, protocol, endpoint)
        protocol.connection_made(transport)
        return transport, protocol


class EndpointTransport(asyncio.Transport):
    """A connection on which each written line is a command to the endpoint. A probe of a port writes nothing."""

    def __init__(self, loop, protocol, endpoint):
        super().__init__()
        self._loop = loop
        self._protocol = protocol
        self._endpoint = endpoint
        self._is_closed = False

    def write(self, data):
        self._loop.call_later(0.001, self._answer, json.loads(data))

    def _answer(self, request):
        if not self._endpoint.listens:
            self._protocol.eof_received()
            return
        host = self._loop.host
        try:
            answer = {"ok": True, "result": host.world.pool.answer_command(host, request["command"], request)}
        except EndpointError as error:
            host.world.report_error("the daemon has sent a command that the stand-in lacks", error)
            answer = {"ok": False, "error": error.as_dict()}
        self._protocol.data_received(json.dumps({"id": request["id"], **answer}).encode() + b"\n")

    def is_closing(self):
        return self._is_closed

    def close(self):
        self._is_closed = True
