"""Reads how much host memory a unit's processes have for themselves, without the pool's. Blocking: call it in a thread.

That is their resident anonymous memory. It leaves out a pool in shared memory, in hugepages or in the driver's memory,
and the weights in the page cache. A cgroup would count those, and only units under systemd or docker have one.
"""

import functools
import os
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from kvtierd.base.system_calls import system_call
from kvtierd.quantities import MIB
from kvtierd.units import procfs
from kvtierd.units.ownership.processes import unit_processes
from kvtierd.units.systemd.files import read_cgroups

# Without hugepages, MemFabric takes anonymous memory for a rank, fills it at once, and maps it between these addresses.
POOL_ADDRESSES: Final = range(0x2800_0000_0000, 0x5400_0000_0000)
POOL_ALIGNMENT_BYTES: Final = 2 * MIB
# With an unlimited stack the kernel puts other mappings there too. The aligned ones, malloc's arenas, are no larger.
ARENA_BYTES: Final = 64 * MIB
# A line of /proc/PID/maps for private, writable memory without a file.
_ANONYMOUS_MAPPING: Final = re.compile(rb"^([0-9a-f]+)-([0-9a-f]+) rw-p 0+ 00:00 0 *$", re.MULTILINE)


class UnitRoot(NamedTuple):
    """The process that runs a unit's program."""

    unit_id: str
    pid: int


class _PoolReading(NamedTuple):
    pool_bytes: int = 0
    anonymous_bytes: int = 0  # of the process at that time


class UnitMemoryReader:
    """Reads the units' memory. A process's mappings are many, so they are read only after its size has changed."""

    def __init__(self) -> None:
        self._pool_readings: dict[tuple[int, int], _PoolReading] = {}  # by pid and start time

    def read_units(self, roots: Iterable[UnitRoot]) -> dict[str, int]:
        """Returns the bytes of each unit whose root process lives."""
        table = procfs.process_table()
        cgroups_of = functools.cache(read_cgroups)  # each unit under systemd asks for those of all services
        pool_readings = {}
        unit_bytes: dict[str, int] = {}
        for root in roots:
            for process in unit_processes(root.unit_id, root.pid, table, cgroups_of).values():
                anonymous_bytes = read_anonymous_bytes(process.pid)
                key = (process.pid, process.start_ticks)
                reading = self._pool_readings.get(key, _PoolReading())
                if abs(anonymous_bytes - reading.anonymous_bytes) > ARENA_BYTES / 2:
                    reading = _PoolReading(read_anonymous_pool_bytes(process.pid), anonymous_bytes)
                pool_readings[key] = reading
                own_bytes = max(0, anonymous_bytes - reading.pool_bytes)
                unit_bytes[root.unit_id] = unit_bytes.get(root.unit_id, 0) + own_bytes
        self._pool_readings = pool_readings
        return unit_bytes


@system_call
def read_anonymous_bytes(pid: int) -> int:
    """Returns a process's resident anonymous memory; 0 if it has ended. The kernel walks no page tables for that."""
    try:
        fields = Path(f"/proc/{pid}/statm").read_bytes().split()
    except OSError:
        return 0
    resident_pages, file_and_shared_pages = map(int, fields[1:3])
    return (resident_pages - file_and_shared_pages) * os.sysconf("SC_PAGE_SIZE")


@system_call
def read_anonymous_pool_bytes(pid: int) -> int:
    """Returns how much of a process's anonymous memory is the pool's; 0 if it has ended or access is denied."""
    try:
        return count_anonymous_pool_bytes(Path(f"/proc/{pid}/maps").read_bytes())
    except OSError:
        return 0


def count_anonymous_pool_bytes(maps: bytes) -> int:
    """Returns the size of the pool's anonymous mappings in the content of ``/proc/PID/maps``."""
    pool_bytes = 0
    for start_text, end_text in _ANONYMOUS_MAPPING.findall(maps):
        start = int(start_text, 16)
        size_bytes = int(end_text, 16) - start
        is_aligned = start % POOL_ALIGNMENT_BYTES == 0 and size_bytes % POOL_ALIGNMENT_BYTES == 0
        if start in POOL_ADDRESSES and is_aligned and size_bytes > ARENA_BYTES:
            pool_bytes += size_bytes
    return pool_bytes
