"""Memory of a host: totals, NUMA nodes, hugepage pools, page sizes, /dev/shm. Reads files only."""

import os
import re
from pathlib import PurePosixPath

from kvtierd.base.processes import SLICE
from kvtierd.errors import HostError
from kvtierd.host.view import HostView
from kvtierd.plan.inventory import HugepagePool, NumaNode, Record
from kvtierd.plan.pool.fabric_memory import count_fabric_bytes
from kvtierd.quantities import GIB, KIB, MIB

HUGEPAGES = "/sys/kernel/mm/hugepages"
NODES = "/sys/devices/system/node"
SHM = "/dev/shm"  # noqa: S108 - only measured
_NO_LIMIT_BYTES = 1 << 62  # "no limit" may be printed as a number near 2**63
_SIZE_DIRECTORY = re.compile(r"hugepages-(\d{1,12})kB")
_DEFAULT_PAGE_SIZE_BYTES = 4096
_MEMORY_BLOCKS = "/sys/devices/system/memory"


class MemoryFindings(Record):
    """Everything this module finds, ready for the inventory."""

    total_bytes: int
    available_bytes: int
    kernel_page_size_bytes: int
    default_hugepage_size_bytes: int | None
    hugepages: tuple[HugepagePool, ...]
    numa_nodes: tuple[NumaNode, ...]
    shm_total_bytes: int | None
    problems: tuple[str, ...] = ()


def read_memory(view: HostView) -> MemoryFindings:
    """Reads memory totals, hugepage pools and NUMA nodes.

    Raises:
        HostError: ``/proc/meminfo`` cannot be read or has no total: without it no plan can be made.
    """
    problems: list[str] = []
    try:
        meminfo = parse_meminfo(view.read("/proc/meminfo"))
    except OSError as exc:
        raise HostError(
            f"/proc/meminfo cannot be read ({exc.strerror or exc})",
            why="the amount of memory is not known without it",
            hint="mount /proc, or use a recorded inventory",
            code="host.meminfo",
        ) from exc
    total = meminfo.get("MemTotal")
    if not total:
        raise HostError("/proc/meminfo has no MemTotal", hint="use a recorded inventory", code="host.meminfo")
    available = meminfo.get("MemAvailable")
    if available is None:
        problems.append("the kernel does not say how much memory is available; free memory is taken instead")
        available = meminfo.get("MemFree", 0)
    pools = read_hugepage_pools(view)
    if not pools:
        problems.append(f"the kernel has no hugepages: {HUGEPAGES} is missing or empty")
    return MemoryFindings(
        total_bytes=total,
        available_bytes=available,
        kernel_page_size_bytes=_kernel_page_size(view),
        default_hugepage_size_bytes=meminfo.get("Hugepagesize"),
        hugepages=pools,
        numa_nodes=read_numa_nodes(view),
        shm_total_bytes=_shm_total_bytes(view, total),
        problems=tuple(problems),
    )


def parse_meminfo(text: str) -> dict[str, int]:
    """Parses ``/proc/meminfo`` or a NUMA node's: sizes in bytes, counts (``HugePages_Total``) as they are."""
    values: dict[str, int] = {}
    # "MemTotal:  1024 kB", or in the file of a NUMA node "Node 0 HugePages_Free:  8".
    for match in re.finditer(r"^(?:Node +\d+ +)?([\w()]+): +(\d{1,18})( kB)?\s*$", text, flags=re.MULTILINE):
        values[match[1]] = int(match[2]) * (KIB if match[3] else 1)
    return values


def read_hugepage_pools(view: HostView) -> tuple[HugepagePool, ...]:
    """Returns the counts and the tightest cgroup limit for each hugepage size of this kernel, smallest first."""
    pools = []
    for size_bytes, name in _hugepage_size_directories(view, HUGEPAGES):
        here = f"{HUGEPAGES}/{name}"
        total = view.integer(f"{here}/nr_hugepages")
        free = view.integer(f"{here}/free_hugepages")
        if total is None or free is None:
            continue
        limit_bytes, limit_file = min(_hugetlb_limits(view, size_bytes), default=(None, None))
        pools.append(
            HugepagePool(
                page_size_bytes=size_bytes,
                total_pages=total,
                free_pages=free,
                reserved_pages=view.integer(f"{here}/resv_hugepages") or 0,
                surplus_pages=view.integer(f"{here}/surplus_hugepages") or 0,
                limit_bytes=limit_bytes,
                limit_file=limit_file,
            )
        )
    return tuple(pools)


