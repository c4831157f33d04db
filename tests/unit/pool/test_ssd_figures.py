"""The SSD tier's figures, from recorded metrics of MemCache 1.3.0 and a scripted disk."""

import dataclasses
from pathlib import Path
from unittest import mock

import pytest

from kvtierd.daemon.export.families import metric_families
from kvtierd.daemon.report import tier_messages
from kvtierd.observe.derive import NodeSample, PoolSample, SnapshotBuilder
from kvtierd.observe.meta_metrics import parse_meta_metrics
from kvtierd.observe.snapshot import DiskSnapshot, Snapshot
from kvtierd.plan.model import SsdDisk
from kvtierd.policy.action_history import ActionHistory
from kvtierd.policy.proposals import AddHolder
from kvtierd.policy.recording import format_snapshot_line, parse_snapshot_line
from kvtierd.policy.rules.placement import choose_holder_placement
from kvtierd.pool.ssd.health import DiskHealth
from kvtierd.pool.ssd.report import ssd_problems
from kvtierd.pool.ssd.wear import DiskWatch
from kvtierd.pool.state_machine import PoolView
from kvtierd.quantities import GIB, MIB
from kvtierd.settings.policy import PolicySettings
from tests.support import full_snapshot as full

FIXTURES = Path(__file__).parents[2] / "fixtures" / "memcache-ssd"
WORKING, FAILED = (
    parse_meta_metrics((FIXTURES / f"metrics{n}.txt").read_text()) for n in ("", "-disk-failed")
)


def observed(*scrapes):
    """The snapshot after these scrapes, a minute apart."""
    builder = SnapshotBuilder()
    for minute, metrics in enumerate(scrapes):
        pool = PoolSample("one", metrics=metrics, metrics_at_seconds=60.0 * minute)
        snapshot = builder.record_sample(NodeSample(60.0 * minute, "a", is_master=True, pool=pool))
    return snapshot


def later(stored_keys, **more):
    counters = {name: count + more.get(name, 0) for name, count in WORKING.counters.items()}
    return dataclasses.replace(WORKING, stored_keys=stored_keys, counters=counters)


def l4(snapshot):
    return tier_messages(snapshot, PoolView("joinable"), fresh_seconds=5)[-1]


def test_dram_and_ssd_are_kept_apart():
    snapshot = observed(WORKING)
    assert (snapshot.pool.capacity_bytes, snapshot.pool.mean_value_bytes) == (64 * MIB, MIB / 2)
    tier = l4(snapshot)
    assert (tier.name, tier.state, tier.capacity_bytes, tier.used_bytes) == (
        "L4",
        "ready",
        4092 * MIB,
        476 * MIB,
    )
    assert not ssd_problems(snapshot)


def test_a_failed_disk_has_no_capacity_and_is_a_problem():
    snapshot = observed(FAILED)
    assert (l4(snapshot).state, l4(snapshot).capacity_bytes, len(ssd_problems(snapshot))) == ("down", 0, 1)
    assert l4(snapshot).read_share == 727 / 825
    assert parse_snapshot_line(format_snapshot_line(snapshot), 1) == snapshot


@pytest.mark.parametrize(
    ("stored", "written", "lost"), [(376, 120, 0), (256, 0, 0), (250, 114, 120), (0, 0, 0)],
    ids=["filling", "only-reads", "full", "purged"],
)  # fmt: skip
def test_only_keys_that_leave_both_media_are_evicted(stored, written, lost):
    scrape = later(stored, allocations=written + 7, failed_allocations=7, evicted_keys=900)
    window = observed(WORKING, scrape).pool.windows[60]
    assert window.evicted_keys_per_second == lost / 60
    assert window.turnovers_per_hour == pytest.approx(60 * lost * 0.5 / 4092)


def test_the_hit_rate_is_of_the_keys_that_dram_lacked():
    scrape = later(256, looked_up_keys=100, found_keys=90, dram_hits=60, ssd_hits=30)
    assert observed(WORKING, scrape).pool.ssd.hit_rates == {60: 0.75}


@pytest.mark.parametrize(
    ("master", "off", "state"), [(False, "", "unknown"), (False, "x", "degraded"), (True, "x", "down")]
)
def test_a_node_shows_its_disks_without_the_pool_s_figures(master, off, state):
    tier = l4(Snapshot(0, "a", is_master=master, disks=(DiskSnapshot("/dev/x", off=off),)))
    assert (tier.state, tier.disks[0].name, tier.HasField("capacity_bytes")) == (state, "/dev/x", False)


