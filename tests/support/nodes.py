"""The fixture that every real node of a test comes from: a daemon with the real MemCache over the emulated driver.

Settings are data in the shape of kvtierd.toml, with engines keyed by name. Each argument is merged over the defaults,
which are a pool of 64 MiB and the reference engine ``ref``::

    with RealNode({"pool": {"dram": "8MiB"}, "engine": {"second": {"plugin": "refengine"}}}) as node:
        node.configure({"engine": {"second": None}})  # None removes a key
        node.kvtierctl("apply")

Engines and the gateway get free ports. ``cluster_lab.Cluster`` joins such nodes.
"""

import contextlib
import copy
import os
import signal
import subprocess
import sys
import time
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import tomlkit

from kvtierd.base.signals import ignore_stop_signals
from kvtierd.control.v1 import control_pb2 as pb
from kvtierd.endpoint.connect.accounts import ACCOUNTS_FILE_NAME, read_accounts
from kvtierd.errors import KvtierError
from kvtierd.workload.demo import DemoNode, free_ports
from tests.support import failure_logs
from tests.support.firewall import guard_machine_firewall
from tests.support.waiting import LONGEST_SECONDS, PATIENCE_SECONDS, wait_until

SettingsData = Mapping[str, Any]
MAX_EVENTS = 40
OWN_PROGRAMS = {"meta": {"client_users": [str(os.geteuid())]}}
OPEN_NODES: list[RealNode] = []


def merge(base: SettingsData, changes: SettingsData) -> dict[str, Any]:
    """Returns ``base`` with the changes: tables are merged, ``None`` removes a key, any other value replaces."""
    merged = copy.deepcopy(dict(base))
    for key, value in changes.items():
        if value is None:
            merged.pop(key, None)
        elif isinstance(value, Mapping):
            old = merged.get(key)
            merged[key] = merge(old if isinstance(old, Mapping) else {}, value)
        elif isinstance(value, os.PathLike):
            merged[key] = os.fspath(value)
        else:
            merged[key] = value
    return merged


def to_toml(settings: SettingsData) -> str:
    """Returns the text of a settings file or drop-in."""
    tables = merge({}, settings)
    engines = tables.pop("engine", {})
    if engines:
        tables["engine"] = [{"name": name, **engine} for name, engine in engines.items()]
    return tomlkit.dumps(tables)


def from_toml(text: str) -> dict[str, Any]:
    """Returns the settings in a file's text, with engines keyed by name."""
    tables = tomllib.loads(text)
    tables["engine"] = {engine.pop("name"): engine for engine in tables.get("engine", [])}
    return tables