def _hugetlb_limits(view: HostView, size_bytes: int) -> list[tuple[int, str]]:
    """Returns (bytes, file) of each limit on the units' slice, this process's cgroup and above; cgroup 1 and 2."""
    if size_bytes >= GIB:
        size_name = f"{size_bytes // GIB}GB"
    elif size_bytes >= MIB:
        size_name = f"{size_bytes // MIB}MB"
    else:
        size_name = f"{size_bytes // KIB}KB"
    # "0::/path" with cgroup v2, and "5:hugetlb:/path" with v1.
    process_cgroups = re.findall(r"(?m)^\d+:(?:hugetlb)?:(/.*)$", view.text("/proc/self/cgroup") or "")
    groups = {
        group
        for path in map(PurePosixPath, (f"/{SLICE}", *process_cgroups))
        for group in (path, *path.parents)
    }
    files = (
        str(PurePosixPath(mount, *group.parts[1:], f"hugetlb.{size_name}.{kind}{name}"))
        for mount, name in (("/sys/fs/cgroup", "max"), ("/sys/fs/cgroup/hugetlb", "limit_in_bytes"))
        for group in groups
        for kind in ("", "rsvd.")
    )
    limits = ((view.integer(file), file) for file in files)
    return [(limit, file) for limit, file in limits if limit is not None and limit < _NO_LIMIT_BYTES]


def read_numa_nodes(view: HostView) -> tuple[NumaNode, ...]:
    """Returns the NUMA nodes in order, with their CPUs, memory and hugepages; none on a kernel without NUMA."""
    nodes = []
    for number in sorted(int(name[4:]) for name in view.names(NODES) if re.fullmatch(r"node\d{1,4}", name)):
        here = f"{NODES}/node{number}"
        meminfo = parse_meminfo(view.text(f"{here}/meminfo") or "")
        totals: dict[int, int] = {}
        frees: dict[int, int] = {}
        for size_bytes, name in _hugepage_size_directories(view, f"{here}/hugepages"):
            total = view.integer(f"{here}/hugepages/{name}/nr_hugepages")
            free = view.integer(f"{here}/hugepages/{name}/free_hugepages")
            if total is not None and free is not None:
                totals[size_bytes] = total
                frees[size_bytes] = free
        nodes.append(
            NumaNode(
                node=number,
                cpus=view.text(f"{here}/cpulist") or "",
                memory_total_bytes=meminfo.get("MemTotal"),
                memory_free_bytes=meminfo.get("MemFree"),
                hugepages_total=totals,
                hugepages_free=frees,
            )
        )
    return tuple(nodes)


def read_fabric_bytes(view: HostView) -> int | None:
    """Reads how much memory an A3's driver can take for the pool; ``None`` if the kernel lists no memory blocks."""
    block_size = view.text(f"{_MEMORY_BLOCKS}/block_size_bytes") or ""
    matches = (re.fullmatch(r"memory(\d{1,12})", name) for name in view.names(_MEMORY_BLOCKS))
    blocks = [int(match[1]) for match in matches if match]
    if not blocks or not re.fullmatch(r"[0-9a-f]{1,16}", block_size):
        return None
    return count_fabric_bytes(blocks, int(block_size, 16))


def _hugepage_size_directories(view: HostView, directory: str) -> list[tuple[int, str]]:
    """Returns (page size in bytes, name) of each ``hugepages-NkB`` in the directory, smallest first."""
    matches = (_SIZE_DIRECTORY.fullmatch(name) for name in view.names(directory))
    return sorted((int(match[1]) * KIB, match[0]) for match in matches if match)


def _kernel_page_size(view: HostView) -> int:
    """Returns the base page size in bytes: 4096 on most hosts, 65536 on some aarch64 kernels."""
    if view.live:
        return os.sysconf("SC_PAGE_SIZE")
    sizes = parse_meminfo(view.text("/proc/self/smaps") or "")
    return sizes.get("KernelPageSize", _DEFAULT_PAGE_SIZE_BYTES)


def _shm_total_bytes(view: HostView, memory_total_bytes: int) -> int | None:
    """Returns the size of /dev/shm, or ``None``. Containers often have 64 MB, which is too little for engines."""
    if view.live:
        try:
            stat = os.statvfs(SHM)
        except OSError:
            return None
        return stat.f_blocks * stat.f_frsize
    for line in (view.text("/proc/mounts") or "").splitlines():
        fields = line.split()
        if len(fields) >= 4 and fields[1] == SHM and fields[2] == "tmpfs":
            size = re.search(r"(?:^|,)size=(\d{1,15})k(?:,|$)", fields[3])
            # tmpfs takes half of the memory when no size is given.
            return int(size[1]) * KIB if size else memory_total_bytes // 2
    return None
