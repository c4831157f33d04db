"""Disks that are missing, change or crash their holder, with the real planner and a scripted disk."""

import pytest

from kvtierd.errors import PlanError
from kvtierd.observe.snapshot import PoolSnapshot, Snapshot
from kvtierd.plan.inventory import Disk
from kvtierd.pool.link import PoolLink
from kvtierd.pool.ssd.monitor import SsdMonitor
from kvtierd.pool.state_machine import PoolView
from tests.support.mentions import raises_code
from tests.support.mocks import mock_of
from tests.support.node_lab import event_kinds, make_applier, node_from_file
from tests.unit.node.apply_lab import meta_conf, on_disk, write_settings

NAME, HOLDER = "/dev/scripted", "kvtier-pool-0"
GOOD = Disk(name=NAME, path=NAME, identity="one", size_bytes=1 << 40, ours=True)
SSD = f'ssd = ["{NAME}"]\nssd_memory = "5GiB"\n'


class Rig:
    disk, now = GOOD, 0.0

    def configure(self, more):
        text = write_settings(self.file).read_text().partition("evict_high")[0]
        self.file.write_text(text + more)

    async def boot(self, more=SSD):
        self.configure(more)
        self.node = node_from_file(self.file)
        self.applier = make_applier(self.node)
        await self.applier.reload(False)
        self.node.supervisor.show(HOLDER, "planned", pid=None)
        self.pool = mock_of(PoolLink, pool_view=PoolView())
        self.monitor = SsdMonitor(
            self.node, self.applier, self.pool, lambda: self.snapshot, now=lambda: self.now
        )

    async def round(self, seconds=0.0):
        self.now += seconds
        self.monitor.run_round()
        await self.monitor.job.wait()

    @property
    def holder(self):
        return self.node.plan.unit(HOLDER)


@pytest.fixture
def rig(tmp_path, monkeypatch):
    async def inspect(*_):
        return rig.disk

    rig = Rig()
    rig.file = tmp_path / "s.toml"
    monkeypatch.setattr("kvtierd.node.apply.prepare_emulation", lambda _: None)
    monkeypatch.setattr("kvtierd.plan.planner.check_memory", lambda *_, **__: None)
    monkeypatch.setattr("kvtierd.host.disks.inspect_disk", inspect)
    monkeypatch.setattr("kvtierd.pool.ssd.monitor.inspect_disk", inspect)
    monkeypatch.setattr("kvtierd.pool.ssd.monitor.is_same_disk", lambda *_: True)
    return rig


@pytest.mark.slow
async def test_a_disk_that_is_missing_at_boot_is_off_until_apply(rig):
    rig.disk = Disk(name=NAME)
    await rig.boot()
    await rig.applier.reload(True)
    rig.disk = GOOD
    assert (await rig.applier.preview()).changed_down_units == [HOLDER]
    await rig.applier.reload(False)
    assert (rig.holder.disks, list(on_disk(rig.node).ssd_off)) == ((), [NAME])
    await rig.applier.reload(True)
    assert (rig.holder.disks, on_disk(rig.node).ssd_off) == ((NAME,), {})
    assert [kind for kind in event_kinds(rig.node) if kind.startswith("ssd")] == ["ssd.off", "ssd.on"]


@pytest.mark.slow
async def test_a_reload_that_adds_a_bad_disk_is_refused(rig):
    await rig.boot("")
    rig.disk = GOOD.model_copy(update={"ours": False})
    rig.configure(SSD)
    with raises_code(PlanError, "plan.refused"):
        await rig.applier.reload(True)


@pytest.mark.slow
async def test_every_start_needs_a_fresh_check(rig):
    await rig.boot()
    for outdate in (
        lambda: None,
        lambda: setattr(rig, "now", 4.0),
        lambda: rig.node.supervisor.change(HOLDER, instance="2"),
    ):
        outdate()
        assert rig.monitor.request_check_before_start(rig.holder)
        await rig.round()
        assert rig.monitor.request_check_before_start(rig.holder) is None
    rig.now, rig.disk = 10.0, GOOD.model_copy(update={"identity": "another"})
    assert rig.monitor.request_check_before_start(rig.holder)
    await rig.round()
    assert rig.holder.disks == ()


@pytest.mark.slow
async def test_a_holder_stops_writing_to_a_disk_that_was_mounted(rig):
    await rig.boot()
    rig.node.supervisor.run(rig.node.plan.units)
    rig.disk = GOOD.model_copy(update={"used_by": ("mounted",)})
    await rig.applier.reload(False)
    assert ([r.unit for r in rig.node.restarts.requests], rig.holder.disks) == ([HOLDER], ())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tier", "apart_seconds", "off"), [("meta_up", 10, True), ("down", 10, False), ("meta_up", 2000, False)]
)
async def test_a_holder_that_keeps_failing_loses_its_disks(rig, tier, apart_seconds, off):
    await rig.boot()
    rig.pool.pool_view = PoolView(state=tier)
    for run in "123":
        assert rig.holder.disks
        rig.node.supervisor.show(HOLDER, "backoff", run=run, pid=None)
        await rig.round(apart_seconds)
        await rig.round()
    assert (not rig.holder.disks) == off


@pytest.mark.slow
async def test_a_master_without_disks_follows_those_of_the_cluster(rig):
    await rig.boot("")
    for totals, high in [({"flushed_bytes": 1}, 70), ({}, 70), ({"flushed_bytes": 0}, 90)]:
        rig.snapshot = mock_of(Snapshot, pool=mock_of(PoolSnapshot, totals=totals))
        await rig.monitor._adjust_ssd_thresholds()
        assert f"evict_threshold_high = {high}" in meta_conf(rig.node)
