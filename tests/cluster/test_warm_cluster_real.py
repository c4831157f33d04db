"""Many faults of a full pool under writes and evictions, with every key read back. ROUNDS=20 gives the full count.

The control is a pool without gate and purge. It runs until it shows a wrong key, or for a limited number of rounds.
"""

import contextlib
import itertools
import os
import statistics

import pytest

from tests.support import full_pool
from tests.support.cluster_lab import Cluster
from tests.support.full_pool import WITHOUT_PROTECTION, ReadBack, client_of, pool_node
from tests.support.gateway_lab import edit_settings
from tests.support.netns_lab import NetLab, why_not

ROUNDS = int(os.environ.get("ROUNDS") or 2)
MAX_CONTROL_ROUNDS = 20
MAX_REPORTED_ROUNDS = 5  # of a control that need not show harm
ROUNDS_OF_A_NODE = 5  # the pause before a unit's next start doubles with each crash
NODE_BYTES = 32 << 20

pytestmark = [pytest.mark.real, pytest.mark.timeout(3600)]
needs_namespaces = pytest.mark.skipif(why_not() is not None, reason=why_not() or "")


def on_one_node(fault, pool_settings):
    while True:
        with pool_node(pool_settings=pool_settings) as node, client_of(node) as client:
            for _ in range(ROUNDS_OF_A_NODE):
                yield full_pool.suffer(node, client, fault)


def on_three_nodes(fault, pool_settings):
    """The master fails. A follower writes, through a relay process."""
    with NetLab(3) as net:
        lab = Cluster(3, hosts=net, pool=f"{NODE_BYTES >> 20}MiB")
        for node in lab.nodes.values():
            edit_settings(node, "[pool]\n", f"[pool]\n{pool_settings}\n")
            edit_settings(node, "[daemon]\n", "[policy]\ngrow_holders = 0\n\n[daemon]\n")
        with lab:
            while True:
                yield _lose_master(lab, fault)


def _lose_master(lab, fault):
    master = lab[lab.wait_well(120)]
    with client_of(lab.others(master.name)[0]) as client:
        full_pool.start_churn(client, 3 * NODE_BYTES)
        listed = full_pool.wait_for_eviction(master)
        with fault(master):
            meanwhile = client.stop_churn()
            successor = lab[lab.master(60, but={master.name})]
            full_pool.wait_until_usable(client)
            counts = client.read_blocks(keys=full_pool.listed_keys(successor))
        # The old master's provider may come back late, with a list of its own.
        later = client.read_blocks(keys=full_pool.listed_keys(lab[lab.wait_well(120)]))
    return ReadBack(listed * 2 // 3, counts["ok"], meanwhile["wrong"] + counts["wrong"] + later["wrong"])


@contextlib.contextmanager
def lost_host(node):
    node.kill_host()
    yield
    node.start_daemon()


@contextlib.contextmanager
def partition(node):
    node.hosts.blackhole(node.number)
    yield
    node.hosts.heal(node.number)


FAULTS = [
    pytest.param(on_one_node, full_pool.kill_metaservice, 5 * ROUNDS, id="kill_metaservice"),
    pytest.param(on_one_node, full_pool.cut, ROUNDS, id="cut"),
    pytest.param(on_one_node, full_pool.kill_endpoint, ROUNDS, id="kill_endpoint"),
    pytest.param(on_three_nodes, lost_host, ROUNDS, id="lost_host", marks=needs_namespaces),
    pytest.param(on_three_nodes, partition, ROUNDS, id="partition", marks=needs_namespaces),
]


@pytest.fixture
def run_rounds(request, record_property):
    def run(faults, rounds):
        results = []
        with contextlib.closing(faults):
            while len(results) < rounds and not any(result.wrong for result in results):
                results.append(next(faults))
        # Evicted keys whose memory is intact return, so a share can be above 100 %.
        kept = [result.readable / result.listed for result in results]
        wrong = sum(result.wrong for result in results)
        record_property(
            "full pool",
            f"{request.node.name}: {len(results)} rounds, {sum(result.readable for result in results)} keys right,"
            f" {wrong} wrong; kept {statistics.median(kept):.1%} in the median, {min(kept):.1%} at worst",
        )
        return wrong, statistics.median(kept)

    return run


@pytest.mark.parametrize(("lab", "fault", "rounds"), FAULTS)
def test_gate(run_rounds, lab, fault, rounds):
    wrong, kept = run_rounds(lab(fault, ""), rounds)
    assert wrong == 0
    assert kept > 0.5


@pytest.mark.parametrize(("lab", "fault", "rounds"), FAULTS)
def test_control(run_rounds, lab, fault, rounds):
    must_show_harm = fault in (full_pool.kill_metaservice, full_pool.cut)
    rounds = MAX_CONTROL_ROUNDS if must_show_harm else min(rounds, MAX_REPORTED_ROUNDS)
    wrong, kept = run_rounds(lab(fault, WITHOUT_PROTECTION), rounds)
    assert wrong or not must_show_harm
    assert kept > 0, "nothing was read back"


def test_a_switchover_carries_a_large_pool_whose_removals_are_queued(record_property):
    """Its blocks stay although the gate is off, because both the quiesce and the replay are waited for."""
    lab = Cluster(2, 'mode = "static"\nmaster = "a"', net=43, pool="512MiB")
    for node in lab.nodes.values():
        edit_settings(node, "[pool]\n", "[pool]\nreuse_gate = false\n")
        edit_settings(node, "[daemon]\n", "[policy]\ngrow_holders = 0\n\n[daemon]\n")
    with lab:
        master = lab[lab.wait_well(120)]
        (successor,) = lab.others(master.name)
        holders = [node.pid("pool-0") for node in (master, successor)]
        with client_of(master) as client:
            steps = itertools.count()
            while not full_pool.metric(master, "evict_operations_total"):
                full_pool.wait_until_listed(master)
                client.fill(prefix=f"step{next(steps)}", count=2000, size=32)
            done = master.kvtierctl("switchover", successor.name)
            assert (done.returncode, "does not serve" in done.stdout) == (0, False), done
            full_pool.wait_until_usable(client)
            counts = client.read_blocks(keys=full_pool.listed_keys(successor))
        record_property("full pool", f"a large pool's switchover: {counts}; {done.stdout.strip()}")
        assert counts["wrong"] == 0
        assert counts["ok"] > 200_000
        assert [node.pid("pool-0") for node in (master, successor)] == holders
