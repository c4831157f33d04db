"""What lookups from other hosts cost the master, and how many hosts it serves.

``python -m bench.master`` needs the real wheel and the emulated driver. Simulated hosts look up a key in the real
MetaService over mutual TLS. The figures are processor time, of all threads and child processes, and the setups are
measured in turns. With ``haproxy`` on PATH, it is measured too: alone, and ending TLS in front of an endpoint.
"""

import asyncio
import contextlib
import dataclasses
import itertools
import json
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import uvloop

from bench.cpu import on_one_core, tree_cpu_seconds
from bench.endpoint import _ask, _await_port, _Bench
from bench.ratios import ratio_row
from bench.report import Row, report_and_exit
from bench.simulated_hosts import CLUSTER, SimulatedDie, SimulatedHost, connect_all, look_up
from kvtierd.endpoint.control import EndpointControl
from kvtierd.endpoint.peers.certificates import HopTlsContexts
from kvtierd.endpoint.targets import HopTlsFiles
from kvtierd.workload.demo import free_ports
from tests.support.cluster_lab import Loopback

HOSTS = 100
DIES = 16
BUSY_HOSTS = 4
ROUNDS = 15
ROUND_SECONDS = 0.1
TRIAL_SECONDS = 2.0
CORES = (2, 4, 8, 16, 32)
CALLS_PER_DIE = (30, 100)


@dataclasses.dataclass(frozen=True, slots=True)
class Setup:
    """Where peers connect, and the processes that relay for them."""

    port: int
    pids: tuple[int, ...]
    control_socket: Path | None = None


class MasterBench(_Bench):
    """A MetaService that has the key, and the certificates of all hosts."""

    def start(self) -> None:
        self.start_meta()
        _ask(self.client("F", "direct"), "seed", 1)
        self.tls = self._certificate("master")
        self._loopback = Loopback()
        self.hosts = [
            SimulatedHost(
                f"host-{n}",
                self._loopback.address(n + 1),
                HopTlsContexts(HopTlsFiles(**self._certificate(f"host-{n}"))).client_context(),
            )
            for n in range(HOSTS)
        ]

    def spawn(self, argv: list[str], env: dict[str, str], *, emulated: bool = True) -> subprocess.Popen[str]:
        process = super().spawn(argv, env, emulated=emulated)
        if "MMC_META_CONFIG_PATH" in env:
            self.meta_pid = process.pid
        return process

    def endpoint(self, **changes: Any) -> Setup:
        meta, store, port = free_ports(3)
        path = self.folder / f"{port}.json"
        config = {
            "listen": {"meta": f"127.0.0.1:{meta}", "config_store": f"127.0.0.1:{store}"},
            "target": {
                "meta": f"127.0.0.1:{self.ports['meta']}",
                "config_store": f"127.0.0.1:{self.ports['store']}",
            },
            "control_socket": str(path.with_suffix(".sock")),
            "state_file": str(path.with_suffix(".state")),
            "reuse_gate": True,
            "cluster": CLUSTER,
            "node": "master",
            "peer_listen": f"127.0.0.1:{port}",
            "peers": [{"name": host.name, "address": f"{host.address}:{port}"} for host in self.hosts],
            "tls": self.tls,
        }
        path.write_text(json.dumps(config | changes))
        argv = [sys.executable, "-m", "kvtierd.endpoint", "--config", str(path)]
        process = self.spawn(argv, {}, emulated=False)
        _await_port(port)
        return Setup(port, (process.pid,), path.with_suffix(".sock"))

    def haproxy(self, behind: Setup) -> Setup:
        (port,) = free_ports(1)
        pem, path = self.folder / "haproxy.pem", self.folder / f"{port}.cfg"
        pem.write_text(Path(self.tls["cert"]).read_text() + Path(self.tls["key"]).read_text())
        path.write_text(
            "global\n  nbthread 1\n  maxconn 256\n"
            "listen peers\n  mode tcp\n  timeout connect 1s\n  timeout client 10m\n  timeout server 10m\n"
            f"  bind 127.0.0.1:{port} ssl crt {pem} ca-file {self.tls['ca']} verify required ssl-min-ver TLSv1.3\n"
            f"  server behind 127.0.0.1:{behind.port}\n"
        )
        process = self.spawn(["haproxy", "-db", "-f", str(path)], {}, emulated=False)
        _await_port(port)
        return Setup(port, (process.pid, *behind.pids), behind.control_socket)


