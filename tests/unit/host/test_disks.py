"""What loop devices cannot show: WWIDs, holders, a failing wipefs, and SMART."""

import json
from pathlib import Path

import pytest

from kvtierd.host.disks import inspect_disk, mount_points
from kvtierd.host.view import CommandResult, HostView
from kvtierd.plan.pool.disks import why_not_usable
from kvtierd.pool.ssd.health import DiskHealth, life_left_days
from kvtierd.pool.ssd.smart import SMARTCTL_OPTIONS, parse_health, read_health
from tests.support.recorded_runner import RecordedRunner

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
    refused = why_not_usable(await inspect_disk(view, "/dev/sdb", str(tmp_path)))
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
        ("qemu-nvme", DiskHealth(True, 0, 51_200_000, None, True, (), 0)),
        (
            "qemu-nvme-failing",
            DiskHealth(False, 0, 51_200_000, None, True, ("its reliability is degraded",), 0),
        ),
        ("qemu-sata", DiskHealth(True, temperature_ok=True)),
        ("scsi-debug", DiskHealth(True, temperature_ok=True)),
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
    assert parse_health(report) == DiskHealth(True, 92, 1024 * 10**12, temperature_ok=True)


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
    assert parse_health(sata(*table)) == DiskHealth(None, wear, written)


def sata(*table, **more):
    return {"in_smartctl_database": True, "ata_smart_attributes": {"table": table}} | more


def attribute(number, name, value=100, raw=0, *, failed="", prefailure=False):
    return {
        "id": number, "name": name, "value": value, "raw": {"value": raw}, "when_failed": failed,
        "flags": {"prefailure": prefailure},
    }  # fmt: skip


@pytest.mark.parametrize(("number", "wear"), [(233, 99), (230, None)])
def test_the_wearout_indicator_counts_down_only_as_attribute_233(number, wear):
    assert parse_health(sata(attribute(number, "Media_Wearout_Indicator", 1))).wear_used_percent == wear


def test_only_the_statistics_of_a_model_that_smartctl_does_not_know_are_used():
    report = json.loads((SMART / "sata.json").read_text())
    report |= {"in_smartctl_database": False, "endurance_used": {"current_percent": 92}}
    assert parse_health(report) == DiskHealth(True, 93, 1024 * 10**12, temperature_ok=True)
    del report["ata_device_statistics"]
    assert parse_health(report) == DiskHealth(True, temperature_ok=True)


@pytest.mark.parametrize(("unit_bytes", "written"), [(512, 100 * 2**40), (2**25, None)])
def test_a_count_of_writes_that_is_too_small_for_the_wear_is_dropped(unit_bytes, written):
    count = attribute(241, "Total_LBAs_Written", raw=100 * 2**40 // unit_bytes)
    report = sata(attribute(177, "Wear_Leveling_Count", 98), count, user_capacity={"bytes": 10**12})
    assert parse_health(report) == DiskHealth(None, 2, written)


def nvme(bits):
    return {"smart_status": {"passed": not bits, "nvme": {"value": bits}}}


def sas(asc, ascq):
    return {"smart_status": {"passed": False, "scsi": {"asc": asc, "ascq": ascq, "ie_string": "the text"}}}


def judged(passed, *table):
    return sata(*table, smart_status={"passed": passed})


AIRFLOW = attribute(190, "Airflow_Temperature_Cel", failed="now")
OVERHEATED = attribute(194, "Temperature_Celsius", failed="now", prefailure=True)
NO_RESERVE = attribute(170, "Available_Reservd_Space", failed="now", prefailure=True)


@pytest.mark.parametrize(
    ("report", "passed", "temperature_ok", "reason"),
    [
        (nvme(0x02), True, False, ""),
        (nvme(0x03), False, False, "spare"),
        (nvme(0x08), False, True, "read-only"),
        (nvme(0x10), False, True, "power-loss"),
        (nvme(0x40), False, True, "another"),
        (sas(0x0B, 0x01), True, False, ""),
        (sas(0x0B, 0x0C), True, False, ""),
        (sas(0x0B, 0x02), True, True, "the text"),
        (sas(0x0B, 0x03), False, True, "the text"),
        (sas(0x5D, 0x73), False, True, "the text"),
        (sas(0x5D, 0xFF), True, True, "the text"),
        (judged(True, AIRFLOW), True, False, ""),
        (judged(True, AIRFLOW | {"when_failed": "past"}), True, True, ""),
        (judged(False, OVERHEATED), True, False, ""),
        (judged(False, AIRFLOW), False, False, ""),
        (judged(False, OVERHEATED, NO_RESERVE), False, False, "Available_Reservd_Space"),
        (judged(True, attribute(184, "End-to-End_Error", failed="now")), True, True, "End-to-End_Error"),
        (judged(False), False, True, ""),
    ],
)
def test_heat_and_warnings_are_told_from_failure(report, passed, temperature_ok, reason):
    health = parse_health(report)
    assert (health.passed, health.temperature_ok) == (passed, temperature_ok)
    assert [reason in warning for warning in health.warnings] == ([True] if reason else [])


@pytest.mark.parametrize(
    "report", [{"endurance_used": {"current_percent": 7}}, {"scsi_percentage_used_endurance_indicator": 7}]
)
def test_wear_of_a_sas_disk(report):
    assert parse_health(report).wear_used_percent == 7


@pytest.mark.parametrize(("wear", "daily", "days"), [(9, 10, 900), (0, 10, None), (9, 0, None), (120, 1, 0)])
def test_life_left(wear, daily, days):
    assert life_left_days(DiskHealth(True, wear, 1000), daily) == days
