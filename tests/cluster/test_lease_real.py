"""Three real daemons that elect their master, and what happens to them. TLS on loopback addresses: no root needed.

The tests share a cluster: each begins when everything is well again, and brings back what it has taken down.
"""

import os
import re
import signal
import time
from collections.abc import Iterator

import pytest

from kvtierd.errors import KvtierError
from tests.cluster.faults import (
    FaultRun,
    freeze_the_masters_daemon,
    lose_the_masters_host,
    switch_over,
)
from tests.support.cluster_lab import Cluster
from tests.support.mentions import raises_code
from tests.support.switching import raw_clients, switch_under_load
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.real, pytest.mark.timeout(300)]

POOL_BYTES = 3 * 64 * 2**20


@pytest.fixture(scope="module")
def started() -> Iterator[Cluster]:
    with Cluster(3, tls=True) as running:
        running.wait_well(120)
        yield running


@pytest.fixture
def lab(started: Cluster) -> Cluster:
    for node in started.nodes.values():
        if not node.alive:
            node.start_daemon()
    started.wait_well(120)
    return started


def test_kill_9_of_the_masters_daemon_that_stays_away_moves_the_master(lab: Cluster) -> None:
    with FaultRun(lab, "kill -9 of the master's daemon, away") as run:
        run.now()
        lab[run.master].stop_daemon(signal.SIGKILL)
        run.settle(moved=True, gone={run.master})


def test_a_frozen_daemon_loses_its_meta_service_in_time_and_follows_when_it_wakes(lab: Cluster) -> None:
    freeze_the_masters_daemon(lab, "SIGSTOP of the master's daemon")


@pytest.mark.release
def test_sigstop_of_the_meta_service(lab: Cluster) -> None:
    with FaultRun(lab, "SIGSTOP of the MetaService") as run:
        run.now()
        os.kill(run.meta_pid, signal.SIGSTOP)
        run.settle(moved=False)


@pytest.mark.release
def test_switchovers_keep_values_right_and_a_crash_after_them_counts_as_one(lab: Cluster) -> None:
    with raw_clients(lab) as clients:
        runs = [
            switch_under_load(lab, clients, 4096, threads=2),
            switch_under_load(lab, clients, 512 * 1024, threads=2, after_bytes=POOL_BYTES),
        ]
    assert all(run.kept and not run.wrong for run in runs), runs
    assert runs[1].lost, "large values were to be evicted"
    master, since = lab[lab.wait_well()], time.time()
    os.kill(master.pid("meta-main"), signal.SIGKILL)
    wait_until(
        lambda: any(e.kind == "tier.kept" and e.at > since for e in master.client.events()), 60, lab.told
    )


def test_a_switchover_under_load(lab: Cluster) -> None:
    run, target = switch_over(lab, "switchover")
    assert not [e for e in lab[target].client.events() if e.kind == "tier.purged" and e.at > _wall(run)]


@pytest.mark.release
def test_no_role_is_given_up_for_a_node_that_cannot_be_elected_yet(lab: Cluster) -> None:
    returning = lab[lab.master()]
    returning.stop_daemon()  # a planned stop extends the lease, which the node waits out again after its start
    returning.kill_host()
    master = lab[lab.master(120, but={returning.name})]
    returning.start_daemon()
    lab.wait_well(120)
    before = (lab.epoch(), master.pid("meta-main"))

    refused = master.kvtierctl("switchover", returning.name)

    assert refused.returncode == 1
    with raises_code(KvtierError, "cluster.unreachable", "yet"):
        master.client.switchover(returning.name, 60)
    assert (lab.epoch(), master.pid("meta-main")) == before
    time.sleep(int(re.search(r"try again in (\d+) s", refused.stderr)[1]))
    assert master.kvtierctl("switchover", returning.name).returncode == 0


@pytest.mark.release
def test_a_paused_node_does_not_become_the_master(lab: Cluster) -> None:
    master = lab.master()
    paused, other = lab.others(master)
    assert paused.kvtierctl("pause", "--reason", "test").returncode == 0
    try:
        lose_the_masters_host(lab, "host lost, one of the others paused")
        assert lab.master(but={master}) == other.name
    finally:
        assert paused.kvtierctl("resume").returncode == 0


@pytest.mark.release
def test_a_followers_host_is_lost(lab: Cluster) -> None:
    victim = lab.others(lab.master())[0].name
    with FaultRun(lab, "a follower's host lost", victim=victim) as run:
        run.now()
        lab[victim].kill_host()
        time.sleep(3)
        run.settle(moved=False, gone={victim}, serves_on=True)
        assert lab.epoch() == run.epoch


@pytest.mark.release
def test_a_planned_stop_of_the_masters_daemon_keeps_the_meta_service(lab: Cluster) -> None:
    with FaultRun(lab, "SIGTERM to the master's daemon, back after 12 s") as run:
        node = lab[run.master]
        run.now()
        assert node.stop_daemon() == 0
        deadline_seconds = node.guard_deadline_seconds()
        run.last(12.0)  # two usual leases
        node.start_daemon()
        lab.master()
        run.settle(moved=False, serves_on=True)
        assert (node.pid("meta-main"), lab.epoch()) == (run.meta_pid, run.epoch)
        assert node.guard_deadline_seconds() >= deadline_seconds
        assert "cluster.lease-extended" in {event.kind for event in node.client.events()}
    switch_over(lab, "switchover during the long lease")  # gives it back: no later test waits for its end


def _wall(run: FaultRun) -> float:
    """The fault's moment as events have it."""
    return time.time() - (time.monotonic() - run.at)