class RealNode(DemoNode):
    """One node in a private directory. Entering starts it; leaving ends all its processes.

    The logs are kept if an exception ends the block, or if a test fails while the node is open.
    ``options`` are DemoNode's: ``wait``, ``orderly``, ``backend``, ``ready_seconds`` and ``call_seconds``.
    """

    def __init__(self, *settings: SettingsData, orderly: bool = False, **options: Any) -> None:
        guard_machine_firewall()
        super().__init__(lambda _obstacle: None, pool="64MiB", orderly=orderly, **options)
        OPEN_NODES.append(self)
        self.name = "demo"
        self.configure(*settings)

    # -- settings

    def read_settings(self) -> dict[str, Any]:
        return from_toml(self.settings.read_text())

    def configure(self, *changes: SettingsData) -> None:
        """Merges the changes into the settings file. A running daemon takes them at the next ``apply``."""
        before = self.read_settings()
        settings = before
        for change in changes:
            settings = merge(settings, change)
        self._assign_ports(settings, before)
        self.settings.write_text(to_toml(settings))
        self._engine_name = next(iter(settings.get("engine", {})), "")

    def _assign_ports(self, settings: dict[str, Any], before: SettingsData) -> None:
        """Gives ports to a new gateway and to new engines. An engine that replaces ``ref`` gets ``engine_port``."""
        engines = settings.get("engine", {})
        for name, engine in engines.items():
            if "port" in engine or name in before["engine"]:
                continue
            is_taken = any(other.get("port") == self.engine_port for other in engines.values())
            engine["port"] = free_ports(1)[0] if is_taken else self.engine_port
        if "gateway" in settings and "gateway" not in before:
            settings["gateway"] = {**gateway_ports(), **settings["gateway"]}

    def write_drop_in(self, name: str, settings: SettingsData) -> None:
        """Writes conf.d/NAME.toml."""
        directory = self.directory / "conf.d"
        directory.mkdir(exist_ok=True)
        (directory / f"{name}.toml").write_text(to_toml(settings))

    def admit_own_programs(self) -> None:
        """Lets the test's own processes use the pool, if the running node would refuse them."""
        accounts_file = self.directory / "run" / ACCOUNTS_FILE_NAME

        def is_admitted() -> bool:
            accounts = read_accounts(accounts_file)
            return accounts is None or os.geteuid() in accounts.client_uids

        if not is_admitted():
            self.write_drop_in("clients", OWN_PROGRAMS)
            self.client.reload()
            wait_until(is_admitted, PATIENCE_SECONDS, "the endpoint's new accounts")

    def port_of(self, engine: str) -> int:
        port: int = self.read_settings()["engine"][engine]["port"]
        return port

    # -- asking

    @property
    def alive(self) -> bool:
        return self.daemon_pid is not None

    def kvtierctl(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Runs a verb, whatever its exit code."""
        argv = [sys.executable, "-m", "kvtierd.cli", "--settings", str(self.settings), *arguments]
        timeout_seconds = max(LONGEST_SECONDS, self.max_wait_seconds)
        return subprocess.run(argv, capture_output=True, text=True, timeout=timeout_seconds, check=False)

    def unit(self, name: str) -> pb.Unit | None:
        """Returns the unit, named with or without ``kvtier-``; ``None`` also if the daemon does not answer."""
        with contextlib.suppress(KvtierError):
            return next((unit for unit in self.status().units if unit.id in {name, f"kvtier-{name}"}), None)
        return None

    def pid(self, name: str) -> int:
        """Returns the unit's process id; 0 if the unit does not run or the daemon does not answer."""
        unit = self.unit(name)
        return unit.pid if unit is not None else 0

    def notes(self) -> list[str]:
        """Returns the notes of ``status``, but for that of a missing packet filter, which depends on the machine."""
        return [note for note in self.status().notes if "the packet filter cannot be installed" not in note]

    def log(self) -> str:
        return self._log.read_text(errors="replace")

    def describe(self) -> str:
        """Returns the node's status and last events, to explain a failure."""
        if not self.alive:
            return f"== {self.name} (no daemon)\n{self._daemon_log_tail()}"
        try:
            status = self.status()
            events = list(self.client.events())
        except (KvtierError, OSError, ValueError) as error:  # ValueError: the test has closed the client
            return f"== {self.name}: {error}\n{self._daemon_log_tail()}"
        lines = [
            f"== {self.name} at {status.at:.2f}",
            f"role {status.role} epoch {status.epoch} master {status.master}: {status.master_why}",
            f"tier {status.tier_state} {list(status.tier_reasons)}",
        ]
        lines += [f"problem: {problem}" for problem in status.problems]
        lines += [f"{unit.id} {unit.state} {unit.pid}: {unit.reason}" for unit in status.units]
        lines += [f"{e.at:.2f} {e.kind} {e.unit} {e.message}" for e in events[-MAX_EVENTS:]]
        return "\n".join(lines)

    # -- ending

    def processes(self) -> list[int]:
        """Returns the live processes that have this node's directory in their command line or environment."""
        pids = []
        for process in Path("/proc").iterdir():
            with contextlib.suppress(OSError, ValueError):
                pid = int(process.name)
                marks = (process / "cmdline").read_bytes() + (process / "environ").read_bytes()
                dead = (process / "stat").read_text().rpartition(")")[2].split()[0] in "ZX"
                if str(self.directory).encode() in marks and pid != os.getpid() and not dead:
                    pids.append(pid)
        return pids

    def kill_host(self) -> None:
        """Kills all processes of this node at once, as a power failure does."""
        if self.alive:
            self.stop_daemon(signal.SIGKILL)
        while pids := self.processes():
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            time.sleep(0.02)

    def keep_logs(self) -> str:
        """Copies the node's logs to the current test's directory of failures, and returns a report."""
        description = self.describe()
        return f"{description}\n{failure_logs.keep(self.name, self.directory, description)}"

    def close(self, *, keep_logs: bool = False) -> None:
        """Ends the node's processes and removes its files. A second call does nothing."""
        if self not in OPEN_NODES:
            return
        with timeout_ignored():
            try:
                if keep_logs:
                    print(self.keep_logs())
            finally:
                OPEN_NODES.remove(self)
                super()._clean_up()

    def _clean_up(self) -> None:
        self.close(keep_logs=is_failing())


def is_failing() -> bool:
    """Whether an exception is unwinding the caller, other than the one that closes a generator."""
    return not isinstance(sys.exception(), GeneratorExit | None)


def gateway_ports() -> dict[str, int]:
    port, metrics_port = free_ports(2)
    return {"port": port, "metrics_port": metrics_port}


def timeout_ignored() -> contextlib.AbstractContextManager[None]:
    """Keeps a test's timeout from ending a clean-up half-way, which would leave daemons running."""
    return ignore_stop_signals([signal.SIGALRM])
