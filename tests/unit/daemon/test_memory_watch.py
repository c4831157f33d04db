"""Which process is read for a unit, when, and from what its growth counts."""

import pytest

from kvtierd.daemon import memory_watch
from kvtierd.daemon.memory_watch import SAMPLE_SECONDS, MemoryWatch
from kvtierd.plan.unit_memory import UnitMemory
from kvtierd.units.memory import UnitMemoryReader
from kvtierd.units.ownership import processes
from tests.support.node_lab import event_kinds, make_node

ENGINE = "kvtier-engine-e"


@pytest.fixture
def node(tmp_path):
    return make_node(tmp_path, ENGINE)


@pytest.fixture(autouse=True)
def bytes_by_pid(monkeypatch):
    sizes = {1: 100}
    monkeypatch.setattr(
        UnitMemoryReader, "read_units", lambda _, roots: {root.unit_id: sizes[root.pid] for root in roots}
    )
    return sizes


async def sample(watch):
    await watch.sample()
    return watch.units()


async def test_growth_counts_from_the_readiness_of_each_run_and_outlasts_the_daemon(node, bytes_by_pid):
    watch = MemoryWatch(node)
    node.supervisor.show(ENGINE, "starting")
    assert await sample(watch) == (UnitMemory(ENGINE, 100),)
    node.supervisor.show(ENGINE, "ready")
    bytes_by_pid[1] = 500
    assert await sample(watch) == (UnitMemory(ENGINE, 500, 500),)
    bytes_by_pid[1] = 900
    assert await sample(watch) == (UnitMemory(ENGINE, 900, 500),)

    watch = MemoryWatch(node)
    assert await sample(watch) == (UnitMemory(ENGINE, 900, 500),)
    node.supervisor.show(ENGINE, "starting", run="2")
    assert watch.units() == ()
    assert await sample(watch) == (UnitMemory(ENGINE, 900),)
    node.supervisor.show(ENGINE, "ready", run="2")
    assert await sample(watch) == (UnitMemory(ENGINE, 900, 900),)
    node.supervisor.show(ENGINE, "stopped", run="2", pid=None)
    assert watch.units() == await sample(watch) == ()


async def test_a_sample_is_due_only_at_readiness_and_after_the_interval(node, monkeypatch):
    monkeypatch.setattr(memory_watch, "monotonic_seconds", lambda: 1000.0)
    watch = MemoryWatch(node)
    node.supervisor.show(ENGINE, "starting")
    await watch.sample()
    assert not watch.is_sample_due()
    node.supervisor.show(ENGINE, "ready")
    assert watch.is_sample_due()
    await watch.sample()
    assert not watch.is_sample_due()
    monkeypatch.setattr(memory_watch, "monotonic_seconds", lambda: 1000.0 + SAMPLE_SECONDS)
    assert watch.is_sample_due()


async def test_a_container_is_read_and_not_its_wrapper(node, bytes_by_pid, monkeypatch):
    monkeypatch.setattr(processes, "container_of", lambda _argv: ("e", "docker"))
    watch = MemoryWatch(node)
    assert await sample(watch) == (), "docker has not named its process yet"
    monkeypatch.setattr(processes, "remembered_pid", lambda _name, _docker: 2)
    bytes_by_pid[2] = 700
    assert await sample(watch) == (UnitMemory(ENGINE, 700, 700),)


async def test_a_damaged_file_is_reported_and_growth_counts_from_now(node, tmp_path):
    (tmp_path / "ready-memory.json").write_text("{")
    assert await sample(MemoryWatch(node)) == (UnitMemory(ENGINE, 100, 100),)
    assert event_kinds(node) == ["state.damaged"]
