"""Reads a disk's health from ``smartctl --json`` (smartmontools 7 or newer)."""

import dataclasses
import json
from typing import Any

from kvtierd.host.disks import system_program
from kvtierd.host.sandbox import run_outside
from kvtierd.host.view import HostView
from kvtierd.pool.ssd.health import DiskHealth

SMARTCTL_SECONDS = 10.0
SMARTCTL_OPTIONS = ("--json", "--info", "--health", "--attributes", "--log=devstat")
# NVMe counts data in units of 1000 blocks of 512 bytes.
_NVME_UNIT_BYTES = 512_000
# The bits of NVMe's critical warning.
_NVME_TEMPERATURE = 0x02
_NVME_FAILURES = {
    0x01: "its spare blocks are nearly used up",
    0x04: "its reliability is degraded",
    0x08: "it has become read-only",
    0x10: "its power-loss protection has failed",
    0xE0: "it has another critical warning",
}
# SCSI's informational exceptions, as (ASC, ASCQ). Of the warnings (0x0B), only a failed self-test and a cache that has
# lost its protection are failures; the others are about the surroundings or single blocks. (0x5D, 0xFF) is a drill.
_SCSI_TEMPERATURE = {(0x0B, ascq) for ascq in (0x01, 0x0A, 0x0B, 0x0C, 0x0D)}
_SCSI_NO_FAILURE = {(0x0B, ascq) for ascq in range(256) if ascq not in {0x03, 0x06}} | {(0x5D, 0xFF)}
_WEAROUT_ID = 233  # with another id, Media_Wearout_Indicator may count up
# For SATA disks without the standard statistics: the vendors' attributes that hold the percentage left, best first.
_LIFE_LEFT = (
    ("SSD_Life_Left", "raw"),
    ("SSD_Life_Left", "normalized"),
    ("Remaining_Lifetime_Perc", "raw"),
    ("Percent_Life_Remaining", "normalized"),
    ("Percent_Lifetime_Remain", "normalized"),
    ("Media_Wearout_Indicator", "normalized"),
    ("Wear_Leveling_Count", "normalized"),
)


async def read_health(view: HostView, path: str, seconds: float = SMARTCTL_SECONDS) -> DiskHealth:
    """Returns a disk's SMART figures, or a result with only ``problem`` set. ``seconds`` is smartctl's timeout.

    Never raises. Call it rarely: it starts a process, and the figures change slowly.
    """
    argv = [system_program(view, "smartctl"), *SMARTCTL_OPTIONS, path]
    # SMART commands need two capabilities that the daemon must not have.
    properties = (
        "CapabilityBoundingSet=CAP_SYS_ADMIN CAP_SYS_RAWIO CAP_DAC_OVERRIDE",
        "DevicePolicy=closed",
        f"DeviceAllow={path} rw",
        "NoNewPrivileges=yes",
        "ProtectSystem=strict",
        "RestrictAddressFamilies=AF_UNIX",
    )
    result = await run_outside(view, argv, timeout_seconds=seconds, properties=properties)
    try:  # The exit status is not 0 for a failing disk, whose figures matter most.
        return parse_health(json.loads(result.stdout))
    except ValueError, KeyError, TypeError, AttributeError:
        return DiskHealth(problem=result.describe() or "smartctl's output is not understood")


def parse_health(report: dict[str, Any]) -> DiskHealth:
    """Returns the figures of an NVMe, SATA or SAS disk from smartctl's JSON report; without any, only a ``problem``.

    A SAS disk's count of bytes written may have been reset, so it is not used.
    """
    nvme = report.get("nvme_smart_health_information_log", {})
    if nvme:
        wear = nvme.get("percentage_used")
        written = _multiply_if_known(nvme.get("data_units_written"), _NVME_UNIT_BYTES)
    else:
        wear, written = _parse_ata_wear_and_writes(report)
        wear = report.get("scsi_percentage_used_endurance_indicator", wear)
    # smartctl 7.5 and later. For a SATA disk it is a guess from the attributes' names.
    if wear is None and "ata_smart_attributes" not in report:
        wear = report.get("endurance_used", {}).get("current_percent")
    health = dataclasses.replace(
        _parse_verdict(report),
        wear_used_percent=_multiply_if_known(wear, 1),
        written_bytes=written,
        media_errors=_multiply_if_known(nvme.get("media_errors"), 1),
    )
    if health != DiskHealth():
        return health
    messages = "; ".join(message["string"] for message in report.get("smartctl", {}).get("messages", ()))
    return DiskHealth(problem=messages or "the disk reports no SMART data")


