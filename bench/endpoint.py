"""What the endpoint costs: the same calls straight to the MetaService, through the endpoint, and through two of them.

``python -m bench.endpoint``: needs the real wheel and the emulated driver. Prints p50 and cost of lookups, put
and get of 1 KB, and how many lookups one core of the endpoint carries. "hop" is what a client on another node has: its
own endpoint, mutual TLS, the master's endpoint; both on this machine, so that no network is in it. The ways are
measured in turns, so that a busy machine hurts all alike. The guards compare with the endpoint of the last release.
"""

import collections
import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import psutil
import trustme

from bench import report
from bench.cpu import cpu_seconds, on_one_core
from bench.ratios import Pairs, ratio_guard
from kvtierd.endpoint.peers.names import certificate_names
from kvtierd.workload.demo import free_ports
from tests.support import releases
from tests.support.interpreters import MEMCACHE_PYTHON

LAST_RELEASE = releases.LAST_RELEASE
MAX_RATIO = 1.15  # beside the last release
CALL_KINDS = ("exist", "batch-exist", "put", "get")  # MemCache 1.3.0 logs each "exist", which slows every way
MAX_RESIDENT_MB = 60
CALLS = 50
ROUNDS = 20  # on all cores, and again on one; all their puts fit into the pool
LOAD_SECONDS = 2.0
LOAD_CLIENTS = 4
WAYS = ("direct", "endpoint", "hop")
PORTS = (
    "meta",
    "store",
    "http",
    "meta-endpoint",
    "store-endpoint",
    "meta-bare",
    "meta-hop",
    "store-hop",
    "peers-endpoint",
    "peers-hop",
)


class _Bench:
    def __init__(
        self, folder: Path, stack: contextlib.ExitStack, endpoint_python: str = sys.executable
    ) -> None:
        from kvtierd.emulator.build import ensure_driver
        from kvtierd.emulator.memory import cleanup

        self.folder, self.stack = folder, stack
        self.endpoint_python = endpoint_python
        self.authority = trustme.CA()
        self.root = folder / "emulation"
        self.driver = ensure_driver(folder / "cache")
        stack.callback(cleanup, self.root)
        self.ports = dict(zip(PORTS, free_ports(len(PORTS)), strict=True))

    def spawn(self, argv: list[str], env: dict[str, str], *, emulated: bool = True) -> subprocess.Popen[str]:
        launcher = [sys.executable, "-m", "kvtierd.emulator.launch", "--root", str(self.root), "--"]
        process = subprocess.Popen(
            [*(launcher if emulated else []), *argv],
            env={"PATH": os.environ["PATH"], "PYTHONHASHSEED": "0", **self.driver.env(), **env},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        self.stack.callback(_end, process)
        return process

    def start_meta(self) -> None:
        conf = self.folder / "meta.conf"
        conf.write_text(
            f"ock.mmc.meta_service_url = tcp://127.0.0.1:{self.ports['meta']}\n"
            f"ock.mmc.meta_service.config_store_url = tcp://127.0.0.1:{self.ports['store']}\n"
            f"ock.mmc.meta_service.metrics_url = http://127.0.0.1:{self.ports['http']}\n"
            "ock.mmc.log_level = error\n"
        )
        script = Path(__file__).parents[1] / "kvtierd" / "memcache" / "run_meta.py"
        self.spawn([MEMCACHE_PYTHON, str(script)], {"MMC_META_CONFIG_PATH": str(conf)})
        _await_port(self.ports["meta"])
        _await_port(self.ports["store"])
        time.sleep(0.5)

    def start_endpoint(self, way: str, target: dict[str, str]) -> int:
        """The master's endpoint ("endpoint"), or that of another node ("hop"). Its process id."""
        config = {
            "listen": {
                "meta": f"127.0.0.1:{self.ports[f'meta-{way}']}",
                "config_store": f"127.0.0.1:{self.ports[f'store-{way}']}",
            },
            "target": target,
            "control_socket": str(self.folder / f"{way}.sock"),
            "state_file": str(self.folder / f"{way}.state"),
            "reuse_gate": True,
            "cluster": "bench",
            "node": way,
            "peer_listen": f"127.0.0.1:{self.ports[f'peers-{way}']}",
            "peers": [
                {"name": name, "address": f"127.0.0.1:{self.ports[f'peers-{name}']}"}
                for name in ("endpoint", "hop")
            ],
            "tls": self._certificate(way),
        }
        path = self.folder / f"{way}.json"
        path.write_text(json.dumps(config))
        # Without -P, a release's interpreter would import the kvtierd of the working directory.
        options = [] if self.endpoint_python == sys.executable else ["-P"]
        argv = [self.endpoint_python, *options, "-m", "kvtierd.endpoint", "--config", str(path)]
        process = self.spawn(argv, {}, emulated=False)
        _await_port(self.ports[f"meta-{way}"])
        _await_port(self.ports[f"peers-{way}"])
        time.sleep(0.5)
        return process.pid

    def start_endpoints(self) -> int:
        """Both. The process id of the one that every way passes."""
        target = {
            "meta": f"127.0.0.1:{self.ports['meta']}",
            "config_store": f"127.0.0.1:{self.ports['store']}",
        }
        pid = self.start_endpoint("endpoint", target)
        self.start_endpoint("hop", {"peer": "endpoint"})
        return pid

    def start_bare_relay(self, service: str, *tls_files: str) -> int:
        """Starts a relay that only copies bytes, and returns its process id."""
        port = self.ports[f"{service}-bare"]
        argv = [sys.executable, "-m", "bench.bare_relay", str(port), str(self.ports[service]), *tls_files]
        process = self.spawn(argv, {}, emulated=False)
        _await_port(port)
        return process.pid

    def _certificate(self, node: str) -> dict[str, str]:
        leaf = self.authority.issue_cert(*certificate_names(node, "bench"))
        files = {kind: str(self.folder / f"{node}.{kind}") for kind in ("ca", "cert", "key")}
        self.authority.cert_pem.write_to_path(files["ca"])
        leaf.cert_chain_pems[0].write_to_path(files["cert"])
        leaf.private_key_pem.write_to_path(files["key"])
        return files

    def client(self, kind: str, way: str) -> subprocess.Popen[str]:
        conf = self.folder / f"{kind}-{way}.conf"
        suffix = "" if way == "direct" else f"-{way}"
        conf.write_text(
            f"ock.mmc.meta_service_url = tcp://127.0.0.1:{self.ports['meta' + suffix]}\n"
            f"ock.mmc.local_service.config_store_url = tcp://127.0.0.1:{self.ports['store' + suffix]}\n"
            "ock.mmc.local_service.world_size = 16\n"
            "ock.mmc.local_service.protocol = host_shm\n"
            f"ock.mmc.local_service.dram.size = {'64MB' if kind == 'F' else '0'}\n"
            "ock.mmc.local_service.max.dram.size = 64MB\n"
            "ock.mmc.log_level = error\n"
        )
        process = self.spawn(
            [MEMCACHE_PYTHON, "-m", "bench.endpoint_client", kind], {"MMC_LOCAL_CONFIG_PATH": str(conf)}
        )
        _read_until(process, "ready")
        return process


def _await_port(port: int) -> None:
    import socket

    deadline = time.monotonic() + 15
    while True:
        try:
            socket.create_connection(("127.0.0.1", port), 1).close()
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)
        else:
            return


