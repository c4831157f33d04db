"""Compares a host with the minimums of MemCache's compatibility page and MemFabric's FAQ, and with those of
vllm-ascend's checker for pools. They are only warned of.
"""

import re
from typing import Final, NamedTuple

from kvtierd.plan.inventory import AscendInstall, Inventory
from kvtierd.plan.remarks import Remarks
from kvtierd.plan.series import detect_series
from kvtierd.quantities import KIB, format_size

MIN_DRIVER: Final = "25.5.1"
MIN_SDMA_KERNEL: Final = "5.10"
MIN_A3_CLUSTER_KERNEL: Final = "6.6"
MIN_SDMA_FIRMWARE: Final = "7.8.0.6.201"
# The Innerversion of driver 25.5.0, from which on MemFabric lets the driver allocate the pool's memory.
ALLOCATING_DRIVER: Final = "V100R001C23SPC005B219"
# The number behind C starts anew with driver 26: MemFabric takes C10 to C14 for newer than C23.
_OLDEST_OF_THE_OLD_NUMBERS: Final = (15,)
_INNER_VERSION: Final = re.compile(r"V100R001C(\d{1,4})(?:SPC(\d{1,4}))?B(\d{1,4})")
_OPENEULER_6_6: Final = re.compile(r"6\.6\.0-(\d{1,6})\..*\.oe")
_FIRST_BROKEN_OPENEULER_BUILD: Final = 114


class UnmetMinimum(NamedTuple):
    """What the host lacks, what mends it, and what shows whether that is needed."""

    found: str
    remedy: str
    test: str = "kvtierctl trial"


def is_version_below(version: str, minimum: str) -> bool:
    """Returns whether the version's leading numbers are below the minimum's; false if it is unreadable."""
    numbers = _leading_numbers(version)
    return bool(numbers) and numbers < _leading_numbers(minimum)


def predates_allocating_driver(ascend: AscendInstall) -> bool:
    """Returns whether MemFabric is sure to find this driver older than ``ALLOCATING_DRIVER``."""
    numbers = _parse_inner_version(ascend.driver_inner_version or "")
    return _OLDEST_OF_THE_OLD_NUMBERS <= numbers < _parse_inner_version(ALLOCATING_DRIVER)


def find_unmet_minimums(
    inventory: Inventory, protocol: str, firmware: str = "", *, hosts: int = 1
) -> list[UnmetMinimum]:
    """Returns what the host lacks for device_rdma or device_sdma; empty for any other protocol.

    ``hosts`` share the pool. An unknown version counts as sufficient.
    """
    if protocol not in {"device_rdma", "device_sdma"}:
        return []  # upstream names none
    unmet = []
    versions = [("driver", inventory.ascend.driver_version or "", MIN_DRIVER)]
    if protocol == "device_sdma":
        versions += [("kernel", inventory.kernel, MIN_SDMA_KERNEL), ("firmware", firmware, MIN_SDMA_FIRMWARE)]
    for part, version, minimum in versions:
        if is_version_below(version, minimum):
            found = f"MemCache asks for {part} {minimum} with {protocol}, and this host has {version}"
            unmet.append(UnmetMinimum(found, f"upgrade the {part}"))

    is_a3_cluster = hosts > 1 and detect_series(inventory.npus).series == "A3"
    if is_a3_cluster and is_version_below(inventory.kernel, MIN_A3_CLUSTER_KERNEL):
        found = (
            f"vllm-ascend asks for kernel {MIN_A3_CLUSTER_KERNEL} for a pool over several A3 hosts,"
            f" and this host has {inventory.kernel}"
        )
        unmet.append(UnmetMinimum(found, "upgrade the kernel", "kvtierctl verify across two hosts"))

    build = _OPENEULER_6_6.match(inventory.kernel)
    if protocol == "device_sdma" and build and int(build[1]) >= _FIRST_BROKEN_OPENEULER_BUILD:
        found = (
            "the driver is reported to get no memory for the pool from openEuler's kernels since"
            f" 6.6.0-{_FIRST_BROKEN_OPENEULER_BUILD}, and this host has {inventory.kernel}"
        )
        unmet.append(UnmetMinimum(found, f"boot a build of 6.6.0 before {_FIRST_BROKEN_OPENEULER_BUILD}"))
    if protocol == "device_rdma" and inventory.kernel_page_size_bytes != 4 * KIB:
        found = (
            "MemCache has confirmed device_rdma only with pages of 4 KiB, and this kernel's have"
            f" {format_size(inventory.kernel_page_size_bytes)}"
        )
        unmet.append(UnmetMinimum(found, "boot a kernel with pages of 4 KiB"))
    return unmet


def note_minimums(inventory: Inventory, protocol: str, version: str, remarks: Remarks, *, hosts: int) -> None:
    """Adds a note for each unmet minimum, and for a step of the installation that this MemCache may need."""
    for unmet in find_unmet_minimums(inventory, protocol, hosts=hosts):
        remarks.note("memcache.minimums", f"{unmet.found}. If {unmet.test} fails, {unmet.remedy}")
    if protocol == "device_rdma" and _leading_numbers(version) > (1, 3, 0):
        remarks.note(
            "memcache.card-kernel",
            f"MemCache {version} may use a kernel on the card for device_rdma, which 1.3.0 does not. If kvtierctl trial"
            " fails, run mfcli kernel install wherever MemCache is installed",
        )


def _leading_numbers(version: str) -> tuple[int, ...]:
    """Returns (25, 3) for "25.3.rc1"."""
    match = re.match(r"\d{1,9}(\.\d{1,9}){0,9}", version)
    return tuple(map(int, match[0].split("."))) if match else ()


def _parse_inner_version(inner_version: str) -> tuple[int, ...]:
    """Returns (23, 5, 219) for "V100R001C23SPC005B219"; empty for any other form."""
    match = _INNER_VERSION.fullmatch(inner_version)
    return tuple(map(int, match.groups("0"))) if match else ()
