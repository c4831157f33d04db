"""Many faults of a full pool under writes and evictions, with every key read back. ROUNDS=20 gives the full count.

The control is a pool without gate and purge, which must show a wrong key. A lost host has no control: killing a host's
processes did not show that harm. The partition's control covers the change of master.
The checks have each of these faults once, in tests/faults and tests/e2e/test_warm_pool_real.py.
"""

import contextlib
import itertools
import statistics

import pytest

from tests.support import full_pool
from tests.support.cluster_lab import STATIC, Cluster
from tests.support.full_pool import ReadBack, client_of, pool_node
from tests.support.mutated_nodes import mutate_nodes
from tests.support.netns_lab import NetLab, why_not
from tests.support.rounds import read_rounds

# tests/faults/README.md shows medians of 99 % and more, and single rounds under 95 % only for a lost host.
# If one round in 20 falls short by chance, the median of 5 rounds does so in one run of 860.
# If one in 10 does, the median of 9 does so in one run of 1,100.
MIN_MEDIAN_KEPT = 0.95
ROUNDS = read_rounds(default=5)
ROUNDS_OF_A_LOST_HOST = max(ROUNDS, 9)
MIN_KEPT = 0.5  # in every round, since the median would hide a rare loss of the whole pool
MAX_CONTROL_ROUNDS = 40  # harm that shows in one round of 5 is missed in one run of 7,500
ROUNDS_OF_A_NODE = 5  # the pause before a unit's next start doubles with each crash
NODE_BYTES = 32 << 20
NO_GROWTH = {"policy": {"grow_holders": 0}}
WITHOUT_PURGE = """
from kvtierd.pool.monitor import PoolMonitor
PoolMonitor._why_crash_purges = lambda self: None
"""
WITHOUT_DISCARDS = """
from kvtierd.endpoint.gate.reuse import ReuseGate
ReuseGate._can_trust_list = lambda self, rank, status: True
"""

pytestmark = [pytest.mark.real, pytest.mark.release, pytest.mark.timeout(3600)]
needs_namespaces = pytest.mark.skipif(why_not() is not None, reason=why_not() or "")


def on_one_node(fault, *settings):
    while True:
        with pool_node(*settings) as node, client_of(node) as client:
            for _ in range(ROUNDS_OF_A_NODE):
                yield full_pool.suffer(node, client, fault)


def on_three_nodes(fault, *settings):
    """The master fails. A follower writes, through a relay process."""
    pool = {"pool": {"dram": f"{NODE_BYTES >> 20}MiB"}}
    with NetLab(3) as net, Cluster(3, pool, NO_GROWTH, *settings, hosts=net) as lab:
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
    on_survivors = listed * 2 // 3  # the master's own third is lost with it
    return ReadBack(on_survivors, counts["ok"], meanwhile["wrong"] + counts["wrong"] + later["wrong"])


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


FAULTS_WITH_CONTROL = [
    pytest.param(on_one_node, full_pool.kill_metaservice, id="kill_metaservice"),
    pytest.param(on_one_node, full_pool.cut, id="cut"),
    pytest.param(on_one_node, full_pool.kill_endpoint, id="kill_endpoint"),
    pytest.param(on_three_nodes, partition, id="partition", marks=needs_namespaces),
]
FAULTS = [
    *FAULTS_WITH_CONTROL,
    pytest.param(on_three_nodes, lost_host, id="lost_host", marks=needs_namespaces),
]
ROUNDS_OF_FAULT = {full_pool.kill_metaservice: 5 * ROUNDS, lost_host: ROUNDS_OF_A_LOST_HOST}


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
        return wrong, kept

    return run


@pytest.mark.search
@pytest.mark.parametrize(("lab", "fault"), FAULTS)
def test_the_pool_keeps_its_blocks_and_none_is_wrong(run_rounds, lab, fault):
    wrong, kept = run_rounds(lab(fault), ROUNDS_OF_FAULT.get(fault, ROUNDS))
    assert wrong == 0
    assert statistics.median(kept) >= MIN_MEDIAN_KEPT, kept
    assert min(kept) > MIN_KEPT, kept


@pytest.mark.search
@pytest.mark.parametrize(("lab", "fault"), FAULTS_WITH_CONTROL)
def test_control_a_key_has_wrong_bytes_without_gate_and_purge(run_rounds, monkeypatch, tmp_path, lab, fault):
    mutate_nodes(monkeypatch, tmp_path, in_daemon=WITHOUT_PURGE, in_endpoint=WITHOUT_DISCARDS)
    wrong, _ = run_rounds(lab(fault, {"pool": {"reuse_gate": False}}), MAX_CONTROL_ROUNDS)
    assert wrong > 0


def test_a_switchover_carries_a_large_pool_whose_removals_are_queued(record_property):
    """Its blocks stay although the gate is off, because both the quiesce and the replay are waited for."""
    large_pool = {"pool": {"dram": "512MiB", "reuse_gate": False}}
    with Cluster(2, STATIC, large_pool, NO_GROWTH) as lab:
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