@dataclasses.dataclass(frozen=True, slots=True)
class LookupCost:
    """Processor time a lookup."""

    relay_us: float
    meta_us: float


async def measure(
    bench: MasterBench, setup: Setup, dies: list[SimulatedDie], seconds: float, calls_per_second: float = 0
) -> tuple[LookupCost, list[float]]:
    relay, meta = tree_cpu_seconds(*setup.pids), tree_cpu_seconds(bench.meta_pid)
    latencies = await look_up(dies, seconds, calls_per_second)
    relay, meta = tree_cpu_seconds(*setup.pids) - relay, tree_cpu_seconds(bench.meta_pid) - meta
    return LookupCost(relay / len(latencies) * 1e6, meta / len(latencies) * 1e6), latencies


def hosts_served(cost: LookupCost, cores: int, calls_per_die: int) -> int:
    """With these cores fully used by relay processes and MetaService."""
    return int(cores * 1e6 / (cost.relay_us + cost.meta_us) / (DIES * calls_per_die))


def _capacity_rows(cost: LookupCost) -> list[Row]:
    found = []
    for calls in CALLS_PER_DIE:
        what = f"hosts at {calls} calls/s a die, {'/'.join(map(str, CORES))} cores"
        found.append(Row(what, "/".join(str(hosts_served(cost, cores, calls)) for cores in CORES)))
    return found


def _control(setup: Setup) -> EndpointControl:
    assert setup.control_socket is not None
    return EndpointControl(setup.control_socket)


async def _share_row(what: str, setup: Setup) -> Row:
    control = _control(setup)
    requests = [p["requests"] for p in (await control.status())["inbound"]["relay_processes"]]
    await control.close()
    shares = [100 * count / sum(requests) for count in requests]
    holds = len(shares) == 2 and all(40 <= share <= 60 for share in shares)
    return Row(what, " and ".join(f"{share:.0f} %" for share in shares), "40 to 60 %", holds)


async def cost_rows(bench: MasterBench) -> tuple[list[Row], LookupCost]:
    """The dies of a few hosts ask without pause. Also returns the cost with two processes."""
    setups = {
        "one process": bench.endpoint(relay_processes=1),
        "two processes": bench.endpoint(relay_processes=2),
    }
    bare_pid = bench.start_bare_relay("meta", bench.tls["cert"], bench.tls["key"])
    setups["bare relay"] = Setup(bench.ports["meta-bare"], (bare_pid,))
    if shutil.which("haproxy"):
        setups["HAProxy alone"] = bench.haproxy(Setup(bench.ports["meta"], ()))
        plain = bench.endpoint(relay_processes=1, tls=None, insecure=True)
        setups["HAProxy and an endpoint"] = bench.haproxy(plain)
    dies: dict[str, list[SimulatedDie]] = {name: [] for name in setups}
    for (name, setup), host in itertools.product(setups.items(), bench.hosts[:BUSY_HOSTS]):
        dies[name] += await connect_all([host], DIES, setup.port, hello=setup.control_socket is not None)

    async def one_round() -> dict[str, LookupCost]:
        return {
            name: (await measure(bench, setup, dies[name], ROUND_SECONDS))[0]
            for name, setup in setups.items()
        }

    rounds = [await one_round() for _ in range(ROUNDS)]
    relay_us = {name: statistics.median(costs[name].relay_us for costs in rounds) for name in setups}
    meta_us = statistics.median(costs["two processes"].meta_us for costs in rounds)
    cost = LookupCost(relay_us["two processes"], meta_us)
    found = [Row(f"CPU a lookup: {name}", f"{us:.0f} us") for name, us in relay_us.items()]
    found.append(Row("CPU a lookup: the MetaService", f"{meta_us:.0f} us"))
    with on_one_core():
        rounds = [await one_round() for _ in range(ROUNDS)]
    for name in ("one process", "two processes"):
        pairs = [(costs[name].relay_us / 1e6, costs["bare relay"].relay_us / 1e6) for costs in rounds]
        found.append(ratio_row(f"CPU a lookup on one core: {name}", pairs, "bare relay"))
    found.append(await _share_row("lookups of each process", setups["two processes"]))
    for die in itertools.chain(*dies.values()):
        die.transport.abort()
    return found, cost