@pytest.mark.parametrize("ssd", [None, WORKING.ssd])
def test_no_holder_is_added_to_a_pool_with_an_ssd(ssd):
    place = choose_holder_placement(
        full.snapshot(pool=full.pool(ssd=ssd)), PolicySettings(), ActionHistory(), GIB, min_bytes=GIB
    )
    assert isinstance(place, AddHolder) == (ssd is None)


async def test_writes_of_the_last_day_and_the_life_of_a_shared_drive(monkeypatch):
    smartctl, counter = mock.AsyncMock(return_value=DiskHealth(True, 9, 960 * GIB)), mock.Mock()
    monkeypatch.setattr("kvtierd.pool.ssd.wear.read_health", smartctl)
    monkeypatch.setattr("kvtierd.pool.ssd.wear.written_bytes", counter)
    disks = [
        SsdDisk(name=n, identity=f"drive@{n}+1", off=off) for n, off in (("1", ""), ("2", ""), ("3", "x"))
    ]
    watch = DiskWatch(None)
    for half_hours in range(60):
        counter.return_value = (1000 + half_hours) * GIB if half_hours else 0
        await watch.poll(disks, 1800.0 * half_hours)
    disk = watch.snapshot(disks[0])
    assert (disk.written_bytes_per_day, disk.life_left_days, smartctl.await_count) == (48 * GIB, 90, 2 * 30)
    counter.return_value = 0  # attached anew
    await watch.poll(disks, 1800.0 * 60)
    assert watch.snapshot(disks[0]).written_bytes_per_day is None


WELL = DiskHealth(True, 9, temperature_ok=True)
HOT = dataclasses.replace(WELL, temperature_ok=False)
FAILING = dataclasses.replace(WELL, passed=False, warnings=("it has become read-only",))
SILENT = DiskHealth(problem="open failed")


@pytest.mark.parametrize(
    ("readings", "minutes", "healthy", "temperature_ok", "smart_up", "problem"),
    [
        ((WELL, WELL), 60, 1, 1, 1, ""),
        ((HOT, HOT), 2, 1, 0, 1, "airflow"),
        ((HOT, WELL, WELL), 62, 1, 1, 1, ""),
        ((FAILING, FAILING), 2, 0, 1, 1, "(it has become read-only); replace it"),
        ((WELL, SILENT, SILENT), 62, None, None, 0, "no longer answers smartctl (open failed)"),
        ((WELL, DiskHealth(None, 9)), 60, None, None, 0, "no longer answers smartctl"),
        ((WELL, SILENT, WELL), 62, 1, 1, 1, ""),
        ((FAILING, SILENT, SILENT), 4, 0, None, 0, "replace it"),
        ((SILENT, SILENT), 60, None, None, None, ""),
    ],
)
async def test_what_follows_from_the_readings_of_a_disk(
    monkeypatch, readings, minutes, healthy, temperature_ok, smart_up, problem
):
    smartctl = mock.AsyncMock(side_effect=readings)
    monkeypatch.setattr("kvtierd.pool.ssd.wear.read_health", smartctl)
    monkeypatch.setattr("kvtierd.pool.ssd.wear.written_bytes", mock.Mock(return_value=0))
    disk, watch = SsdDisk(name="/dev/x", identity="drive"), DiskWatch(None)
    for minute in range(minutes + 1):
        assert smartctl.await_count < len(readings)
        await watch.poll([disk], 60.0 * minute)
    assert smartctl.await_count == len(readings)
    snapshot = Snapshot(0, "a", disks=(watch.snapshot(disk),))
    values = {
        family.name: family.samples[0].value for family in metric_families(full.full(snapshot=snapshot))
    }
    names = ("healthy", "temperature_ok", "smart_up", "wear_ratio")
    wear = None if smart_up is None else 0.09
    assert [values.get(f"kvtierd_ssd_{name}") for name in names] == [healthy, temperature_ok, smart_up, wear]
    assert [problem in found.text for found in ssd_problems(snapshot)] == ([True] if problem else [])
    assert ("read-only" in l4(snapshot).disks[0].summary) == (FAILING in readings)
