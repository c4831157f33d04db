"""Memory is compacted before a holder starts, and a pool that is not in its hugepages is named."""

import threading

import pytest

from kvtierd.plan.model import HugepagePlan, PoolPlan
from kvtierd.pool import memory as pool_memory
from kvtierd.pool.client_recovery import ClientRecovery, PoolClient
from kvtierd.pool.memory import PoolMemory
from tests.support.fake_kernel import MIB2, FakeKernel
from tests.support.mentions import InOrder
from tests.support.node_lab import change_plan, event_kinds, event_messages, make_node, unit_spec
from tests.support.waiting import until

HOLDERS = ("kvtier-pool-0", "kvtier-pool-1")
ENGINE = unit_spec("kvtier-engine-a", uses_pool=True)


@pytest.fixture
def kernel(tmp_path):
    return FakeKernel(tmp_path / "root")


@pytest.fixture
def recovery():
    return ClientRecovery()


def stopped_node(tmp_path, *units, series="A3", **pool):
    node = make_node(tmp_path, *units)
    change_plan(node, series=series, pool=PoolPlan(**pool))
    for unit in node.plan.units:
        node.supervisor.show(unit.id, "stopped", pid=None)
    return node


async def may_start(memory, node, unit):
    await until(lambda: not memory.compact_before_start(node.plan.unit(unit), node.units()))


async def test_one_compaction_comes_before_each_start_of_the_holders(recovery, tmp_path, kernel):
    node = stopped_node(tmp_path, *HOLDERS, protocol="device_sdma")
    memory = PoolMemory(node, recovery, kernel)
    for holder in HOLDERS:
        await may_start(memory, node, holder)
        assert kernel.compactions == 1
    node.supervisor.show(HOLDERS[0], "stopped", run="2", pid=None)
    await may_start(memory, node, HOLDERS[0])
    assert (kernel.compactions, event_kinds(node)) == (2, [])


@pytest.mark.parametrize(
    ("unit", "protocol", "series"),
    [
        (ENGINE.id, "device_sdma", "A3"),
        (HOLDERS[0], "device_rdma", "A3"),
        (HOLDERS[0], "device_sdma", "emulated"),
    ],
)
async def test_nothing_else_waits_for_one(recovery, tmp_path, kernel, unit, protocol, series):
    node = stopped_node(tmp_path, unit, series=series, protocol=protocol)
    assert PoolMemory(node, recovery, kernel).compact_before_start(node.plan.unit(unit), node.units()) is None


async def test_a_compaction_that_hangs_or_fails_does_not_stop_the_start(
    recovery, tmp_path, kernel, monkeypatch
):
    node = stopped_node(tmp_path, HOLDERS[0], protocol="device_sdma")
    memory, ended = PoolMemory(node, recovery, kernel), threading.Event()
    monkeypatch.setattr(pool_memory, "COMPACT_SECONDS", 0.05)
    monkeypatch.setattr(kernel, "compact_memory", lambda _: ended.wait(30) and "compact_memory: read-only")
    await may_start(memory, node, HOLDERS[0])
    ended.set()
    await memory._compaction.wait()
    assert event_messages(node, "memory.not-compacted") == [InOrder("read-only")]


@pytest.mark.parametrize("unit", [unit_spec(HOLDERS[0]), ENGINE], ids=["holder", "engine"])
@pytest.mark.parametrize(("taken_pages", "named"), [(512, False), (256, True), (0, True)])
def test_the_free_pages_must_fall_by_the_pool_s_size(recovery, tmp_path, kernel, unit, taken_pages, named):
    placement = "engine" if unit is ENGINE else "standalone"
    node = stopped_node(tmp_path, unit, placement=placement, capacity_bytes=512 * MIB2)
    change_plan(node, hugepages=HugepagePlan(page_size_bytes=MIB2, pages=512))
    kernel.write(MIB2, None, 1200)
    kernel.use(600)  # another program's
    memory = PoolMemory(node, recovery, kernel)
    memory.run_round(node.plan)
    node.supervisor.show(unit.id, "starting", run="2")
    memory.run_round(node.plan)
    assert memory.notes() == []

    kernel.use(taken_pages)
    node.supervisor.show(unit.id, run="2")
    recovery.clients = {unit.id: PoolClient(unit.id, "2", holder=unit is not ENGINE, linked=True)}
    memory.run_round(node.plan)
    memory.run_round(node.plan)
    assert event_messages(node, "hugepages.unused") == [InOrder("1 GiB", "only")] * named
    assert any("of hugepages" in note for note in memory.notes()) == named

    node.supervisor.show(unit.id, "stopped", run="2", pid=None)
    memory.run_round(node.plan)
    assert memory.notes() == []


def test_a_pool_that_ran_before_the_daemon_is_not_blamed(recovery, tmp_path, kernel):
    node = make_node(tmp_path, HOLDERS[0])
    change_plan(
        node,
        pool=PoolPlan(capacity_bytes=512 * MIB2),
        hugepages=HugepagePlan(page_size_bytes=MIB2, pages=512),
    )
    kernel.write(MIB2, None, 512)
    kernel.use(512)
    recovery.clients = {HOLDERS[0]: PoolClient(HOLDERS[0], "1", holder=True, linked=True)}
    memory = PoolMemory(node, recovery, kernel)
    memory.run_round(node.plan)
    assert event_kinds(node) == []