def _end(process: subprocess.Popen[str]) -> None:
    process.kill()
    process.wait(10)


def _read_until(process: subprocess.Popen[str], word: str = "") -> str:
    assert process.stdout is not None
    for line in process.stdout:
        if (word and line.strip() == word) or (not word and line[0] in "[0123456789" and _is_json(line)):
            return line
    raise SystemExit(f"a client ended ({process.wait(10)})")


def _is_json(line: str) -> bool:
    try:
        json.loads(line)
    except ValueError:
        return False
    return True


def _ask(process: subprocess.Popen[str], call: str, amount: float) -> Any:
    _tell(process, call, amount)
    return json.loads(_read_until(process))


def _tell(process: subprocess.Popen[str], call: str, amount: float) -> None:
    assert process.stdin is not None
    process.stdin.write(f"{call} {amount}\n")
    process.stdin.flush()


def _usage(pid: int) -> collections.Counter[str]:
    process = psutil.Process(pid)
    io = process.io_counters()
    return collections.Counter(
        {
            "us": round(cpu_seconds(pid) * 1e6),
            "reads": io.read_count,
            "writes": io.write_count,
            "wake-ups": process.num_ctx_switches().voluntary,
        }
    )


def latency_rows(
    call: str, clients: dict[str, subprocess.Popen[str]], endpoint_pid: int
) -> Iterator[report.Row]:
    """p50 of a call, all ways in turns, and what the call costs the local endpoint."""
    times: dict[str, list[float]] = {way: [] for way in WAYS}
    used: collections.Counter[str] = collections.Counter()
    for _ in range(ROUNDS):
        for way in WAYS:
            before = _usage(endpoint_pid)
            times[way] += _ask(clients[way], call, CALLS)
            if way == "endpoint":
                used += _usage(endpoint_pid) - before
    medians = "; ".join(f"{statistics.median(times[way]):.0f}" for way in WAYS)
    yield report.Row(f"{call}, p50: {'; '.join(WAYS)}", f"{medians} us")
    cost = "; ".join(f"{amount / (ROUNDS * CALLS):.1f}" for amount in used.values())
    yield report.Row(f"endpoint per {call}: CPU {'; '.join(used)}", cost)


