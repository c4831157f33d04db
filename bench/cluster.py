"""What a change of the master costs, on three real daemons over one emulated memory: ``python -m bench.cluster``."""

from __future__ import annotations

import os
import signal
import time
from pathlib import Path

from bench.report import Row, print_table
from tests.support.cluster_lab import Cluster
from tests.support.switching import raw_clients, switch_under_load
from tests.support.watch import Watch

ROOT = Path(__file__).parent.parent


LEASE_SECONDS = 6.0
SWITCHOVERS = 6


def rows() -> list[Row]:
    """One fault after the other, in a cluster as three hosts have it by default: with TLS and no relay processes."""
    settings = f'mode = "lease"\nlease = "{LEASE_SECONDS:.0f}s"'
    with Cluster(3, settings, net=9, relay_processes=1, tls=True) as lab:
        lab.wait_well(180)
        found = [*_meta_service_killed(lab), *_switchover(lab)]
        return [*found, *_host_lost(lab)]


def _meta_service_killed(lab: Cluster) -> list[Row]:
    master = lab.wait_well()
    with Watch(lab) as watch:
        watch.wait_hits(0.0, set(lab.nodes))
        began = time.monotonic()
        os.kill(lab[master].pid("meta-main"), signal.SIGKILL)
        serving, hits = _serving_and_hits(watch, began, {master}, set(lab.nodes))
    return [
        Row(
            "MetaService killed, mended in place: it accepts again",
            f"{serving:.1f} s",
            "<= 2 s",
            serving <= 2,
        ),
        Row("  the last of three engines has hits again", f"{hits:.1f} s", "-", holds=True),
    ]


def _host_lost(lab: Cluster) -> list[Row]:
    master = lab.wait_well()
    rest = set(lab.nodes) - {master}
    with Watch(lab, load=sorted(rest)) as watch:
        watch.wait_hits(0.0, rest)
        began = time.monotonic()
        lab[master].kill_host()
        serving, hits = _serving_and_hits(watch, began, rest, rest)
    limit = LEASE_SECONDS + 3
    return [
        Row(
            "master's host lost: the new one accepts",
            f"{serving:.1f} s",
            f"<= {limit:.0f} s",
            serving <= limit,
        ),
        Row("  hits again after that", f"{hits - serving:.1f} s", "<= 4 s", hits - serving <= 4),
        Row("  requests that failed", str(len(watch.failed)), "0", not watch.failed),
    ]


def _serving_and_hits(watch: Watch, began: float, where: set[str], engines: set[str]) -> tuple[float, float]:
    deadline = began + 60
    while not (found := [s.first for n in where for s in list(watch.spans[n]) if s.first > began]):
        if time.monotonic() > deadline:
            raise SystemExit(f"no MetaService came back\n{watch.cluster.told()}")
        time.sleep(0.05)
    return min(found) - began, watch.wait_hits(min(found), engines) - began


def _switchover(lab: Cluster) -> list[Row]:
    """Mastership goes round, so that each client is on the old master, the new one and a third node in turn."""
    with raw_clients(lab) as clients:
        runs = [switch_under_load(lab, clients) for _ in range(SWITCHOVERS)]
    longest = [run.longest_seconds for run in runs]
    misses = [run.misses for run in runs]
    lost, wrong = sum(run.lost for run in runs), sum(run.wrong for run in runs)
    return [
        Row(
            f"{SWITCHOVERS} switchovers: from the command to its reply",
            " ".join(f"{run.seconds:.1f}" for run in runs) + " s",
            "-",
            holds=True,
        ),
        Row(
            "  longest call of two clients under load",
            " ".join(f"{seconds * 1000:.0f}" for seconds in longest) + " ms",
            "<= 100 ms",
            max(longest) <= 0.1,
        ),
        Row(
            "  failed puts and gets of the worse client", " ".join(map(str, misses)), "<= 1", max(misses) <= 1
        ),
        Row("  keys lost; values read wrong", f"{lost}; {wrong}", "-; 0", not wrong),
    ]


if __name__ == "__main__":
    print_table(rows())
