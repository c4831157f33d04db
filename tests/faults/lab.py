"""The running set-up: nodes and clients, which are started again when they end, as systemd would do."""

import asyncio
import contextlib
import json
import os
import re
import shutil
import tempfile
import threading
import time
from pathlib import Path

import psutil

from kvtierd.emulator.build import ensure_driver
from kvtierd.endpoint.control import EndpointControl
from kvtierd.errors import KvtierError
from kvtierd.mmc_conf.render import BATCH_LIMIT_KEY
from kvtierd.node.planning.inputs import emulator_cache_directory
from kvtierd.quantities import GIB, MIB
from tests.faults.schedule import DEFAULT_EVICT_HIGH, Setup
from tests.faults.traffic import EXIT_BUG
from tests.support import netns_lab
from tests.support.cluster_lab import Cluster
from tests.support.demo_node import kvtierctl
from tests.support.full_pool import ask_metaservice
from tests.support.nodes import OWN_PROGRAMS, RealNode
from tests.support.private_dev import private_dev
from tests.support.real_tier import RawClient, RealTier
from tests.support.waiting import wait_until

POLL_SECONDS = 0.5
RESTART_SECONDS = 1.0
STARTING = threading.Lock()  # two clients that started at once would get the same names for their files

ENGINES = ("ref", "second")
ENGINE = {"plugin": "refengine", "args": {"preset": "tiny", "l1": "640KiB"}}
# A run has more faults than the default limits allow restarts for. A pool that grew would have no known capacity.
POLICY = {
    "actions_per_hour": 1000,
    "disruptive_per_hour": 1000,
    "engine_actions_per_hour": 1000,
    "cooldown": "5s",
    "grow_holders": 0,
}


def can_have_ssd() -> bool:
    return os.geteuid() == 0 and Path("/dev/loop-control").exists()


def emulation_root(node: RealNode) -> Path:
    return node.directory / "run" / "emulation"


def ask_endpoint(node: RealNode, command: str, *arguments: str, timeout_seconds: float = 1.0):
    """Returns the endpoint's answer. Raises ``KvtierError`` if the endpoint is away or paused."""

    async def ask():
        control = EndpointControl(node.directory / "run" / "endpoint.sock", timeout_seconds=timeout_seconds)
        try:
            return await getattr(control, command)(*arguments)
        finally:
            await control.close()

    return asyncio.run(ask())


def unit_process(node: RealNode, unit: str) -> psutil.Process | None:
    """Returns the unit's running process. The shim's record names it also while the daemon is away."""
    with contextlib.suppress(OSError, ValueError, psutil.Error):
        record = json.loads((node.directory / "run" / "units" / f"kvtier-{unit}" / "record.json").read_text())
        if record["pid"] and record["exit"] is None:
            process = psutil.Process(record["pid"])
            if process.ppid() == record["shim_pid"] and process.status() != psutil.STATUS_ZOMBIE:
                return process
    return None


class Journal:
    """What the search did and saw, with the times."""

    def __init__(self, *, verbose: bool) -> None:
        self.entries: list[tuple[float, str]] = []
        self._verbose = verbose

    def note(self, text: str) -> None:
        self.entries.append((time.time(), text))
        if self._verbose:
            print(f"  {time.strftime('%T')} {text}", flush=True)


