"""Measurements of the daemon on one host: start, rest, adoption, and the MetaService's death."""

import contextlib
import dataclasses
import json
import os
import signal
import socket
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Literal, NamedTuple

import psutil

from bench.cli import libraries_cpu_seconds, libraries_wall_seconds
from bench.cpu import cpu_seconds
from bench.ratios import cpu_seconds_of, ratio_row, yardstick
from bench.report import Row, report_and_exit
from kvtierd.emulator.build import ensure_driver
from kvtierd.errors import KvtierError
from kvtierd.node.planning.inputs import emulator_cache_directory
from tests.support.guest import CannotBootError, booted
from tests.support.nodes import RealNode
from tests.support.real_tier import RawClient, RealTier

REST_SECONDS = 60  # the longest period of the daemon's routine work
RESTARTS = 5
LOAD = {"size": 4096, "threads": 2, "pause_seconds": 0.005}


class Restart(NamedTuple):
    """From exec to READY=1, and from there until all units are known and ready again."""

    ready_seconds: float
    ready_cpu_seconds: float
    adopted_seconds: float


def _node_of_eight(backend: Literal["shim", "systemd"]) -> RealNode:
    engines = {f"e{number}": {"plugin": "refengine"} for number in range(3)}
    settings = {"pool": {"dram": "256MiB", "holders": 2}, "engine": engines}
    return RealNode(settings, orderly=backend == "systemd", backend=backend)


def eight_units() -> list[Row]:
    """The daemons of both backends rest during the same minute."""
    with ThreadPoolExecutor(1) as thread:
        on_systemd = thread.submit(rest_on_systemd)
        with _node_of_eight("shim") as node:
            return [*_at_rest(node, "shim"), *on_systemd.result(), *_restart_rows(node)]


def _restart_rows(node: RealNode) -> list[Row]:
    restarts = []
    starts = []
    adoptions = []
    for _ in range(RESTARTS):
        node.stop_daemon(signal.SIGKILL)
        # While no daemon runs, so that a busier daemon cannot slow its own reference.
        reference_cpu_seconds = libraries_cpu_seconds()
        reference_wall_seconds = libraries_wall_seconds()
        restart = _restart(node)
        restarts.append(restart)
        starts.append((restart.ready_cpu_seconds, reference_cpu_seconds))
        adoptions.append((restart.adopted_seconds, reference_wall_seconds))
    ready = statistics.median(restart.ready_seconds for restart in restarts)
    return [
        Row("daemon ready after exec", f"{ready:.2f} s"),
        ratio_row("daemon ready after exec, CPU", starts, "libraries"),
        ratio_row("8 units adopted and ready after READY", adoptions, "libraries"),
    ]


def _wake_ups(pid: int) -> Counter[int]:
    """How often each thread has gone to sleep."""
    counts: Counter[int] = Counter()
    for thread in psutil.Process(pid).threads():
        with contextlib.suppress(psutil.NoSuchProcess):
            counts[thread.id] = psutil.Process(thread.id).num_ctx_switches().voluntary
    return counts


def _at_rest(node: RealNode, backend: str) -> list[Row]:
    assert len(node.status().units) == 8
    time.sleep(3)
    daemon = psutil.Process(node.daemon_pid)
    readers = [child for child in daemon.children() if child.name() == "journalctl"]
    wake_ups = _wake_ups(daemon.pid)
    before = {process.pid: cpu_seconds(process.pid) for process in (daemon, *readers)}
    started = time.monotonic()
    yardsticks = []
    for _ in range(REST_SECONDS):
        time.sleep(1)
        yardsticks.append(cpu_seconds_of(yardstick))
    rested_seconds = time.monotonic() - started
    share, *others = ((cpu_seconds(pid) - seconds) / rested_seconds for pid, seconds in before.items())
    rate = (_wake_ups(daemon.pid) - wake_ups).total() / rested_seconds
    rss_bytes = daemon.memory_info().rss
    pair = (share, statistics.fmean(yardsticks))
    rows = [
        Row(
            f"{backend}: daemon at rest with 8 units, 1 s scrapes",
            f"{share:.2%} of a core, {rate:.0f} wake-ups/s",
        ),
        ratio_row(f"{backend}: CPU for a second of rest", [pair], "yardstick"),
        Row(f"{backend}: resident memory", f"{rss_bytes / 1e6:.1f} MB", "<= 110 MB", rss_bytes <= 110e6),
    ]
    if readers:
        pss_bytes = sum(reader.memory_full_info().pss for reader in readers)
        text = f"{sum(others):.2%}, {pss_bytes / 1e6:.1f} MB PSS"
        rows.append(Row(f"  beside it: {len(readers)} journalctl", text))
    return rows


