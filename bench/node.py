"""Measurements of the daemon on one host: plan, start, rest, adoption, and the MetaService's death."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Literal

import psutil

from bench.cpu import cpu_seconds
from bench.report import Row, print_table
from kvtierd.emulator.build import ensure_driver
from kvtierd.errors import KvtierError
from kvtierd.node.assembly import cache_directory
from kvtierd.workload.demo import DemoNode, free_ports
from tests.support.guest import CannotBootError, booted
from tests.support.real_tier import RawClient, RealTier

ROOT = Path(__file__).parent.parent


REST_SECONDS = 60.0  # the longest period of the daemon's routine work
LOAD = {"size": 4096, "threads": 2, "pause_seconds": 0.005}


def quiet(_text: str) -> None:
    pass


def plan_time() -> list[Row]:
    """The whole process, and beside it what its two largest libraries take to import in the same run."""
    plan = [
        "-m", "kvtierd.cli", "plan", "--json", "--settings", str(ROOT / "examples/single-host-a2.toml"),
        "--inventory", str(ROOT / "tests/fixtures/inventory/a2-2cards.json"),
    ]  # fmt: skip
    libraries = ["-c", "import pydantic.types, pydantic.fields, typer._adapters"]
    taken: dict[str, list[float]] = {"plan": [], "libraries": []}
    for _ in range(7):
        for what, arguments in (("plan", plan), ("libraries", libraries)):
            started = time.perf_counter()
            subprocess.run([sys.executable, *arguments], check=True, stdout=subprocess.DEVNULL)
            taken[what].append(time.perf_counter() - started)
    median, base = statistics.median(taken["plan"]), statistics.median(taken["libraries"])
    text = f"{median:.2f} s = {median / base:.1f} x"
    return [
        Row("kvtierctl plan, whole process, median of 7", text, "<= 0.5 s", median <= 0.5),
        Row("  of it: Python, pydantic and typer alone (1 x)", f"{base:.2f} s", "-", holds=True),
    ]


def _node_of_eight(backend: Literal["shim", "systemd"]) -> DemoNode:
    ports = free_ports(3)
    engines = "".join(
        f'\n[[engine]]\nname = "e{i}"\nplugin = "refengine"\nport = {p}\n' for i, p in enumerate(ports)
    )
    node = DemoNode(quiet, pool="256MiB", extra=engines, orderly=backend == "systemd", backend=backend)
    node.settings.write_text(node.settings.read_text().replace("[pool]\n", "[pool]\nholders = 2\n"))
    return node


def eight_units() -> list[Row]:
    with _node_of_eight("shim") as node:
        rows = _at_rest(node, "shim")
        node.stop_daemon(signal.SIGKILL)
        ready, adopted = _restart(node)
        rows.append(Row("daemon ready after exec", f"{ready:.2f} s", "<= 1.5 s", ready <= 1.5))
        rows.append(Row("8 units adopted and ready after READY", f"{adopted:.2f} s", "<= 1 s", adopted <= 1))
        return rows


def _wake_ups(pid: int) -> Counter[int]:
    """How often each thread has gone to sleep."""
    counts: Counter[int] = Counter()
    for thread in psutil.Process(pid).threads():
        with contextlib.suppress(psutil.NoSuchProcess):
            counts[thread.id] = psutil.Process(thread.id).num_ctx_switches().voluntary
    return counts


def _at_rest(node: DemoNode, backend: str) -> list[Row]:
    assert len(node.status().units) == 8
    time.sleep(3)
    daemon = psutil.Process(node.daemon_pid)
    readers = [child for child in daemon.children() if child.name() == "journalctl"]
    wake_ups = _wake_ups(daemon.pid)
    before = {process.pid: cpu_seconds(process.pid) for process in (daemon, *readers)}
    time.sleep(REST_SECONDS)
    share, *others = ((cpu_seconds(pid) - seconds) / REST_SECONDS for pid, seconds in before.items())
    rate = (_wake_ups(daemon.pid) - wake_ups).total() / REST_SECONDS
    rss_bytes = daemon.memory_info().rss
    rows = [
        Row(f"{backend}: daemon at rest with 8 units, 1 s scrapes: share of a core",
            f"{share:.2%}, {rate:.0f} wake-ups/s", "<= 2 %", share <= 0.02),
        Row("  resident memory", f"{rss_bytes / 1e6:.1f} MB", "<= 110 MB", rss_bytes <= 110e6),
    ]  # fmt: skip
    if readers:
        pss_bytes = sum(reader.memory_full_info().pss for reader in readers)
        text = f"{sum(others):.2%}, {pss_bytes / 1e6:.1f} MB PSS"
        rows.append(Row(f"  beside it: {len(readers)} journalctl", text, "-", holds=True))
    return rows


def rest_on_systemd() -> list[Row]:
    """Measured in a guest, whose units cannot collide with those of a kvtierd on this host."""
    try:
        with booted("rest") as guest:
            done = guest.run(sys.executable, "-m", "bench.node", "--in-guest", timeout=300)
    except CannotBootError as error:
        return [Row("systemd: daemon at rest", f"not here: {error}", "-", holds=True)]
    return [Row(*fields) for fields in json.loads(done.stdout)]


def _restart(node: DemoNode) -> tuple[float, float]:
    """Seconds from exec to READY=1, and from there until all units are known and ready again."""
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
    while True:
        with contextlib.suppress(KvtierError):
            units = node.status().units
            if len(units) == 8 and all(u.state == "ready" and u.restarts == 0 for u in units):
                return ready - started, time.monotonic() - ready
        time.sleep(0.02)


@contextlib.contextmanager
def clients_of(node: DemoNode) -> Iterator[dict[str, RawClient]]:
    """F and S clients of the node's pool, connected through its endpoint."""
    tier = RealTier(node.directory / "run" / "emulation", ensure_driver(cache_directory()))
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
    with DemoNode(quiet, pool="256MiB", orderly=False) as node, clients_of(node) as clients:
        for number in range(rounds):
            one = _kill_once(node, clients, f"r{number}")
            health.append(one[0])
            longest.append(one[1])
            hits.append(one[2])
            time.sleep(2)
    return [
        Row("MetaService killed: /health again", _span(health), "<= 2 s", max(health) <= 2),
        Row("MetaService killed: longest client call", _span(longest), "<= 1 s", max(longest) <= 1),
        Row("MetaService killed: hits again", _span(hits), "<= 4 s", max(hits) <= 4),
    ]


def _span(values: list[float]) -> str:
    return f"{min(values):.2f} to {max(values):.2f} s"


def _kill_once(node: DemoNode, clients: dict[str, RawClient], name: str) -> tuple[float, float, float]:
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
    return [*plan_time(), *eight_units(), *rest_on_systemd(), *meta_service_killed()]


if __name__ == "__main__":
    if sys.argv[1:] == ["--in-guest"]:
        with _node_of_eight("systemd") as in_guest:
            print(json.dumps([dataclasses.astuple(row) for row in _at_rest(in_guest, "systemd")]))
    else:
        print_table(rows())
