"""What status says of failing copies. tests/cluster/test_dead_link_real.py has the real faults."""

import pytest

from kvtierd.cluster.leadership import PoolRank
from kvtierd.memcache.rest_replies import PROVIDER
from kvtierd.pool.client_recovery import MetaServiceState, PoolClient
from kvtierd.pool.controller import PoolController
from kvtierd.pool.copies import monitor
from kvtierd.pool.endpoint_status import EndpointClient, EndpointStatus
from kvtierd.pool.state_machine import PoolView
from tests.support.mentions import InOrder
from tests.support.mocks import mock_of
from tests.support.node_lab import event_kinds, make_node, make_pool, unit_spec


class CopyLab:
    """An engine with the processes 10 and 11, and a holder with rank 5."""

    def __init__(self, directory, monkeypatch):
        self.seconds = 0
        monkeypatch.setattr(monitor, "monotonic_seconds", lambda: self.seconds)
        self.node = make_node(directory)
        self.pool = make_pool(self.node, mock_of(PoolController, view=PoolView("joinable")))
        self.pool.recovery.clients = {
            "kvtier-engine-a": PoolClient("kvtier-engine-a", "run", pids=frozenset({10, 11})),
            "kvtier-pool-1": PoolClient("kvtier-pool-1", "run", holder=True, ranks={5: True}),
        }
        self.copies = monitor.CopyMonitor(self.node, self.pool, dict)

    def fail_saves(self, seconds, failing_pid, suspect_rank=None, layerwise=False):
        for _ in range(seconds):
            self.seconds += 1
            rows = [
                EndpointClient(
                    pid=pid,
                    connected=True,
                    layerwise=layerwise,
                    ended_writes=self.seconds,
                    failed_writes=self.seconds * (pid == failing_pid),
                    suspect_rank=suspect_rank if pid == failing_pid else None,
                )
                for pid in (10, 11, 99)
            ]
            self.pool.status = EndpointStatus(clients=rows)
            self.copies.run_round(None)
        return [problem.text for problem in self.copies.problems()]


@pytest.fixture
def lab(tmp_path, monkeypatch):
    return CopyLab(tmp_path, monkeypatch)


def test_one_rank_is_enough_and_its_engine_is_named_once(lab):
    assert lab.fail_saves(30, 11) == [InOrder("with the pool", "saves of kvtier-engine-a;", "--only network")]
    assert event_kinds(lab.node) == ["tier.copies-fail"]


def test_a_client_of_no_unit_is_named_by_its_process(lab):
    assert lab.fail_saves(30, 99) == [InOrder("saves of process 99;", "restart those processes")]


def test_a_provider_that_is_singled_out_is_named(lab):
    problems = lab.fail_saves(30, 11, suspect_rank=5)
    assert problems == [InOrder("memory of kvtier-pool-1", "kvtierctl restart pool-1")]


def test_a_provider_on_another_node_is_named_with_that_node(lab, monkeypatch):
    monkeypatch.setattr(lab.pool, "rank_owners", lambda: {7: ("b", "kvtier-pool-0")})
    problems = lab.fail_saves(30, 11, suspect_rank=7)
    assert problems == [InOrder("memory of kvtier-pool-0 on b", "kvtierctl restart pool-0 on b")]


@pytest.mark.parametrize("is_clustered", [False, True])
def test_without_a_suspect_the_holders_of_all_hosts_are_advised(lab, monkeypatch, is_clustered):
    monkeypatch.setattr(type(lab.node.membership), "is_clustered", is_clustered)
    lab.node.supervisor.run([unit_spec("kvtier-pool-0"), unit_spec("kvtier-pool-1")])
    (problem,) = lab.fail_saves(30, 11)
    assert "kvtierctl restart pool-0 pool-1" in problem
    assert ("likewise on the other hosts" in problem) == is_clustered


def test_a_provider_that_leaves_may_have_been_the_cause(lab):
    lab.pool.recovery.meta = MetaServiceState(ranks={5: PoolRank(5, PROVIDER)})
    assert lab.fail_saves(30, 11)
    lab.pool.recovery.meta = MetaServiceState(ranks={6: PoolRank(6, PROVIDER)})
    assert not lab.fail_saves(1, 11)


@pytest.mark.parametrize("end", ["the leases", "a new MetaService"])
def test_failed_layerwise_saves_hold_memory_after_the_fault(lab, end):
    assert lab.fail_saves(30, 11, layerwise=True) == [InOrder("keep failing")]
    assert lab.fail_saves(290, None, layerwise=True) == [InOrder("hold", "kvtierctl restart meta frees")]
    assert lab.copies.problems()[0].code == "tier.memory-held"
    if end == "the leases":
        lab.seconds += 10
    else:
        lab.pool.status = EndpointStatus(meta_instance="next")
    assert not lab.copies.problems()


def test_a_pool_that_was_not_ready_is_judged_anew(lab):
    assert lab.fail_saves(30, 11)
    lab.pool.controller.view = PoolView("meta_up")
    assert not lab.fail_saves(1, 11)
    lab.pool.controller.view = PoolView("joinable")
    assert not lab.fail_saves(10, 11)
    assert lab.fail_saves(10, 11)