def rest_on_systemd() -> list[Row]:
    """Measured in a guest, whose units cannot collide with those of a kvtierd on this host."""
    try:
        with booted("rest") as guest:
            done = guest.run(sys.executable, "-m", "bench.node", "--in-guest", timeout=300)
    except CannotBootError as error:
        return [Row("systemd: daemon at rest", f"not here: {error}")]
    return [Row(*fields) for fields in json.loads(done.stdout)]


def _restart(node: RealNode) -> Restart:
    with (
        tempfile.TemporaryDirectory() as directory,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify,
    ):
        notify.bind(f"{directory}/notify")
        notify.settimeout(30)
        os.environ["NOTIFY_SOCKET"] = f"{directory}/notify"
        started = time.monotonic()
        node.start_daemon()
        del os.environ["NOTIFY_SOCKET"]
        while b"READY=1" not in notify.recv(4096):
            pass
        ready = time.monotonic()
        ready_cpu_seconds = cpu_seconds(node.daemon_pid)
    while time.monotonic() - ready < 30:
        with contextlib.suppress(KvtierError):
            units = node.status().units
            if len(units) == 8 and all(u.state == "ready" and u.restarts == 0 for u in units):
                return Restart(ready - started, ready_cpu_seconds, time.monotonic() - ready)
        time.sleep(0.02)
    raise TimeoutError("the daemon did not adopt its units")


@contextlib.contextmanager
def clients_of(node: RealNode) -> Iterator[dict[str, RawClient]]:
    """F and S clients of the node's pool, connected through its endpoint."""
    tier = RealTier(node.directory / "run" / "emulation", ensure_driver(emulator_cache_directory()))
    tier.join(node)
    try:
        yield {
            "F": tier.client(),
            "S": tier.client(init_bm=False),
        }
    finally:
        for unit in reversed(tier.units):
            unit.kill()


def meta_service_killed(rounds: int = 3) -> list[Row]:
    """kill -9 of the MetaService under load of P, F and S clients, through kvtierd's endpoint."""
    health, longest, hits = [], [], []
    with RealNode({"pool": {"dram": "256MiB"}}) as node, clients_of(node) as clients:
        for number in range(rounds):
            health_seconds, longest_seconds, hit_seconds = _kill_once(node, clients, f"r{number}")
            health.append((health_seconds, libraries_wall_seconds()))
            longest.append(longest_seconds)
            hits.append(hit_seconds)
            time.sleep(2)
    return [
        ratio_row("MetaService killed: /health again", health, "libraries"),
        Row("MetaService killed: longest client call", _span(longest), "<= 1 s", max(longest) <= 1),
        Row("MetaService killed: hits again", _span(hits)),
    ]


def _span(values: list[float]) -> str:
    return f"{min(values):.2f} to {max(values):.2f} s"


def _kill_once(node: RealNode, clients: dict[str, RawClient], name: str) -> tuple[float, float, float]:
    clients["F"].call("start_load", prefix=name, **LOAD)
    time.sleep(2)
    meta = next(u for u in node.status().units if u.kind == "meta")
    os.kill(meta.pid, signal.SIGKILL)
    started = time.monotonic()
    healthy = hit = None
    while hit is None and time.monotonic() - started < 30:
        if healthy is None and _answers(node.metrics_port):
            healthy = time.monotonic() - started
        if healthy is not None:
            key = f"{name}-probe-{time.monotonic()}"
            if clients["F"].call("put", key=key, size=4096) == 0 and clients["S"].call("exist", key=key) == 1:
                hit = time.monotonic() - started
        time.sleep(0.02)
    result = clients["F"].call("stop_load")
    assert result["stuck"] == 0, result
    assert result.get("gets_wrong", 0) == 0, "a value came back wrong"
    return healthy or 99.0, result["longest_seconds"], hit or 99.0


def _answers(port: int) -> bool:
    try:
        with socket.create_connection(("127.0.0.1", port), 0.2) as connection:
            connection.settimeout(0.5)
            connection.sendall(b"GET /health HTTP/1.1\r\nHost: x\r\n\r\n")
            return b'"status":"ok"' in connection.recv(4096)
    except OSError:
        return False


def rows() -> list[Row]:
    return [*eight_units(), *meta_service_killed()]


if __name__ == "__main__":
    if sys.argv[1:] == ["--in-guest"]:
        with _node_of_eight("systemd") as in_guest:
            print(json.dumps([dataclasses.astuple(row) for row in _at_rest(in_guest, "systemd")]))
    else:
        report_and_exit(rows())
