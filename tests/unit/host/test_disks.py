"""What loop devices cannot show: WWIDs, holders, a failing wipefs, and SMART."""

import json
from pathlib import Path

import pytest

from kvtierd.host.disks import inspect_disk, mount_points
from kvtierd.host.view import CommandResult, HostView, RecordedRunner
from kvtierd.plan.disks import refusal
from kvtierd.pool.ssd.health import DiskHealth, life_left_days
from kvtierd.pool.ssd.smart import SMARTCTL_OPTIONS, parse_health, read_health

SMART = Path(__file__).parents[2] / "fixtures/smartctl"
SDB = "sys/class/block/sdb"
WIPEFS = ("wipefs", "--no-act", "--json", "--output=TYPE,USAGE,LABEL", "/dev/sdb")
PREPARED = {
    "dev/sdb": "",
    f"{SDB}/size": "4096",
    f"{SDB}/device/wwid": "t10.ATA     Disk   1\n",
    "disks.json": '{"version": 1, "disks": {"t10.ATA Disk 1": {"name": "/dev/sdc"}}}',
}


def host(root, files, *results):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return HostView(root, RecordedRunner(results))


@pytest.mark.parametrize(
    ("files", "wipefs", "code"),
    [
        ({}, {}, None),
        ({f"{SDB}/device/wwid": "naa.2"}, {}, "ssd.not-prepared"),
        ({f"{SDB}/device/wwid": ""}, {}, "ssd.no-identity"),
        ({f"{SDB}/device/state": "offline"}, {}, "ssd.missing"),
        ({f"{SDB}/holders/md0": ""}, {}, "ssd.in-use"),
        ({f"{SDB}/sdb1/partition": "1", f"{SDB}/sdb1/holders/dm-0": ""}, {}, "ssd.in-use"),
        ({"proc/swaps": "/dev/sdb2 partition 1 0 -2"}, {}, "ssd.in-use"),
        ({}, {"code": 1}, "ssd.unknown"),
        ({}, {"timed_out": True}, "ssd.unknown"),
        ({}, {"stdout": "{}"}, "ssd.unknown"),
    ],
)
async def test_refusal_of_a_prepared_disk(tmp_path, monkeypatch, files, wipefs, code):
    monkeypatch.setattr("os.geteuid", lambda: 0)
    view = host(tmp_path, PREPARED | files, CommandResult(WIPEFS, **{"code": 0} | wipefs))
    refused = refusal(await inspect_disk(view, "/dev/sdb", str(tmp_path)))
    assert (refused and refused.stable_code) == code


def test_another_namespace_is_no_partition(tmp_path):
    view = host(tmp_path, {"proc/mounts": "/dev/nvme0n10 /a xfs rw\n/dev/nvme0n1p1 /b xfs rw"})
    assert mount_points(view, "/dev/nvme0n1") == ["/b"]


@pytest.mark.parametrize(
    ("name", "wear", "written"),
    [("nvme", 9, 512 * 10**12), ("sata", 93, 1024 * 10**12), ("unsupported", None, None)],
)
async def test_health_is_read_whatever_the_exit_status(tmp_path, name, wear, written):
    result = CommandResult(("smartctl", *SMARTCTL_OPTIONS, "/dev/x"), 4, (SMART / f"{name}.json").read_text())
    health = await read_health(host(tmp_path, {}, result), "/dev/x")
    assert (health.wear_used_percent, health.written_bytes) == (wear, written)
    assert bool(health.problem) == (wear is None)


@pytest.mark.parametrize(
    ("name", "health"),
    [
        ("qemu-nvme", DiskHealth(True, 0, 51_200_000)),
        ("qemu-nvme-failing", DiskHealth(False, 0, 51_200_000)),
        ("qemu-sata", DiskHealth(True)),
        ("scsi-debug", DiskHealth(True)),
    ],
)
async def test_recorded_output(tmp_path, name, health):
    text = (SMART / f"{name}.json").read_text()
    call = json.loads(text)["smartctl"]
    result = CommandResult(tuple(call["argv"]), call["exit_status"], text)
    assert await read_health(host(tmp_path, {}, result), call["argv"][-1]) == health


def test_attributes_stand_in_for_missing_statistics():
    report = json.loads((SMART / "sata.json").read_text())
    del report["ata_device_statistics"]
    assert parse_health(report) == DiskHealth(True, 92, 1024 * 10**12)


@pytest.mark.parametrize(
    ("rows", "wear", "written"),
    [
        ([("SSD_Life_Left", 96, 0), ("SandForce_Internal", 0, 5)], 4, None),
        ([("SSD_Life_Left", 96, 2**32)], 4, None),
        ([("SSD_Life_Left", 100, 0), ("Host_Writes_GiB", 100, 2)], 100, 2**31),
        ([("Total_LBAs_Written", 100, 2), ("Host_Writes_32MiB", 100, 2)], None, 2**26),
    ],
)
def test_vendor_attributes(rows, wear, written):
    table = [{"name": name, "value": value, "raw": {"value": raw}} for name, value, raw in rows]
    assert parse_health({"ata_smart_attributes": {"table": table}}) == DiskHealth(None, wear, written)


@pytest.mark.parametrize(
    "report", [{"endurance_used": {"current_percent": 7}}, {"scsi_percentage_used_endurance_indicator": 7}]
)
def test_wear_of_a_sas_disk(report):
    assert parse_health(report).wear_used_percent == 7


@pytest.mark.parametrize(("wear", "daily", "days"), [(9, 10, 900), (0, 10, None), (9, 0, None), (120, 1, 0)])
def test_life_left(wear, daily, days):
    assert life_left_days(DiskHealth(True, wear, 1000), daily) == days
