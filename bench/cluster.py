"""What a change of the master costs, on three real daemons over one emulated memory: ``python -m bench.cluster``."""

import os
import signal
import statistics
import time

from bench.cli import libraries_wall_seconds
from bench.ratios import ratio_guard, ratio_row
from bench.report import Row, report_and_exit
from tests.support.cluster_lab import Cluster
from tests.support.switching import raw_clients, switch_under_load
from tests.support.watch import Watch

LEASE_SECONDS = 6.0
SWITCHOVERS = 3
# Timers decide these times, so they do not follow the machine's speed.
MAX_ELECTION_LEASES = 1.65
MAX_HITS_SECONDS = 6  # clients reconnect with a heartbeat, every 2 s
MAX_SWITCHOVER_SECONDS = 10
MAX_PUT_SECONDS = 0.2  # a held put is answered after 80 ms


def rows() -> list[Row]:
    """One fault after the other, in a cluster as three hosts have it by default: with TLS and no relay processes."""
    settings = {"cluster": {"mode": "lease", "lease": f"{LEASE_SECONDS:.0f}s", "relay_processes": 1}}
    with Cluster(3, settings, tls=True) as lab:
        lab.wait_well(180)
        start_seconds, hit_seconds = _meta_service_killed(lab)
        start = (start_seconds, statistics.median(libraries_wall_seconds() for _ in range(3)))
        return [
            ratio_row("MetaService killed: it accepts again", [start], "libraries"),
            Row("  the last of three engines has hits again", f"{hit_seconds:.1f} s"),
            *_switchover(lab),
            *_host_lost(lab, start_seconds),
        ]


def _meta_service_killed(lab: Cluster) -> tuple[float, float]:
    """Returns the seconds until it accepts again on the same node, and until all engines have hits."""
    master = lab.wait_well()
    with Watch(lab) as watch:
        watch.wait_hits(0.0, set(lab.nodes))
        began = time.monotonic()
        os.kill(lab[master].pid("meta-main"), signal.SIGKILL)
        return _serving_and_hits(watch, began, {master}, set(lab.nodes))


def _host_lost(lab: Cluster, meta_start_seconds: float) -> list[Row]:
    """The guard leaves out the start of a MetaService, which follows the machine's speed."""
    master = lab.wait_well()
    rest = set(lab.nodes) - {master}
    with Watch(lab, load=sorted(rest)) as watch:
        watch.wait_hits(0.0, rest)
        began = time.monotonic()
        lab[master].kill_host()
        serving, hits = _serving_and_hits(watch, began, rest, rest)
    election = (serving - meta_start_seconds, LEASE_SECONDS)
    return [
        Row("master's host lost: the new one accepts", f"{serving:.1f} s"),
        ratio_guard(
            "master's host lost: that less a MetaService's start", [election], "lease", MAX_ELECTION_LEASES
        ),
        _seconds_guard("master's host lost: hits again after that", [hits - serving], MAX_HITS_SECONDS),
        Row("master's host lost: requests that failed", str(len(watch.failed)), "0", not watch.failed),
    ]


def _seconds_guard(what: str, seconds: list[float], at_most: float) -> Row:
    measured = " ".join(f"{each:.2f}" for each in seconds)
    return Row(what, f"{measured} s", f"<= {at_most:g} s", statistics.median(seconds) <= at_most)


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
    longest_puts = [run.longest_put_seconds for run in runs]
    misses = [run.misses for run in runs]
    lost = [run.lost for run in runs]
    wrong = sum(run.wrong for run in runs)
    durations = [run.seconds for run in runs]
    return [
        _seconds_guard("switchovers: until the reply (the median counts)", durations, MAX_SWITCHOVER_SECONDS),
        _seconds_guard("switchovers: the longest put (the median counts)", longest_puts, MAX_PUT_SECONDS),
        # A get waits for the new master, since a miss could harm its engine. So this time follows the machine's speed.
        Row("switchovers: the longest call, median", f"{statistics.median(longest):.2f} s"),
        Row("switchovers: failed puts and gets of the worse client", " ".join(map(str, misses))),
        Row("switchovers: keys that missed at first", " ".join(str(run.late) for run in runs)),
        Row("switchovers: keys lost", " ".join(map(str, lost)), "0", not any(lost)),
        Row("switchovers: values read wrong", str(wrong), "0", not wrong),
    ]


if __name__ == "__main__":
    report_and_exit(rows())