async def trial_rows(bench: MasterBench, cost: LookupCost) -> list[Row]:
    """All hosts connect, are cut, reconnect and ask: at the rate computed for one core, then without pause."""
    setup = bench.endpoint(relay_processes=2)
    control, name = _control(setup), f"{HOSTS} hosts"
    dies = await connect_all(bench.hosts, DIES, setup.port)
    started, before = time.monotonic(), tree_cpu_seconds(*setup.pids)
    hosts_before = time.process_time()
    links = await control.cut()
    cut_seconds = time.monotonic() - started
    async with asyncio.timeout(10):
        for die in dies:
            await die.lost.wait()
    dies = await connect_all(bench.hosts, DIES, setup.port)
    back = f"{time.monotonic() - started:.1f} s"
    reconnect = (tree_cpu_seconds(*setup.pids) - before, time.process_time() - hosts_before)
    rate = 1e6 / (cost.relay_us + cost.meta_us)
    paced, latencies = await measure(bench, setup, dies, TRIAL_SECONDS, rate)
    hit_share = len(latencies) / (len(latencies) + sum(die.misses for die in dies))
    with on_one_core():
        full, _ = await measure(bench, setup, dies, TRIAL_SECONDS)
    lookup = (full.relay_us / 1e6, full.meta_us / 1e6)
    answered = len(latencies) / (rate * TRIAL_SECONDS)
    percentiles = statistics.quantiles(latencies, n=100)
    quiesce_seconds = await control.quiesce(10)
    await control.close()
    figures = {
        f"answered of {rate:.0f} lookups/s": f"{100 * answered:.1f} %",
        "p50, p99 at that rate": f"{percentiles[49] * 1e3:.1f}, {percentiles[98] * 1e3:.1f} ms",
        "cores at that rate (computed: 1)": f"{(paced.relay_us + paced.meta_us) * rate / 1e6:.2f}",
        "relays + MetaService a lookup, at that rate": f"{paced.relay_us:.0f} + {paced.meta_us:.0f} us",
        f"cut of {links} links": f"{cut_seconds:.2f} s",
        "all reconnected after the cut": back,
        "quiesce": f"{quiesce_seconds:.2f} s",
    }
    return [
        Row(f"{name}: lookups that hit", f"{100 * hit_share:.1f} %", ">= 99 %", hit_share >= 0.99),
        ratio_row(f"{name}: CPU a lookup on one core", [lookup], "MetaService"),
        ratio_row(f"{name}: CPU to reconnect", [reconnect], "the hosts'"),
        *(Row(f"{name}: {what}", text) for what, text in figures.items()),
        await _share_row(f"{name}: lookups of each process", setup),
        *_capacity_rows(paced),  # a lookup costs more on many quiet links than on a few busy ones
    ]


def rows() -> list[Row]:
    async def measure_all() -> list[Row]:
        found, cost = await cost_rows(bench)
        try:
            return found + await trial_rows(bench, cost)
        except TimeoutError:  # the simulated hosts need about a core of their own
            return [*found, Row(f"{HOSTS} hosts: the trial", "timed out", "completes", holds=False)]

    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        bench = MasterBench(Path(folder), stack)
        bench.start()
        return uvloop.run(measure_all())


if __name__ == "__main__":
    report_and_exit(rows())
