"""Computes how much of an A3's memory can hold a pool over device_sdma, and warns of a larger pool.

The driver takes that memory only from four fixed ranges of physical addresses. This was read in MemFabric's FAQ and never
seen on hardware, so it refuses nothing.
"""

from collections.abc import Collection
from typing import Final

from kvtierd.plan.memcache.limits import has_mfcli
from kvtierd.plan.remarks import Remarks
from kvtierd.quantities import GIB, align_down, format_size

ABOVE_LIMIT: Final = "memory.fabric-limit"
USUAL_FABRIC_BYTES: Final = 680 * GIB  # of a host with 2 TB
_RANGE_STARTS: Final = (0x295_8000_0000, 0xA95_8000_0000, 0x1295_8000_0000, 0x1A95_8000_0000)
_RANGE_BYTES: Final = 682 * GIB


def count_fabric_bytes(blocks: Collection[int], block_bytes: int) -> int:
    """Returns how much of the kernel's memory blocks, given by their numbers, lies in the driver's ranges."""
    fabric_bytes = 0
    for range_start in _RANGE_STARTS:
        for block in blocks:
            start = max(block * block_bytes, range_start)
            end = min((block + 1) * block_bytes, range_start + _RANGE_BYTES)
            fabric_bytes += max(0, end - start)
    return fabric_bytes


def advised_pool_bytes(fabric_bytes: int) -> int:
    """Returns the largest advisable pool. Other processes use these ranges too, so upstream advises 600 of 680 GiB."""
    return align_down(fabric_bytes * 600 // 680, GIB)


def note_fabric_memory(pool_bytes: int, fabric_bytes: int | None, version: str, remarks: Remarks) -> None:
    """Notes the host's limit, with a code of its own if the pool exceeds it. ``fabric_bytes`` is ``None`` if unknown.

    There is always exactly one note. ``version`` only decides whether the note mentions ``mfcli``.
    """
    scan = ". mfcli mem scan shows how much of it is free" if has_mfcli(version) else ""
    if fabric_bytes is None:
        remarks.note(
            "memory.fabric",
            f"on A3 only part of the memory can hold the pool, about 680 GiB of 2 TB; this host's part is unknown{scan}",
        )
        return
    limit = f"{format_size(fabric_bytes)} of this A3's memory can hold the pool"
    advised_bytes = advised_pool_bytes(fabric_bytes)
    if pool_bytes <= fabric_bytes:
        remarks.note("memory.fabric", f"{limit}, and at most {format_size(advised_bytes)} are advised{scan}")
        return
    setting = f'dram = "{advised_bytes // GIB}GiB"' if advised_bytes else 'protocol = "device_rdma"'
    remarks.note(
        ABOVE_LIMIT,
        f"only {limit}, so a pool of {format_size(pool_bytes)} will probably fail to start. Write [pool] {setting},"
        " or install the BIOS patch that MemCache's compatibility page names",
    )