class ClientSlot:
    """A place for one traffic client on a node. ``client`` is ``None`` until a process has joined."""

    def __init__(self, name: str, node: RealNode, tier: RealTier, journal: Journal) -> None:
        self.name, self.node = name, node
        self.client: RawClient | None = None
        self.has_bug = False
        self._tier, self._journal = tier, journal
        self._report_files: list[Path] = []

    def reports(self) -> list[dict]:
        """Returns the reports of all its processes so far, the present one last."""
        return [json.loads(file.read_text()) for file in list(self._report_files) if file.exists()]

    def keep_running(self, stopping: threading.Event) -> None:
        while not stopping.is_set():
            with STARTING:
                client = self._tier.client(init=False, program=["-m", "tests.faults.traffic"])
            with contextlib.suppress(AssertionError, OSError):  # the client was killed
                self._join(client, stopping)
            while self.client and client.unit.alive and not stopping.wait(POLL_SECONDS):
                self._end_if_stranded(client)
            self.client = None
            client.unit.kill()
            with contextlib.suppress(OSError):
                client.unit.process.stdin.close()
            self.has_bug |= client.unit.process.returncode == EXIT_BUG
            if not stopping.is_set():
                self._journal.note(f"{self.name} has ended with {client.unit.process.returncode}")

    def _join(self, client: RawClient, stopping: threading.Event) -> None:
        joining = client.submit("init")
        while not joining.done():
            if stopping.wait(0.05):
                return
        if joining.result().get("result") != 0:
            return
        report = self._tier.work / f"{self.name}-{client.unit.pid}.json"
        self._report_files.append(report)
        client.start_traffic(root=str(self._tier.root), report=str(report))
        self.client = client
        self._journal.note(f"{self.name} has joined as process {client.unit.pid}")

    def _end_if_stranded(self, client: RawClient) -> None:
        """kvtierd restarts an engine that is fenced or does not reconnect, but does not run these clients."""
        is_stranded = False
        with contextlib.suppress(KvtierError):
            rows = ask_endpoint(self.node, "status")["clients"]
            is_stranded = any(row["pid"] == client.unit.pid and row["stranded"] for row in rows)
            is_stranded |= any(
                f"process {client.unit.pid} has lost" in text for text in self.node.status().problems
            )
        if is_stranded:
            self._journal.note(f"{self.name} is stranded, and is replaced as an engine would be")
            client.unit.kill()


