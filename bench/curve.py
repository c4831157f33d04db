"""What the live hit-rate curve costs the endpoint and the daemon: ``python -m bench.curve``.

A real client works on the real MetaService through an endpoint whose access log is switched on and off every few
requests, so that a busy machine hurts both alike. The log is read and sampled as the daemon does it.
Keys have 100 bytes. A request looks its keys up, loads half, looks the rest up again and stores it.
"""

import contextlib
import json
import runpy
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from bench import report
from bench.cpu import on_one_core
from bench.endpoint import _ask, _Bench
from bench.intervals import Estimate
from kvtierd.endpoint.access_log import AccessLogReader
from kvtierd.endpoint.commands.handlers import CommandHandlers
from kvtierd.pool.curve.sample import AccessKind, sample_requests

MAX_SHARE = 0.05
CASES = ((2, 10, 120), (32, 8, 120), (512, 4, 60))  # keys a request, requests a turn, pairs of turns
LEVEL = 6
POOL_KEYS = 12_000  # fit without eviction


def _switchable_endpoint() -> None:
    """The endpoint with one more command, which switches the log and tells the CPU time so far."""
    handle = CommandHandlers.handle

    async def switch(self: CommandHandlers, command: str, arguments: dict[str, Any]) -> dict[str, Any]:
        if command != "switch":
            return await handle(self, command, arguments)
        clients = self._service.state.clients
        for client in clients:
            client.flush_batch()
            client.log_accesses = clients.log_accesses if arguments["on"] else None
        return {"cpu_seconds": time.thread_time()}

    CommandHandlers.handle = switch  # type: ignore[method-assign]
    runpy.run_module("kvtierd.endpoint", run_name="__main__")


class _CurveBench(_Bench):
    def spawn(self, argv: list[str], env: dict[str, str], *, emulated: bool = True) -> subprocess.Popen[str]:
        own = {"bench.endpoint_client": "bench.curve_client", "kvtierd.endpoint": "bench.curve"}
        argv = [own.get(word, word) for word in argv]
        return super().spawn(argv, env, emulated=emulated)


def _case_rows(
    client: subprocess.Popen[str], control: socket.socket, reader: AccessLogReader, case: tuple[int, int, int]
) -> Iterator[report.Row]:
    def switch(*, on: bool) -> float:
        control.sendall(json.dumps({"command": "switch", "on": on}).encode() + b"\n")
        return float(json.loads(control.recv(4096))["result"]["cpu_seconds"])

    keys, requests, pairs = case
    turns: dict[bool, list[float]] = {True: [], False: []}
    failed = sampling = looked_up = 0.0
    purge_every = POOL_KEYS // (requests * keys)
    for pair in range(1, pairs + 1):
        for on in sorted(turns, reverse=pair % 2 == 0):
            before = switch(on=on)
            failed += _ask(client, str(keys), requests)
            turns[on].append(switch(on=on) - before)  # which ends the open batch
        started = time.process_time()
        accesses, _ = sample_requests(reader.read(), LEVEL)
        sampling += time.process_time() - started
        looked_up += sum(a.amount for a in accesses if a.kind == AccessKind.ALL_LOOKUPS)
        if pair % purge_every == 0 or pair == pairs:
            switch(on=False)
            _ask(client, str(keys), 0)
    if failed > 0.05 * requests * pairs:  # a purge goes on in the background
        raise SystemExit(f"{failed:.0f} loads or stores failed")
    if abs(looked_up / (1.5 * keys * requests * pairs) - 1) > 0.01:
        raise SystemExit(f"the log has {looked_up:.0f} lookups, not those of the turns with it")
    added = sorted(on - off for on, off in zip(*turns.values(), strict=True))
    whole = statistics.median(turns[True])
    share = statistics.median(added) / whole
    spread = round(pairs**0.5)  # the median's 95 % interval, in ranks
    error = (added[pairs // 2 + spread] - added[pairs // 2 - spread]) / 2 / whole
    yield report.Row(
        f"hit-rate curve: endpoint's CPU, {keys} keys a request",
        f"{share:.1%} +/- {error:.1%} of {whole / requests * 1e6:.0f} us",
        f"<= {MAX_SHARE:.0%}",
        Estimate(share, share - error, share + error).at_most(MAX_SHARE),
    )
    per_request = f"{sampling / pairs / requests * 1e6:.0f} us"
    yield report.Row(f"hit-rate curve: daemon's sampling, {keys} keys a request", per_request)


def rows() -> list[report.Row]:
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        bench = _CurveBench(Path(folder), stack)
        bench.start_meta()
        bench.start_endpoints()
        client = bench.client("F", "endpoint")
        control = stack.enter_context(socket.socket(socket.AF_UNIX))
        control.settimeout(10)
        control.connect(f"{folder}/endpoint.sock")
        reader = AccessLogReader.open(Path(folder, "endpoint.sock"))
        with on_one_core():
            return [row for case in CASES for row in _case_rows(client, control, reader, case)]


if __name__ == "__main__":
    if "--config" in sys.argv:
        _switchable_endpoint()
    else:
        report.report_and_exit(rows())