def _parse_verdict(report: dict[str, Any]) -> DiskHealth:
    """Returns a ``DiskHealth`` with only ``passed``, ``temperature_ok`` and ``warnings`` set.

    It tells a failure from a temperature and other warnings; smartctl's own ``passed`` is false for any of them.
    """
    # The positional argument of each ``DiskHealth`` below is its first field, ``passed``.
    status = report.get("smart_status", {})
    if (passed := status.get("passed")) is None:
        return DiskHealth()
    if "nvme" in status:
        bits = status["nvme"]["value"]
        warnings = tuple(text for bit, text in _NVME_FAILURES.items() if bits & bit)
        return DiskHealth(not warnings, temperature_ok=not bits & _NVME_TEMPERATURE, warnings=warnings)
    if "scsi" in status:
        code = status["scsi"]["asc"], status["scsi"]["ascq"]
        hot = code in _SCSI_TEMPERATURE
        warnings = () if hot else (f'it reports "{status["scsi"]["ie_string"]}"',)
        return DiskHealth(code in _SCSI_NO_FAILURE, temperature_ok=not hot, warnings=warnings)
    low = [row for row in _ata_attribute_rows(report) if row.get("when_failed") == "now"]
    heat = [row for row in low if "Temp" in row["name"]]
    causes = [row for row in low if row["flags"]["prefailure"]]  # only these make a SATA disk fail
    return DiskHealth(
        passed or (bool(causes) and all(row in heat for row in causes)),
        temperature_ok=not heat,
        warnings=tuple(f"{row['name']} has reached its threshold" for row in low if row not in heat),
    )


def _ata_attribute_rows(report: dict[str, Any]) -> list[dict[str, Any]]:
    return list(report.get("ata_smart_attributes", {}).get("table", ()))


def _parse_ata_wear_and_writes(report: dict[str, Any]) -> tuple[int | None, int | None]:
    """Returns a SATA disk's used endurance in percent and its bytes written; ``None`` for what is unknown.

    Vendor attributes count only for a model that smartctl knows, and implausible values of theirs are dropped.
    """
    pages = report.get("ata_device_statistics", {}).get("pages", ())
    statistics = {row["name"]: row.get("value") for page in pages for row in page.get("table", ())}
    # For a model that smartctl does not know, the names are defaults and say nothing of meaning or unit.
    attributes = {
        row["name"]: {"normalized": row.get("value"), "raw": row["raw"]["value"]}
        for row in (_ata_attribute_rows(report) if report.get("in_smartctl_database") else ())
        if row["name"] != "Media_Wearout_Indicator" or row["id"] == _WEAROUT_ID
    }
    sector_bytes = report.get("logical_block_size", 512)
    wear = statistics.get("Percentage Used Endurance Indicator")
    if wear is None:
        left = [attributes[name][field] for name, field in _LIFE_LEFT if name in attributes]
        if attributes.keys() >= {"SandForce_Internal", "SSD_Life_Left"}:  # its raw value is no percentage
            left = [attributes["SSD_Life_Left"]["normalized"]]
        wear = next((100 - percent for percent in left if percent in range(101)), None)
    written = _multiply_if_known(statistics.get("Logical Sectors Written"), sector_bytes)
    if written is None:
        units = dict.fromkeys(("Lifetime_Writes_GiB", "Host_Writes_GiB", "Total_Writes_GiB"), 2**30)
        units |= {"Host_Writes_32MiB": 2**25, "Total_LBAs_Written": sector_bytes}
        for name, unit_bytes in units.items():
            if name in attributes:
                written = _multiply_if_known(attributes[name]["raw"], unit_bytes)
                break
        # No SSD loses a percent of its life by being filled once: such a count has a larger unit than its name says.
        if wear and written and written < wear * report.get("user_capacity", {}).get("bytes", 0):
            written = None
    return wear, written


def _multiply_if_known(count: Any, unit: int) -> int | None:
    return None if count is None else int(count) * unit
