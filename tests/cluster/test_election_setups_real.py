"""Faults of the election that need a cluster of their own.

In the files whose tests share a cluster, that one would run on beside them. Three such pairs at once starve the daemons.
"""

import contextlib

import pytest

from tests.cluster.faults import FaultRun, restart_the_masters_daemon_in_time
from tests.etcd.etcd_drivers import checked_version
from tests.support.cluster_lab import Cluster
from tests.support.etcd_lab import Etcd, found
from tests.support.netns_lab import NetLab, why_no_filter, why_not

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(300)]
WHY_NO_PARTITIONS = why_not() or why_no_filter()


def test_kill_9_of_the_masters_daemon_is_no_failover_when_it_is_back_in_time() -> None:
    """A long lease: how long Python takes to start on a busy machine is not what is tested."""
    with Cluster(3, {"cluster": {"lease": "20s"}}) as lab:
        lab.wait_well(120)
        restart_the_masters_daemon_in_time(lab, "kill -9 of the master's daemon, back in time (lease 20 s)")


@pytest.mark.skipif(
    not found(), reason="no etcd on this machine: python tests/support/etcd_lab.py gets Debian's"
)
def test_two_hosts_with_etcd_and_a_restarted_daemon_goes_on_with_its_term() -> None:
    """A long lease, as above."""
    with contextlib.closing(Etcd(found()[checked_version()], members=3)) as etcd:
        etcd.start()
        cluster = {
            "mode": "etcd",
            "lease": "20s",
            "etcd": {"endpoints": list(etcd.endpoints), "prefix": "/two"},
        }
        with Cluster(2, {"cluster": cluster}) as lab:
            lab.wait_well(150)
            what = "etcd: kill -9 of the master's daemon, back in time (lease 20 s)"
            restart_the_masters_daemon_in_time(lab, what)


def test_steps_of_the_wall_clock_change_nothing_and_are_shown() -> None:
    lab = Cluster(3)
    for node in lab.nodes.values():
        node.own_clock = True
    with lab:
        lab.wait_well(120)
        for ahead_seconds in (3600.0, -86400.0):
            with FaultRun(lab, f"the master's wall clock steps by {ahead_seconds / 3600:+.0f} h") as run:
                run.now()
                lab[run.master].set_clock(ahead_seconds)
                run.last(15.0)  # more than two leases, and a round of greetings
                run.settle(moved=False, serves_on=True)
                assert lab.epoch() == run.epoch
                assert lab[run.master].pid("meta-main") == run.meta_pid
                other = lab.others(run.master)[0]
                shown = next(p for p in other.peers_json()["peers"] if p["name"] == run.master)
                assert (
                    f"{abs(ahead_seconds):.1f} s {'ahead' if ahead_seconds > 0 else 'behind'}"[:4]
                    in shown["problem"]
                )


@pytest.mark.root
@pytest.mark.timeout(400)
@pytest.mark.skipif(WHY_NO_PARTITIONS is not None, reason=WHY_NO_PARTITIONS or "")
def test_halves_of_five_nodes() -> None:
    """The master is in the smaller half."""
    with NetLab(5) as net, Cluster(5, hosts=net) as lab:
        lab.wait_well(180)
        with FaultRun(lab, "five nodes cut into two and three, the master with the two") as run:
            minority = {run.master, lab.others(run.master)[0].name}
            small = [lab[n].number for n in minority]
            large = [n.number for n in lab.nodes.values() if n.name not in minority]
            run.now()
            for number in small:
                for other in large:
                    net.deafen(number, other)
                    net.deafen(other, number)
            run.settle(moved=True, gone=minority, heal=lambda: [net.heal(n) for n in (*small, *large)])