class Turn(NamedTuple):
    """A call's median latency, and the processor time that it costs the relay."""

    seconds: float
    cpu_seconds: float


def _turn(call: str, client: subprocess.Popen[str], relay_pid: int) -> Turn:
    before = cpu_seconds(relay_pid)
    microseconds = _ask(client, call, CALLS)
    return Turn(statistics.median(microseconds) / 1e6, (cpu_seconds(relay_pid) - before) / CALLS)


class Setup(NamedTuple):
    """A MetaService with two endpoints of one version, and a client for each way."""

    bench: _Bench
    endpoint_pid: int
    clients: dict[str, subprocess.Popen[str]]


def _start_setup(folder: Path, stack: contextlib.ExitStack, endpoint_python: str) -> Setup:
    folder.mkdir()
    bench = _Bench(folder, stack, endpoint_python)
    bench.start_meta()
    endpoint_pid = bench.start_endpoints()
    clients = {way: bench.client("F", way) for way in WAYS}
    _ask(clients["direct"], "seed", 1)
    return Setup(bench, endpoint_pid, clients)


def guard_rows(call: str, today: Setup, released: Setup) -> list[report.Row]:
    """Compares a call with the last release. Latency counts beside processor time, since a relay that waits uses none."""
    latency: dict[str, Pairs] = {"endpoint": [], "hop": []}
    cpu: Pairs = []
    with on_one_core():
        for _ in range(ROUNDS):
            for way, pairs in latency.items():
                new = _turn(call, today.clients[way], today.endpoint_pid)
                old = _turn(call, released.clients[way], released.endpoint_pid)
                pairs.append((new.seconds, old.seconds))
                if way == "endpoint":
                    cpu.append((new.cpu_seconds, old.cpu_seconds))
    figures = {
        "p50 through the endpoint": latency["endpoint"],
        "p50 with the hop": latency["hop"],
        "the endpoint's CPU": cpu,
    }
    return [
        ratio_guard(f"{call} on one core: {what}", pairs, LAST_RELEASE, MAX_RATIO)
        for what, pairs in figures.items()
    ]


def load_rows(bench: _Bench, endpoint_pid: int) -> Iterator[report.Row]:
    """Lookups a second with several clients asking without pause, and per core of the endpoint."""
    rates, cores = {}, {}
    for way in WAYS:
        clients = [bench.client("S", way) for _ in range(LOAD_CLIENTS)]
        before = cpu_seconds(endpoint_pid)
        for client in clients:
            _tell(client, "load", LOAD_SECONDS)
        done = sum(json.loads(_read_until(client)) for client in clients)
        used = cpu_seconds(endpoint_pid) - before
        rates[way] = done / LOAD_SECONDS
        cores[way] = done / max(used, 1e-9)
        for client in clients:
            _end(client)
    text = "; ".join(f"{rates[way]:.0f}" for way in WAYS)
    yield report.Row(f"lookups, {LOAD_CLIENTS} clients: {'; '.join(WAYS)}", f"{text} /s")
    yield report.Row("lookups per endpoint core", f"{cores['endpoint']:.0f} /s")
    yield report.Row("lookups per endpoint core, from peers", f"{cores['hop']:.0f} /s")


def rows() -> list[report.Row]:
    """All rows. Starts everything and ends it again."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        source = releases.unpack(LAST_RELEASE, Path(folder, "source"))
        released_python = releases.install(source, Path(folder, "environment"))
        today = _start_setup(Path(folder, "today"), stack, sys.executable)
        found: list[report.Row] = []
        # The guards come first, while both pools have had the same calls.
        with contextlib.ExitStack() as released_stack:
            released = _start_setup(Path(folder, "released"), released_stack, released_python)
            for call in CALL_KINDS:
                found += guard_rows(call, today, released)
        for call in CALL_KINDS:
            found += latency_rows(call, today.clients, today.endpoint_pid)
        found += load_rows(today.bench, today.endpoint_pid)
        resident_mb = psutil.Process(today.endpoint_pid).memory_info().rss / 1e6
        holds = resident_mb <= MAX_RESIDENT_MB
        return [
            *found,
            report.Row("resident memory", f"{resident_mb:.0f} MB", f"<= {MAX_RESIDENT_MB} MB", holds),
        ]


if __name__ == "__main__":
    report.report_and_exit(rows())
