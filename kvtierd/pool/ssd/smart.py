"""Reads a disk's health from ``smartctl --json`` (smartmontools 7 or newer)."""

from __future__ import annotations

import json
from typing import Any

from kvtierd.host.disks import system_program
from kvtierd.host.outside import run_outside
from kvtierd.host.view import HostView
from kvtierd.pool.ssd.health import DiskHealth

SMARTCTL_SECONDS = 10.0
SMARTCTL_OPTIONS = ("--json", "--info", "--health", "--attributes", "--log=devstat")
_NVME_UNIT_BYTES = 512_000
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
    """Returns a disk's SMART figures, and never raises.

    Call it rarely: it starts a process, and the figures change slowly.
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
    except (ValueError, KeyError, TypeError, AttributeError):
        return DiskHealth(problem=result.describe() or "smartctl's output is not understood")


def parse_health(report: dict[str, Any]) -> DiskHealth:
    """The figures of an NVMe, SATA or SAS disk. A SAS disk's count of bytes written may have been reset: it is not used."""
    if nvme := report.get("nvme_smart_health_information_log"):
        wear, written = nvme.get("percentage_used"), _scaled(nvme.get("data_units_written"), _NVME_UNIT_BYTES)
    else:
        wear, written = _ata_figures(report)
        wear = report.get("scsi_percentage_used_endurance_indicator", wear)
    if wear is None:  # smartctl 7.5 and later
        wear = report.get("endurance_used", {}).get("current_percent")
    health = DiskHealth(report.get("smart_status", {}).get("passed"), _scaled(wear, 1), written)
    if health != DiskHealth():
        return health
    messages = "; ".join(message["string"] for message in report.get("smartctl", {}).get("messages", ()))
    return DiskHealth(problem=messages or "the disk reports no SMART data")


def _ata_figures(report: dict[str, Any]) -> tuple[int | None, int | None]:
    pages = report.get("ata_device_statistics", {}).get("pages", ())
    statistics = {row["name"]: row.get("value") for page in pages for row in page.get("table", ())}
    attributes = {
        row["name"]: {"normalized": row.get("value"), "raw": row["raw"]["value"]}
        for row in report.get("ata_smart_attributes", {}).get("table", ())
    }
    sector_bytes = report.get("logical_block_size", 512)
    wear = statistics.get("Percentage Used Endurance Indicator")
    if wear is None:
        left = [attributes[name][field] for name, field in _LIFE_LEFT if name in attributes]
        if attributes.keys() >= {"SandForce_Internal", "SSD_Life_Left"}:  # its raw value is no percentage
            left = [attributes["SSD_Life_Left"]["normalized"]]
        wear = next((100 - percent for percent in left if percent in range(101)), None)
    written = _scaled(statistics.get("Logical Sectors Written"), sector_bytes)
    if written is None:
        units = dict.fromkeys(("Lifetime_Writes_GiB", "Host_Writes_GiB", "Total_Writes_GiB"), 2**30)
        units |= {"Host_Writes_32MiB": 2**25, "Total_LBAs_Written": sector_bytes}
        written = next((_scaled(attributes[n]["raw"], u) for n, u in units.items() if n in attributes), None)
    return wear, written


def _scaled(count: Any, unit: int) -> int | None:
    return None if count is None else int(count) * unit