class Lab:
    """Entering starts the set-up, and leaving ends all its processes.

    Attributes:
        network: That of a cluster, if there can be network namespaces here.
        complaints: For each node, what its last ``status`` complained of; empty if nothing.
        complained_at: For each node, when that last was anything. A unit or a pool that is not ready counts.
        problem_at: For each node, when its ``status`` last had a problem or did not answer.
        usable_bytes: The size of a pool that evicts by default where this one does.
    """

    def __init__(self, setup: Setup, journal: Journal, *settings: dict) -> None:
        self.setup, self.journal = setup, journal
        self.nodes: list[RealNode] = []
        self.slots: list[ClientSlot] = []
        self.complaints: dict[str, str] = {}
        self.complained_at: dict[str, float] = {}
        self.problem_at: dict[str, float] = {}
        self.capacity_bytes = setup.nodes * setup.providers_per_node * setup.allocated_mib * MIB
        self.usable_bytes = self.capacity_bytes * setup.evict_high // DEFAULT_EVICT_HIGH
        self.network: netns_lab.NetLab | None = None
        self._settings = settings
        self._stack = contextlib.ExitStack()
        self._stopping = threading.Event()
        self._tiers: dict[str, RealTier] = {}

    def __enter__(self) -> Lab:
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def start(self) -> None:
        self._start_nodes()
        self.master = self.nodes[0]
        for node in self.nodes:
            self.complaints[node.name] = "not started"
            self.complained_at[node.name] = self.problem_at[node.name] = time.monotonic()
            self._keep(self._watch_daemon, node)
        wait_until(lambda: not any(self.complaints.values()), 90, lambda: self.complaints)
        for node in self.nodes:
            self._tiers[node.name] = RealTier(emulation_root(node), ensure_driver(emulator_cache_directory()))
            self._tiers[node.name].join(node)
            self._tiers[node.name].protocol = self.setup.protocol
            if self.network:
                self._tiers[node.name].enter = self.network.enter(node.number)
        for node in self.nodes * (2 if len(self.nodes) == 1 else 1):
            self.add_client(node)

    def add_client(self, node: RealNode) -> ClientSlot:
        slot = ClientSlot(f"client-{len(self.slots) + 1}", node, self._tiers[node.name], self.journal)
        self.slots.append(slot)
        self._keep(slot.keep_running, self._stopping)
        return slot

    def provider_units(self) -> list[str]:
        """Returns the names of one node's providers."""
        count = self.setup.providers_per_node
        if self.setup.providers == "engines":
            return [f"engine-{name}" for name in ENGINES[:count]]
        return [f"pool-{number}" for number in range(count)]

    def metrics(self) -> dict[str, float]:
        """Returns the MetaService's metrics by name and labels; none while the MetaService is away."""
        with contextlib.suppress(OSError):
            text = ask_metaservice(self.master, "/metrics", timeout_seconds=2)
            return {
                name: float(value)
                for name, value in re.findall(r"^memcache_(\S+) (\S+)$", text, re.MULTILINE)
            }
        return {}

    def keep_logs(self, directory: Path) -> None:
        """Copies all logs, and writes the journal and the nodes' events as one timeline."""
        entries = [(at, f"SEARCH {text}") for at, text in self.journal.entries]
        for node in self.nodes:
            target = directory / node.name
            target.mkdir(parents=True)
            (target / "status.txt").write_text(node.describe())
            with contextlib.suppress(KvtierError):
                (target / "endpoint.json").write_text(json.dumps(ask_endpoint(node, "status"), indent=1))
            with contextlib.suppress(KvtierError):
                events = node.client.events(last=1000)
                entries += [
                    (each.at, f"{node.name} {each.kind} {each.unit} {each.message}") for each in events
                ]
            for part in ("logs", "run/emulation/work"):
                with contextlib.suppress(OSError):  # the node still runs, and may rotate a log
                    shutil.copytree(node.directory / part, target / Path(part).name)
            shutil.copy(node.directory / "kvtierd.log", target)
        lines = [
            f"{time.strftime('%T', time.localtime(at))}.{int(at % 1 * 1000):03} {text}\n"
            for at, text in sorted(entries)
        ]
        (directory / "timeline.txt").write_text("".join(lines))

    def _start_nodes(self) -> None:
        setup, count = self.setup, self.setup.providers_per_node
        pool = {"dram": f"{count * setup.allocated_mib}MiB", "protocol": setup.protocol}
        if setup.evict_high != DEFAULT_EVICT_HIGH:
            pool |= {"evict_high": setup.evict_high, "evict_low": setup.evict_high - 1}
        meta = {"conf": {BATCH_LIMIT_KEY: str(setup.batch_limit)}} if setup.batch_limit else {}
        engines = None
        if setup.providers == "engines":
            pool["placement"] = "engine"
            engines = dict.fromkeys(ENGINES[:count], ENGINE)
        else:
            pool["holders"] = count
        settings = (
            {"pool": pool, "meta": meta, "engine": engines, "policy": POLICY},
            OWN_PROGRAMS,
            *self._settings,
        )
        if setup.nodes > 1:
            relays = {"cluster": {"relay_processes": setup.relays or 1}}  # 1 is the endpoint itself
            if netns_lab.why_not() is None:
                self.network = self._stack.enter_context(netns_lab.NetLab(setup.nodes))
            cluster = self._stack.enter_context(Cluster(setup.nodes, relays, *settings, hosts=self.network))
            self.nodes = list(cluster.nodes.values())
            return
        disk = self._attach_disk() if setup.ssds else None
        node = RealNode(*settings, wait=False)
        self._stack.callback(node.close)
        self._stack.callback(node.kill_host)
        self.nodes = [node]
        if disk:
            node.configure({"pool": {"ssd": [disk], "ssd_memory": "5GiB"}})
            kvtierctl(node, "ssd", "prepare", disk, "--yes")
        node.start_daemon()

    def _attach_disk(self) -> str:
        directory = Path(self._stack.enter_context(tempfile.TemporaryDirectory()))
        return self._stack.enter_context(private_dev(directory)).attach(GIB)

    def _keep(self, function, *arguments) -> None:
        """Runs the function in a thread that ends before the nodes do."""
        thread = threading.Thread(target=function, args=arguments, daemon=True)
        thread.start()
        self._stack.callback(thread.join)
        self._stack.callback(self._stopping.set)

    def _watch_daemon(self, node: RealNode) -> None:
        while not self._stopping.wait(POLL_SECONDS):
            problems, unready = self._ask_status(node)
            complaint = "; ".join([*problems, *unready])
            if problems:
                self.problem_at[node.name] = time.monotonic()
            if complaint:
                self.complained_at[node.name] = time.monotonic()
            if bool(complaint) != bool(self.complaints[node.name]):
                self.journal.note(f"status of {node.name}: {complaint or 'no problem'}")
            self.complaints[node.name] = complaint
            if not node.alive and not self._stopping.wait(RESTART_SECONDS):
                self.journal.note(f"the daemon of {node.name} is started again")
                node.start_daemon()

    def _ask_status(self, node: RealNode) -> tuple[list[str], list[str]]:
        """Returns the problems in the node's status, and what it shows as not ready."""
        try:
            status = node.status()
        except KvtierError:
            return ["no answer"], []
        if status.role == "master":
            self.master = node
        unready = [
            f"{unit.id} is {unit.state}" for unit in status.units if unit.state not in ("ready", "stopped")
        ]
        pool = (
            [] if status.tier_state == "joinable" else [f"the pool is {status.tier_state or 'not planned'}"]
        )
        return list(status.problems), [*unready, *pool]
