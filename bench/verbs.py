"""``python -m bench.verbs [engines|nodes]``: kvtierctl's verbs and the daemon at rest, in a cluster at full size.

A verb's figure is the processor time of kvtierctl and of the real daemons together, with their subprocesses.
"""

import argparse
import contextlib
import functools
import http.client
import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import psutil

from bench.cli import libraries_cpu_seconds
from bench.cpu import cpu_seconds, ended_children_cpu_seconds
from bench.large_cluster import LargeCluster
from bench.ratios import ratio_row
from bench.report import Row, report_and_exit
from bench.stand_in_engine import MODEL

RUNS = 3
SETTLE_SECONDS = 12  # the supervisor slows down after 10 quiet seconds
REST_SECONDS = 20
REQUESTS = 10_000
CLIENTS = 16
MAX_READING_SECONDS = 1.0
MAX_REST_SHARE = 0.05


class ClusterSize(NamedTuple):
    engines: int  # on each node that has any
    nodes: int


SIZES = {"engines": ClusterSize(engines=64, nodes=2), "nodes": ClusterSize(engines=16, nodes=60)}
# Each is run on the node that is named first.
READING_VERBS = (
    ("a", "status"),
    ("a", "status --cluster"),
    ("a", "status --cluster --json"),
    ("a", "engines"),
    ("a", "engines --json"),
    ("a", "peers"),
    ("a", "events --cluster"),
    ("a", "logs gateway -n 10000"),
    ("b", "status --node a"),
    ("b", "why e0 --node a"),
    ("b", "logs gateway -n 10000 --node a"),
    ("a", "plan"),
    ("a", "conf check kvtierd.toml"),
    ("a", "apply --dry-run"),
    ("a", "doctor"),
)


def run_verb(lab: LargeCluster, node: str | None, verb: str) -> float:
    """Runs a verb on a node, or in the CA's directory for ``None``, and returns its processor time."""

    def spent_seconds() -> float:
        daemons = [psutil.Process(each.daemon_pid) for each in lab.nodes.values()]
        helpers = [daemon.cpu_times() for daemon in daemons]
        helper_seconds = sum(times.children_user + times.children_system for times in helpers)
        return ended_children_cpu_seconds() + helper_seconds + sum(cpu_seconds(each.pid) for each in daemons)

    settings = ["--settings", str(lab[node].settings)] if node else []
    argv = [sys.executable, "-m", "kvtierd.cli", *settings, *verb.split()]
    directory = lab[node].directory if node else lab.ca
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}
    before = spent_seconds()
    done = subprocess.run(
        argv, cwd=directory, env=environment, capture_output=True, text=True, timeout=300, check=False
    )
    seconds = spent_seconds() - before
    # doctor's findings depend on the machine.
    if done.returncode not in ({0, 1} if verb == "doctor" else {0}):
        print(f"kvtierctl {verb}: ...{(done.stdout + done.stderr)[-500:]}", file=sys.stderr)
        raise subprocess.CalledProcessError(done.returncode, argv)
    return seconds


def verb_row(verb: str, run: Callable[[], float], *, only_reads: bool) -> Row:
    """Returns the median of several runs. ``run`` returns its processor time."""
    try:
        pairs = [(run(), libraries_cpu_seconds()) for _ in range(RUNS)]
    except subprocess.CalledProcessError as error:
        return Row(verb, f"exit {error.returncode}", "exit 0", holds=False)
    row = ratio_row(verb, pairs, "libraries")
    if not only_reads:
        return row
    seconds = statistics.median(own for own, _ in pairs)
    return Row(row.what, row.measured, f"< {MAX_READING_SECONDS:g} s", seconds < MAX_READING_SECONDS)


def verb_rows(lab: LargeCluster) -> Iterator[Row]:
    run = functools.partial(run_verb, lab)
    numbers = itertools.count(10)

    def write_bundle() -> float:
        return run("a", f"support-bundle --output {next(numbers)}.tar.gz")

    def apply_change(options: str) -> float:
        """Applies a change that restarts no unit, so that only the revision's own way is timed."""
        lab.edit({"policy": {"actions_per_hour": next(numbers)}})
        return run(None, f"apply --cluster {options}")

    for node, verb in READING_VERBS:
        yield verb_row(verb, functools.partial(run, node, verb), only_reads=True)
    yield verb_row("support-bundle", write_bundle, only_reads=False)
    yield verb_row("apply --cluster --dry-run", lambda: apply_change("--dry-run"), only_reads=True)
    yield verb_row("apply --cluster --wait", lambda: apply_change("--wait --window 0"), only_reads=False)


def measure_daemon_share(lab: LargeCluster) -> float:
    """Returns the share of a core that the master's daemon takes while nobody asks it."""
    pid = lab["a"].daemon_pid
    time.sleep(SETTLE_SECONDS)
    before = cpu_seconds(pid)
    time.sleep(REST_SECONDS)
    return (cpu_seconds(pid) - before) / REST_SECONDS


def rest_row(what: str, share: float) -> Row:
    return Row(what, f"{share:.1%} of a core", f"< {MAX_REST_SHARE:.0%}", share < MAX_REST_SHARE)


def send_requests(port: int, count: int) -> None:
    body = json.dumps({"model": MODEL, "prompt": "a word", "max_tokens": 1})
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as gateway:
        for _ in range(count):
            gateway.request("POST", "/v1/completions", body, {"Content-Type": "application/json"})
            response = gateway.getresponse()
            answer = response.read()
            assert response.status == 200, answer


def request_log_row(lab: LargeCluster) -> Row:
    """Fills the gateway's log with real requests, and returns what the daemon has spent meanwhile."""
    pid = lab["a"].daemon_pid
    before = cpu_seconds(pid)
    began = time.monotonic()
    with ThreadPoolExecutor(CLIENTS) as threads:
        clients = [
            threads.submit(send_requests, lab.gateway_port, REQUESTS // CLIENTS) for _ in range(CLIENTS)
        ]
    for client in clients:
        client.result()
    seconds = time.monotonic() - began
    share = (cpu_seconds(pid) - before) / seconds
    return Row(f"the daemon at {REQUESTS / seconds:.0f} logged requests a second", f"{share:.1%} of a core")


def measure(size: ClusterSize) -> Iterator[Row]:
    yield Row(f"== {size.nodes} nodes, {size.engines} engines on the master", "")
    with LargeCluster(engines=size.engines, nodes=size.nodes) as lab:
        lab.wait_for_engines("starting")
        yield Row("the daemon while the engines load", f"{measure_daemon_share(lab):.1%} of a core")
        lab.finish_loading()
        yield rest_row("the daemon at rest", measure_daemon_share(lab))
        yield request_log_row(lab)
        yield from verb_rows(lab)
        yield rest_row("the daemon at rest with a revision", measure_daemon_share(lab))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.verbs", description=__doc__)
    parser.add_argument("size", nargs="?", choices=SIZES, help="by default both")
    chosen = parser.parse_args().size
    sizes = [SIZES[chosen]] if chosen else SIZES.values()
    report_and_exit(row for size in sizes for row in measure(size))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # cleans up as Ctrl-C does
    main()
