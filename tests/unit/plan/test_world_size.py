"""Clusters up to MemCache's 1,024 ranks: which are planned, and with which world size."""

import pytest

from kvtierd.plan.model import Ceilings
from kvtierd.plan.pool.memory import plan_pool
from kvtierd.plan.remarks import Remarks
from kvtierd.settings import PoolSettings
from tests.support.plan_lab import GIB, configured, engine, host, plan

A2 = ("a2-8cards", 8)  # its engines hold the pool
A3 = ("a3-16dies", 16)  # and one pool holder


def plan_cluster(hardware, hosts, pool=None, **options):
    inventory, dies = hardware
    peers = [{"name": f"n{n}", "address": f"10.0.0.{n + 1}"} for n in range(hosts)]
    settings = configured(
        cluster={"mode": "static", "master": "n0", "peers": peers, "insecure": True},
        pool={"dram": 64 * GIB, **(pool or {})},
        engine=[engine(devices=list(range(dies)))],
    )
    return plan(settings, host(inventory), node="n0", **options)


@pytest.mark.parametrize(("hardware", "hosts"), [(A3, 31), (A3, 60), (A2, 65), (A2, 128)])
def test_a_cluster_whose_ranks_fit_is_planned(hardware, hosts):
    made = plan_cluster(hardware, hosts)
    assert not made.refusals
    assert made.pool.world_size == 1024


@pytest.mark.parametrize("pool", [{}, {"world_size": 1024}])
@pytest.mark.parametrize(("hardware", "fitting"), [(A3, 60), (A2, 128)])
def test_a_larger_one_is_refused_with_the_hosts_that_fit(hardware, fitting, pool):
    (refusal,) = plan_cluster(hardware, fitting + 1, pool).refusals
    assert refusal.code == "pool.too-many-ranks"
    assert f"room for {fitting} hosts" in refusal.message
    assert f"at most {fitting} hosts" in refusal.hint


@pytest.mark.parametrize("world_size", [512, 1024])
def test_a_running_pool_keeps_its_plan_and_is_warned(world_size):
    made = plan_cluster(A3, 61, ceilings=Ceilings(world_size=world_size, rank_bytes=1024 * GIB))
    assert not made.refusals
    assert made.pool.world_size == world_size
    assert "pool.too-many-ranks" in {note.code for note in made.notes}


@pytest.mark.parametrize(
    ("series", "dies", "tight", "most_hosts_by_size"),
    [
        ("800I-A2", 8, False, {256: 16, 512: 32, 1024: 64}),
        ("A3", 16, False, {256: 7, 512: 15, 1024: 30}),
        ("800I-A2", 8, True, {16: 1, 32: 2, 64: 4, 128: 8, 256: 16, 512: 32, 1024: 64}),
        ("A3", 16, True, {64: 1, 128: 3, 256: 7, 512: 15, 1024: 30}),
    ],
)
def test_each_cluster_that_0_6_0_planned_keeps_its_world_size(series, dies, tight, most_hosts_by_size):
    settings = PoolSettings(dram=64 * GIB)
    for hosts in range(1, most_hosts_by_size[1024] + 1):
        pool = plan_pool(settings, series, engine_ranks=dies, nodes=hosts, remarks=Remarks(), tight=tight)
        assert pool.world_size == min(size for size, most in most_hosts_by_size.items() if hosts <= most)
