"""What the packet filter costs, with the table of a node among 60. It needs root, for a network namespace."""

import asyncio
import socket
import statistics
import time
from collections.abc import Callable

from bench.report import Row, report_and_exit
from kvtierd.host.packet_filter import is_in_force, run_nft
from kvtierd.host.view import HostView
from kvtierd.plan.network.closed_ports import ClosedPort
from kvtierd.plan.network.filter_table import FilterRules, removal_commands, render_table
from tests.support.netns_lab import NetLab

PEERS = 59
ENGINE_COUNTS = (16, 64)  # on each node
PORT = 5000
ROUND_TRIPS = 20_000
REPEATS = 7


def make_rules(engine_count: int) -> FilterRules:
    engines = [ClosedPort(unit="engine", address="0.0.0.0", port=8000 + n) for n in range(engine_count)]
    return FilterRules(
        ports=[ClosedPort(unit="endpoint", address="127.0.0.1", port=PORT), *engines],
        uids=[0],
        peer_addresses={f"host-{n}": [f"10.{net}.0.{n + 2}" for net in range(4)] for n in range(PEERS)},
        peer_ports={f"host-{n}": engines for n in range(PEERS)},
    )


def seconds_of(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def exchange() -> None:
    """Sends small calls and their answers over one connection to the closed port, as a client of the pool does."""
    with (
        socket.create_server(("127.0.0.1", PORT)) as listener,
        socket.create_connection(("127.0.0.1", PORT)) as client,
        listener.accept()[0] as server,
    ):
        for _ in range(ROUND_TRIPS):
            client.send(b"call")
            server.send(server.recv(16))
            client.recv(16)


def nft(commands: str) -> None:
    failure = asyncio.run(run_nft(HostView(), commands))
    assert not failure, failure


def measure(engine_count: int) -> list[Row]:
    rules = make_rules(engine_count)
    table = render_table("bench", rules)
    plain_seconds, filtered_seconds, install_seconds = [], [], []
    for _ in range(REPEATS):
        nft(removal_commands("bench"))
        plain_seconds.append(seconds_of(exchange))
        install_seconds.append(seconds_of(lambda: nft(table.commands)))
        assert is_in_force(table)
        filtered_seconds.append(seconds_of(exchange))
    added_microseconds = (min(filtered_seconds) - min(plain_seconds)) / ROUND_TRIPS * 1e6
    render_seconds = min(seconds_of(lambda: render_table("bench", rules)) for _ in range(REPEATS))
    check_seconds = min(seconds_of(lambda: is_in_force(table)) for _ in range(REPEATS))
    return [
        Row(f"== {engine_count} engines on each node", ""),
        Row(
            "a round trip on loopback, with the table / without",
            f"{min(filtered_seconds) / min(plain_seconds):.2f}",
        ),
        Row("added to that round trip", f"{added_microseconds:.1f} µs"),
        Row("writing the table", f"{render_seconds * 1e3:.0f} ms"),
        Row("installing it", f"{statistics.median(install_seconds) * 1e3:.0f} ms"),
        Row("seeing that it is in force", f"{check_seconds * 1e6:.0f} µs"),
    ]


if __name__ == "__main__":
    with NetLab(1) as lab:
        rows = lab.inside(1, lambda: [row for count in ENGINE_COUNTS for row in measure(count)])
    report_and_exit(rows)
